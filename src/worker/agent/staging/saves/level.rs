//! Decides whether the nodes of a gang are *level*: whether each has done its part of the newest save. No I/O.
//!
//! A node that has not begun its part looks idle. So the nodes that write files of one *shape*, such as `shard0.pt` and `shard1.pt`, must
//! have written them equally often. All weights together are one more shape.

use std::{collections::BTreeMap, path::Path};

use serde::{Deserialize, Serialize};

use super::signs::MIN_WAIT;
use super::watch::{QUIET, Slot, Watch};
use crate::agent::staging::gang::changes::{Micros, hash};
use crate::agent::staging::gang::journal::Writes;
use crate::data::checkpoint_dir::names::{has_extension, is_temporary};

/// Maximum number of shapes of one node. Only the newest are compared.
const MAX_SHAPES: usize = 64;

/// What one node has saved. Times are those of its own clock. This is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub at: Micros,
    /// What to add to the times to get the cluster's time.
    pub offset: i64,
    /// Whether the node's own files show no save in progress.
    pub is_whole: bool,
    /// Whether they differ from those in the last snapshot, and whether that is a new save.
    pub is_dirty: bool,
    pub has_save: bool,
    /// Whether they may change while they are copied, and whether they certainly need a suspension.
    pub is_busy: bool,
    pub needs_suspension: bool,
    pub may_suspend: bool,
    /// Whether the node's command has exited with 0 by itself, so that nothing is missing.
    pub has_succeeded: bool,
    pub shapes: BTreeMap<u64, Shape>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Shape {
    writes: u32,
    written_at: Micros,
    /// The newest number, if each write has another.
    step: Option<u64>,
    /// A hash of the files' names, sizes and times. It is the same on nodes that share the directory.
    digest: u64,
    is_restless: bool,
    /// See [`Writes::is_undercounted`].
    pub is_undercounted: bool,
}

/// From the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    Even,
    /// The others have gone on without a node, so it probably had nothing to save.
    Uneven,
    /// This node has not finished the newest save.
    Late(usize),
}

impl Watch {
    /// `describe` returns the writes of a file, and its modification time.
    pub fn shapes(&self, describe: &dyn Fn(&Path) -> (Writes, i64)) -> BTreeMap<u64, Shape> {
        let mut shapes = BTreeMap::<u64, Shape>::new();
        for slot in self.slots.iter().rev().filter(|it| is_shard(it)) {
            let name = slot.path().file_name().unwrap_or_default().as_encoded_bytes();
            let mut shape =
                Vec::from_iter(name.iter().map(|it| if it.is_ascii_digit() { b'0' } else { *it }));
            shape.dedup_by(|a, b| (*a, *b) == (b'0', b'0'));
            let (writes, modified) = describe(slot.path());
            for id in [hash(&shape)].into_iter().chain(slot.is_weights().then_some(0)) {
                if shapes.len() >= MAX_SHAPES && !shapes.contains_key(&id) {
                    continue;
                }
                let it = shapes.entry(id).or_default();
                it.writes = it.writes.max(writes.count.saturating_sub(slot.disregarded));
                it.written_at = it.written_at.max(slot.written_at);
                it.step = it
                    .step
                    .max(slot.step().filter(|_| !slot.is_rewritten && slot.earlier_size > 0));
                it.digest ^=
                    hash(&[name, &slot.size.to_le_bytes(), &modified.to_le_bytes()].concat());
                it.is_restless |= slot.is_restless();
                it.is_undercounted |= writes.is_undercounted && slot.is_rewritten;
            }
        }
        shapes
    }

    /// Counts the writes from zero after an uneven snapshot, and forgets the files that took no part in it.
    pub fn make_even(&mut self, writes: &dyn Fn(&Path) -> u32) {
        self.slots.retain(|it| it.written_at > self.stored_at);
        self.slots.iter_mut().for_each(|it| it.disregarded = writes(it.path()));
    }
}

/// Settings, logs and status files are no part of a save.
fn is_shard(slot: &Slot) -> bool {
    let is_text = has_extension(slot.path(), &["json", "txt", "yaml"]) && slot.step().is_none();
    let is_appended = slot.is_rewritten && slot.size > slot.earlier_size;
    let is_renamed = is_temporary(&slot.path().file_name().unwrap_or_default().to_string_lossy());
    !is_renamed
        && slot.deleted_at.is_none()
        && (slot.is_weights() || !(is_text || is_appended || slot.is_restless()))
}

/// Unless the `statuses` are of one instant, the files that change all the time cannot be compared.
pub fn judge(statuses: &[Status], is_instant: bool) -> Level {
    let time = |status: &Status, at: Micros| at.saturating_add_signed(status.offset);
    let lag = |node: usize, own: &Shape, leader: &Shape, saved_at: Micros| {
        let status = &statuses[node];
        let is_same =
            own.digest == leader.digest || (own.step.is_some() && own.step == leader.step);
        let is_recent = own.is_undercounted && saved_at < time(status, own.written_at) + QUIET;
        match leader.writes.saturating_sub(own.writes) {
            0 => Level::Even,
            _ if status.has_succeeded
                || (!is_instant && (own.is_restless || leader.is_restless)) =>
            {
                Level::Even
            }
            1 if !is_same && !is_recent && time(status, status.at) < saved_at + MIN_WAIT => {
                Level::Late(node)
            }
            _ => Level::Uneven,
        }
    };
    let mut worst = Level::Even;
    for (node, id, own) in statuses
        .iter()
        .enumerate()
        .flat_map(|(node, it)| it.shapes.iter().map(move |(id, own)| (node, id, own)))
    {
        let all = statuses.iter().filter_map(|it| Some((it, it.shapes.get(id)?)));
        if let Some((status, leader)) = all.max_by_key(|it| it.1.writes) {
            worst = worst.max(lag(node, own, leader, time(status, leader.written_at)));
        }
    }
    worst
}
