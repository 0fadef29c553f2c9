//! Which GPUs a job sees, and what keeps it off the others.

use drigs_core::model::{Bytes, JobSpec, TaskState};
use drigs_worker::agent::cgroups;
use serde_json::json;

use super::{Driver, device_probe, gpus, lab_with_gpus, state, with_gpu};
use crate::lab::{Lab, shell, wait_until};

const PRINT_IDS: &str = "echo \"$CUDA_VISIBLE_DEVICES|$NVIDIA_VISIBLE_DEVICES\"";

fn output(lab: &Lab, spec: JobSpec) -> String {
    let job = lab.submit(spec);
    lab.wait_for_state(job, TaskState::Completed);
    lab.run_ok(&["logs", &job.to_string()])
}

/// Starts a lab with three GPUs, of which a job holds the first. Returns the UUIDs of the other two.
fn lab_with_first_gpu_taken(env: &[(&str, &str)]) -> (Lab, String) {
    let lab = Lab::start_with(&["--workers", "1", "--fake-nvml", "--gpus", "simulated:3xT4"], env);
    let holder = lab.submit(with_gpu("holder", "exec sleep 600"));
    lab.wait_for_state(holder, TaskState::Running);
    let all = gpus(&lab);
    assert_eq!(lab.task(holder, 0).gpus, [all[0].uuid.clone()]);
    (lab, format!("{},{}", all[1].uuid, all[2].uuid))
}

fn with_two_gpus(script: &str) -> JobSpec {
    let mut spec = with_gpu("pair", script);
    spec.request.gpus.count = 2;
    spec
}

#[test]
fn report_35_a_job_gets_host_indices_unless_the_order_is_uncertain() {
    let (lab, uuids) = lab_with_first_gpu_taken(&[]);
    assert_eq!(output(&lab, with_two_gpus(PRINT_IDS)), format!("1,2|{uuids}\n"));
    assert_eq!(output(&lab, shell("cpu", PRINT_IDS)), "|void\n");

    Driver::for_worker(&lab, "worker-1").change(|state| state["gpus"][0]["lost"] = true.into());
    wait_until("GPU 0 is quarantined", || gpus(&lab)[0].state == "QUARANTINED");
    assert_eq!(output(&lab, with_two_gpus(PRINT_IDS)), format!("{uuids}|{uuids}\n"));
}

#[test]
fn a_worker_setting_restores_uuids() {
    let (lab, uuids) = lab_with_first_gpu_taken(&[("DRIGS_GPU_IDS", "uuid")]);
    assert_eq!(output(&lab, with_two_gpus(PRINT_IDS)), format!("{uuids}|{uuids}\n"));
}

#[test]
fn a_device_filter_denies_other_gpus_and_indices_start_at_zero() {
    let (lab, uuids) = lab_with_first_gpu_taken(&[]);
    let driver = Driver::for_worker(&lab, "worker-1");
    let probe = cgroups::probe().device_filter.and_then(|()| device_probe(&driver.dir, &[0, 1, 2]));
    let script = match probe {
        Ok(script) => script + PRINT_IDS,
        Err(why) => return test_support::skip(&format!("needs a cgroup device filter: {why}")),
    };
    // Minor numbers need not follow the PCI order.
    driver.change(|state| {
        state["gpus"][0]["minor"] = json!(2);
        state["gpus"][2]["minor"] = json!(0);
        state["gpus"][0]["temperature"] = json!(41);
    });
    wait_until("the worker has read the change", || gpus(&lab)[0].temperature_celsius == Some(41));
    assert_eq!(output(&lab, with_two_gpus(&script)), format!("denied 2\n0,1|{uuids}\n"));
    assert_eq!(output(&lab, shell("cpu", &script)), "denied 0\ndenied 1\ndenied 2\n|void\n");
}

#[test]
fn without_a_device_filter_the_guard_ends_an_intruder() {
    let lab = lab_with_gpus("simulated:1xH100");
    let owner = lab.submit(with_gpu("owner", "exec sleep 600"));
    lab.wait_for_state(owner, TaskState::Running);
    let take = Driver::for_worker(&lab, "worker-1").allocate(Bytes::from_gib(68));
    let gpu = &gpus(&lab)[0].uuid;
    let script = format!("NVIDIA_VISIBLE_DEVICES={gpu}; {take}; exec sleep 600");
    let intruder = lab.submit(shell("intruder", &script));
    lab.wait_for_state(intruder, TaskState::Failed);
    assert_eq!(lab.task(intruder, 0).ended.unwrap().reason, "VRAM_LIMIT");
    let log = lab.run_ok(&["logs", &intruder.to_string()]);
    assert!(log.contains(&format!("68G of VRAM on {gpu}, which it was not given")), "{log}");
    assert_eq!((state(&lab, owner), lab.task(owner, 0).attempt), (TaskState::Running, 1));
}
