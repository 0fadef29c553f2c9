//! GPU handling from a simulated NVML library up to the planner. `report_N` tests replay the reports in `tests/reports/gpus.md`.

mod isolation;
mod metrics;
mod real_cards;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use drigs_client::api::{Api, Consistency, GpuView};
use drigs_core::model::{Bytes, JobId, JobSpec, Retry, TaskState};
use serde_json::{Value, json};

use crate::{
    cluster::processes,
    lab::{Lab, alive, lines, shell, signal, wait_until},
};

/// Controls a worker's simulated NVIDIA driver.
struct Driver {
    dir: PathBuf,
}

const FOREVER_MS: u64 = 3_600_000;

impl Driver {
    fn for_worker(lab: &Lab, worker: &str) -> Driver {
        Driver { dir: lab.lab_dir().join(worker).join("nvml") }
    }

    fn change(&self, change: impl FnOnce(&mut Value)) {
        let state = self.dir.join("state.json");
        let mut value = serde_json::from_slice(&fs::read(&state).unwrap()).unwrap();
        change(&mut value);
        let draft = self.dir.join("draft");
        fs::write(&draft, value.to_string()).unwrap();
        fs::rename(draft, state).unwrap();
    }

    fn fault(&self, function: &str, fault: Value) {
        self.change(|state| state["faults"] = json!({ function: fault }));
    }

    /// Returns a shell command that holds `memory` of the job's GPU until the shell exits.
    fn allocate(&self, memory: Bytes) -> String {
        let path = self.dir.join("procs").display().to_string();
        format!("echo $NVIDIA_VISIBLE_DEVICES {} > '{path}'/$$", memory.0)
    }

    fn clear_faults(&self) {
        self.change(|state| state["faults"] = json!({}));
    }
}

/// Creates NVIDIA device nodes in `dir`, and returns a script that prints `denied N` for each node that a cgroup denies.
pub fn device_probe(dir: &Path, minors: &[u32]) -> Result<String, String> {
    use rustix::fs::{CWD, FileType, Mode, makedev, mknodat};

    let mut script = String::new();
    for minor in minors {
        let node = dir.join(format!("nvidia{minor}"));
        mknodat(CWD, &node, FileType::CharacterDevice, Mode::from(0o444), makedev(195, *minor))
            .map_err(|error| format!("cannot create a device node: {error}"))?;
        let open = format!("LC_ALL=C head -c0 '{}' 2>&1", node.display());
        script += &format!("if {open} | grep -q 'not permitted'; then echo denied {minor}; fi\n");
    }
    Ok(script)
}

fn lab() -> Lab {
    Lab::start(&["--workers", "1", "--fake-nvml", "--lease", "4s"])
}

fn gpus(lab: &Lab) -> Vec<GpuView> {
    lab.wait(lab.client.gpus(Consistency::Linearizable)).expect("the GPUs are listed")
}

fn with_gpu(name: &str, script: &str) -> JobSpec {
    let mut spec = shell(name, script);
    spec.request.gpus.count = 1;
    spec
}

/// Returns a job that requests a share of a GPU.
fn sharing(name: &str, memory: Bytes, script: &str) -> JobSpec {
    let mut spec = with_gpu(name, script);
    spec.request.gpus.memory = Some(memory);
    spec.request.gpus.sharing = true;
    spec
}

/// Starts a lab with the given GPUs and waits for the current feature level.
fn lab_with_gpus(gpus: &str) -> Lab {
    let lab = Lab::start(&["--workers", "1", "--fake-nvml", "--gpus", gpus]);
    lab.wait_for_feature_level();
    lab
}

const OUT_OF_VRAM: &str = "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB.";

/// Runs a CPU job to completion, which proves that the scheduler has considered all earlier jobs.
fn wait_for_scheduling(lab: &Lab) {
    let job = lab.submit(shell("passing", "true"));
    lab.wait_for_state(job, TaskState::Completed);
}

fn state(lab: &Lab, job: JobId) -> TaskState {
    lab.job(job).job.status
}

#[test]
fn report_17_a_driver_that_hangs_stops_no_heartbeat_and_no_job_and_gets_no_new_one() {
    let lab = lab();
    let driver = Driver::for_worker(&lab, "worker-1");
    let running = lab.submit(with_gpu("running", "exec sleep 600"));
    lab.wait_for_state(running, TaskState::Running);

    driver.fault("nvmlDeviceGetMemoryInfo_v2", json!({ "hang_ms": FOREVER_MS }));
    wait_until("no GPU is offered", || gpus(&lab).iter().all(|gpu| gpu.state == "OFFLINE"));
    assert_eq!(
        gpus(&lab)[0].reason.as_deref(),
        Some("waiting: the NVIDIA driver is slow to respond")
    );
    assert!(lab.run_ok(&["gpus"]).contains("WAITING"));
    let waiting = lab.submit(with_gpu("waiting", "true"));
    wait_for_scheduling(&lab);
    assert_eq!(state(&lab, waiting), TaskState::Queued);
    assert_eq!(lab.worker("worker-1").status, "READY");
    assert_eq!((state(&lab, running), lab.task(running, 0).attempt), (TaskState::Running, 1));

    driver.clear_faults();
    lab.wait_for_state(waiting, TaskState::Completed);
    assert_eq!((state(&lab, running), lab.task(running, 0).attempt), (TaskState::Running, 1));
}

#[test]
fn report_18_20_21_an_agent_that_starts_without_its_driver_keeps_jobs_and_gpus() {
    let mut lab = lab();
    let driver = Driver::for_worker(&lab, "worker-1");
    let running = lab.submit(with_gpu("running", "exec sleep 600"));
    lab.wait_for_state(running, TaskState::Running);
    let held = gpus(&lab);
    let upgraded = json!({ "code": 18 });
    for (fault, reason) in
        [(upgraded, "reboot the machine"), (json!({ "hang_ms": FOREVER_MS }), "driver")]
    {
        lab.kill("worker-1");
        driver.fault("nvmlInit_v2", fault);
        lab.restart("worker-1");
        wait_until("every GPU shows the reason", || {
            let shown = gpus(&lab);
            shown.iter().all(|gpu| gpu.reason.as_ref().is_some_and(|it| it.contains(reason)))
        });
        let shown = gpus(&lab);
        assert!(shown.iter().map(|gpu| &gpu.held_by).eq(held.iter().map(|gpu| &gpu.held_by)));
        wait_for_scheduling(&lab);
        assert_eq!((state(&lab, running), lab.task(running, 0).attempt), (TaskState::Running, 1));
    }
}

#[test]
fn report_13_a_job_whose_gpu_is_lost_is_not_to_blame() {
    let lab = lab();
    let stop = lab.dir.path().join("stop");
    let script = format!("while ! [ -e '{}' ]; do sleep 0.05; done; exit 1", stop.display());
    let job = lab.submit(with_gpu("unlucky", &script));
    lab.wait_for_state(job, TaskState::Running);
    let lost = lab.task(job, 0).gpus;
    Driver::for_worker(&lab, "worker-1").change(|state| {
        let mut gpus = state["gpus"].as_array_mut().unwrap().iter_mut();
        gpus.find(|gpu| gpu["uuid"] == lost[0].as_str()).unwrap()["lost"] = true.into();
    });
    fs::write(stop, "").unwrap();
    lab.wait_for_state(job, TaskState::Failed);
    let task = lab.task(job, 0);
    assert_eq!((task.attempt, task.failures), (2, 2), "the task was retried on another GPU");
    assert_ne!(task.gpus, lost);
    assert_eq!(task.ended.unwrap().reason, "EXIT");
    let log = lab.log("worker-1");
    assert!(log.contains("the GPU has fallen off the bus"), "{log}");
}

#[test]
fn vram_used_by_foreign_processes_is_not_allocated() {
    let lab = lab();
    let driver = Driver::for_worker(&lab, "worker-1");
    let foreign = driver.dir.join("procs").join(std::process::id().to_string());
    fs::write(&foreign, format!("0 {}", Bytes::from_gib(10).0)).unwrap();
    wait_until("the foreign process is seen", || {
        gpus(&lab)[0].foreign_memory_bytes == Some(Bytes::from_gib(10))
    });
    let shown = lab.run_ok(&["gpus", "-o", "wide"]);
    assert!(shown.contains("30°C") && shown.contains("50W"), "{shown}");

    let script =
        format!("echo 1 {} > '{}'/procs/$$; exec sleep 600", 4u64 << 30, driver.dir.display());
    let jobs = [with_gpu("first", &script), with_gpu("second", "true")].map(|job| lab.submit(job));
    lab.wait_for_state(jobs[0], TaskState::Running);
    assert_eq!(lab.task(jobs[0], 0).gpus, [gpus(&lab)[1].uuid.clone()]);
    wait_until("the job's VRAM use is seen", || {
        gpus(&lab)[1].used_memory_bytes == Some(Bytes::from_gib(4))
    });
    assert_eq!(gpus(&lab)[1].foreign_memory_bytes, Some(Bytes(0)), "the job's VRAM is not foreign");
    wait_for_scheduling(&lab);
    assert_eq!(state(&lab, jobs[1]), TaskState::Queued);
    fs::remove_file(foreign).unwrap();
    lab.wait_for_state(jobs[1], TaskState::Completed);
}

#[test]
fn report_19_35_36_gpus_that_come_while_the_worker_runs_are_offered_and_one_that_hangs_hides_none()
{
    let lab = lab();
    let slice =
        |uuid: &str| json!({ "uuid": uuid, "name": "A100 MIG 1g.5gb", "memory": 5u64 << 30 });
    Driver::for_worker(&lab, "worker-1").change(|state| {
        let sliced = json!({ "uuid": "GPU-a", "mig": [null, slice("MIG-a")] });
        state["gpus"] = json!([sliced, { "uuid": "GPU-b" }, { "uuid": "GPU-c" }]);
        let hangs = json!({ "gpus": [2], "hang_ms": FOREVER_MS });
        state["faults"] = json!({ "nvmlDeviceGetHandleByIndex_v2": hangs });
    });
    let offered =
        || gpus(&lab).into_iter().filter(|gpu| gpu.state == "HEALTHY").map(|gpu| gpu.uuid);
    wait_until("the responsive GPUs are offered", || offered().eq(["MIG-a", "GPU-b"]));
    wait_until("the hung GPU is reported", || {
        lab.worker("worker-1").reason.is_some_and(|reason| reason.contains("GPU 2 is unavailable"))
    });
    let mut spec = with_gpu(
        "slice",
        "echo $CUDA_VISIBLE_DEVICES; exit $(test $CUDA_VISIBLE_DEVICES = MIG-a; echo $?)",
    );
    // Only a job that names a size gets a small GPU beside a large one.
    spec.request.gpus.memory = Some(Bytes::from_gib(4));
    let job = lab.submit(spec);
    lab.wait_for_state(job, TaskState::Completed);
}

/// After a MIG change, the new devices may overlap VRAM that the job still uses.
#[test]
fn a_gpu_repartitioned_under_a_job_is_withheld_until_the_job_ends() {
    let lab = lab_with_gpus("simulated:1xT4");
    let driver = Driver::for_worker(&lab, "worker-1");
    let slice = |uuid: &str| json!({ "uuid": uuid, "name": "T4 MIG", "memory": 5u64 << 30 });
    for slices in [json!([slice("MIG-a"), slice("MIG-b")]), Value::Null] {
        let first = lab.submit(with_gpu("first", "exec sleep 600"));
        lab.wait_for_state(first, TaskState::Running);
        let held = lab.task(first, 0).gpus;
        driver.change(|state| state["gpus"][0]["mig"] = slices);
        wait_until("the GPU inventory has changed", || {
            gpus(&lab).iter().all(|gpu| !held.contains(&gpu.uuid))
        });
        let why = format!("changed while {first}.0.1 was running");
        let is_withheld = |gpu: &GpuView| gpu.reason.as_ref().is_some_and(|it| it.contains(&why));
        let shown = gpus(&lab);
        assert!(shown.iter().all(is_withheld), "{shown:?}");
        let next = lab.submit(with_gpu("next", "true"));
        wait_for_scheduling(&lab);
        assert_eq!(state(&lab, next), TaskState::Queued);
        lab.run_ok(&["cancel", &first.to_string()]);
        lab.wait_for_state(next, TaskState::Completed);
    }
}

#[test]
fn report_23_24_26_sweep_kills_leftovers_and_leaked_vram_is_not_offered() {
    let lab = lab();
    let dir = lab.lab_dir().join("worker-1");
    let job = lab.submit(shell("over", "exit 3"));
    lab.wait_for_state(job, TaskState::Failed);
    // The worker's own periodic sweep would kill the leftover process before the command does.
    signal(lab.pid("worker-1"), "STOP");
    let attempt = format!("{job}.0.1");
    let record = ["attempts", "finished"].map(|path| dir.join(path).join(&attempt));
    let record = record.iter().find_map(|it| fs::read(it.join("launch.json")).ok()).unwrap();
    let record: Value = serde_json::from_slice(&record).unwrap();
    let path = dir.display().to_string();
    let sweep =
        |more: &[&str]| lab.run_ok(&[&["worker", "sweep", "--data-dir", &path], more].concat());
    assert!(sweep(&[]).contains("no leftover job processes"));
    let sleeper = |nonce: &str| {
        let mut command = Command::new("sleep");
        command.arg("600").env("DRIGS_ATTEMPT_ID", &attempt).env("DRIGS_ATTEMPT_NONCE", nonce);
        command.spawn().unwrap()
    };
    let mut leftover = sleeper(record["launch"]["nonce"].as_str().unwrap());
    let mut other = sleeper("of another cluster");
    let driver = Driver::for_worker(&lab, "worker-1");
    fs::write(driver.dir.join("procs").join(std::process::id().to_string()), "0 1073741824")
        .unwrap();

    let named = format!("{attempt} finished but has left sleep (pid {})", leftover.id());
    wait_until("the sweep lists the leftover process", || sweep(&["--dry-run"]).contains(&named));
    assert!(sweep(&["--dry-run"]).contains("uses 1G of GPU-"), "the foreign process is listed");
    assert!(leftover.try_wait().unwrap().is_none(), "a dry run kills nothing");
    let gone = leftover.id();
    // The test is the parent of the process and must reap it.
    let waiting = std::thread::spawn(move || leftover.wait().unwrap());
    sweep(&[]);
    assert!(!waiting.join().unwrap().success());
    assert!(other.try_wait().unwrap().is_none(), "another cluster's process survives");
    other.kill().unwrap();
    other.wait().unwrap();
    signal(lab.pid("worker-1"), "CONT");

    driver.change(|state| {
        let ghost = json!({ "pid": gone, "memory": 10u64 << 30, "ghost": true });
        state["gpus"][1]["processes"] = json!([ghost]);
    });
    // The worker was suspended, so the GPU may first wait for a reading.
    wait_until("the GPU waits for its VRAM", || {
        let gpu = &gpus(&lab)[1];
        gpu.state == "OFFLINE" && gpu.reason.as_ref().is_some_and(|it| it.contains("not yet freed"))
    });
    driver.change(|state| state["gpus"][1]["processes"] = json!([]));
    wait_until("the GPU is healthy again", || gpus(&lab)[1].state == "HEALTHY");
}

#[test]
fn only_the_job_that_exceeds_its_vram_share_is_killed() {
    let lab = lab_with_gpus("simulated:1xT4");
    let driver = Driver::for_worker(&lab, "worker-1");
    let run = |memory| format!("{}; exec sleep 600", driver.allocate(Bytes::from_gib(memory)));
    let compliant = lab.submit(sharing("calm", Bytes::from_gib(8), &run(3)));
    lab.wait_for_state(compliant, TaskState::Running);
    let greedy = lab.submit(sharing("greedy", Bytes::from_gib(4), &run(12)));
    lab.wait_for_state(greedy, TaskState::Failed);
    let ended = lab.task(greedy, 0).ended.unwrap();
    assert_eq!(ended.reason, "VRAM_LIMIT");
    let (log, why) = (lab.run_ok(&["logs", &greedy.to_string()]), ended.message.unwrap());
    assert!(why.starts_with("the job used 12G of VRAM on GPU-"), "{why}");
    assert!(log.contains(&format!("drigs: stopping this job: {why}")), "{log}");
    assert_eq!((state(&lab, compliant), lab.task(compliant, 0).attempt), (TaskState::Running, 1));
}

#[test]
fn report_38_39_shares_are_unenforced_without_per_process_vram() {
    let lab = lab_with_gpus("simulated:1xT4");
    let driver = Driver::for_worker(&lab, "worker-1");
    let run = format!("{}; exec sleep 600", driver.allocate(Bytes::from_gib(12)));
    assert_eq!(gpus(&lab)[0].vram_guard.as_deref(), Some("ENFORCED"));
    // Some drivers report more VRAM for a process than the card has, or no value.
    for memory in [json!(17_000u64 << 30), Value::Null] {
        let odd = json!({ "pid": 4_000_000, "memory": memory, "ghost": true });
        driver.change(|state| state["gpus"][0]["processes"] = json!([odd]));
        wait_until("the guard is shown as unenforced", || {
            lab.run_ok(&["gpus"]).contains("UNENFORCED")
        });
    }
    let job = lab.submit(sharing("greedy", Bytes::from_gib(4), &run));
    lab.wait_for_state(job, TaskState::Running);
    let shown = lab.run_ok(&["inspect", &job.to_string()]);
    assert!(
        shown.contains("UNENFORCED on worker-1 gpu-0: VRAM shares are not enforced"),
        "{shown}"
    );
    wait_until("the job's VRAM use is seen", || {
        gpus(&lab)[0].used_memory_bytes >= Some(Bytes::from_gib(12))
    });
    for temperature in 40..46 {
        driver.change(|state| state["gpus"][0]["temperature"] = temperature.into());
        wait_until("the GPU is polled", || gpus(&lab)[0].temperature_celsius == Some(temperature));
    }
    assert_eq!(state(&lab, job), TaskState::Running, "an active guard would have killed the job");
}

#[test]
fn report_54_gpu_oom_handling_depends_on_its_cause() {
    let lab = lab_with_gpus("simulated:2xT4");
    let driver = Driver::for_worker(&lab, "worker-1");
    let stop = lab.dir.path().join("stop");
    // The job's second attempt succeeds.
    let failing = |allocate: &str, words: &str| {
        let wait = format!("while ! [ -e '{}' ]; do sleep 0.05; done", stop.display());
        format!("[ $DRIGS_ATTEMPT = 2 ] && exit 0; {allocate}; {wait}; echo '{words}'; exit 1")
    };
    let retry = |max| Retry { max, vram_percent: Some(150), ..Retry::default() };

    // The job fills the GPU itself, so the cuBLAS error means out of memory. No larger GPU exists.
    let full = driver.allocate(Bytes::from_mib(14_700));
    let masked = "CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`";
    let own = lab.submit(JobSpec { retry: retry(1), ..with_gpu("own", &failing(&full, masked)) });
    lab.wait_for_state(own, TaskState::Running);
    wait_until("the job's VRAM use is seen", || {
        gpus(&lab).iter().any(|gpu| gpu.used_memory_bytes > Some(Bytes::from_gib(14)))
    });
    fs::write(&stop, "").unwrap();
    lab.wait_for_state(own, TaskState::Failed);
    let ended = lab.task(own, 0).ended.unwrap();
    assert_eq!(ended.reason, "OUT_OF_MEMORY_GPU");
    assert!(ended.message.as_ref().unwrap().contains("no GPU has more VRAM"), "{ended:?}");

    // The job exhausts its share, and the retry gets a larger one.
    let script = failing("true", OUT_OF_VRAM);
    let job = sharing("growing", Bytes::from_gib(4), &script);
    let growing = lab.submit(JobSpec { retry: retry(1), ..job });
    lab.wait_for_state(growing, TaskState::Completed);
    assert_eq!(lab.job(growing).spec.request.gpus.memory, Some(Bytes::from_gib(6)));

    // A foreign process causes the OOM, so the restart uses no retry.
    fs::remove_file(&stop).unwrap();
    let victim = lab.submit(with_gpu("victim", &script));
    lab.wait_for_state(victim, TaskState::Running);
    let foreign = driver.dir.join("procs").join(std::process::id().to_string());
    let gpu = &lab.task(victim, 0).gpus[0];
    fs::write(foreign, format!("{gpu} {}", Bytes::from_gib(10).0)).unwrap();
    fs::write(&stop, "").unwrap();
    lab.wait_for_state(victim, TaskState::Completed);
    assert_eq!(lab.task(victim, 0).attempt, 2);
}

#[test]
fn report_25_42_a_gpu_in_which_a_killed_process_hangs_gets_no_work() {
    let frozen = Path::new("/sys/fs/cgroup/freezer").join(format!("drigs-{}", std::process::id()));
    let put = |file: &str, text: &str| fs::write(frozen.join(file), text);
    if fs::create_dir(&frozen).and_then(|()| put("freezer.state", "THAWED")).is_err() {
        return test_support::skip("needs cgroup v1");
    }
    let lab = lab();
    let driver = Driver::for_worker(&lab, "worker-1");
    let mut hung = Command::new("sleep").arg("600").spawn().unwrap();
    fs::write(driver.dir.join("procs").join(hung.id().to_string()), "0 1073741824").unwrap();
    put("cgroup.procs", &hung.id().to_string()).unwrap();
    put("freezer.state", "FROZEN").unwrap();
    hung.kill().unwrap();
    wait_until("the GPU waits", || gpus(&lab)[0].state == "OFFLINE");
    assert!(gpus(&lab)[0].reason.as_ref().unwrap().contains("a killed process"));
    put("freezer.state", "THAWED").unwrap();
    hung.wait().unwrap();
    wait_until("the GPU is healthy again", || gpus(&lab)[0].state == "HEALTHY");
    fs::remove_dir(frozen).unwrap();
}

/// The agent, launcher and shim are killed, and a process that ignores signals keeps its VRAM. A service has started it for the job,
/// so it does not die with the shim.
#[test]
fn a_zombie_with_vram_is_ended_soon_after_its_agent_is_back() {
    let mut lab = lab_with_gpus("simulated:1xT4");
    let driver = Driver::for_worker(&lab, "worker-1");
    let file = lab.dir.path().join("nonce");
    // The job's second attempt exits at once.
    let run = format!(
        "[ $DRIGS_ATTEMPT = 2 ] || {{ echo $DRIGS_ATTEMPT_NONCE > '{}'; sleep 600; }}",
        file.display()
    );
    let first = lab.submit(with_gpu("first", &run));
    wait_until("the job has started", || !lines(&file).is_empty());
    let allocate = driver.allocate(Bytes::from_gib(10));
    let mut zombie = Command::new("sh");
    zombie.args(["-c", &format!("trap '' TERM HUP INT; {allocate}; while :; do sleep 1; done")]);
    zombie.env("NVIDIA_VISIBLE_DEVICES", gpus(&lab)[0].uuid.as_str());
    let mut zombie = zombie.env("DRIGS_ATTEMPT_NONCE", &lines(&file)[0]).spawn().unwrap();
    wait_until("the process holds VRAM", || {
        gpus(&lab)[0].used_memory_bytes >= Some(Bytes::from_gib(10))
    });
    let next = lab.submit(with_gpu("next", "true"));

    lab.kill("worker-1");
    let home = lab.lab_dir().join("worker-1");
    let supervisors = || processes().filter(|(_, _, cwd)| *cwd == home).map(|(pid, ..)| pid);
    supervisors().for_each(|pid| signal(pid, "KILL"));
    wait_until("the launcher and shim have exited", || supervisors().all(|pid| !alive(pid)));
    assert!(zombie.try_wait().unwrap().is_none());
    // This process has the same directory and attempt id, but no nonce, so it must survive.
    let mut foreign = Command::new("sleep");
    foreign.arg("600").current_dir(&home).env("DRIGS_ATTEMPT_ID", format!("{first}.0.1"));
    let mut foreign = foreign.spawn().unwrap();

    lab.restart("worker-1");
    wait_until("the leftover process is killed", || zombie.try_wait().unwrap().is_some());
    lab.wait_for_state(next, TaskState::Completed);
    assert!(foreign.try_wait().unwrap().is_none());
    foreign.kill().unwrap();
    foreign.wait().unwrap();
}

/// Processes can outlive their job when Docker has removed their container.
#[test]
fn a_leftover_process_that_holds_vram_is_killed() {
    let lab = lab_with_gpus("simulated:1xT4");
    let driver = Driver::for_worker(&lab, "worker-1");
    let nonce_file = lab.dir.path().join("word");
    let job = lab
        .submit(shell("over", &format!("echo $DRIGS_ATTEMPT_NONCE > '{}'", nonce_file.display())));
    lab.wait_for_state(job, TaskState::Completed);
    let script = format!("{}; while :; do sleep 1; done", driver.allocate(Bytes::from_gib(10)));
    let mut leftover = Command::new("sh");
    leftover.args(["-c", &script]).env("NVIDIA_VISIBLE_DEVICES", gpus(&lab)[0].uuid.as_str());
    leftover
        .env("DRIGS_ATTEMPT_ID", format!("{job}.0.1"))
        .env("DRIGS_ATTEMPT_NONCE", &lines(&nonce_file)[0]);
    let mut leftover = leftover.spawn().unwrap();
    let next = lab.submit(with_gpu("next", "true"));
    wait_until("the leftover process is killed", || leftover.try_wait().unwrap().is_some());
    lab.wait_for_state(next, TaskState::Completed);
}

/// No GPU of this lab was ever used, so the driver has never listed a process.
#[test]
fn unattributed_vram_is_not_free_and_explain_shows_it() {
    let lab = lab();
    let driver = Driver::for_worker(&lab, "worker-1");
    let leak = |memory: Bytes| driver.change(|state| state["gpus"][1]["leaked"] = memory.0.into());
    leak(Bytes::from_gib(14));
    wait_until("the VRAM counts as foreign", || {
        gpus(&lab)[1].foreign_memory_bytes == Some(Bytes::from_gib(14))
    });
    let free = gpus(&lab).into_iter().map(|gpu| gpu.available_memory_bytes);
    assert!(free.eq([14_760, 424].map(Bytes::from_mib)), "the driver reserves 600 MiB");
    let mut pair = with_gpu("pair", "true");
    pair.request.gpus.count = 2;
    let pair = lab.submit(pair);
    wait_for_scheduling(&lab);
    assert_eq!(state(&lab, pair), TaskState::Queued);
    let explanation = lab.run_ok(&["explain", &pair.to_string()]);
    assert!(
        explanation.contains("processes outside DRIGS use 14G of VRAM on gpu-1 on worker-1"),
        "{explanation}"
    );
    leak(Bytes(0));
    lab.wait_for_state(pair, TaskState::Completed);
}

#[test]
fn a_hung_driver_holds_back_all_gpus_and_a_hung_gpu_only_itself() {
    let lab = Lab::start(&["--workers", "1", "--fake-nvml", "--gpus", "simulated:4xT4"]);
    let driver = Driver::for_worker(&lab, "worker-1");
    let offered = || gpus(&lab).iter().map(|gpu| gpu.state == "HEALTHY").collect::<Vec<_>>();
    assert_eq!(offered(), [true; 4]);
    let hang = |fault| driver.fault("nvmlDeviceGetMemoryInfo_v2", fault);
    hang(json!({ "hang_ms": FOREVER_MS }));
    wait_until("the hang is detected", || offered() == [false; 4]);
    driver.clear_faults();
    wait_until("all GPUs are offered again", || offered() == [true; 4]);

    hang(json!({ "gpus": [2], "hang_ms": FOREVER_MS }));
    wait_until("only the hung GPU waits", || offered() == [true, true, false, true]);
    // Retrying the hung GPU must not delay polling of the others.
    for temperature in 40..50 {
        driver.change(|state| state["gpus"][3]["temperature"] = temperature.into());
        wait_until("the other GPUs are polled", || {
            gpus(&lab)[3].temperature_celsius == Some(temperature)
        });
        assert_eq!(offered(), [true, true, false, true]);
    }
    driver.clear_faults();
    wait_until("the GPU is healthy again", || offered() == [true; 4]);
}
