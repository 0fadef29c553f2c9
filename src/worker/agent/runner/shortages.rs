//! Remembers that jobs recently ran short of memory or processes, for the list of problems.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use crate::data::attempt_dir::Exit;
use drigs_core::model::{JobId, Problem, ProblemKind};

/// The latest problem of each kind.
#[derive(Default)]
pub struct Shortages(BTreeMap<String, (Instant, Problem)>);

const LISTED_FOR: Duration = Duration::from_secs(300);

impl Shortages {
    pub fn on_exit(&mut self, job: JobId, exit: &Exit, has_memory_run_out: bool) {
        let problem = if has_memory_run_out {
            let cause = format!("the memory ran out, and the kernel killed job {job}");
            Problem::new(
                ProblemKind::Memory,
                cause,
                format!(
                    "`drigs events --job {job}` says who held it; a job with --mem waits until that much is free"
                ),
            )
        } else if let Some(limit) = exit.process_limit {
            let cause = format!("job {job} failed at its limit of {limit} processes and threads");
            Problem::new(ProblemKind::Processes, cause, "start fewer, or request more CPUs")
        } else {
            return;
        };
        self.0.insert(problem.kind.clone(), (Instant::now(), problem));
    }

    pub fn problems(&self) -> impl Iterator<Item = Problem> {
        self.0.values().filter(|(at, _)| at.elapsed() < LISTED_FOR).map(|(_, it)| it.clone())
    }
}
