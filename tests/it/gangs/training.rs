//! Distributed PyTorch training on CPUs.

use std::{fs, path::Path, process::Command, time::Duration};

use drigs_core::model::{Distribution, JobSpec, Launcher, LostAfter, TaskState};
use test_support::wait::try_wait_until;

use super::{distribution, gang};
use crate::{
    cluster::{kill_machine, processes},
    lab::{Lab, signal},
};

/// Returns an interpreter that has PyTorch. Another Python may shadow Debian's in PATH.
pub fn python() -> Option<&'static str> {
    let has_torch = |python: &&str| {
        let found = Command::new(python).args(["-c", "import torch"]).output();
        found.is_ok_and(|output| output.status.success())
    };
    ["python3", "/usr/bin/python3"].into_iter().find(has_torch)
}

/// Returns a training job that writes to `checkpoint`, or `None` without PyTorch.
fn training(lab: &Lab, epochs: &str, checkpoint: &Path) -> Option<JobSpec> {
    let Some(python) = python() else {
        test_support::skip("needs PyTorch: apt-get install python3-torch");
        return None;
    };
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples/train.py");
    let words = [python, &script.to_string_lossy(), &checkpoint.to_string_lossy()];
    let words = words.into_iter().chain(["--epochs", epochs]);
    Some(JobSpec { command: words.map(str::to_owned).collect(), ..gang(lab, "").0 })
}

#[test]
fn training_survives_the_loss_of_a_leader_a_rank_and_a_worker() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "3", "--lease", "10s"]);
    let checkpoint = lab.dir.path().join("model.pt");
    let Some(mut spec) = training(&lab, "3000", &checkpoint) else { return };
    spec.retry.max = 1;
    // With a short timeout, a slow failover would restart the job too.
    spec.lost_after = Some(LostAfter::Keep);
    let job = lab.submit(spec);
    let written = || fs::metadata(&checkpoint).and_then(|file| file.modified()).ok();
    let wait_for_checkpoint = |what: &str| {
        let before = written();
        wait_long(what, || written() > before);
    };
    wait_for_checkpoint("there is a checkpoint");

    let leader = lab.leader();
    lab.kill(&format!("controller-{leader}"));
    lab.leader();
    wait_for_checkpoint("training continues after the failover");
    assert_eq!(lab.task(job, 0).attempt, 1, "{}", lab.run_ok(&["events"]));

    signal(pid_of_rank(3, &checkpoint), "KILL");
    wait_long("the gang restarts", || lab.task(job, 0).attempt == 2);
    wait_for_checkpoint("training resumes");

    let lost = lab.task(job, 0).worker_names[1].clone();
    kill_machine(&mut lab, &lost);
    wait_long("the worker is removed", || {
        lab.drigs(&["worker", "delete", &lost, "--yes"]);
        !lab.run_ok(&["workers"]).contains(&lost)
    });
    wait_long("the gang moves", || lab.task(job, 0).attempt == 3);
    wait_long("the job has finished", || lab.job(job).job.status.is_final());
    lab.wait_for_state(job, TaskState::Completed);
    let task = lab.task(job, 0);
    assert_eq!(task.attempt, 3, "each failure caused one restart");
    assert!(!task.worker_names.contains(&lost));
    for rank in ["0", "1", "2", "3"] {
        let printed = lab.run_ok(&["logs", &job.to_string(), "--rank", rank]);
        let began = printed.lines().find(|line| line.contains("begins with epoch"));
        let began = began.unwrap_or_else(|| panic!("rank {rank}:\n{printed}"));
        assert!(!began.ends_with(" 0"), "{began}: not from the checkpoint");
        assert!(printed.contains(&format!("rank {rank} is done")), "{printed}");
    }
}

#[test]
fn the_torchrun_launcher_starts_the_ranks() {
    let lab = Lab::start(&["--workers", "2"]);
    let checkpoint = lab.dir.path().join("model.pt");
    let Some(mut spec) = training(&lab, "10", &checkpoint) else { return };
    // Torch 1 under Python 3.11, as of Debian 12, cannot read its own defaults for these.
    spec.env.extend(["PET_REDIRECTS", "PET_TEE"].map(|name| (name.to_owned(), "9:3".to_owned())));
    spec.distribution =
        Some(Box::new(Distribution { launcher: Launcher::Torchrun, ..distribution() }));
    let job = lab.submit(spec);
    wait_long("the job has finished", || lab.job(job).job.status.is_final());
    lab.wait_for_state(job, TaskState::Completed);
    let printed = lab.run_ok(&["logs", &job.to_string()]);
    for (node, rank) in [(0, 0), (0, 1), (1, 2), (1, 3)] {
        assert!(printed.contains(&format!("[{node}] rank {rank} is done")), "{printed}");
    }
}

/// Like `wait_until`, with a longer timeout: four ranks can take minutes to import PyTorch on a busy machine.
fn wait_long(what: &str, holds: impl Fn() -> bool) {
    try_wait_until(what, Duration::from_secs(600), holds).unwrap();
}

fn pid_of_rank(rank: u32, checkpoint: &Path) -> u32 {
    let name = format!("RANK={rank}");
    let is_rank = |pid: &u32| {
        let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let mut entries = environment.split(|byte| *byte == 0);
        let line = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.contains(&*checkpoint.to_string_lossy())
            && entries.any(|entry| entry == name.as_bytes())
    };
    processes().map(|(pid, ..)| pid).find(is_rank).expect("the rank runs")
}
