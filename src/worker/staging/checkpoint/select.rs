//! Decides whether a checkpoint directory can be copied now. A snapshot is the whole directory, without the save in progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::{Duration, SystemTime},
};

use crate::checkpoint_dir::{
    Entry, Integrity, LATEST, Listing, Role,
    names::{series, step},
};
use drigs_client::blob::Dir;

/// Interval between scans of the checkpoint directory. A file that is unchanged between two scans is no longer being written.
pub const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Size up to which a side file is copied even while it changes.
const MAX_STATUS_BYTES: u64 = 1 << 20;
/// Number of scans after which a larger side file that keeps changing, such as a database, is left out.
const MAX_BUSY_SCANS: u32 = 30;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Writer {
    Running,
    Succeeded,
    /// The job obeyed a stop request before it had to be killed.
    Stopped,
    /// The job exited with an error at this time.
    Failed(SystemTime),
    /// A signal ended the job at this time.
    Killed(SystemTime),
}

/// Follows a checkpoint directory from scan to scan.
#[derive(Clone, Default)]
pub struct Watch {
    /// When the job started. Older files were restored, or submitted with the job.
    pub started: Option<SystemTime>,
    pub node: u32,
    pub is_gang: bool,
    /// The names of the checkpoints in the cluster's last snapshot, oldest first.
    pub stored: Vec<String>,
    /// The last snapshot that this attempt took.
    pub snapshot: Listing,
    pub seen: Listing,
    /// The entries in which a file was open for writing at the last scan.
    pub open: BTreeSet<String>,
    /// For how many scans in a row each entry has been open or changing.
    pub busy: BTreeMap<String, u32>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Decision {
    /// The last snapshot is still the newest complete one.
    Keep,
    /// The named entry is unfinished, and a snapshot without it would be useless.
    Wait(String),
    /// The job has finished writing a checkpoint. Upload these files now.
    Take(Listing),
    /// There is no new checkpoint, but other files have changed, such as a log. Uploads of these changes are rate-limited.
    Refresh(Listing),
}

impl Watch {
    /// Records a scan of `dir`, and decides what to upload.
    pub fn next(&mut self, dir: &Dir, mut listing: Listing, writer: Writer) -> Decision {
        // Only rank 0 updates pointers and files such as `model.pt`, so the restored copies of other nodes go out of date.
        if self.node > 0 {
            listing.pointers.clear();
            listing.links.retain(|path, _| path.iter().count() > 1);
            listing.entries.retain(|it| self.is_written_by_job(it) || it.step().is_some());
        }
        let (before, uploaded) = (by_name(&self.seen), by_name(&self.snapshot));
        let is_changed = |it: &Entry| self.is_written_by_job(it) && !is_in(&uploaded, it);
        let changed: BTreeSet<&str> =
            listing.entries.iter().filter(|it| is_changed(it)).map(|it| &*it.name).collect();
        let open = if changed.is_empty() { BTreeSet::new() } else { listing.being_written() };
        let is_busy = |it: &&Entry| open.contains(&it.name) || !is_in(&before, it);
        let count = |it: &Entry| (it.name.clone(), self.busy.get(&it.name).map_or(1, |it| it + 1));
        let busy = listing.entries.iter().filter(is_busy).map(count).collect();
        let scan =
            Scan { watch: self, dir, listing: &listing, before, changed, open: &open, writer };
        let decision = match scan.unfinished() {
            Ok(unfinished) => scan.decide(&unfinished),
            Err(name) => Decision::Wait(name),
        };
        (self.seen, self.open, self.busy) = (listing, open, busy);
        decision
    }

    /// Records that `snapshot` was uploaded. It includes the checkpoints that the budget left out.
    pub fn set_uploaded(&mut self, snapshot: Listing) {
        self.stored = snapshot.checkpoints().map(|it| it.name.clone()).collect();
        self.snapshot = snapshot;
    }

    /// Whether an earlier version of `entry` is in this attempt's last snapshot, or was restored.
    fn has_uploaded(&self, entry: &Entry) -> bool {
        self.snapshot.entries.iter().any(|it| it.name == entry.name)
            || entry.files.values().any(|it| Some(it.created) < self.started)
    }

    fn is_written_by_job(&self, entry: &Entry) -> bool {
        Some(entry.modified) >= self.started
    }
}

/// Whether a side file is copied as it is, even while it changes.
pub fn is_status(entry: &Entry) -> bool {
    entry.role == Role::Side && (entry.size() <= MAX_STATUS_BYTES || entry.name.ends_with(".txt"))
}

struct Scan<'a> {
    watch: &'a Watch,
    dir: &'a Dir,
    listing: &'a Listing,
    /// The entries of the previous scan.
    before: BTreeMap<&'a str, &'a Entry>,
    /// The entries that the job has written since the last snapshot.
    changed: BTreeSet<&'a str>,
    open: &'a BTreeSet<String>,
    writer: Writer,
}

impl Scan<'_> {
    /// Returns the entries of the save in progress, or the name of one that cannot be left out.
    fn unfinished(&self) -> Result<BTreeSet<String>, String> {
        let Scan { watch, listing, changed, .. } = self;
        let weights = || listing.checkpoints().filter(|it| it.has_weights());
        let is_single = !watch.is_gang
            && weights().map(|it| series(&it.name)).collect::<BTreeSet<_>>().len() <= 1;
        // A file such as `model.bin` may belong to the same save as `model_2.bin`.
        let is_in_place = weights().any(|it| it.step().is_none() && changed.contains(&*it.name));
        let (mut last, mut names, mut steps) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        for entry in &listing.entries {
            let previous = last.insert(series(&entry.name), entry);
            if !changed.contains(&*entry.name) || self.is_finished(entry, previous, is_single) {
                continue;
            }
            let can_leave_out = match entry.role {
                Role::Log | Role::Temporary => {
                    (is_single || !is_in_place) && !watch.has_uploaded(entry)
                }
                Role::Side => watch.busy.get(&entry.name) >= Some(&MAX_BUSY_SCANS),
                Role::Checkpoint => {
                    previous.is_some() && !is_in_place && !watch.stored.contains(&entry.name)
                }
            };
            if !can_leave_out {
                return Err(entry.name.clone());
            }
            names.insert(entry.name.clone());
            steps.extend(entry.step());
        }
        // While `optimizer-200.pt` is unfinished, `model-200.pt` is useless.
        let same_step = listing.checkpoints().filter(|it| {
            !watch.stored.contains(&it.name) && it.step().is_some_and(|it| steps.contains(&it))
        });
        names.extend(same_step.map(|it| it.name.clone()));
        match listing.pointers.values().find(|it| names.contains(*it)) {
            Some(target) => Err(target.clone()),
            None => Ok(names),
        }
    }

    /// `previous` is the entry before `entry` in its series. `is_single` says that all weights are in one series, so that a whole
    /// file is a whole checkpoint.
    fn is_finished(&self, entry: &Entry, previous: Option<&Entry>, is_single: bool) -> bool {
        let Scan { watch, dir, listing, before, writer, .. } = self;
        let earlier = before.get(&*entry.name).copied();
        if *writer == Writer::Succeeded
            || entry.role == Role::Log
            || (is_status(entry) && earlier.is_none_or(is_status))
        {
            return true;
        }
        if self.open.contains(&entry.name) {
            return false;
        }
        let integrity = entry.integrity(dir, watch.node == 0);
        let is_verified = integrity == Integrity::Complete;
        let is_named =
            entry.step().is_some() && listing.pointers.values().any(|it| *it == entry.name);
        let has_usual_size = || previous.or(earlier).is_some_and(|it| it.size() == entry.size());
        let is_whole_checkpoint = is_verified
            && is_single
            && (previous.is_some() || !entry.is_file() || has_usual_size());
        let is_unchanged = is_in(before, entry);
        let is_older = |at: SystemTime| {
            at.duration_since(entry.modified).is_ok_and(|age| age >= POLL_INTERVAL)
        };
        let has_ended = is_whole_checkpoint
            || match *writer {
                Writer::Running => is_unchanged || (is_named && previous.is_some()),
                Writer::Succeeded | Writer::Stopped => true,
                Writer::Failed(_) if is_verified || is_named => true,
                Writer::Killed(_) if is_named => true,
                Writer::Failed(_) | Writer::Killed(_)
                    if is_unchanged && watch.open.contains(&entry.name) =>
                {
                    false
                }
                Writer::Failed(at) => is_older(at) || has_usual_size(),
                Writer::Killed(at) if entry.step().is_some() && is_single => {
                    is_older(at) || is_verified || has_usual_size()
                }
                Writer::Killed(at) => is_older(at),
            };

        // A restored entry of a gang has the files of all nodes.
        let previous = previous.filter(|it| !watch.is_gang || watch.is_written_by_job(it));
        let latest = listing.pointers.get(LATEST);
        let lacks_files = !is_verified
            && latest != Some(&entry.name)
            && previous.is_some_and(|it| entry.is_part_of(it));
        // A job updates `latest` after it has written the checkpoint.
        let awaits_latest = latest
            .is_some_and(|name| series(name) == series(&entry.name) && step(name) < entry.step());
        // A job may export its model again after a complete save.
        let is_export = |last: &Path| {
            entry.name.contains("model.") && self.changed.contains(&*last.to_string_lossy())
        };
        let awaits_end =
            watch.node == 0 && entry.awaited_file(dir).is_some_and(|it| !is_export(&it));
        let looks_unfinished = integrity == Integrity::Truncated || lacks_files;
        let has_moved_on =
            listing.checkpoints().next_back().is_some_and(|it| is_older(it.modified));
        has_ended && !awaits_latest && !awaits_end && (!looks_unfinished || has_moved_on)
    }

    fn decide(&self, unfinished: &BTreeSet<String>) -> Decision {
        let Scan { watch, changed, .. } = self;
        let mut snapshot = self.listing.clone();
        snapshot.remove(unfinished);
        let is_changed = |it: &Entry| changed.contains(&*it.name);
        let has = |name: &String| snapshot.checkpoints().any(|it| it.name == *name);
        let has_weights = |it: &Listing| it.checkpoints().any(Entry::has_weights);
        let has_new_checkpoint = snapshot.checkpoints().any(is_changed);
        // A job that deletes its checkpoint before it writes the next must not empty the stored one.
        if (!has_new_checkpoint && watch.stored.last().is_some_and(|it| !has(it)))
            || (has_weights(&watch.snapshot) && !has_weights(&snapshot))
        {
            return Decision::Keep;
        }
        let is_used = snapshot.entries.iter().any(|it| watch.is_written_by_job(it));
        match (has_new_checkpoint, is_used && snapshot != watch.snapshot) {
            (true, _) => Decision::Take(snapshot),
            (false, true) => Decision::Refresh(snapshot),
            (false, false) => Decision::Keep,
        }
    }
}

fn by_name(listing: &Listing) -> BTreeMap<&str, &Entry> {
    listing.entries.iter().map(|it| (it.name.as_str(), it)).collect()
}

/// Whether `entries` has `entry` with the same files. Logs do not count.
fn is_in(entries: &BTreeMap<&str, &Entry>, entry: &Entry) -> bool {
    entries.get(&*entry.name).is_some_and(|it| it.files == entry.files)
}

#[cfg(test)]
pub(super) mod tests {
    use std::{fs, io::Write as _};

    use super::*;

    /// The smallest file that counts as a complete ZIP archive, as from `torch.save`.
    const ZIP: &str = "PK\x03\x04PK\x05\x06\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0";

    pub struct Job {
        pub root: tempfile::TempDir,
        watch: Watch,
        /// The modification time of the next file. It does not depend on the speed of the test.
        now: SystemTime,
    }

    impl Job {
        pub fn new() -> Job {
            let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
            Job { root: tempfile::tempdir().unwrap(), watch: Watch::default(), now }
        }

        pub fn dir(&self) -> Dir {
            drigs_client::blob::open_dir(self.root.path()).unwrap()
        }

        pub fn write(&mut self, path: impl AsRef<Path>, text: &str) -> fs::File {
            let path = self.root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let mut file = fs::File::create(path).unwrap();
            file.write_all(text.as_bytes()).unwrap();
            self.now += Duration::from_millis(1);
            file.set_modified(self.now).unwrap();
            file
        }

        /// Writes the files of one save, a minute after the previous one.
        pub fn save(&mut self, paths: &str, text: &str) {
            self.now += Duration::from_secs(60);
            paths.split(' ').for_each(|path| drop(self.write(path, text)));
        }

        fn scan(&mut self, writer: Writer) -> String {
            let dir = self.dir();
            match self.watch.next(&dir, Listing::read(&dir).unwrap(), writer) {
                Decision::Keep => String::from("keep"),
                Decision::Wait(name) => format!("wait for {name}"),
                Decision::Take(snapshot) | Decision::Refresh(snapshot) => {
                    let names: Vec<_> = snapshot.entries.iter().map(|it| it.name.clone()).collect();
                    self.watch.set_uploaded(snapshot);
                    names.join(" ")
                }
            }
        }

        /// Scans twice, and returns the snapshot or the last decision.
        fn settle(&mut self) -> String {
            let (first, second) = (self.scan(Writer::Running), self.scan(Writer::Running));
            if second == "keep" && !first.starts_with("wait") { first } else { second }
        }
    }

    #[test]
    fn a_snapshot_has_every_file() {
        for files in [
            "args.json step-1 step-2 .hidden train.log tmpl.txt",
            "model.bin model_1.bin model_2.bin random_states_0.pkl random_states_1.pkl",
            "__0_0.distcp __1_0.distcp .metadata",
            "epoch=1-loss=0.4.ckpt epoch=2-loss=0.9.ckpt last.ckpt",
        ] {
            let mut job = Job::new();
            job.save(files, "x");
            assert_eq!(job.settle(), files);
            assert_eq!(job.settle(), "keep");
        }
    }

    #[test]
    fn a_save_in_progress_is_left_out() {
        for (first, second, expected) in [
            ("a/s_1/model.bin a/s_1/optim.bin", "a/s_2/model.bin", "a/s_1"),
            ("s-1/__0_0.distcp s-1/.metadata", "s-2/__0_0.distcp s-2/.metadata.tmp", "s-1"),
            ("checkpoint-5/trainer_state.json", "checkpoint-9/training_args.bin", "checkpoint-5"),
        ] {
            let mut job = Job::new();
            job.save(first, "{}");
            job.save(second, "{}");
            assert_eq!(job.settle(), expected);
            assert_eq!(job.scan(Writer::Stopped), "keep");
        }
        let mut job = Job::new();
        job.save("model-1.pt optim-1.pt model-2.pt", ZIP);
        job.write("optim-2.pt", &ZIP[..8]);
        assert_eq!(job.settle(), "model-1.pt optim-1.pt");
        job.save("step7 step8", "x");
        job.write("latest", "step7");
        assert_eq!(job.settle(), "model-1.pt optim-1.pt model-2.pt optim-2.pt step7 latest");
    }

    #[test]
    fn files_that_are_rewritten_in_place_are_not_mixed() {
        let mut job = Job::new();
        job.save("model.pt optim.pt", ZIP);
        assert_eq!(job.scan(Writer::Running), "wait for model.pt");
        assert_eq!(job.scan(Writer::Running), "model.pt optim.pt");
        job.save("model.pt", ZIP);
        assert_eq!(job.scan(Writer::Killed(job.now)), "wait for model.pt");
        let _open = job.write("optim.pt", "");
        assert_eq!(job.settle(), "wait for optim.pt");

        for (first, last) in
            [("__0_0.distcp", ".metadata"), ("optimizer.bin", "random_states_0.pkl")]
        {
            let mut job = Job::new();
            job.save(&format!("{first} {last}"), "x");
            job.settle();
            job.save(first, "y");
            assert_eq!(job.settle(), format!("wait for {first}"));
        }
    }

    #[test]
    fn a_file_that_was_open_when_the_job_was_killed_is_unfinished() {
        let mut job = Job::new();
        job.write("step-1", "whole");
        let open = job.write("step-2", "ha");
        assert_eq!(job.settle(), "step-1");
        drop(open);
        assert_eq!(job.scan(Writer::Killed(SystemTime::now())), "keep");
        assert_eq!(job.scan(Writer::Stopped), "step-1 step-2");
    }

    #[test]
    fn logs_and_status_files_do_not_delay_a_snapshot() {
        let mut job = Job::new();
        job.save("step-1.pt", "x");
        let mut decisions = Vec::new();
        for _ in 0..3 {
            let _open = [job.write("runs/events.out.tfevents.1", "x"), job.write("progress", "x")];
            decisions.push(job.scan(Writer::Running));
        }
        let all = "step-1.pt runs/events.out.tfevents.1 progress";
        assert_eq!(decisions, ["wait for step-1.pt", all, all]);
    }

    #[test]
    fn every_change_is_uploaded_whatever_the_name() {
        let names =
            "done.jsonl state.csv part-1.out tmpl.pt tmp_run/model.pt .state-1 a.log notes x/y.z";
        for (name, others) in names.split(' ').flat_map(|it| [(it, "args.json"), (it, "step-1.pt")])
        {
            let mut job = Job::new();
            job.save(others, "x");
            job.settle();
            for text in ["first", "second"] {
                job.save(name, text);
                assert_eq!(job.settle(), format!("{others} {name}"));
                assert_eq!(job.settle(), "keep");
            }
            // No later snapshot lacks the file because it is being written again.
            let _open = job.write(name, "");
            job.write("train.log", "x");
            let decision = job.scan(Writer::Killed(job.now));
            assert!(decision.contains(name), "{name}: {decision}");
        }
    }

    #[test]
    fn deletions_are_mirrored_but_never_lose_the_newest_checkpoint() {
        let mut job = Job::new();
        job.save("args.json step-1 step-2", "x");
        job.settle();
        job.dir().remove_file("step-1").unwrap();
        assert_eq!(job.settle(), "args.json step-2");
        job.dir().remove_file("step-2").unwrap();
        assert_eq!(job.settle(), "keep");
        job.save("step-3", "x");
        assert_eq!(job.settle(), "args.json step-3");
    }
}
