//! The life of one attempt on a worker, as a state machine: [`Event`]s in, [`Action`]s out. No I/O.
//!
//! ```text
//! Waiting → Downloading → Downloaded → Executing → Diagnosing → Uploading → Ended → Archived
//! ```
//!
//! An attempt skips the stages that it does not need, and can end in any. A [preparation](drigs_core::model::AttemptId::is_preparation)
//! has the same stages.

use super::reconcile::StopCause;
use crate::{
    data::attempt_dir::{Exit, Intent},
    system::clock::BootTime,
};
use drigs_core::model::{EndReason, Ending, StopReason, Timestamp};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// The attempt is assigned, and holds nothing yet.
    #[default]
    Waiting,
    Downloading,
    /// The download has ended, and the attempt waits to be [admitted](Conditions::admit) again.
    Downloaded,
    /// The attempt has a shim.
    Executing {
        step: Step,
        is_stopping: bool,
    },
    /// The processes have ended in this step, and the agent checks whether the suspect made them fail.
    Diagnosing(Step, Suspect),
    /// The processes have ended with this outcome, and the results are being uploaded.
    Uploading {
        outcome: Ending,
        resources: Resources,
    },
    /// The worker reports this outcome until the leader has recorded it.
    Ended(Ending),
    Archived,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Starting,
    /// See `shim::setup`.
    Setup,
    Command,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suspect {
    Gpus,
    Disk,
}

/// Whether other jobs can have the resources of an attempt that uploads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resources {
    Needed,
    /// Other jobs have been unable to affect the results since this time.
    Captured(BootTime),
    /// Like `Captured`, and the resources are offered to the leader.
    Released(BootTime),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Admitted {
        needs_download: bool,
    },
    Downloaded,
    /// The job's first process exists, or its setup has ended.
    Reached(Step),
    Stop(StopCause),
    /// The job has broken one of the worker's own limits.
    Enforce(Intent),
    /// The last stop was not delivered, or its reason has changed.
    StopIsOutdated,
    /// The leader has other work for the GPUs during the download.
    HandOver,
    Exited(Box<Exit>),
    /// `is_ours` is false if the leader no longer assigns the attempt, and so would reject its uploads.
    Diagnosed {
        outcome: Ending,
        is_ours: bool,
    },
    Captured,
    Released,
    /// Nothing is left to do: the attempt cannot start, or its uploads have ended.
    Finished(Ending),
    /// The leader has recorded the outcome.
    Committed,
}

/// Work for the agent. Where the agent answers with an event, that is named.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Answered by [`Event::Downloaded`] or [`Event::Finished`].
    Download,
    CancelDownload,
    /// Answered by [`Event::Reached`], [`Event::Exited`] or [`Event::Finished`].
    Launch,
    Stop(StopCause),
    Enforce(Intent),
    /// Answered by [`Event::Diagnosed`].
    DiagnoseGpus(Box<Exit>),
    /// Answered by [`Event::Diagnosed`].
    DiagnoseDisk(Ending),
    /// Answered by [`Event::Finished`].
    Upload(Ending),
    ShortenRetries,
    /// Cancel the uploads and keep the files. Answered by [`Event::Finished`].
    Abandon(Ending),
    /// Look on disk for the outcome of an attempt that may have run here. Answered by [`Event::Finished`].
    Account,
    Archive,
}

#[derive(Clone, Copy, Debug)]
pub struct Now {
    pub wall: Timestamp,
    pub boot: BootTime,
}

/// Everything that can keep an attempt from starting on this worker.
#[derive(Clone, Debug, Default)]
pub struct Conditions {
    /// Why the worker starts no jobs at all.
    pub blocker: Option<String>,
    /// Why the job's directory is unavailable.
    pub missing_directory: Option<String>,
    /// Whether the job gets an empty directory instead of the submitter's.
    pub needs_empty_directory: bool,
    /// Whether the attempt is not known to be still assigned, or a check of its GPUs, peers or user is still running.
    pub is_undecided: bool,
    /// Why the worker's disk has no room for this job.
    pub low_disk: Option<String>,
    /// The [room](Ending::needed_room) that the task needs, with the reason why this worker does not have it.
    pub missing_room: Option<(Box<drigs_core::model::Room>, String)>,
    /// Why this job cannot run on this worker.
    pub refusal: Option<String>,
}

impl Conditions {
    /// The one check before an attempt's download and before its launch. Returns `None` if the attempt must wait.
    ///
    /// An attempt that has its data is not refused, because its own download may be what made the disk low.
    pub fn admit(self, stage: &Stage, needs_download: bool, now: Now) -> Option<Event> {
        let lost = |why: String| outcome(EndReason::NodeLost, &why, now);
        let refusal = self.refusal.map(|why| outcome(EndReason::StartFailed, &why, now));
        let full = |needed_room, why| Ending { lacks_room: true, needed_room, ..lost(why) };
        let refusal = self.missing_room.map(|(room, why)| full(Some(room), why)).or(refusal);
        let refusal = self.low_disk.map(|why| full(None, why)).or(refusal);
        let directory =
            self.missing_directory.map(|why| Ending { lacks_directory: true, ..lost(why) });
        let refusal =
            self.blocker.map(lost).or(directory).or(refusal.filter(|_| !self.is_undecided));
        match refusal.filter(|_| *stage == Stage::Waiting) {
            Some(outcome) => Some(Event::Finished(outcome)),
            None => (!self.is_undecided).then_some(Event::Admitted { needs_download }),
        }
    }
}

impl Stage {
    /// Returns the stage after `event`, and what the agent must do. An event that comes too late changes nothing.
    pub fn next(self, event: Event, now: Now) -> (Stage, Option<Action>) {
        use Stage::{
            Archived, Diagnosing, Downloaded, Downloading, Ended, Executing, Uploading, Waiting,
        };
        let ended = |reason, message| Ended(outcome(reason, message, now));
        let stopping = |step| Executing { step, is_stopping: true };
        match (self, event) {
            (Waiting, Event::Admitted { needs_download: true }) => {
                (Downloading, Some(Action::Download))
            }
            (Waiting | Downloaded, Event::Admitted { .. }) => {
                (Executing { step: Step::Starting, is_stopping: false }, Some(Action::Launch))
            }
            (Waiting, Event::Stop(cause)) => {
                (ended(end_reason(cause), "the attempt was stopped before it started"), None)
            }

            (Downloading, Event::Downloaded) => (Downloaded, None),
            (Downloading, Event::HandOver) => {
                let message = "other jobs got its GPUs while its dataset is being downloaded";
                (ended(EndReason::Preempted, message), Some(Action::CancelDownload))
            }
            (Downloading | Downloaded, Event::Stop(cause)) => {
                let message = "the attempt was stopped while downloading its data";
                (ended(end_reason(cause), message), Some(Action::CancelDownload))
            }

            (Executing { is_stopping, .. }, Event::Reached(step)) => {
                (Executing { step, is_stopping }, None)
            }
            (Executing { step, .. }, Event::Stop(cause)) => {
                (stopping(step), Some(Action::Stop(cause)))
            }
            (Executing { step, is_stopping: false }, Event::Enforce(intent)) => {
                (stopping(step), Some(Action::Enforce(intent)))
            }
            (Executing { step, .. }, Event::StopIsOutdated) => {
                (Executing { step, is_stopping: false }, None)
            }
            (Executing { step, .. }, Event::Exited(exit)) => {
                (Diagnosing(step, Suspect::Gpus), Some(Action::DiagnoseGpus(exit)))
            }

            (Diagnosing(step, Suspect::Gpus), Event::Diagnosed { outcome, .. }) => {
                (Diagnosing(step, Suspect::Disk), Some(Action::DiagnoseDisk(outcome)))
            }
            (Diagnosing(_, Suspect::Disk), Event::Diagnosed { outcome, is_ours }) => {
                let action = if is_ours { Action::Upload } else { Action::Abandon };
                (
                    Uploading { outcome: outcome.clone(), resources: Resources::Needed },
                    Some(action(outcome)),
                )
            }

            (Uploading { outcome, resources: Resources::Needed }, Event::Captured) => {
                (Uploading { outcome, resources: Resources::Captured(now.boot) }, None)
            }
            (Uploading { outcome, resources: Resources::Captured(at) }, Event::Released) => {
                (Uploading { outcome, resources: Resources::Released(at) }, None)
            }
            (Uploading { outcome, resources }, Event::Stop(StopCause::NotOurs)) => {
                (Uploading { outcome: outcome.clone(), resources }, Some(Action::Abandon(outcome)))
            }
            // The results of a cancelled or preempted job are uploaded too.
            (stage @ Uploading { .. }, Event::Stop(_)) => (stage, Some(Action::ShortenRetries)),

            (Ended(_), Event::Committed) => (Archived, Some(Action::Archive)),
            (stage @ (Ended(_) | Archived), _) => (stage, None),
            (_, Event::Finished(outcome)) => (Ended(outcome), None),
            (stage, _) => (stage, None),
        }
    }

    /// Returns the latest step, from the launch until the cause of the exit is known.
    pub fn step(&self) -> Option<Step> {
        let (Stage::Executing { step, .. } | Stage::Diagnosing(step, _)) = self else {
            return None;
        };
        Some(*step)
    }

    pub fn has_ended(&self) -> bool {
        matches!(self, Stage::Ended(_) | Stage::Archived)
    }
}

pub fn end_reason(cause: StopCause) -> EndReason {
    match cause {
        StopCause::Ordered(StopReason::User) => EndReason::User,
        StopCause::Ordered(StopReason::Preempted | StopReason::Requeue) => EndReason::Preempted,
        StopCause::Ordered(StopReason::GangFailed) => EndReason::GangFailed,
        StopCause::NotOurs => EndReason::NodeLost,
    }
}

fn outcome(reason: EndReason, message: &str, now: Now) -> Ending {
    Ending { message: Some(message.to_owned()), ..Ending::new(reason, now.wall) }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use drigs_core::model::Millis;

    const NOW: Now = Now { wall: Timestamp(0), boot: BootTime(0) };

    fn events() -> Vec<Event> {
        let diagnosed =
            |is_ours| Event::Diagnosed { outcome: outcome(EndReason::Exit, "", NOW), is_ours };
        let (reason, by) = (EndReason::DiskFull, String::new());
        vec![
            Event::Admitted { needs_download: true },
            Event::Admitted { needs_download: false },
            Event::Downloaded,
            Event::Reached(Step::Setup),
            Event::Reached(Step::Command),
            Event::Stop(StopCause::NotOurs),
            Event::Stop(StopCause::Ordered(StopReason::User)),
            Event::Enforce(Intent { reason, by, notice: Millis(0), grace: Millis(0) }),
            Event::StopIsOutdated,
            Event::HandOver,
            Event::Exited(Exit::at_once(crate::data::attempt_dir::Ended::Exit(1), NOW.wall).into()),
            diagnosed(true),
            diagnosed(false),
            Event::Captured,
            Event::Released,
            Event::Finished(outcome(EndReason::NodeLost, "", NOW)),
            Event::Committed,
        ]
    }

    #[test]
    fn in_any_order_of_events_an_attempt_launches_at_most_once_and_keeps_its_outcome() {
        let (events, mut uploads) = (events(), 0);
        for seed in 0..5000 {
            let (mut rng, mut stage, mut done) =
                (StdRng::seed_from_u64(seed), Stage::Waiting, Vec::new());
            for _ in 0..30 {
                let event = events[rng.random_range(0..events.len())].clone();
                let (next, action) = stage.clone().next(event.clone(), NOW);
                let has_launched = done.contains(&Action::Launch);
                if stage.has_ended() {
                    assert!(next == stage || event == Event::Committed, "seed {seed}");
                } else if has_launched && next.has_ended() {
                    assert!(
                        matches!(event, Event::Finished(_)),
                        "seed {seed}: processes or uploads may remain"
                    );
                }
                match &action {
                    Some(it @ (Action::Download | Action::Launch)) => {
                        assert!(!has_launched && !done.contains(it), "seed {seed}")
                    }
                    Some(Action::CancelDownload) => assert!(!has_launched, "seed {seed}"),
                    Some(Action::Archive) => {
                        assert!(matches!(stage, Stage::Ended(_)), "seed {seed}")
                    }
                    Some(Action::Upload(_)) => uploads += 1,
                    Some(_) | None => {}
                }
                done.extend(action);
                stage = next;
            }
        }
        assert!(uploads > 0);
    }

    #[test]
    fn a_download_that_makes_the_disk_low_is_not_thrown_away() {
        let low = || Conditions { low_disk: Some("low".into()), ..Conditions::default() };
        assert!(matches!(low().admit(&Stage::Waiting, true, NOW), Some(Event::Finished(_))));
        let admitted = low().admit(&Stage::Downloaded, true, NOW).unwrap();
        assert_eq!(Stage::Downloaded.next(admitted, NOW).1, Some(Action::Launch));
    }

    #[test]
    fn an_attempt_that_may_have_moved_waits_also_after_its_download() {
        for stage in [Stage::Waiting, Stage::Downloaded] {
            let conditions = Conditions { is_undecided: true, ..Conditions::default() };
            assert_eq!(conditions.admit(&stage, true, NOW), None);
        }
    }
}
