//! Pausing and killing jobs on a machine that is partly broken, and suspending them for snapshots.

use std::{fs, path::PathBuf, time::Duration};

use drigs_core::model::{EndReason, Millis};
use drigs_worker::{
    data::{
        attempt_dir::{DataDir, Ended, Launch, StopCause},
        contact::Contact,
        suspension::{self, Suspension},
    },
    system::{
        cgroup::Kind,
        clock::{BootTime, boot_id},
        process::{Process, Stat},
    },
};
use rustix::process::Signal;
use tempfile::TempDir;

use super::{Agent, attempt, cgroups::TestCgroups, intent, kill, processes_of, shell, wait_until};
use crate::mount::Mount;

/// The lease expires unless a test renews it with [`Contact::record`].
const RUN_LEASE: Millis = Millis(4000);
/// Appends to `$TICKS` without forking, so that only a paused process is silent.
const TICKER: &str = "exec 9<> <(:); while :; do echo >>$TICKS; read -t 0.01 -u 9; done";

/// A job whose processes append to a file for as long as they execute. Dropping it kills them.
struct Ticker {
    launch: Launch,
    ticks: PathBuf,
    _dir: TempDir,
}

impl Ticker {
    /// `script` can run `bash -c "$TICKER"`.
    fn new(job: u64, script: &str) -> Ticker {
        let dir = TempDir::new().unwrap();
        let ticks = dir.path().join("ticks");
        let mut launch = Launch { run_lease: Some(RUN_LEASE), ..shell(job, script) };
        launch.env.insert("TICKS".into(), ticks.display().to_string());
        launch.env.insert("TICKER".into(), TICKER.into());
        Ticker { launch, ticks, _dir: dir }
    }

    /// Starts the job, and returns its shim and its watchdog once it ticks. Until then, the lease is renewed.
    async fn start(&self, agent: &mut Agent) -> (Process, Process) {
        agent.start(self.launch.clone()).await;
        let (shim, _) = agent.started(self.launch.attempt.task.job.0).await;
        let mut contact = contact(agent.supervisor.dir());
        self.wait_for_tick(|| contact.record(BootTime::now()).unwrap());
        (shim, Process::with_pid(Stat::read(shim.pid).unwrap().parent).unwrap())
    }

    fn count(&self) -> u64 {
        fs::metadata(&self.ticks).map_or(0, |it| it.len())
    }

    fn wait_for_tick(&self, mut meanwhile: impl FnMut()) {
        let before = self.count();
        wait_until("the job executes", || {
            meanwhile();
            self.count() > before
        });
    }

    /// Waits until the watchdog traces all of the job's processes that are not waiting for a disk.
    fn wait_until_traced(&self) {
        wait_until("the job is paused", || {
            let states: Vec<char> =
                processes_of(&self.launch).into_iter().flat_map(states).collect();
            states.contains(&'t') && states.iter().all(|state| "tDZ".contains(*state))
        });
    }

    fn assert_silent(&self, ticks: u64) {
        // Only the passing of time shows that nothing executes.
        std::thread::sleep(Duration::from_millis(300));
        assert_eq!(self.count(), ticks, "the paused job executed");
    }

    fn wait_until_gone(&self) {
        wait_until("the job's processes are gone", || processes_of(&self.launch).is_empty());
    }
}

impl Drop for Ticker {
    fn drop(&mut self) {
        let processes = processes_of(&self.launch).into_iter().filter_map(Process::with_pid);
        processes.for_each(|process| drop(process.signal(Signal::KILL)));
    }
}

/// Returns the state letter of each thread of the process `pid`.
fn states(pid: i32) -> Vec<char> {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let stats = threads.filter_map(|thread| fs::read_to_string(thread.path().join("stat")).ok());
    stats.filter_map(|stat| stat.rsplit_once(") ")?.1.chars().next()).collect()
}

fn contact(dir: &DataDir) -> Contact {
    Contact::open(dir, &boot_id().unwrap()).unwrap()
}

#[tokio::test]
async fn a_job_pauses_without_its_shim_ignores_sigcont_and_resumes_with_contact() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let job = Ticker::new(1, r#"setsid bash -c "$TICKER" & bash -c "$TICKER""#);
    let (shim, _) = job.start(&mut agent).await;
    agent.supervisor.close().await;
    shim.signal(Signal::STOP).unwrap();
    job.wait_until_traced();
    let ticks = job.count();
    for process in processes_of(&job.launch).into_iter().filter_map(Process::with_pid) {
        process.signal(Signal::CONT).unwrap();
    }
    job.assert_silent(ticks);

    shim.signal(Signal::CONT).unwrap();
    let mut agent = Agent::open(root.path()).await;
    let mut contact = contact(agent.supervisor.dir());
    job.wait_for_tick(|| contact.record(BootTime::now()).unwrap());
    agent.stop(1, intent(0)).await;
    agent.ended(1).await;
    let output = agent.output(1);
    assert!(output.starts_with("drigs: job paused") && output.contains("job resumed"), "{output}");
}

/// The kernel gives a signal for a whole process to its main thread, even if that is waiting for a disk.
#[tokio::test]
async fn threads_pause_while_the_main_thread_and_the_shim_wait_for_a_hung_disk() {
    let root = TempDir::new().unwrap();
    let Some(mount) = Mount::ext4(root.path()) else { return };
    let mut agent = Agent::open(mount.path()).await;
    let program = "import os, sys, threading, time
def tick():
    while True:
        open(os.environ['TICKS'], 'a').write('.')
        print('loss', flush=True)
        time.sleep(0.01)
threading.Thread(target=tick).start()
while True:
    open(sys.argv[1], 'w').close()
    time.sleep(0.01)";
    let mut job =
        Ticker::new(1, &format!(r#"exec python3 -c "$PROGRAM" '{}/x'"#, root.path().display()));
    job.launch.env.insert("PROGRAM".into(), program.into());
    job.launch.env.insert("PATH".into(), std::env::var("PATH").unwrap());
    job.start(&mut agent).await;
    let frozen = mount.freeze();
    job.wait_until_traced();
    job.assert_silent(job.count());
    drop(frozen);
    agent.stop(1, intent(0)).await;
    assert_eq!(agent.ended(1).await.ended, Ended::Signal(9));
}

#[tokio::test]
async fn a_process_that_has_left_the_cgroup_pauses_too() {
    for kind in [Kind::Unified, Kind::Freezer] {
        let root = TempDir::new().unwrap();
        let Some(cgroups) = TestCgroups::of_kind(kind, root.path()) else { continue };
        let mut agent = Agent::open(root.path()).await;
        let mut job = Ticker::new(1, r#"echo $$ >"$OTHER/cgroup.procs"; bash -c "$TICKER""#);
        job.launch = cgroups.groups.confine(job.launch.clone());
        let other = job.launch.groups[0].path.with_file_name("other");
        fs::create_dir(&other).unwrap();
        job.launch.env.insert("OTHER".into(), other.display().to_string());
        job.start(&mut agent).await;
        job.wait_until_traced();
        job.assert_silent(job.count());
        agent.stop(1, intent(0)).await;
        agent.ended(1).await;
    }
}

/// When a stopped process group loses its parent, the kernel sends it SIGCONT.
#[tokio::test]
async fn a_paused_job_dies_with_its_shim_or_watchdog_without_resuming() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let script = r#"trap '' HUP TERM; bash -c "$TICKER" & wait"#;
    let jobs = [Ticker::new(1, script), Ticker::new(2, script)];
    let victims = [jobs[0].start(&mut agent).await.0, jobs[1].start(&mut agent).await.1];
    agent.supervisor.close().await;
    for (job, victim) in jobs.iter().zip(victims) {
        job.wait_until_traced();
        let ticks = job.count();
        kill(victim);
        job.wait_until_gone();
        assert_eq!(job.count(), ticks);
    }
}

/// actions/runner#4601: a cleanup missed the processes that were forked while it ran.
#[tokio::test]
async fn the_watchdog_kills_a_forking_job_whose_agent_and_shim_are_dead() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let script =
        r#"(for _ in $(seq 300); do (setsid sleep 1000 &); sleep 0.01; done) & bash -c "$TICKER""#;
    let mut job = Ticker::new(1, script);
    job.launch.run_lease = None;
    let (shim, watchdog) = job.start(&mut agent).await;
    agent.supervisor.close().await;
    kill(shim);
    wait_until("the watchdog has exited", || !watchdog.is_alive());
    job.wait_until_gone();
}

#[tokio::test]
async fn the_kernel_kills_a_job_whose_agent_shim_and_watchdog_are_all_gone() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let mut job = Ticker::new(1, r#"sleep 1000 & setsid bash -c "$TICKER" & wait"#);
    job.launch.run_lease = None;
    let (shim, watchdog) = job.start(&mut agent).await;
    agent.supervisor.close().await;
    wait_until("the shim has seen both process groups", || {
        let files = fs::read_dir(shim.proc_dir().join("fdinfo")).unwrap().flatten();
        let flags = files.filter_map(|file| {
            let text = fs::read_to_string(file.path()).ok()?;
            i32::from_str_radix(text.split_once("flags:\t")?.1.lines().next()?, 8).ok()
        });
        flags.filter(|flags| flags & libc::O_ASYNC != 0).count() == 4
    });
    // The watchdog cannot react to its own SIGKILL, and the shim gets the same from the kernel.
    kill(watchdog);
    job.wait_until_gone();
}

#[tokio::test]
async fn a_job_whose_lease_has_expired_does_not_start() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    contact(agent.supervisor.dir()).record(BootTime(1)).unwrap();
    let job = Ticker::new(1, r#"bash -c "$TICKER""#);
    let exit = agent.run(job.launch.clone()).await;
    assert_eq!((exit.to_ending().reason, job.count()), (EndReason::NodeLost, 0), "{exit:?}");
}

/// kubernetes/kubernetes#101655: after a disk error, pods could not be terminated.
#[tokio::test]
async fn contact_stops_and_results_get_through_on_a_read_only_disk() {
    let root = TempDir::new().unwrap();
    let Some(mount) = Mount::ext4(root.path()) else { return };
    let mut agent = Agent::open(mount.path()).await;
    let mut contact = contact(agent.supervisor.dir());
    let jobs = [1, 2].map(|job| Ticker::new(job, r#"bash -c "$TICKER""#));
    jobs[0].start(&mut agent).await;
    let (shim, _) = jobs[1].start(&mut agent).await;
    mount.fail();
    assert!(agent.supervisor.probe().await.unwrap_err().contains("Read-only file system"));
    jobs[0].wait_until_traced();
    jobs[0].wait_for_tick(|| contact.record(BootTime::now()).unwrap());

    agent.stop(1, intent(0)).await;
    let exit = agent.ended(1).await;
    assert_eq!(exit.stopped.unwrap().cause, StopCause::Intent(EndReason::User));
    kill(shim);
    assert_eq!(agent.ended(2).await.ended, Ended::SupervisorLost);
    // The first shim would keep trying to write its result.
    let dir = agent.supervisor.dir().attempt(attempt(1));
    kill(dir.claimed().unwrap().unwrap().0.shim.unwrap());
}

#[tokio::test]
async fn a_suspension_holds_the_whole_job_until_it_ends_or_is_dropped() {
    for kind in [None, Some(Kind::Unified), Some(Kind::Freezer)] {
        let root = TempDir::new().unwrap();
        let cgroups = kind.and_then(|kind| TestCgroups::of_kind(kind, root.path()));
        let mut agent = Agent::open(root.path()).await;
        let mut job = Ticker::new(1, r#"(setsid bash -c "$TICKER" &); exec bash -c "$TICKER""#);
        job.launch.run_lease = None;
        cgroups.iter().for_each(|it| job.launch = it.groups.confine(job.launch.clone()));
        job.start(&mut agent).await;
        let data = agent.supervisor.dir().clone();
        for ends in [true, false] {
            let held = Suspension::begin(&data, attempt(1)).unwrap();
            job.assert_silent(job.count());
            let found = suspension::processes(&agent.dir(1)).unwrap();
            assert!(processes_of(&job.launch).iter().all(|it| found.contains(it)), "{kind:?}");
            if ends {
                held.end().unwrap()
            } else {
                drop(held)
            }
            job.wait_for_tick(|| ());
        }

        let held = Suspension::begin(&data, attempt(1)).unwrap();
        agent.stop(1, intent(60_000)).await;
        assert_eq!(agent.ended(1).await.ended, Ended::Signal(15), "{kind:?}");
        assert!(held.end().unwrap_err().to_string().contains("must stop"));
        Suspension::begin(&data, attempt(1)).unwrap().end().unwrap();
    }
}

#[tokio::test]
async fn a_job_without_a_cgroup_does_not_notice_suspensions() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let program = "import os, signal, subprocess, threading
signal.signal(signal.SIGCONT, lambda *_: print('continued'))
stopped = subprocess.Popen(['sh', '-c', 'kill -STOP $$; echo resumed'])
os.waitpid(stopped.pid, os.WUNTRACED)
def work():
    while not os.path.exists(os.environ['TICKS'] + '.done'):
        child = subprocess.Popen(['bash', '-c', 'set -m; echo | cat >>$TICKS'])
        assert os.waitpid(child.pid, os.WUNTRACED | os.WCONTINUED)[1] == 0
threads = [threading.Thread(target=work) for _ in range(2)]
[it.start() for it in threads], [it.join() for it in threads]
stopped.kill()";
    let mut job = Ticker::new(1, r#"exec python3 -W ignore -c "$PROGRAM""#);
    job.launch.run_lease = None;
    job.launch.env.insert("PROGRAM".into(), program.into());
    job.launch.env.insert("PATH".into(), std::env::var("PATH").unwrap());
    job.start(&mut agent).await;
    for _ in 0..200 {
        let held = Suspension::begin(agent.supervisor.dir(), attempt(1)).unwrap();
        let ticks = job.count();
        std::thread::sleep(Duration::from_millis(3));
        assert_eq!(job.count(), ticks);
        held.end().unwrap();
    }
    fs::write(job.ticks.with_extension("done"), "").unwrap();
    assert_eq!((agent.ended(1).await.ended, agent.output(1)), (Ended::Exit(0), String::new()));
}

#[tokio::test]
async fn a_suspension_and_a_pause_do_not_end_each_other() {
    for kind in [None, Some(Kind::Unified), Some(Kind::Freezer)] {
        let root = TempDir::new().unwrap();
        let cgroups = kind.and_then(|kind| TestCgroups::of_kind(kind, root.path()));
        let mut agent = Agent::open(root.path()).await;
        let mut job = Ticker::new(1, r#"bash -c "$TICKER""#);
        cgroups.iter().for_each(|it| job.launch = it.groups.confine(job.launch.clone()));
        job.start(&mut agent).await;
        let data = agent.supervisor.dir().clone();
        let held = Suspension::begin(&data, attempt(1)).unwrap();
        let ticks = job.count();
        wait_until("the lease has expired", || agent.output(1).contains("job paused"));
        held.end().unwrap();
        job.assert_silent(ticks);

        let (held, mut contact) = (Suspension::begin(&data, attempt(1)).unwrap(), contact(&data));
        wait_until("the pause has ended", || {
            contact.record(BootTime::now()).unwrap();
            agent.output(1).contains("job resumed")
        });
        job.assert_silent(ticks);
        held.end().unwrap();
        job.wait_for_tick(|| contact.record(BootTime::now()).unwrap());
        agent.stop(1, intent(0)).await;
        agent.ended(1).await;
    }
}

#[tokio::test]
async fn a_suspension_is_no_stall_and_hides_none() {
    let root = TempDir::new().unwrap();
    let mut agent = Agent::open(root.path()).await;
    let mut job = Ticker::new(1, r#"bash -c "$TICKER""#);
    (job.launch.run_lease, job.launch.stall_after) = (None, Some(Millis(3000)));
    job.start(&mut agent).await;
    let data = agent.supervisor.dir().clone();
    let held = Suspension::begin(&data, attempt(1)).unwrap();
    std::thread::sleep(Duration::from_millis(3500));
    held.end().unwrap();
    wait_until("the job is stopped", || {
        drop(Suspension::begin(&data, attempt(1)));
        data.attempt(attempt(1)).exit().is_some()
    });
    assert_eq!(agent.ended(1).await.stopped.unwrap().cause, StopCause::Stall);
}
