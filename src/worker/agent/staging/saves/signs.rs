//! The signs that a node's files are in the middle of a save. Call these functions as the job's user.

use std::path::{Path, PathBuf};

use super::watch::{QUIET, Slot, Watch};
use crate::agent::staging::capture::{copies::LARGE, look::Look};
use crate::agent::staging::gang::changes::{Micros, SECOND, from_nanos};
use crate::data::checkpoint_dir::entry::{LATEST, entry_of, read_pointer};
use crate::data::checkpoint_dir::formats::{self, Integrity, TRAINER_STATE};
use crate::data::checkpoint_dir::listing::below;
use crate::data::checkpoint_dir::names::{has_extension, is_weights, series, step};
use crate::data::symptom::{self, Symptom};
use drigs_core::model::{EndReason, Ending};

/// A snapshot waits for this multiple of the longest earlier save.
const WAIT_FACTOR: u64 = 3;
/// The least time for which it waits after a sign other than a missing file.
pub const MIN_WAIT: Micros = 60 * SECOND;
/// How long it waits for a file that grows like a large save.
const LARGE_WAIT: Micros = 600 * SECOND;
/// A power cut can tear the files that were written this long before it.
const WRITEBACK: Micros = 60 * SECOND;

/// How a job has ended, and when.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    Succeeded,
    /// The job obeyed a stop request before it had to be killed.
    Stopped,
    /// It exited with an error.
    Failed(Micros),
    /// One of its processes was killed, or its disk was full.
    Killed(Micros),
    /// Its machine has restarted since.
    Rebooted,
}

impl End {
    pub fn of(outcome: &Ending) -> End {
        let was_stopped =
            matches!(outcome.reason, EndReason::Preempted | EndReason::Timeout | EndReason::User);
        let was_killed = matches!(outcome.reason, EndReason::OutOfMemoryHost | EndReason::DiskFull)
            || outcome
                .message
                .as_deref()
                .and_then(symptom::find)
                .is_some_and(|it| it.symptom == Symptom::Killed);
        let at = outcome.at.0 * 1000;
        match outcome.exit_code {
            Some(0) if outcome.reason == EndReason::Success => End::Succeeded,
            // Shells and Docker report a signal as 128 plus its number. Python wrappers negate that of SIGTERM or SIGKILL.
            Some(129..=159 | 241 | 247) | None => End::Killed(at),
            Some(code) if code == 0 || was_stopped => End::Stopped,
            Some(_) if was_killed => End::Killed(at),
            Some(_) => End::Failed(at),
        }
    }
}

/// The files of one node, which `watch` has observed.
pub struct Signs<'a> {
    pub watch: &'a Watch,
    pub look: &'a Look,
    /// Whether the files that only rank 0 writes must be present.
    pub is_first_node: bool,
}

impl Watch {
    /// Returns a file for which the snapshot of a running job must still wait.
    pub fn awaited(&mut self, look: &Look, is_first_node: bool) -> Option<PathBuf> {
        let restless = || self.fresh().filter(|it| it.is_restless() && it.is_weights());
        let oldest = restless().min_by_key(|it| it.written_at);
        let spread = oldest
            .zip(restless().map(|it| it.written_at).max())
            .map(|(it, newest)| newest - it.written_at);
        // Weights that are saved without a pause are whole when their times are close together.
        let is_apart =
            spread.zip(self.least_spread).is_some_and(|(it, least)| it > 2 * least + SECOND / 20);
        let (signs, now) = (Signs { watch: self, look, is_first_node }, self.seen_at);
        let sign = oldest.filter(|_| is_apart).map(Slot::path).or_else(|| signs.while_running(now));
        let limit = |it: &Slot| if it.is_growing { LARGE_WAIT } else { signs.wait() };
        let open = self
            .fresh()
            .find(|it| !it.stays_open && it.open_since.is_some_and(|at| now < at + limit(it)));
        let rest = open.or_else(|| signs.missing(now).next()).map(Slot::path);
        // A program that never rests has one sign after another, with short gaps. So only a longer gap ends the wait.
        let sign_at = if sign.or(rest).is_some() { now } else { self.sign_at };
        let since = self.waits_since.filter(|it| *it > self.stored_at).unwrap_or(now);
        let since = Some(since).filter(|_| now < sign_at + WAIT_FACTOR * QUIET);
        let is_within = |limit: Micros| since.is_some_and(|it| now < it + limit);
        let extra = if self.fresh().any(|it| it.size >= LARGE) { LARGE_WAIT } else { 0 };
        let found = rest.filter(|_| is_within(2 * signs.wait() + extra));
        let found = found.or(sign.filter(|_| is_within(signs.wait()))).map(Path::to_owned);
        let least =
            spread.filter(|_| restless().count() > 1).into_iter().chain(self.least_spread).min();
        (self.waits_since, self.sign_at, self.least_spread) = (since, sign_at, least);
        found
    }
}

impl<'a> Signs<'a> {
    /// Returns a file whose save was cut short by the job's `end`.
    pub fn cut_short(&self, end: End) -> Option<&'a Path> {
        let at = match end {
            End::Succeeded => return None,
            End::Stopped => None,
            End::Failed(at) | End::Killed(at) => Some(at),
            End::Rebooted => self.look.listing.values().map(|it| from_nanos(it.changed)).max(),
        };
        let is_cut = |it: &&Slot| {
            let is_recent = it.was_open || at.is_some_and(|at| at < it.written_at + QUIET);
            let is_recent = end == End::Rebooted || (is_recent && !it.is_sealed);
            let is_suspect = match end {
                End::Succeeded | End::Stopped => false,
                // The exit code may be that of a wrapper whose program was killed during a long write.
                End::Failed(_) => it.earlier_size >= LARGE && has_shrunk(it),
                End::Killed(_) | End::Rebooted => {
                    let is_first = it.earlier_size == 0
                        && (it.is_weights() || (it.size >= LARGE && !it.was_open) || it.is_growing);
                    has_shrunk(it) || is_first || (it.size == 0 && it.earlier_size > 0)
                }
            };
            // A program that renames its saves leaves the last one whole.
            (it.is_rewritten || !it.is_temporary())
                && self.is_unfinished(it, is_recent && is_suspect)
        };
        let is_usual = |it: &&Slot| {
            let are_weights =
                it.is_weights() && it.leader.as_ref().is_some_and(|it| is_weights(it.as_ref()));
            (it.count > 1 || are_weights) && !it.is_optional()
        };
        let missing = || {
            self.missing(at?)
                .find(is_usual)
                .or_else(|| self.deleted(at?).filter(|_| !matches!(end, End::Failed(_))))
        };
        let slot = self.watch.fresh().find(is_cut).or_else(missing).map(Slot::path);
        slot.or_else(|| self.begun_checkpoint())
            .or_else(|| self.torn().filter(|_| end == End::Rebooted))
    }

    fn while_running(&self, now: Micros) -> Option<&'a Path> {
        let is_unfinished = |it: &&Slot| {
            (!it.is_restless() && now < it.written_at + QUIET)
                || self.is_unfinished(it, it.was_open && !it.is_sealed && has_shrunk(it))
                || self.awaits_pointer(it.path()).unwrap_or(false)
        };
        let slot = self.watch.fresh().find(is_unfinished).or_else(|| self.deleted(now));
        slot.map(Slot::path).or_else(|| self.begun_checkpoint())
    }

    fn wait(&self) -> Micros {
        self.watch.slots.iter().map(|it| WAIT_FACTOR * it.delay).fold(MIN_WAIT, Ord::max)
    }

    /// Returns the files that belong to the newest save, and still have time to be written.
    fn missing(&self, now: Micros) -> impl Iterator<Item = &'a Slot> + use<'a> {
        let watch = self.watch;
        watch.slots.iter().filter(move |it| {
            let leader = it
                .leader
                .as_ref()
                .and_then(|name| watch.fresh().filter(|it| it.series == *name).last());
            leader.is_some_and(|leader| {
                !leader.is_restless() && now < leader.written_at + WAIT_FACTOR * it.delay.max(QUIET)
            })
        })
    }

    /// Returns a checkpoint that the job has deleted without having written another.
    fn deleted(&self, now: Micros) -> Option<&'a Slot> {
        let all = || self.watch.slots.iter().filter(|it| it.is_checkpoint());
        let newest =
            all().filter(|it| it.deleted_at.is_none()).map(|it| it.written_at).max().unwrap_or(0);
        all().find(|it| {
            it.written_at + QUIET > newest
                && it.deleted_at.is_some_and(|at| {
                    self.watch.stored_at < at && newest + 2 * QUIET < at && now < at + self.wait()
                })
        })
    }

    /// Checks a file by the rules of its format. If those cannot tell, `is_suspect` decides.
    fn is_unfinished(&self, slot: &Slot, is_suspect: bool) -> bool {
        if slot.stays_open {
            return false;
        }
        let open = |it: &Path| self.look.open(it);
        // A job may export its model again after a complete save.
        let is_export = |end: &PathBuf| {
            slot.series.contains("model.") && self.watch.fresh().any(|it| it.path() == end)
        };
        let lacks_end = self.is_first_node
            && formats::awaited_end(slot.path(), &open).is_some_and(|it| !is_export(&it));
        lacks_end
            || match formats::check_part(slot.path(), &open, self.is_first_node) {
                Integrity::Truncated => true,
                Integrity::Unknown => is_suspect,
                Integrity::Complete => false,
            }
    }

    /// Whether the file `latest` still names an earlier checkpoint than the one that has `path`.
    fn awaits_pointer(&self, path: &Path) -> Option<bool> {
        let (entry, name) = (entry_of(path), entry_of(path).file_name()?.to_str()?);
        let pointer = entry.with_file_name(LATEST);
        let target = self.look.listing.get(&pointer)?.target.as_deref().map(Path::to_owned);
        let named = read_pointer(target, || self.look.open(&pointer))?;
        Some(series(&named) == series(name) && step(&named) < step(name))
    }

    /// Returns a new checkpoint of Hugging Face's `Trainer` that is only partly written. A directory without `trainer_state.json` counts
    /// if it is empty, has a configuration but no weights, or has a higher step than the complete checkpoints beside it.
    fn begun_checkpoint(&self) -> Option<&'a Path> {
        let listing = &self.look.listing;
        let all = listing.iter().filter(|it| it.1.is_dir() && formats::is_trainers(it.0));
        let has = |dir: &Path, name| listing.contains_key(&dir.join(name));
        let number = |dir: &Path| step(&dir.file_name()?.to_string_lossy());
        let is_begun = |dir: &&Path| {
            let others = all.clone().map(|it| it.0).filter(|it| it.parent() == dir.parent());
            let newest =
                others.filter(|it| has(it, TRAINER_STATE)).filter_map(|it| number(it)).max();
            let mut files = below(listing, dir).skip(1).peekable();
            files.peek().is_none()
                || (newest.is_some() && number(dir) > newest)
                || (has(dir, "config.json")
                    && !has(dir, TRAINER_STATE)
                    && !files.any(|it| is_weights(it.0)))
        };
        let new = all.clone().filter(|it| from_nanos(it.1.changed) > self.watch.stored_at);
        new.map(|it| it.0.as_path()).filter(|_| self.is_first_node).find(is_begun)
    }

    /// Returns a file that a power cut may have left empty or truncated.
    fn torn(&self) -> Option<&'a Path> {
        let recent = self.look.listing.iter().filter(|it| {
            it.1.is_file() && from_nanos(it.1.changed) + WRITEBACK > self.watch.stored_at
        });
        let is_truncated = |path| {
            formats::check_part(path, &|it| self.look.open(it), true) == Integrity::Truncated
        };
        recent
            .map(|(path, it)| (path.as_path(), it))
            .find(|(path, it)| {
                (it.size == 0 && !has_extension(path, &["log", "err"])) || is_truncated(path)
            })
            .map(|it| it.0)
    }
}

/// An exception or a kill in the middle of a write also closes the file.
fn has_shrunk(slot: &Slot) -> bool {
    (slot.is_weights() || slot.earlier_size >= LARGE) && slot.size * 10 < slot.earlier_size * 9
}
