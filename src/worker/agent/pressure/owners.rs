//! Decides which attempt wrote each file outside the attempts' own directories. No I/O.
//!
//! A file belongs to the attempt that has it open. Otherwise it belongs to the attempt of its account that has written the most bytes
//! which other files do not explain. It keeps its owner, so deleting it lowers that attempt's total.

use std::{collections::BTreeMap, time::Duration};

use drigs_core::model::{AttemptId, Collect as _};

/// An inode's number and birth time. The number alone is reused.
pub type FileId = (u64, Duration);

#[derive(Clone, Copy, Debug, Default)]
pub struct File {
    pub uid: u32,
    pub size: u64,
    /// Whether it was created since the previous survey.
    pub is_new: bool,
    /// A Unix time.
    pub changed_at: Duration,
    pub opened_by: Option<AttemptId>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Writer {
    pub uid: u32,
    /// The size of the attempt's own directories.
    pub own: u64,
    /// The bytes that its processes have written anywhere.
    pub wrote: u64,
    /// The Unix time of its end, after which `wrote` is unknown.
    pub ended_at: Option<Duration>,
}

#[derive(Default)]
pub struct Owners {
    /// Each file's owner, and the part of the file that is older than that attempt's writes.
    files: BTreeMap<FileId, (AttemptId, u64)>,
    /// Each attempt's total and [`Writer::wrote`] at the previous survey.
    before: BTreeMap<AttemptId, (u64, u64)>,
}

impl Owners {
    pub fn knows(&self, inode: u64) -> bool {
        self.files.range((inode, Duration::ZERO)..=(inode, Duration::MAX)).next().is_some()
    }

    /// Forgets the attempts that `keep` refuses, and their files.
    pub fn retain(&mut self, keep: impl Fn(AttemptId) -> bool) {
        let count = self.before.len();
        self.before.retain(|id, _| keep(*id));
        if self.before.len() < count {
            self.files.retain(|_, (owner, _)| self.before.contains_key(owner));
        }
    }

    /// Returns each attempt's total. `files` has those that are known or have changed, and the free amount has fallen by `lost`.
    pub fn update(
        &mut self,
        writers: &BTreeMap<AttemptId, Writer>,
        files: &BTreeMap<FileId, File>,
        mut lost: u64,
    ) -> BTreeMap<AttemptId, u64> {
        self.files.retain(|id, (owner, _)| files.contains_key(id) && writers.contains_key(owner));
        let mut held = writers.iter().map(|(id, it)| (*id, it.own)).into_map();
        for (id, (owner, older)) in &self.files {
            *held.entry(*owner).or_default() += files[id].size.saturating_sub(*older);
        }
        let mut unexplained = BTreeMap::new();
        for (id, writer) in writers {
            let (total, wrote) = self.before.get(id).copied().unwrap_or_default();
            let grown = held[id].saturating_sub(total);
            unexplained.insert(*id, writer.wrote.saturating_sub(wrote + grown));
            lost = lost.saturating_sub(grown);
        }
        // The most certain come first.
        let mut changed = Vec::from_iter(files.iter().filter(|it| !self.files.contains_key(it.0)));
        changed.sort_by_key(|(_, it)| (!it.is_new, it.opened_by.is_none(), u64::MAX - it.size));
        for (id, file) in changed {
            let mut grown = if file.is_new { file.size } else { file.size.min(lost) };
            let could_write = |(id, it): &(&AttemptId, &Writer)| {
                let has_written = unexplained[*id] > grown / 2;
                it.uid == file.uid && it.ended_at.map_or(has_written, |end| file.changed_at <= end)
            };
            let candidates = writers.iter().filter(could_write).map(|(id, _)| *id);
            if let Some(owner) =
                file.opened_by.or_else(|| candidates.max_by_key(|it| unexplained[it]))
            {
                let left = unexplained.entry(owner).or_default();
                grown = if file.is_new { grown } else { grown.min(*left) };
                *left = left.saturating_sub(grown);
                *held.entry(owner).or_default() += grown;
                self.files.insert(*id, (owner, file.size - grown));
            }
            lost = lost.saturating_sub(grown);
        }
        self.before = writers.iter().map(|(id, it)| (*id, (held[id], it.wrote))).into_map();
        held
    }
}
