//! Finds the workers that fail work which others run. Such a worker is always free, so it would get most of the queue. So would a
//! healthy one that meets a run of bad tasks. A streak of failures therefore only slows the worker down to single *trials*, which
//! come from other parts of the queue. Changing a rule or constant here needs a new feature level.

use serde::{Deserialize, Serialize};

use crate::model::{Job, JobId, Millis, Timestamp, WorkerId};

/// Tasks that should behave alike on every worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Work {
    Array(JobId),
    /// Separate jobs, by a hash of their user, program, image and need for GPUs.
    Program([u8; 6]),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Streaks(pub(crate) Vec<Streak>);

/// The [quick failures](crate::model::QuickFailures::MAX_RUN_TIME) in a row of one [`Work`] on one worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Streak {
    pub work: Work,
    pub worker: WorkerId,
    length: u32,
    /// The length that starts a pause. It grows with each pause that proves needless.
    limit: u32,
    /// The GPUs of the failures, with a bit for each.
    gpus: u64,
    /// The time for which an attempt must run to show that it does not fail like the last one.
    pub proof_time: Millis,
    /// The time of the first failure, and later that of the first pause.
    since: Timestamp,
    /// The time of the last failure that counted.
    at: Timestamp,
    failed_trials: u32,
    /// The newest job that has waited at the start of a pause.
    newest: Option<JobId>,
    /// The successes in a row on other workers, of tasks that were placed after the first pause began.
    successes_elsewhere: u32,
    stage: Stage,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Stage {
    Counting,
    /// The work is not known to run elsewhere either.
    Unconfirmed,
    /// The worker waits for a trial, preferably of this job.
    Paused(Option<JobId>),
    /// A trial was placed at this time.
    Trial(Timestamp),
}

/// What a [`Streak`] means for the scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pause {
    pub work: Work,
    pub worker: WorkerId,
    from: Timestamp,
    length: Millis,
    trial: Option<JobId>,
    pub is_blamed: bool,
}

/// The streaks are stored with every batch of commands.
const MAX_STREAKS: usize = 64;
const MIN_LIMIT: u32 = 3;
const MAX_LIMIT: u32 = 48;
const FIRST_PAUSE: Millis = Millis::from_secs(2);
const MAX_PAUSE: Millis = Millis::from_secs(320 * 60);
/// A job that is submitted after the failures may have the fix for them.
const MAX_PAUSE_OF_NEW_JOB: Millis = Millis::from_secs(8);
const FORGET_AFTER: Millis = Millis::from_secs(1800);
/// Enough time to plan and commit a placement.
const ROUND_TIME: Millis = Millis::from_secs(1);

impl Work {
    pub fn of(id: JobId, job: &Job) -> Work {
        let spec = &job.spec;
        if spec.array.is_some() {
            return Work::Array(id);
        }
        // All batch scripts start through the same wrapper.
        let program =
            if spec.batch().steps.is_some() { &spec.name } else { program(&spec.command) };
        let program = program.replace(|it: char| it.is_ascii_digit(), "");
        let image = spec.container.as_ref().map_or("", |it| &it.image);
        let text = format!("{}\0{program}\0{image}\0{}", job.user, spec.request.gpus.count > 0);
        let hash = blake3::hash(text.as_bytes());
        Work::Program(std::array::from_fn(|index| hash.as_bytes()[index]))
    }
}

impl Streaks {
    pub(crate) fn get(&self, work: Work, worker: WorkerId) -> Option<&Streak> {
        self.0.iter().find(|it| (it.work, it.worker) == (work, worker))
    }

    pub(crate) fn of_job(&self, id: JobId, job: &Job) -> impl Iterator<Item = &Streak> {
        let work = self.0.iter().any(Streak::is_suspect).then(|| Work::of(id, job));
        self.0.iter().filter(move |it| Some(it.work) == work && it.is_suspect())
    }

    pub(crate) fn pauses(&self) -> impl Iterator<Item = Pause> {
        self.0.iter().filter(|it| it.is_suspect()).map(Streak::pause)
    }

    pub(crate) fn forget_old(&mut self, now: Timestamp) {
        self.0.retain(|it| now < it.at + it.pause_length() + FORGET_AFTER);
    }

    pub(crate) fn times_mut(&mut self) -> impl Iterator<Item = &mut Timestamp> {
        self.0.iter_mut().flat_map(|it| {
            let trial = if let Stage::Trial(at) = &mut it.stage { Some(at) } else { None };
            [&mut it.since, &mut it.at].into_iter().chain(trial)
        })
    }

    pub(crate) fn record_placement(&mut self, work: Work, worker: WorkerId, now: Timestamp) {
        for it in self.0.iter_mut().filter(|it| (it.work, it.worker) == (work, worker)) {
            // An earlier placement was planned before the pause.
            if matches!(it.stage, Stage::Paused(_)) && now >= it.at + ROUND_TIME {
                it.stage = Stage::Trial(now);
            }
        }
    }

    pub(crate) fn record_success(&mut self, work: Work, run: Run) {
        for it in self.0.iter_mut().filter(|it| it.work == work) {
            if it.is_tested_by(run) {
                it.end();
            } else if it.worker != run.worker && it.is_suspect() && run.placed_at >= it.since {
                it.successes_elsewhere = it.successes_elsewhere.saturating_add(1);
            }
        }
        self.0.retain(|it| it.length > 0 || it.limit > MIN_LIMIT);
    }

    /// Stores a streak after a failure.
    pub(crate) fn put(&mut self, streak: Streak) {
        self.0.retain(|it| (it.work, it.worker) != (streak.work, streak.worker));
        for other in self.0.iter_mut().filter(|it| it.work == streak.work && !streak.is_suspect()) {
            other.successes_elsewhere = 0;
        }
        if self.0.len() >= MAX_STREAKS {
            let least = (0..self.0.len()).min_by_key(|index| self.0[*index].failed_trials);
            self.0.remove(least.unwrap_or(0));
        }
        self.0.push(streak);
    }

    /// Returns the worker's streak, or an empty one, with the limit that the work's own failures call for.
    pub(crate) fn get_or_new(&self, work: Work, worker: WorkerId) -> Streak {
        let streak = self.get(work, worker).copied().unwrap_or(Streak::new(work, worker));
        let others = self.0.iter().filter(|it| it.work == work && !streak.is_suspect());
        Streak { limit: others.map(|it| it.limit).fold(streak.limit, u32::max), ..streak }
    }
}

/// Where and when an attempt was placed.
#[derive(Clone, Copy)]
pub(crate) struct Run {
    pub worker: WorkerId,
    /// A bit for each GPU.
    pub gpus: u64,
    pub placed_at: Timestamp,
}

impl Streak {
    fn new(work: Work, worker: WorkerId) -> Streak {
        Streak {
            work,
            worker,
            length: 0,
            limit: MIN_LIMIT,
            gpus: 0,
            proof_time: Millis(0),
            since: Timestamp(0),
            at: Timestamp(0),
            failed_trials: 0,
            newest: None,
            successes_elsewhere: 0,
            stage: Stage::Counting,
        }
    }

    pub fn is_suspect(&self) -> bool {
        self.stage != Stage::Counting
    }

    /// An earlier attempt may have begun before the worker broke, and one on other GPUs may have missed the broken one.
    pub fn is_tested_by(&self, run: Run) -> bool {
        let shares_gpu = self.gpus == 0 || self.gpus & run.gpus != 0;
        run.worker == self.worker && run.placed_at >= self.since && shares_gpu
    }

    /// Ends the streak, because the worker has run the work.
    pub fn end(&mut self) {
        let was_needless = self.is_suspect() && !self.pause().is_blamed;
        let limit = (self.limit << u32::from(was_needless)).min(MAX_LIMIT);
        *self = Streak { limit, at: self.at, ..Streak::new(self.work, self.worker) };
    }

    /// Counts a failure. Returns whether [`Self::start_pause`] must follow.
    pub fn extend(&mut self, run: Run, run_time: Millis, now: Timestamp) -> bool {
        self.length = self.length.saturating_add(1);
        self.gpus |= run.gpus;
        self.proof_time = Millis(2 * run_time.0 + 5000);
        match self.stage {
            Stage::Counting => {
                self.at = now;
                if self.length == 1 || self.length >= self.limit {
                    self.since = now;
                }
                self.length >= self.limit
            }
            Stage::Unconfirmed => now >= self.at + ROUND_TIME,
            Stage::Paused(_) => false,
            Stage::Trial(at) => run.placed_at >= at,
        }
    }

    /// `waiting` lists the work's jobs that could start.
    pub fn start_pause(
        &mut self,
        now: Timestamp,
        runs_elsewhere: bool,
        waiting: impl Iterator<Item = JobId>,
    ) {
        let was_trial = matches!(self.stage, Stage::Trial(_));
        (self.at, self.stage) = (now, Stage::Unconfirmed);
        if runs_elsewhere || self.successes_elsewhere > 0 {
            let waiting = Vec::from_iter(waiting);
            // A person who debugs submits one job at a time.
            let counts = was_trial && (!waiting.is_empty() || self.successes_elsewhere > 0);
            // While jobs are still being submitted, the end of the queue has had no trial.
            let last = waiting.last().copied();
            let untried = last.filter(|_| last > self.newest && self.successes_elsewhere == 0);
            self.newest = self.newest.max(last);
            if counts && (untried.is_none() || self.failed_trials == 0) {
                self.failed_trials = self.failed_trials.saturating_add(1);
            }
            let spread = waiting.get(self.trial_position(waiting.len())).copied();
            self.stage = Stage::Paused(untried.or(spread));
        }
    }

    pub fn is_trial_due(&self, now: Timestamp) -> bool {
        matches!(self.stage, Stage::Paused(_)) && now >= self.at + ROUND_TIME
    }

    /// Chooses the next trial among `count` waiting tasks. Neighbours tend to fail together, so the trials are spread, unless the
    /// first tasks in line succeed elsewhere.
    pub fn trial_position(&self, count: usize) -> usize {
        const EIGHTHS: [usize; 8] = [8, 4, 2, 6, 1, 5, 3, 7];
        match self.successes_elsewhere {
            0 => count.saturating_sub(1) * EIGHTHS[self.failed_trials as usize % 8] / 8,
            _ => 0,
        }
    }

    pub fn pause(&self) -> Pause {
        let (from, length, trial) = match self.stage {
            Stage::Counting | Stage::Unconfirmed => (self.since, FIRST_PAUSE, None),
            Stage::Paused(job) => (self.at, self.pause_length(), job),
            Stage::Trial(at) => (at, self.proof_time, None),
        };
        let is_blamed = self.failed_trials >= 2 && self.successes_elsewhere >= 2;
        Pause { work: self.work, worker: self.worker, from, length, trial, is_blamed }
    }

    fn pause_length(&self) -> Millis {
        Millis(FIRST_PAUSE.0 << (2 * self.failed_trials.min(8))).min(MAX_PAUSE)
    }
}

impl Pause {
    /// Returns until when a job of the work avoids the worker. A new job always looks for another worker first.
    pub fn end_for(&self, id: JobId, job: &Job) -> Timestamp {
        let mut end = self.from + self.length;
        if self.trial.is_some_and(|it| it != id) {
            end = end + ROUND_TIME;
        }
        if job.submitted_at > self.from && !self.is_blamed {
            end = end.min(job.submitted_at + MAX_PAUSE_OF_NEW_JOB);
        }
        end.max(job.submitted_at + FIRST_PAUSE)
    }
}

/// Returns the word that says what a command runs: its first script, what an interpreter gets with `-m` or `-c`, or its program.
fn program(command: &[String]) -> &str {
    let words = Vec::from_iter(command.iter().flat_map(|it| it.split_whitespace()).take(32));
    let is_script = |word: &&str| [".py", ".sh", ".R", ".jl"].iter().any(|it| word.ends_with(it));
    let inline = words.windows(3).find(|it| {
        (it[0].ends_with("sh") || it[0].contains("python")) && matches!(it[1], "-m" | "-c")
    });
    let script = words.iter().copied().find(is_script);
    script.or(inline.map(|it| it[2])).or(words.first().copied()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_commands_program_is_found_behind_launchers() {
        for (command, expected) in [
            ("uv run python -u train.py --lr 1", "train.py"),
            ("uv run python3 -m lab.train", "lab.train"),
            ("sh -c sleep 5", "sleep"),
            ("./convert -c a.yaml", "./convert"),
            ("", ""),
        ] {
            assert_eq!(super::program(&[command.into()]), expected);
        }
    }
}
