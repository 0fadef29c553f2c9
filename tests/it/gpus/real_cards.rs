//! Cards with the sizes, driver reservations, desktops and leaks of real machines.

use drigs_core::model::{Bytes, TaskState};
use serde_json::json;

use super::{Driver, gpus, lab_with_gpus, sharing, state, wait_for_scheduling, with_gpu};
use crate::lab::wait_until;

#[test]
fn a_card_runs_a_job_that_asks_for_its_advertised_size() {
    let lab = lab_with_gpus("simulated:1xT4+1xRTX4090+1xH100-80GB");
    let cards = gpus(&lab);
    let totals: Vec<Bytes> = cards.iter().map(|gpu| gpu.total_memory_bytes).collect();
    assert_eq!(totals, [15_360, 24_564, 81_559].map(Bytes::from_mib));
    for (card, gib) in cards.iter().zip([16, 24, 80]) {
        let mut spec = with_gpu("full", "true");
        spec.request.gpus.model = Some(card.model_name.clone());
        spec.request.gpus.memory = Some(Bytes::from_gib(gib));
        lab.wait_for_state(lab.submit(spec), TaskState::Completed);
    }
}

#[test]
fn a_desktop_does_not_block_a_gpu_but_a_game_or_a_foreign_computation_does() {
    let lab = lab_with_gpus("simulated:1xRTX4090");
    let occupy = |mib, graphics: bool| {
        let memory = Bytes::from_mib(mib);
        let process = json!({ "pid": std::process::id(), "memory": memory, "graphics": graphics });
        Driver::for_worker(&lab, "worker-1")
            .change(|it| it["gpus"][0]["processes"] = json!([process]));
        wait_until("the process is seen", || gpus(&lab)[0].foreign_memory_bytes == Some(memory));
    };
    occupy(12_000, true);
    assert_eq!(gpus(&lab)[0].foreign_programs.len(), 1);
    let job = lab.submit(with_gpu("train", "true"));
    wait_for_scheduling(&lab);
    occupy(1400, false);
    wait_for_scheduling(&lab);
    assert_eq!(state(&lab, job), TaskState::Queued);
    let explanation = lab.run_ok(&["explain", &job.to_string()]);
    assert!(explanation.contains("--gpu-mem 22G would fit"), "{explanation}");
    occupy(1300, true);
    assert_eq!(gpus(&lab)[0].foreign_programs, []);
    lab.wait_for_state(job, TaskState::Completed);
}

#[test]
fn vram_that_the_driver_reserves_is_not_shared_out() {
    let lab = lab_with_gpus("simulated:1xT4");
    Driver::for_worker(&lab, "worker-1")
        .change(|state| state["gpus"][0]["reserved"] = json!(450 << 20));
    wait_until("the reservation is seen", || {
        gpus(&lab)[0].available_memory_bytes == Bytes::from_mib(14_910)
    });
    let submit = |gib| lab.submit(sharing("share", Bytes::from_gib(gib), "exec sleep 600"));
    let jobs = [5, 5, 5].map(submit);
    lab.wait_for_state(jobs[1], TaskState::Running);
    wait_for_scheduling(&lab);
    assert_eq!(state(&lab, jobs[2]), TaskState::Queued);
    lab.run_ok(&["cancel", &jobs[0].to_string()]);
    lab.wait_for_state(jobs[2], TaskState::Running);
}

/// VRAM that is not freed is no error that the card has reported.
#[test]
fn a_failed_job_whose_vram_is_not_freed_keeps_its_own_error() {
    let lab = lab_with_gpus("simulated:1xT4");
    let driver = Driver::for_worker(&lab, "worker-1");
    let stop = lab.dir.path().join("stop");
    let take = driver.allocate(Bytes::from_gib(1));
    let script = format!("{take}; until [ -e '{}' ]; do sleep 0.05; done; exit 1", stop.display());
    let job = lab.submit(with_gpu("leaky", &script));
    wait_until("the job uses VRAM", || gpus(&lab)[0].used_memory_bytes > Some(Bytes(0)));
    driver.change(|state| state["gpus"][0]["leaked"] = json!(8u64 << 30));
    std::fs::write(stop, "").unwrap();
    wait_until("the attempt has ended", || lab.task(job, 0).ended.is_some());
    assert_eq!(lab.task(job, 0).ended.unwrap().reason, "EXIT");
    wait_until("the GPU waits for its VRAM", || {
        gpus(&lab)[0].reason.as_ref().is_some_and(|it| it.contains("not yet freed"))
    });
}
