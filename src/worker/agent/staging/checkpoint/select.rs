//! Decides whether a checkpoint directory can be copied now. A snapshot is the whole directory, without the save in progress.
//!
//! Where a save ends is a guess. It can delay a snapshot by [`MAX_DELAY`]; after that, every file without a writer counts as finished.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::SystemTime,
};

use super::busy::{Activity, LARGE, MAX_DELAY, POLL_INTERVAL, Use, Writer};
use crate::data::checkpoint_dir::names::{series, step};
use crate::data::checkpoint_dir::{Entry, Integrity, LATEST, Listing, Role};
use drigs_client::blob::Dir;
use drigs_core::model::Collect as _;

/// Follows a checkpoint directory from scan to scan.
#[derive(Clone, Default)]
pub struct Watch {
    /// When the job started. Older files were restored, or submitted with the job.
    pub started: Option<SystemTime>,
    pub node: u32,
    pub is_gang: bool,
    /// See [`Setup::is_merged`](super::Setup::is_merged).
    pub is_merged: bool,
    /// The names of the checkpoints in the cluster's last snapshot, oldest first.
    pub stored: Vec<String>,
    /// The last snapshot that this attempt took.
    pub snapshot: Listing,
    pub seen: Listing,
    pub activity: Activity,
    /// For how many delay units a guess has kept a change out of the snapshots.
    pub delay: u32,
    /// Whether the last scan found a checkpoint, finished or not, that is not stored.
    pub is_behind: bool,
}

/// What to store of a directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Choice {
    pub listing: Listing,
    /// The paths that are *held*: they keep the version of the last snapshot, or are left out if that has none.
    pub held: BTreeSet<PathBuf>,
    /// The files of `listing` that belong to no save, so that a later version will do.
    pub independent: BTreeSet<PathBuf>,
    /// Whether the listing has a checkpoint that the last snapshot lacks.
    pub has_checkpoint: bool,
    pub has_changed: bool,
}

impl Watch {
    /// Records a scan of `dir`, and decides what to upload. Fails with the name of an unfinished entry without which a snapshot
    /// would be useless.
    pub fn next(&mut self, dir: &Dir, listing: Listing, writer: Writer) -> Result<Choice, String> {
        let earlier = self.activity.clone();
        self.activity.observe(&listing, &self.snapshot, writer);
        let is_overdue = self.delay >= MAX_DELAY && writer == Writer::Running;
        let mut independent = BTreeSet::new();
        for entry in &listing.entries {
            let is_status =
                entry.role == Role::Side && (entry.size() <= LARGE || entry.name.ends_with(".txt"));
            let is_busy = |it: &Path| {
                self.activity.has(it, Use::stays_busy)
                    || (writer != Writer::Running && earlier.has(it, Use::stays_busy))
            };
            let files = entry.files.keys().filter(|it| is_status || is_busy(it));
            independent.extend(files.chain(entry.logs.keys()).cloned());
        }
        let mut saves = listing.clone();
        saves.remove_files(&independent);
        let mut uploaded = self.snapshot.clone();
        uploaded.remove_files(&independent);
        let (before, uploaded) = (by_name(&self.seen), by_name(&uploaded));
        let is_changed = |it: &&Entry| self.is_written_by_job(it) && !is_in(&uploaded, it);
        let changed = saves.entries.iter().filter(is_changed).map(|it| &*it.name).into_set();
        let is_behind = saves.checkpoints().any(|it| changed.contains(&*it.name));
        let scan = Scan {
            watch: self,
            dir,
            listing: &saves,
            before,
            changed,
            earlier,
            writer,
            is_overdue,
        };
        let unfinished = scan.unfinished();
        let is_delayed = !unfinished.as_ref().is_ok_and(BTreeSet::is_empty);
        let choice = unfinished.and_then(|it| scan.choose(listing, independent, &it));
        // A save that is ready only waits for the upload before it, and must not use up the time of the next.
        self.delay = match &choice {
            Ok(it) if it.has_checkpoint => self.delay,
            Ok(_) if !is_delayed => 0,
            Ok(_) | Err(_) => self.delay.saturating_add(self.activity.delay),
        };
        (self.seen, self.is_behind) = (saves, is_behind);
        choice
    }

    /// Records that `choice` was uploaded. It includes the checkpoints that the budget left out.
    pub fn set_uploaded(&mut self, choice: Choice) {
        self.stored.retain(|it| choice.held.contains(Path::new(it)));
        let saves = choice
            .listing
            .checkpoints()
            .filter(|it| !choice.independent.contains(Path::new(&it.name)));
        self.stored.extend(saves.map(|it| it.name.clone()));
        self.delay = if choice.has_checkpoint || self.delay >= MAX_DELAY { 0 } else { self.delay };
        self.snapshot = choice.listing;
    }

    /// Removes what a node of an attempt without coordination must not upload. Only rank 0 updates pointers and files such as
    /// `model.pt`, so the restored copies of other nodes go out of date.
    pub fn remove_copies(&self, listing: &mut Listing) {
        if self.node > 0 {
            listing.pointers.clear();
            listing.links.retain(|path, _| path.iter().count() > 1);
            listing.entries.retain(|it| self.is_written_by_job(it) || it.step().is_some());
        }
    }

    /// Whether an earlier version of `entry` is in this attempt's last snapshot, or was restored.
    fn has_uploaded(&self, entry: &Entry) -> bool {
        self.snapshot.entries.iter().any(|it| it.name == entry.name)
            || entry.files.values().any(|it| Some(it.created) < self.started)
    }

    fn is_written_by_job(&self, entry: &Entry) -> bool {
        Some(entry.modified) >= self.started
            || entry.all_files().any(|(_, it)| Some(it.changed) >= self.started)
    }
}

impl Choice {
    /// Returns when the newest file of a save was written.
    pub fn last_save(&self) -> Option<SystemTime> {
        self.listing
            .files()
            .filter(|(path, _)| !self.independent.contains(*path))
            .map(|(_, it)| it.changed)
            .max()
    }

    /// Holds the files that are unfinished, or may be. `last_save` is that of the checkpoint directory.
    pub fn hold_unfinished(
        &mut self,
        dir: &Dir,
        activity: &Activity,
        writer: Writer,
        last_save: Option<SystemTime>,
    ) {
        for entry in &self.listing.entries {
            let is_whole = || {
                self.listing.pointers.contains_key(&entry.name)
                    || entry.integrity(dir, true) == Integrity::Complete
            };
            for (path, version) in entry.all_files() {
                let may_be_cut = self.independent.contains(path)
                    && !entry.logs.contains_key(path)
                    && writer.may_have_cut(version, last_save)
                    && !activity.has(path, |it| it.is_appended || it.has_full_size);
                if activity.has(path, Use::is_unfinished) || (may_be_cut && !is_whole()) {
                    self.held.insert(path.clone());
                }
            }
        }
        self.held.extend(self.listing.unreadable.iter().cloned());
        self.listing.remove_files(&self.held);
    }
}

struct Scan<'a> {
    watch: &'a Watch,
    dir: &'a Dir,
    /// Without the [independent](Choice::independent) files.
    listing: &'a Listing,
    /// The entries of the previous scan.
    before: BTreeMap<&'a str, &'a Entry>,
    /// The entries that the job has written since the last snapshot.
    changed: BTreeSet<&'a str>,
    /// The activity at the previous scan.
    earlier: Activity,
    is_overdue: bool,
    writer: Writer,
}

impl Scan<'_> {
    /// Returns the entries of the save in progress, or the name of one that cannot be left out.
    fn unfinished(&self) -> Result<BTreeSet<String>, String> {
        let Scan { watch, listing, changed, .. } = self;
        let weights = || listing.checkpoints().filter(|it| it.has_weights());
        let is_single =
            !watch.is_gang && weights().map(|it| series(&it.name)).into_set().len() <= 1;
        // A file such as `model.bin` may belong to the same save as `model_2.bin`.
        let is_in_place = weights().any(|it| it.step().is_none() && changed.contains(&*it.name));
        let (mut last, mut names, mut steps) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        for entry in &listing.entries {
            let previous = last.insert(series(&entry.name), entry);
            if !changed.contains(&*entry.name) || self.is_finished(entry, previous, is_single) {
                continue;
            }
            let can_leave_out = self.is_overdue
                || match entry.role {
                    Role::Log | Role::Temporary => {
                        (is_single || !is_in_place) && !watch.has_uploaded(entry)
                    }
                    Role::Side => self.writer != Writer::Running,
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
        match listing.pointers.values().find(|it| names.contains(*it) && !self.is_overdue) {
            Some(target) => Err(target.clone()),
            None => Ok(names),
        }
    }

    /// `previous` is the entry before `entry` in its series. `is_single` says that all weights are in one series, so that a whole
    /// file is a whole checkpoint.
    fn is_finished(&self, entry: &Entry, previous: Option<&Entry>, is_single: bool) -> bool {
        let Scan { watch, dir, listing, before, writer, .. } = self;
        // What the last scan saw of the job's own files may have been half-written too.
        let earlier = before
            .get(&*entry.name)
            .copied()
            .filter(|it| !watch.is_written_by_job(it) || it.files == entry.files);
        let earlier =
            || earlier.or_else(|| watch.snapshot.entries.iter().find(|it| it.name == entry.name));
        let is_open =
            |activity: &Activity| entry.files.keys().any(|it| activity.has(it, |it| it.is_open));
        if is_open(&watch.activity) {
            // In a directory that was waited for in vain, only the open files are held.
            return self.is_overdue && !entry.is_file() && previous.is_none();
        }
        if *writer == Writer::Succeeded || self.is_overdue {
            return true;
        }
        let integrity = entry.integrity(dir, watch.node == 0);
        let is_verified = integrity == Integrity::Complete;
        let is_named =
            entry.step().is_some() && listing.pointers.values().any(|it| *it == entry.name);
        let sizes = |it: &Entry| Vec::from_iter(it.files.values().map(|it| it.size));
        let has_usual_size =
            || previous.or_else(earlier).is_some_and(|it| sizes(it) == sizes(entry));
        let is_whole_checkpoint = is_verified
            && is_single
            && (previous.is_some() || !entry.is_file() || has_usual_size());
        let is_unchanged = is_in(before, entry);
        let is_older = |at: SystemTime| {
            at.duration_since(entry.modified).is_ok_and(|age| age >= POLL_INTERVAL)
        };
        // An exception in the middle of a write also closes the file.
        let has_shrunk = || {
            let inode = |it: &Entry| it.files.values().next().map(|it| it.inode);
            let rewritten = || earlier().filter(|it| inode(it) == inode(entry));
            previous.or_else(rewritten).is_some_and(|it| entry.size() < it.size() / 10 * 9)
        };
        let has_ended = is_whole_checkpoint
            || match *writer {
                Writer::Running => is_unchanged || (is_named && previous.is_some()),
                Writer::Succeeded | Writer::Stopped => true,
                Writer::Exited(_) if !has_shrunk() => true,
                // The code may be that of a wrapper whose program was killed during a long write.
                Writer::Exited(_) | Writer::Failed(_)
                    if is_verified || is_named || entry.size() < LARGE =>
                {
                    true
                }
                Writer::Killed(_) if is_named => true,
                Writer::Exited(_) | Writer::Failed(_) | Writer::Killed(_)
                    if is_unchanged && is_open(&self.earlier) =>
                {
                    false
                }
                Writer::Exited(at) | Writer::Failed(at) => is_older(at) || has_usual_size(),
                Writer::Killed(at) if entry.step().is_some() && is_single => {
                    let is_next = |it: &Entry| {
                        it.step() > entry.step() && series(&it.name) == series(&entry.name)
                    };
                    is_older(at)
                        || is_verified
                        || has_usual_size()
                        || listing.checkpoints().any(is_next)
                }
                Writer::Killed(at) => is_older(at),
            };

        // An entry that a gang has saved is restored with the files of all its nodes.
        let previous = previous
            .filter(|it| !(watch.is_gang || watch.is_merged) || watch.is_written_by_job(it));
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

    fn choose(
        &self,
        mut listing: Listing,
        mut independent: BTreeSet<PathBuf>,
        unfinished: &BTreeSet<String>,
    ) -> Result<Choice, String> {
        let Scan { watch, changed, writer, .. } = self;
        let pointers = listing.pointers.iter().filter(|(_, it)| unfinished.contains(*it));
        let mut held = unfinished.iter().chain(pointers.map(|it| it.0)).cloned().into_set();
        listing.remove(&held);
        // A later version of a pointer may name a checkpoint that the snapshot lacks.
        listing.pointers.keys().for_each(|it| _ = independent.remove(Path::new(it)));
        let has_checkpoint = listing.checkpoints().any(|it| changed.contains(&*it.name));
        let lacks = |name: &&String| listing.entries.iter().all(|it| it.name != **name);
        let has_weights = |it: &Listing| it.checkpoints().any(Entry::has_weights);
        // A job that deletes its checkpoint before it writes the next must not empty the stored one.
        if *writer != Writer::Succeeded
            && let Some(last) = watch.stored.last()
            && ((!has_checkpoint && lacks(&last))
                || (has_weights(&watch.snapshot) && !has_weights(&listing)))
        {
            if !self.is_overdue {
                return Err(last.clone());
            }
            held.extend(watch.stored.iter().filter(lacks).cloned());
        }
        let held = held.iter().map(PathBuf::from).into_set();
        let mut choice = Choice { listing, held, independent, has_checkpoint, has_changed: false };
        choice.hold_unfinished(self.dir, &watch.activity, *writer, choice.last_save());
        let is_used = choice.listing.entries.iter().any(|it| watch.is_written_by_job(it));
        choice.has_changed =
            (is_used || *writer == Writer::Succeeded) && choice.listing != watch.snapshot;
        choice.has_checkpoint &= choice.has_changed;
        Ok(choice)
    }
}

fn by_name(listing: &Listing) -> BTreeMap<&str, &Entry> {
    listing.entries.iter().map(|it| (it.name.as_str(), it)).into_map()
}

/// Whether `entries` has `entry` with the same files. Logs do not count.
fn is_in(entries: &BTreeMap<&str, &Entry>, entry: &Entry) -> bool {
    entries.get(&*entry.name).is_some_and(|it| it.files == entry.files)
}

#[cfg(test)]
pub(super) mod tests {
    use std::{fs, io::Write as _, time::Duration};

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
                Ok(choice) if !choice.has_changed => String::from("keep"),
                Err(name) => format!("wait for {name}"),
                Ok(choice) => {
                    let names: Vec<_> =
                        choice.listing.entries.iter().map(|it| it.name.clone()).collect();
                    self.watch.set_uploaded(choice);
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
    fn a_save_before_an_error_is_stored_unless_it_looks_cut() {
        for (size, name, is_stored) in
            [(5, "last.pkl", true), (2, "last.pkl", false), (2, "tmp", true)]
        {
            let mut job = Job::new();
            job.save("last.pkl", &"x".repeat(4 << 20));
            job.settle();
            job.save(name, &"y".repeat(size << 20));
            fs::rename(job.root.path().join(name), job.root.path().join("last.pkl")).unwrap();
            assert_eq!(job.scan(Writer::Exited(job.now)) == "last.pkl", is_stored, "{size} {name}");
        }
    }

    #[test]
    fn logs_and_status_files_do_not_delay_a_snapshot() {
        let mut job = Job::new();
        job.save("step-1.pt", "x");
        let mut decisions = Vec::new();
        for _ in 0..3 {
            let _open = job.write("runs/events.out.tfevents.1", "x");
            job.write("progress", "x");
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
            let (dir, killed) = (job.dir(), Writer::Killed(job.now));
            let choice = job.watch.next(&dir, Listing::read(&dir).unwrap(), killed);
            assert!(choice.map_or(true, |it| it.held.contains(Path::new(name))), "{name}");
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
        assert_eq!(job.settle(), "wait for step-2");
        job.save("step-3", "x");
        assert_eq!(job.settle(), "args.json step-3");
    }

    /// mosaicml/composer#3376, hschauhan/gosync#23.
    #[test]
    fn a_guess_delays_a_snapshot_by_a_minute_at_most() {
        type Case = (&'static str, &'static str, &'static str);
        let cases: [Case; 6] = [
            ("last.ckpt metrics.h5", "last.ckpt", "metrics.h5"),
            ("run1/a.pt", "run1/b.pt", "run1/study.db"),
            ("s-1/model.bin s-1/optim.bin", "s-2/model.bin", "log.txt"),
            ("optimizer.bin random_states_0.pkl", "optimizer.bin", "log.txt"),
            ("step1 latest", "step2", "log.txt"),
            ("a", "broken.safetensors", "log.txt"),
        ];
        for (first, second, busy) in cases {
            let mut job = Job::new();
            job.save(first, "step1");
            job.settle();
            let _open = job.write(busy, "x");
            job.save(second, "new");
            (0..32).for_each(|_| drop(job.scan(Writer::Running)));
            let size = |name| {
                job.watch.snapshot.files().find(|it| it.0 == Path::new(name)).map(|it| it.1.size)
            };
            assert_eq!(
                (size(second), size(busy).is_some()),
                (Some(3), busy == "log.txt"),
                "{second}"
            );
        }
    }

    #[test]
    fn a_kill_loses_neither_what_is_beside_a_database_nor_a_whole_rotation() {
        let mut job = Job::new();
        job.save("state", "x");
        let open = job.write("study.db", "x");
        assert_eq!(job.settle(), "wait for study.db");
        drop(open);
        assert_eq!(job.scan(Writer::Killed(SystemTime::now())), "state");
        let mut job = Job::new();
        job.write("s11", "whole");
        job.write("s12", "ha");
        assert_eq!(job.scan(Writer::Killed(job.now)), "s11");
    }

    #[test]
    fn a_busy_file_that_a_kill_has_just_closed_is_not_taken() {
        let mut job = Job::new();
        let open = job.write("study.db", "x");
        (0..32).for_each(|_| drop(job.scan(Writer::Running)));
        drop(open);
        assert_eq!(
            [Writer::Running, Writer::Killed(SystemTime::now())].map(|it| job.scan(it)),
            ["keep"; 2]
        );
    }

    #[test]
    fn half_a_save_is_no_measure_for_the_next() {
        let mut job = Job::new();
        job.write("run1/model", "ha");
        assert_eq!(job.scan(Writer::Running), "wait for run1");
        job.write("run1/model", "lf");
        assert_eq!(job.scan(Writer::Killed(job.now)), "wait for run1");
    }

    #[test]
    fn a_large_save_in_place_is_awaited_for_longer() {
        let mut job = Job::new();
        job.save("model.pt optim.pt", "x");
        job.settle();
        job.save("model.pt", "y");
        let open = job.write("optim.pt", "");
        for scan in 1..250 {
            open.set_len(scan * LARGE).unwrap();
            assert!(job.scan(Writer::Running).starts_with("wait"));
        }
    }
}
