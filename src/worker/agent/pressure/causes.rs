//! Deletes the newest output files of the attempts that have filled the disk, so that the worker can go on.
//!
//! No other attempt loses output files that are not old. Nothing is deleted unless that is enough.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use tracing::warn;

use crate::agent::staging::Plan;
use crate::data::attempt_dir::output_files::{self, OutputFile};
use crate::data::attempt_dir::{AttemptDir, DataDir, Loss};
use crate::system::space::{Resource, Space};
use drigs_core::model::{AttemptId, Collect as _, EndReason, Sort as _, counted};

/// A request to free one resource of the data directory's disk.
pub struct Shortage {
    pub resource: Resource,
    pub causes: Vec<AttemptId>,
    /// What must be free for the worker to start jobs, and for the running ones to save.
    pub needed: u64,
    /// How much more to free if possible.
    pub margin: u64,
}

impl Shortage {
    /// Deletes the files. Blocks.
    pub fn relieve(&self, data: &DataDir) {
        let missing = || {
            let free = Space::of(data.root()).map_or(u64::MAX, |it| self.resource.of(it.free));
            self.needed.saturating_sub(free)
        };
        if missing() == 0 {
            return;
        }
        let dirs = self.causes.iter().filter_map(|it| data.find(*it));
        let dirs = Vec::from_iter(dirs.filter(|it| it.path().starts_with(data.finished())));
        let files = Vec::from_iter(dirs.iter().map(candidates));
        // The listing takes time, in which the space may have been freed.
        for (index, chosen) in choose(files, self.resource, missing(), self.margin) {
            delete(data, &dirs[index], &chosen);
        }
    }
}

/// Returns the output files that an attempt can lose. Its artifacts and checkpoints count only if it has failed.
fn candidates(dir: &AttemptDir) -> Vec<OutputFile> {
    let plan = Plan::read(dir).map(Option::unwrap_or_default);
    let Some(declared) = plan.ok().and_then(|it| it.declared_inodes(dir).ok()) else {
        return Vec::new();
    };
    let has_failed = dir.exit().is_some_and(|it| {
        matches!(it.to_ending().reason, EndReason::DiskFull | EndReason::Exit | EndReason::Signal)
    });
    let mut files = output_files::list(dir, &declared);
    files.retain(|it| has_failed || !it.is_declared);
    files
}

/// Chooses among the files of each attempt, and returns them by its position. Undeclared files go before declared ones, those of a
/// larger attempt before those of a smaller, and newer before older. A file stays if the later ones are enough without it.
fn choose(
    attempts: Vec<Vec<OutputFile>>,
    resource: Resource,
    missing: u64,
    margin: u64,
) -> BTreeMap<usize, Vec<OutputFile>> {
    let size = |file: &OutputFile| resource.of(file.size);
    let totals = Vec::from_iter(attempts.iter().map(|it| it.iter().map(size).sum::<u64>()));
    let all = attempts.into_iter().enumerate();
    let mut all = Vec::from_iter(all.flat_map(|(at, it)| it.into_iter().map(move |it| (at, it))));
    all.order_by_key(|(at, it)| (it.is_declared, Reverse((totals[*at], *at, it.changed_at))));
    let count_for = |goal: u64| {
        let mut sums = all.iter().scan(0, |sum, (_, it)| {
            *sum += size(it);
            Some(*sum)
        });
        sums.position(|sum| sum >= goal).map(|last| (goal, last + 1))
    };
    let Some(least) = count_for(missing).filter(|_| missing > 0) else { return BTreeMap::new() };
    // The margin costs no declared file.
    let more = count_for(missing + margin).filter(|(_, count)| !all[count - 1].1.is_declared);
    let (goal, count) = more.unwrap_or(least);
    all.truncate(count);
    let mut excess = all.iter().map(|(_, it)| size(it)).sum::<u64>() - goal;
    let mut chosen = BTreeMap::<_, Vec<_>>::new();
    for (at, file) in all.into_iter().rev() {
        match excess.checked_sub(size(&file)) {
            Some(left) => excess = left,
            None => chosen.entry(at).or_default().push(file),
        }
    }
    chosen
}

fn delete(data: &DataDir, dir: &AttemptDir, files: &[OutputFile]) {
    let Some(largest) = files.iter().max_by_key(|it| it.size.bytes) else { return };
    let inodes: BTreeSet<u64> = files.iter().map(|it| it.inode).into_set();
    let (path, count) = (dir.path(), counted(files.len(), "file"));
    warn!(path = %path.display(), files = files.len(), "an attempt has filled the disk; deleting its newest output files");
    Loss::Evicted.record(data, path, || output_files::delete(dir, &inodes));
    // The event reaches the owner in any case.
    let _ = dir.append_notice(&format!(
        "this attempt had filled the disk, so the worker deleted {count} with {}, of which `{}` was the largest",
        Resource::Bytes.show(files.iter().map(|it| it.size.bytes).sum()),
        largest.name.escape_debug()
    ));
    data.archive().measure(path);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::system::space::Amount;

    /// Takes each attempt's files as `NAME:SIZE`, oldest first. A name in capitals is declared. Returns the deleted names.
    fn deleted(attempts: &[&str], missing: u64, margin: u64) -> BTreeSet<String> {
        let file = |(second, word): (u64, &str)| {
            let (name, size) = word.split_once(':').unwrap();
            OutputFile {
                inode: 0,
                name: name.to_owned(),
                size: Amount { bytes: size.parse().unwrap(), inodes: 1 },
                changed_at: Duration::from_secs(second),
                is_declared: name.starts_with(char::is_uppercase),
            }
        };
        let files = attempts.iter().map(|it| (0..).zip(it.split_whitespace()).map(file).collect());
        let chosen = choose(files.collect(), Resource::Bytes, missing, margin);
        chosen.into_values().flatten().map(|it| it.name).collect()
    }

    /// In dmwm/CRABServer#9324, one task's core dumps filled a server. kubernetes/kubernetes#42435 evicted more than was needed.
    #[test]
    fn the_newest_undeclared_files_go_and_no_more_than_is_needed() {
        let check = |attempts: &[&str], missing, expected: &str| {
            let names = Vec::from_iter(deleted(attempts, missing, 10)).join(" ");
            assert_eq!(names, expected, "{attempts:?}");
        };
        check(&["last:200 partial:150 log:1"], 100, "partial");
        check(&["a:60 b:60 c:60"], 100, "b c");
        check(&["dump:150 MODEL:300"], 100, "dump");
        check(&["dump:105 MODEL:300"], 100, "dump");
        check(&["log:1 OLD:200 NEW:150"], 100, "NEW");
        check(&["small:120", "large:500"], 100, "large");
        check(&["a:40", "b:40"], 100, "");
        check(&["a:40"], 0, "");
    }

    #[test]
    fn every_deleted_file_is_needed_and_together_they_are_enough() {
        for seed in 0..2000 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let files = (0..rng.random_range(0..9)).map(|number| {
                let letter = if rng.random_bool(0.3) { 'F' } else { 'f' };
                (format!("{letter}{number}"), rng.random_range(0..100u64))
            });
            let files = files.into_map();
            let text =
                String::from_iter(files.iter().map(|(name, size)| format!("{name}:{size} ")));
            let missing = rng.random_range(1..300);
            let gone = deleted(&[&text], missing, 0);
            let sum = |keep: &dyn Fn(&String) -> bool| -> u64 {
                files.iter().filter(|it| keep(it.0)).map(|it| it.1).sum()
            };
            let freed = sum(&|it| gone.contains(it));
            assert_eq!(freed >= missing, sum(&|_| true) >= missing, "seed {seed}");
            assert!(
                gone.iter().all(|it| freed >= missing && freed - files[it] < missing),
                "seed {seed}"
            );
            let loses_declared = gone.iter().any(|it| it.starts_with('F'));
            assert!(!loses_declared || sum(&|it| it.starts_with('f')) < missing, "seed {seed}");
        }
    }
}
