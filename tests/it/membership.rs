//! Adding, removing, replacing and recovering controllers, with real processes.

use drigs_client::api::{Api, ClusterView};
use drigs_core::model::{JobId, TaskState};

use crate::lab::{Lab, alive, exit_code, lines, shell, text, wait_until};

/// Exit code of a controller that is not allowed to be a member.
const EXIT_IDENTITY: Option<i32> = Some(78);

fn view(lab: &Lab) -> ClusterView {
    lab.wait(lab.client.cluster()).expect("a controller answers")
}

fn voters(lab: &Lab) -> Vec<u64> {
    let members = view(lab).members.into_iter().filter(|member| member.role != "LEARNER");
    members.map(|member| member.id).collect()
}

/// Starts a job that outlasts the test. Returns its id and pid.
fn long_job(lab: &Lab, name: &str) -> (JobId, u32) {
    let file = lab.dir.path().join(format!("pid-{name}"));
    let job = lab.submit(shell(name, &format!("echo $$ >> '{}'; sleep 600", file.display())));
    wait_until("the job runs", || lines(&file).len() == 1);
    lab.wait_for_state(job, TaskState::Running);
    (job, lines(&file)[0].parse().expect("a pid"))
}

#[track_caller]
fn assert_still_running(lab: &Lab, (job, pid): (JobId, u32)) {
    lab.wait_for_state(job, TaskState::Running);
    assert!(alive(pid), "the process of job {job} lives");
    assert_eq!(lab.task(job, 0).attempt, 1);
}

#[test]
fn the_leader_is_replaced_without_client_errors() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "1", "--lease", "4s"]);
    let running = long_job(&lab, "long");
    let old = lab.leader();
    let name = format!("controller-{old}");
    let pid = lab.pid(&name);
    let address = lab.start_controller(4);

    let newcomer = format!("4={address}");
    let mut replacing = lab.spawn_cli(&["cluster", "replace", &old.to_string(), &newcomer]);
    let mut submitted = 0;
    while replacing.try_wait().expect("a child process").is_none() || submitted < 20 {
        lab.submit(shell("meanwhile", "true"));
        submitted += 1;
    }
    let replaced = replacing.wait_with_output().expect("a child process");
    assert!(replaced.status.success(), "{}", text(&replaced));
    let message = text(&replaced);
    assert!(message.contains("as a voter") && message.contains("removed controller"), "{message}");

    let mut expected: Vec<u64> = (1..=4).filter(|id| *id != old).collect();
    expected.sort_unstable();
    assert_eq!(voters(&lab), expected);
    assert_still_running(&lab, running);

    wait_until("the removed controller has exited", || !alive(pid));
    let why = format!("controller {old} was removed from cluster");
    assert!(lab.log(&name).contains(&why), "{}", lab.log(&name));
    let before = view(&lab);
    assert_eq!(exit_code(lab.spawn(&name, &[])), EXIT_IDENTITY, "{}", lab.log(&name));
    let after = view(&lab);
    assert_eq!(
        (before.leader, before.term),
        (after.leader, after.term),
        "an election was triggered"
    );

    let again = lab.drigs(&["cluster", "add", &old.to_string(), &lab.address(&name)]);
    assert!(!again.status.success() && text(&again).contains("IDs cannot be reused"));
}

/// All controllers in `--join` disappear in turn, and an agent restarts, so it must have persisted the new addresses.
#[test]
fn workers_find_the_controllers_that_took_over() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "2", "--lease", "4s"]);
    lab.run_ok(&["cluster", "transfer-leader", "2"]);
    let running = long_job(&lab, "long");
    for (old, new) in [("1", 4), ("3", 5)] {
        let newcomer = format!("{new}={}", lab.start_controller(new));
        lab.run_ok(&["cluster", "replace", old, &newcomer]);
    }
    let knows_new_members = |worker: &str| {
        let identity = lab.lab_dir().join(worker).join("worker.json");
        let identity = std::fs::read_to_string(identity).expect("worker.json is readable");
        ["controller-4", "controller-5"].iter().all(|name| identity.contains(&lab.address(name)))
    };
    wait_until("both workers know the new controllers", || {
        knows_new_members("worker-1") && knows_new_members("worker-2")
    });
    assert_eq!(voters(&lab), [2, 4, 5], "this call also updates the client's member list");
    lab.kill("worker-1");
    lab.kill("controller-2");
    lab.restart("worker-1");

    let ready = |name: &str| lab.worker(name).status == "READY";
    wait_until("both workers are back", || ready("worker-1") && ready("worker-2"));
    assert_still_running(&lab, running);
    let later = lab.submit(shell("later", "true"));
    lab.wait_for_state(later, TaskState::Completed);
}

#[test]
fn unsafe_membership_changes_are_rejected_in_one_line() {
    let mut lab = Lab::start(&["--controllers", "3", "--workers", "0"]);
    lab.kill("controller-3");
    wait_until("controller 3 is unreachable", || {
        let members = view(&lab).members;
        members.iter().any(|member| member.id == 3 && member.reachable == Some(false))
    });
    let refused = |arguments: &[&str], why: &str| {
        let output = lab.drigs(arguments);
        let message = text(&output);
        assert_eq!(output.status.code(), Some(1), "{message}");
        assert!(message.contains(why) && message.lines().count() == 1, "{message}");
    };
    refused(&["cluster", "remove", "2"], "no majority");
    refused(&["cluster", "add", "4", "127.0.0.1:1"], "cannot add controller");
    refused(&["cluster", "remove", "9"], "there is no controller 9");
    lab.run_ok(&["cluster", "remove", "3"]);
    assert_eq!(voters(&lab), [1, 2]);
}

#[test]
fn recovery_from_a_lost_majority_fences_the_old_members() {
    let mut lab =
        Lab::start(&["--controllers", "3", "--workers", "2", "--cpus", "4", "--lease", "4s"]);
    let running = [long_job(&lab, "one"), long_job(&lab, "two")];
    let held = lab.submit(drigs_core::model::JobSpec { held: true, ..shell("held", "true") });
    wait_until("all controllers have caught up", || {
        view(&lab).members.iter().all(|member| member.lag == Some(0))
    });
    let cluster = view(&lab).cluster_id;
    for name in ["controller-2", "controller-3", "controller-1"] {
        lab.kill(name);
    }
    let dir = lab.lab_dir().join("controller-1").display().to_string();
    let refused = lab.drigs(&["cluster", "recover", "--data-dir", &dir]);
    assert_eq!(refused.status.code(), Some(2), "{}", text(&refused));
    assert!(text(&refused).contains(&format!("--confirm {cluster}")), "{}", text(&refused));
    let message = lab.run_ok(&["cluster", "recover", "--data-dir", &dir, "--confirm", &cluster]);
    assert!(message.contains("generation 2") && message.contains("will be lost"), "{message}");

    lab.restart("controller-1");
    wait_until("controller 1 leads alone", || view(&lab).leader == Some(1) && voters(&lab) == [1]);
    for job in running {
        assert_still_running(&lab, job);
    }
    assert_eq!(lab.job(held).job.status, TaskState::Pending);
    let later = lab.submit(shell("later", "true"));
    assert!(later.0 > 1_000_000, "job id {later} may have been used before");
    lab.wait_for_state(later, TaskState::Completed);
    lab.run_ok(&["release", &held.to_string()]);
    lab.wait_for_state(held, TaskState::Completed);

    for id in [4, 5] {
        let address = lab.start_controller(id);
        lab.run_ok(&["cluster", "add", &id.to_string(), &address]);
    }
    assert_eq!(voters(&lab), [1, 4, 5]);
    let before = view(&lab);
    // Start both together, since they form a majority of the old membership.
    let zombies = ["controller-2", "controller-3"].map(|name| (name, lab.spawn(name, &[])));
    for (name, zombie) in zombies {
        assert_eq!(exit_code(zombie), EXIT_IDENTITY, "{name}: {}", lab.log(name));
        assert!(lab.log(name).contains("was recovered without controller"), "{}", lab.log(name));
    }
    let after = view(&lab);
    assert_eq!((before.leader, before.term), (after.leader, after.term), "they caused an election");
    for job in running {
        assert_still_running(&lab, job);
    }
}
