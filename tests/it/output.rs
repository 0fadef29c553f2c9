//! Logs of tasks with several attempts.

use std::{fs, os::fd::AsFd, path::PathBuf};

use drigs_core::model::{JobId, JobSpec, Retry, TaskState};

use crate::lab::{Lab, shell, text, wait_until};

/// A job that prints its attempt number, waits for a file, and fails on its first attempt.
struct RetriedJob {
    job: JobId,
    id: String,
    go: PathBuf,
    first_worker: String,
}

impl RetriedJob {
    fn start(lab: &Lab, name: &str) -> RetriedJob {
        let go = lab.dir.path().join(name);
        let script = format!(
            "echo attempt $DRIGS_ATTEMPT; while ! [ -e '{}' ]; do sleep 0.05; done; exit $((2 - DRIGS_ATTEMPT))",
            go.display()
        );
        let retry = Retry { max: 1, ..Retry::default() };
        let job = lab.submit(JobSpec { retry, ..shell(name, &script) });
        lab.wait_for_state(job, TaskState::Running);
        let first_worker = lab.task(job, 0).worker_names.remove(0);
        RetriedJob { job, id: job.to_string(), go, first_worker }
    }

    /// Holds the job and lets its first attempt fail.
    fn fail_and_wait(&self, lab: &Lab) {
        lab.run_ok(&["hold", &self.id]);
        fs::write(&self.go, "").expect("the file is writable");
        wait_until("the first attempt has ended", || lab.task(self.job, 0).ended.is_some());
    }
}

/// Waits until `pipe` has data, without reading it.
fn wait_for_data(what: &str, pipe: &impl AsFd) {
    wait_until(what, || rustix::io::ioctl_fionread(pipe).expect("a pipe") > 0);
}

#[test]
fn every_attempt_is_read_and_followed_wherever_it_ran() {
    let mut lab = Lab::start(&["--workers", "2"]);
    let job = RetriedJob::start(&lab, "twice");
    let follower = lab.spawn_cli(&["logs", "-f", &job.id]);
    wait_for_data("the first attempt is followed", follower.stdout.as_ref().expect("a pipe"));
    job.fail_and_wait(&lab);
    wait_for_data("the failure is shown", follower.stderr.as_ref().expect("a pipe"));
    assert_eq!(lab.run_ok(&["logs", &job.id]), "attempt 1\n");
    assert_eq!(lab.run_ok(&["logs", "--attempt", "1", &job.id]), "attempt 1\n");

    lab.run_ok(&["worker", "drain", &job.first_worker]);
    lab.run_ok(&["release", &job.id]);
    lab.wait_for_state(job.job, TaskState::Completed);
    assert!(!lab.task(job.job, 0).worker_names.contains(&job.first_worker));
    let followed = follower.wait_with_output().expect("a child process");
    assert!(followed.status.success(), "{}", text(&followed));
    assert_eq!(
        text(&followed),
        format!(
            "attempt 1\nattempt 2\n{}.0 failed with exit code 1; waiting for attempt 2\n",
            job.id
        )
    );
    assert_eq!(lab.run_ok(&["logs", "--attempt", "1", &job.id]), "attempt 1\n");
    assert_eq!(lab.run_ok(&["logs", &job.id]), "attempt 2\n");

    lab.kill(&job.first_worker);
    assert_eq!(lab.run_ok(&["logs", "--attempt", "1", &job.id]), "attempt 1\n");
    lab.run_ok(&["storage", "delete", "--kind", "log", &job.id]);
    let why = format!("{}.0.1 ran on {}, which is unreachable", job.id, job.first_worker);
    wait_until("the error names the unreachable worker", || {
        let refused = lab.drigs(&["--deadline", "1s", "logs", "--attempt", "1", &job.id]);
        !refused.status.success() && text(&refused).contains(&why)
    });
}

#[test]
fn output_survives_the_cancellation_of_the_next_attempt() {
    let lab = Lab::start(&["--workers", "1"]);
    let job = RetriedJob::start(&lab, "cancelled");
    job.fail_and_wait(&lab);
    lab.run_ok(&["cancel", &job.id]);
    lab.wait_for_state(job.job, TaskState::Cancelled);
    assert_eq!(lab.run_ok(&["logs", &job.id]), "attempt 1\n");
    assert_eq!(lab.run_ok(&["logs", "-f", &job.id]), "attempt 1\n");
}
