//! Gives waiting jobs the workers that have their directory, but were absent or slow at the submission.

use std::{sync::Arc, time::Duration};

use tokio::time::sleep;

use crate::calls::replica::Replica;
use crate::workers::{hub::Sessions, path_queries::Question};
use drigs_core::model::JobId;
use drigs_core::scheduler::directory::gained;
use drigs_core::state::{Command, State};

const INTERVAL: Duration = Duration::from_secs(5);
/// Limits of one round. The next one continues with the following jobs.
const MAX_JOBS: usize = 2_000;
const MAX_QUESTIONS: usize = 32;

pub async fn run(replica: Replica, sessions: Arc<Sessions>) {
    let mut first = JobId(0);
    loop {
        sleep(INTERVAL).await;
        if replica.term().is_none() {
            continue;
        }
        let questions = replica.raft.read(|state| next_questions(state, &mut first));
        let send = |worker, message| sessions.send(worker, message);
        let asked = questions.iter().map(|it| sessions.paths.answers(&replica.raft, &it.0, &send));
        let answers = futures::future::join_all(asked).await;
        let mut commands = Vec::new();
        replica.raft.read(|state| {
            for ((_, jobs), answers) in questions.iter().zip(&answers) {
                for (id, job) in jobs.iter().filter_map(|id| Some((*id, state.jobs.get(id)?))) {
                    let workers = Some(gained(job, answers)).filter(|it| !it.is_empty());
                    commands.extend(
                        workers.map(|workers| Command::AddDirectoryWorkers { job: id, workers }),
                    );
                }
            }
        });
        // A later round repeats what fails.
        if !commands.is_empty() {
            let _ = replica.propose_all(commands).await;
        }
    }
}

/// Returns the questions for the waiting jobs from `first` on that leave out a connected worker, and advances `first`.
fn next_questions(state: &State, first: &mut JobId) -> Vec<(Question, Vec<JobId>)> {
    let mut questions: Vec<(Question, Vec<JobId>)> = Vec::new();
    let start = std::mem::replace(first, JobId(0));
    for (count, id) in state.pending().skip_while(|id| *id < start).enumerate() {
        if count == MAX_JOBS || questions.len() == MAX_QUESTIONS {
            *first = id;
            break;
        }
        let Some(job) = state.jobs.get(&id).filter(|it| it.spec.needs_directory()) else {
            continue;
        };
        if !state.workers.iter().any(|(id, it)| it.is_connected() && job.lacks_directory_on(*id)) {
            continue;
        }
        let question = Question::new(state, &job.user, &job.spec);
        match questions.iter_mut().find(|it| it.0.is_like(&question)) {
            Some((_, jobs)) => jobs.push(id),
            None => questions.push((question, vec![id])),
        }
    }
    questions
}
