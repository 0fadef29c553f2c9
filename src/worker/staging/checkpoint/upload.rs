//! Watches a job's checkpoint directory, and uploads each new complete checkpoint.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::{
    formats::Integrity,
    manifest::Manifest,
    scan::{Entry, Listing, read_pointer},
    select::{parse, select},
};
use crate::api::blob::is_incomplete;
use crate::blob::{self, Dir, Progress, Sink, WalkOptions};
use crate::model::{BlobKind, EndReason, Ending};
use crate::worker::attempt_dir::AttemptDir;
use crate::worker::staging::{
    client::Client,
    plan::Plan,
    user::{self, io_error},
};

/// Interval between scans of the checkpoint directory. A file that is unchanged between two scans counts as no longer being
/// written.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum pause after a checkpoint upload. The pause grows with the job's run time, which limits the Raft writes of a job that
/// saves often.
const MAX_PAUSE: Duration = Duration::from_secs(30);
/// How long the checkpoint directory may hold only incomplete or changing files before a warning is printed in the job's output.
const WARN_AFTER: Duration = Duration::from_secs(600);

pub struct Uploader {
    client: Client,
    plan: Plan,
    path: PathBuf,
    seen: Observation,
    uploaded: Listing,
}

/// The state of the checkpoint directory at one poll.
#[derive(Clone, Default)]
struct Observation {
    listing: Listing,
    /// The names of the top-level files and directories in which a file was open for writing.
    open: BTreeSet<String>,
    /// The files of the newest complete checkpoint; empty if there is none.
    chosen: Listing,
    /// Whether the job has stopped writing to the checkpoint directory: nothing changed since the previous poll, and no file was
    /// open for writing. The files to upload then need not be chosen again until the directory changes.
    is_settled: bool,
    /// When the job started. Files older than this were restored from an earlier attempt or submitted with the job.
    started: Option<SystemTime>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Writer {
    Running,
    /// The job exited in an orderly way, so its checkpoint is assumed to be complete. It either returned code 0, or obeyed a stop
    /// request before it had to be killed.
    Finished,
    /// The job crashed or was killed at this time.
    Interrupted(SystemTime),
}

impl Uploader {
    /// Creates a checkpoint uploader, or returns `None` if the job does not use `--checkpoint-sync`.
    pub fn new(client: Client, plan: Plan, started: Option<SystemTime>) -> Option<Uploader> {
        let path = plan.checkpoint_dir.clone()?;
        let seen = Observation { started, ..Observation::default() };
        Some(Uploader { client, plan, path, seen, uploaded: Listing::default() })
    }

    /// Uploads checkpoints until it is cancelled. Reports failures in the job's output.
    pub async fn run(&mut self, dir: &AttemptDir) {
        let began = Instant::now();
        let (mut good_at, mut has_warned) = (began, false);
        loop {
            sleep(POLL_INTERVAL).await;
            let problem = match self.sync(Writer::Running).await {
                Ok(true) => None,
                Ok(false)
                    if self.seen.listing.entries.is_empty()
                        || !self.seen.chosen.entries.is_empty() =>
                {
                    good_at = Instant::now();
                    continue;
                }
                Ok(false) | Err(blob::Error::Changed(_)) if good_at.elapsed() < WARN_AFTER => {
                    continue;
                }
                Ok(false) | Err(blob::Error::Changed(_)) => Some(String::from(
                    "the checkpoint's files are incomplete or keep changing; save checkpoints less often, under a new name each time",
                )),
                Err(error) => Some(error.to_string()),
            };
            match problem {
                None => (good_at, has_warned) = (Instant::now(), false),
                Some(problem) if !std::mem::replace(&mut has_warned, true) => {
                    warn!(attempt = %self.client.attempt, problem, "cannot upload a checkpoint; retrying");
                    let _ = dir.append_notice(&format!("cannot upload the checkpoint: {problem}"));
                }
                Some(_) => {}
            }
            sleep((began.elapsed() / 10).min(MAX_PAUSE)).await;
        }
    }

    /// Uploads the last checkpoint of a job that has exited.
    pub async fn finish(&mut self, outcome: &Ending) -> blob::Result<()> {
        let was_stopped =
            matches!(outcome.reason, EndReason::Preempted | EndReason::Timeout | EndReason::User);
        // Shells and Docker report a signal as a code above 128.
        let writer = match outcome.exit_code {
            Some(code) if code == 0 || (was_stopped && code < 128) => Writer::Finished,
            Some(_) | None => {
                Writer::Interrupted(SystemTime::UNIX_EPOCH + Duration::from_millis(outcome.at.0))
            }
        };
        match self.sync(writer).await {
            Err(blob::Error::Store(error)) if is_incomplete(&error) => {}
            Err(blob::Error::Changed(_)) => {}
            result => return result.map(drop),
        }
        self.sync(writer).await.map(drop)
    }

    /// Scans the checkpoint directory, and uploads the newest complete checkpoint if it is new. Returns whether it did. Cancel
    /// safe.
    async fn sync(&mut self, writer: Writer) -> blob::Result<bool> {
        // A gang's nodes upload independently, so each keeps two steps, of which one is likely to be common to all.
        let depth = if self.plan.nodes > 1 { 2 } else { 1 };
        let (path, before, node) = (self.path.clone(), self.seen.clone(), self.plan.node);
        let observe = move || {
            if !path.try_exists().map_err(io_error("open", &path))? {
                return Ok(Observation { started: before.started, ..Observation::default() });
            }
            let dir = user::open_dir(&path)?;
            let mut listing = Listing::read(&dir).map_err(io_error("read", &path))?;
            // Only rank 0 updates `latest`, so the other nodes have a restored copy that goes out of date.
            if node > 0 {
                (listing.latest, listing.links) = Default::default();
            }
            Ok(before.next(&dir, listing, writer, depth))
        };
        self.seen = user::run(self.plan.account.as_ref(), observe).await?;
        let mut chosen = self.seen.chosen.clone();
        // Another node's restored copy of a file such as `model.pt` must not replace the first node's newer one.
        chosen.entries.retain(|it| {
            self.plan.node == 0 || self.seen.is_written_by_job(it) || parse(&it.name).1.is_some()
        });
        let chosen = &chosen;
        // A job that deletes its old checkpoint before it writes the next must not empty the stored one.
        let is_news =
            |it: &Entry| self.seen.is_written_by_job(it) && !self.uploaded.entries.contains(it);
        let has_weights = |it: &Listing| it.entries.iter().any(Entry::has_weights);
        let has_new_links = chosen.entries == self.uploaded.entries && *chosen != self.uploaded;
        if !(chosen.entries.iter().any(is_news) || has_new_links)
            || (has_weights(&self.uploaded) && !has_weights(chosen))
        {
            return Ok(false);
        }
        let (account, path, wanted) =
            (self.plan.account.clone(), self.path.clone(), chosen.clone());
        let fill = move |sink: &mut dyn Sink| {
            user::switch_thread(account.as_ref())?;
            send(&user::open_dir(&path)?, wanted, sink)
        };
        let (summary, ()) = blob::upload(&self.client.store(), &Progress::default(), fill).await?;
        self.client.commit(BlobKind::Checkpoint, summary.root, true).await?;
        let name = chosen.entries.last().map(|it| it.name.as_str());
        info!(attempt = %self.client.attempt, name, bytes = summary.size, "checkpoint uploaded");
        self.uploaded = chosen.clone();
        Ok(true)
    }
}

impl Observation {
    fn next(self, dir: &Dir, listing: Listing, writer: Writer, depth: usize) -> Observation {
        let is_same = listing == self.listing;
        if is_same && self.is_settled && writer == Writer::Running {
            return self;
        }
        let open = listing.being_written();
        let weights = listing.entries.iter().filter(|it| it.has_weights());
        let is_single = weights.map(|it| parse(&it.name).0).collect::<BTreeSet<_>>().len() <= 1;
        let is_complete = |entry: &Entry, previous: Option<&Entry>| {
            let integrity = entry.integrity(dir);
            let is_unchanged = self.listing.entries.contains(entry);
            let is_verified = integrity == Integrity::Complete;
            let is_named = listing.latest.as_ref() == Some(&entry.name);
            // A restored entry of a gang has the files of all nodes.
            let previous = previous.filter(|it| depth == 1 || self.is_written_by_job(it));
            let lacks_files =
                !is_verified && !is_named && previous.is_some_and(|it| entry.is_part_of(it));
            let has_ended = match writer {
                Writer::Running => is_unchanged || (is_verified && is_single && depth == 1),
                Writer::Finished => true,
                Writer::Interrupted(_) if is_verified || is_named => true,
                Writer::Interrupted(_) if is_unchanged && self.open.contains(&entry.name) => false,
                Writer::Interrupted(at) => {
                    let size = |it: &Entry| it.files.values().map(|file| file.size).sum::<u64>();
                    let earlier =
                        previous.or(self.chosen.entries.iter().find(|it| it.name == entry.name));
                    at.duration_since(entry.modified()).is_ok_and(|age| age >= POLL_INTERVAL)
                        || !self.is_written_by_job(entry)
                        || earlier.is_some_and(|it| size(it) == size(entry))
                }
            };
            has_ended
                && !lacks_files
                && integrity != Integrity::Truncated
                && !open.contains(&entry.name)
        };
        let entries: Vec<Entry> =
            select(&listing, depth, &is_complete).into_iter().cloned().collect();
        let is_chosen = |name: &String| entries.iter().any(|it| it.name == *name);
        let mut links = listing.links.clone();
        links.retain(|_, target| is_chosen(target));
        let latest = listing.latest.clone().filter(is_chosen);
        // A job that resumes through `latest` could not use a checkpoint without it.
        let chosen = match latest == listing.latest
            || !listing.entries.iter().any(|it| Some(&it.name) == listing.latest.as_ref())
        {
            true => Listing { entries, latest, links },
            false => Listing::default(),
        };
        let is_settled = is_same && open.is_empty();
        Observation { listing, open, chosen, is_settled, started: self.started }
    }

    fn is_written_by_job(&self, entry: &Entry) -> bool {
        Some(entry.modified()) >= self.started
    }
}

/// Writes a checkpoint's metadata and files to the upload `sink`. Fails if any file has changed since the directory was scanned.
fn send(dir: &Dir, checkpoint: Listing, sink: &mut dyn Sink) -> blob::Result<()> {
    let Listing { entries, latest, links } = checkpoint;
    let times = entries.iter().map(|it| (it.name.clone(), it.modified())).collect();
    let latest_has_newline = read_pointer(dir).is_some_and(|text| text.ends_with('\n'));
    Manifest { entries: times, latest, latest_has_newline, links }.write(sink)?;
    let paths: Vec<PathBuf> = entries.iter().flat_map(|it| it.files.keys().cloned()).collect();
    let options = WalkOptions { require_unchanged: true, ..WalkOptions::default() };
    let walked = blob::walk(dir, &paths, options, sink)?;
    let now = Listing::read(dir).map_err(io_error("read", "."))?.entries;
    // An entry that the job has deleted after it was read is still valid.
    let has_changed = |old: &Entry| now.iter().any(|new| new.name == old.name && new != old);
    if !walked.missing.is_empty() || entries.iter().any(has_changed) {
        return Err(blob::Error::Changed(
            entries.last().map(|it| it.name.clone()).unwrap_or_default(),
        ));
    }
    walked.check()
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Write as _};

    use super::*;

    struct Fixture {
        root: tempfile::TempDir,
        seen: Observation,
    }

    impl Fixture {
        fn new() -> Fixture {
            Fixture { root: tempfile::tempdir().unwrap(), seen: Observation::default() }
        }

        fn write(&self, path: &str, text: &str) -> fs::File {
            let path = self.root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let mut file = fs::File::create(path).unwrap();
            file.write_all(text.as_bytes()).unwrap();
            file
        }

        /// Polls twice, and returns the names of the chosen entries.
        fn chosen(&mut self, writer: Writer) -> Vec<String> {
            let dir = user::open_dir(self.root.path()).unwrap();
            let poll = |seen: Observation| seen.next(&dir, Listing::read(&dir).unwrap(), writer, 1);
            self.seen = poll(self.seen.clone());
            if writer == Writer::Running {
                self.seen = poll(self.seen.clone());
            }
            self.seen.chosen.entries.iter().map(|it| it.name.clone()).collect()
        }
    }

    #[test]
    fn a_trainer_checkpoint_is_complete_once_it_has_its_state() {
        let mut job = Fixture::new();
        let _log = job.write("runs/Dec25/events.out.tfevents.1.host.0", "x");
        job.write("checkpoint-5/training_args.bin", "x");
        assert!(job.chosen(Writer::Running).is_empty());
        job.write("checkpoint-5/config.json", "{}");
        job.write("checkpoint-5/trainer_state.json", "{\n}\n");
        job.write("checkpoint-10/config.json", "{}");
        assert_eq!(job.chosen(Writer::Running), ["checkpoint-5"]);
        assert_eq!(job.chosen(Writer::Finished), ["checkpoint-5"]);
    }

    #[test]
    fn a_file_that_was_open_when_the_job_was_killed_is_incomplete() {
        let mut job = Fixture::new();
        job.write("step-1", "whole");
        let open = job.write("step-2", "ha");
        assert_eq!(job.chosen(Writer::Running), ["step-1"]);
        drop(open);
        let later = SystemTime::now() + Duration::from_secs(60);
        assert_eq!(job.chosen(Writer::Interrupted(later)), ["step-1"]);
        assert_eq!(job.chosen(Writer::Finished), ["step-2"]);
    }
}
