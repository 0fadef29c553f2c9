//! Jobs in their own cgroups, in every cgroup hierarchy that the machine has.

use std::{
    fs,
    os::unix::process::ExitStatusExt,
    path::{Path, PathBuf},
    process::Command,
};

use drigs_core::model::{Bytes, MilliCpus, TaskState};
use drigs_worker::{
    agent::cgroups::{self, Groups},
    data::attempt_dir::{Ended, Held, Launch, Prepared, Tree},
    system::{
        cgroup::{Group, Kind, ParentCgroup},
        process::Process,
    },
};
use rustix::process::Signal;
use tempfile::TempDir;

use super::{Agent, attempt, intent, kill, shell, wait_until};
use crate::{gpus::device_probe, lab::Lab};

/// A test's cgroups, removed on drop.
pub struct TestCgroups {
    pub groups: Groups,
    root: PathBuf,
}

impl TestCgroups {
    /// Reports a skipped test and returns `None` if no cgroup of this kind can be created.
    pub fn of_kind(kind: Kind, root: &Path) -> Option<TestCgroups> {
        let places = cgroups::candidate_parents().into_iter().filter(|place| place.kind == kind);
        let groups = Groups::among(places, root);
        if groups.confine(shell(1, "")).groups.is_empty() {
            test_support::skip(if kind == Kind::Unified {
                "needs cgroup v2"
            } else {
                "needs cgroup v1"
            });
            return None;
        }
        Some(TestCgroups { groups, root: root.to_owned() })
    }
}

impl Drop for TestCgroups {
    fn drop(&mut self) {
        cgroups::clear(&self.root);
    }
}

fn members(launch: &Launch) -> Vec<i32> {
    launch.groups.iter().flat_map(Group::members).collect()
}

#[tokio::test]
async fn nothing_hides_from_its_control_group_when_its_supervisor_is_killed() {
    for kind in [Kind::Unified, Kind::Freezer] {
        let root = TempDir::new().unwrap();
        let Some(cgroups) = TestCgroups::of_kind(kind, root.path()) else { continue };
        let mut agent = Agent::open(root.path()).await;
        // The process leaves the job's environment, session and process tree.
        let hidden =
            "(env -i setsid sh -c 'trap \"\" TERM; sleep 1000; sleep 1000' &) ; sleep 1000";
        let job = cgroups.groups.confine(shell(1, hidden));
        agent.start(job.clone()).await;
        let (shim, main) = agent.started(1).await;
        wait_until("all processes have started", || members(&job).len() >= 3);
        assert!(members(&job).contains(&main.pid) && !members(&job).contains(&shim.pid));

        kill(shim);
        let exit = agent.ended(1).await;
        assert_eq!((exit.ended, exit.tree), (Ended::SupervisorLost, Tree::Empty), "{kind:?}");
        assert_eq!(members(&job), Vec::<i32>::new(), "{kind:?}");
    }
}

/// pytorch/pytorch#4293: a process hangs in the kernel. The cgroup v1 freezer simulates this, since it delays SIGKILL until the
/// thaw.
#[tokio::test]
async fn report_25_an_unkillable_process_blocks_no_other_job() {
    let root = TempDir::new().unwrap();
    let Some(cgroups) = TestCgroups::of_kind(Kind::Freezer, root.path()) else { return };
    let mut agent = Agent::open(root.path()).await;
    let job = cgroups.groups.confine(shell(1, "sleep 1000"));
    // Use a child cgroup, which the shim's own thaw does not affect.
    let frozen = job.groups[0].path.join("frozen");
    agent.start(job.clone()).await;
    let (_, main) = agent.started(1).await;
    fs::create_dir(&frozen).unwrap();
    fs::write(frozen.join("cgroup.procs"), main.pid.to_string()).unwrap();
    fs::write(frozen.join("freezer.state"), "FROZEN").unwrap();

    agent.stop(1, intent(0)).await;
    for job in 2..5 {
        assert_eq!(agent.run(shell(job, "exit 5")).await.ended, Ended::Exit(5));
    }
    assert!(main.is_alive() && agent.dir(1).exit().is_none(), "the job still holds its resources");
    fs::write(frozen.join("freezer.state"), "THAWED").unwrap();
    let exit = agent.ended(1).await;
    assert_eq!((exit.ended, exit.tree), (Ended::Signal(9), Tree::Empty));
}

/// opencontainers/runc#2639: cgroups are visible but not usable.
#[tokio::test]
async fn report_57_without_usable_control_groups_jobs_run_all_the_same() {
    let [root, plain] = [(); 2].map(|()| TempDir::new().unwrap());
    let place = |dir: &Path, is_ours| ParentCgroup {
        pids: false,
        dir: dir.to_owned(),
        kind: Kind::Unified,
        memory: false,
        cpus: false,
        devices: false,
        is_ours,
    };
    let places = [
        // A plain writable directory, like the tmpfs above the hierarchies of a hybrid host.
        (place(plain.path(), true), "not a cgroup filesystem"),
        (place(Path::new("/proc"), true), "(/proc: "),
        (place(Path::new("/sys/fs/cgroup"), false), "not delegated to the worker"),
    ];
    for (place, why) in places.clone() {
        let isolation = Groups::among([place], root.path()).confinement();
        assert!(!isolation.memory && !isolation.cpus);
        assert!(isolation.how.contains(why), "{why}: {}", isolation.how);
    }
    let groups = Groups::among(places.map(|(place, _)| place), root.path());
    assert_eq!(fs::read_dir(plain.path()).unwrap().count(), 0, "nothing is left there");

    let mut agent = Agent::open(root.path()).await;
    let job = groups.confine(shell(1, "exit 5"));
    assert_eq!(job.groups, Vec::new());
    assert_eq!(agent.run(job).await.ended, Ended::Exit(5));
}

#[tokio::test]
async fn a_worker_without_its_control_group_starts_nothing_and_says_why() {
    let root = TempDir::new().unwrap();
    let Some(cgroups) = TestCgroups::of_kind(Kind::Unified, root.path()) else { return };
    let mut agent = Agent::open(root.path()).await;
    let job = cgroups.groups.confine(shell(1, "true"));
    cgroups::clear(root.path());
    let Ended::WorkerFailed { message } = agent.run(job).await.ended else {
        panic!("the job must not start")
    };
    assert!(message.contains("cgroup /"), "{message}");
}

/// A cgroup v1 memory group for one test, for machines that delegate no memory controller to the test process.
struct MemoryParent(PathBuf);

impl MemoryParent {
    fn create() -> Option<MemoryParent> {
        let dir =
            PathBuf::from(format!("/sys/fs/cgroup/memory/drigs-test-{}", uuid::Uuid::new_v4()));
        fs::create_dir(&dir).ok().map(|()| MemoryParent(dir))
    }

    fn cgroup(&self) -> ParentCgroup {
        ParentCgroup {
            pids: false,
            dir: self.0.clone(),
            kind: Kind::Limits,
            memory: true,
            cpus: false,
            devices: false,
            is_ours: true,
        }
    }
}

impl Drop for MemoryParent {
    fn drop(&mut self) {
        // A cgroup's files cannot be deleted, so `remove_dir_all` does not work.
        fn remove(dir: &Path) {
            fs::read_dir(dir)
                .into_iter()
                .flatten()
                .flatten()
                .for_each(|entry| remove(&entry.path()));
            let _ = fs::remove_dir(dir);
        }
        remove(&self.0);
    }
}

#[tokio::test]
async fn a_job_is_limited_to_its_memory_request() {
    let _guard = super::OOM_COUNTER.lock().await;
    let root = TempDir::new().unwrap();
    let fallback = MemoryParent::create();
    let parents =
        cgroups::candidate_parents().into_iter().chain(fallback.as_ref().map(MemoryParent::cgroup));
    let cgroups =
        TestCgroups { groups: Groups::among(parents, root.path()), root: root.path().to_owned() };
    if !cgroups.groups.confinement().memory {
        return test_support::skip("needs cgroup limits: no usable memory controller");
    }
    let mut agent = Agent::open(root.path()).await;
    let held = Held { cpus: MilliCpus(1000), memory: Bytes::from_mib(64), ..Held::default() };
    // Allocates 1 GiB.
    let greedy = "exec python3 -c 'print(len(bytearray(1 << 30)))'";
    let exit = agent.run(cgroups.groups.confine(Launch { held, ..shell(1, greedy) })).await;
    assert_eq!(exit.ended, Ended::Signal(9), "{}", agent.output(1));
    assert!(exit.oom_killed, "the cgroup reports the OOM kill");
}

#[tokio::test]
async fn a_jobs_cpu_weight_follows_its_request() {
    let root = TempDir::new().unwrap();
    let cgroups =
        TestCgroups { groups: Groups::find(root.path(), true), root: root.path().to_owned() };
    if !cgroups.groups.confinement().cpus {
        return test_support::skip("needs cgroup limits: no usable cpu controller");
    }
    let mut agent = Agent::open(root.path()).await;
    let held = Held { cpus: MilliCpus(3000), ..Held::default() };
    let job = cgroups.groups.confine(Launch { held, ..shell(1, "true") });
    assert_eq!(agent.run(job.clone()).await.ended, Ended::Exit(0));
    let set = |file: &str| {
        let mut files = job.groups.iter().map(|group| group.path.join(file));
        files.find_map(|file| fs::read_to_string(file).ok())
    };
    let shares =
        set("cpu.shares").or_else(|| set("cpu.weight")).expect("a cgroup has a CPU weight");
    assert!(["3072", "300"].contains(&shares.trim()), "three cores' worth: {shares}");
}

#[tokio::test]
async fn cgroups_of_finished_attempts_are_swept() {
    let root = TempDir::new().unwrap();
    let Some(cgroups) = TestCgroups::of_kind(Kind::Unified, root.path()) else { return };
    let mut agent = Agent::open(root.path()).await;
    let job = |job, script| cgroups.groups.confine(shell(job, script));
    let (finished, running) = (job(1, "exit 0"), job(2, "exec sleep 1000"));
    agent.run(finished.clone()).await;
    agent.start(running.clone()).await;
    agent.started(2).await;
    // A process that is moved into the cgroup after the job has finished.
    let mut left = Command::new("sleep").arg("1000").spawn().unwrap();
    fs::write(finished.groups[0].path.join("cgroup.procs"), left.id().to_string()).unwrap();

    cgroups.groups.sweep(agent.supervisor.dir());
    assert_eq!(left.wait().unwrap().signal(), Some(Signal::KILL.as_raw()));
    assert!(finished.groups[0].path.exists(), "the cgroup is kept for its memory statistics");
    agent.supervisor.forget(vec![attempt(1)]).await.unwrap();
    cgroups.groups.sweep(agent.supervisor.dir());
    assert!(!finished.groups[0].path.exists());
    let living: Vec<Process> =
        members(&running).into_iter().filter_map(Process::with_pid).collect();
    assert_eq!(living.len(), 1);
    agent.stop(2, intent(100)).await;
    agent.ended(2).await;
}

/// Denies GPU 0 and GPU 12 to a job through the cgroup hierarchies that `is_used` selects.
async fn check_device_filter(version: &str, is_used: fn(&ParentCgroup) -> bool) {
    if !cgroups::candidate_parents().iter().any(is_used) {
        return test_support::skip(&format!("needs cgroup {version}"));
    }
    let [root, nodes] = [(); 2].map(|()| TempDir::new().unwrap());
    let groups =
        Groups::among(cgroups::candidate_parents().into_iter().filter(is_used), root.path());
    let cgroups = TestCgroups { groups, root: root.path().to_owned() };
    let probe = cgroups
        .groups
        .support()
        .device_filter
        .and_then(|()| device_probe(nodes.path(), &[0, 1, 12, 255]));
    let script = match probe {
        Ok(script) => script,
        Err(why) => return test_support::skip(&format!("needs a cgroup device filter: {why}")),
    };
    let mut agent = Agent::open(root.path()).await;
    assert!(cgroups.groups.restrict_gpus(attempt(1), &[1]));
    // The sweeper may run before the attempt has a directory.
    cgroups.groups.sweep(agent.supervisor.dir());
    let job = cgroups.groups.confine(shell(1, &script));
    assert_eq!(agent.run(job.clone()).await.ended, Ended::Exit(0));
    assert_eq!(agent.output(1), "denied 0\ndenied 12\n");
    cgroups.groups.remove(&[attempt(1)]);
    assert!(job.groups.iter().all(|group| !group.path.exists()));

    assert!(cgroups.groups.restrict_gpus(attempt(2), &[1]));
    let job = cgroups.groups.confine(shell(2, &script));
    fs::remove_dir(&job.groups[0].path).unwrap();
    let ended = agent.run(job).await.ended;
    assert!(matches!(ended, Ended::WorkerFailed { .. }), "started without its filter: {ended:?}");
}

#[tokio::test]
async fn cgroup_v1_denies_other_gpus() {
    check_device_filter("v1", |parent| parent.devices).await;
}

#[tokio::test]
async fn cgroup_v2_denies_other_gpus() {
    check_device_filter("v2", |parent| parent.kind == Kind::Unified).await;
}

#[test]
fn a_restarted_agent_restores_the_limits_of_running_jobs() {
    if !cgroups::probe().confinement.cpus {
        return test_support::skip("needs cgroup limits: no usable cpu controller");
    }
    let mut lab = Lab::start_with(&["--workers", "1"], &[("DRIGS_LIMITS", "true")]);
    let job = lab.submit(crate::lab::shell("long", "exec sleep 600"));
    lab.wait_for_state(job, TaskState::Running);
    let record = lab.lab_dir().join(format!("worker-1/attempts/{job}.0.1/launch.json"));
    let Prepared { launch, .. } = serde_json::from_slice(&fs::read(record).unwrap()).unwrap();
    let weight = launch.groups.iter().find_map(|group| {
        let (file, value) = group.settings.iter().find(|(file, _)| file.starts_with("cpu."))?;
        Some((group.path.join(file), value))
    });
    let (file, value) = weight.expect("the job has a CPU weight");
    lab.kill("worker-1");
    fs::write(&file, "7").unwrap();
    lab.restart("worker-1");
    wait_until("the weight is restored", || fs::read_to_string(&file).unwrap().trim() == value);
}
