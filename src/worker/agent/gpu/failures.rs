//! Delays reporting a GPU job's failure until the next reading of its GPUs, which shows whether a faulty GPU or another process
//! caused it.

use super::checks::Checks;
use super::fault_history::{Fault, FaultHistory};
use super::guard::Tenant;
use super::releases::Releases;
use crate::data::{attempt_dir::Exit, symptom::Symptom};
use crate::system::clock::BootTime;
use crate::system::gpu::{GpuSnapshot, delay::MAX_DELAY};
use drigs_core::model::{AttemptId, EndReason, Ending, GpuGrant};

#[derive(Debug, Default)]
pub struct PendingFailures(Vec<Failure>);

#[derive(Debug)]
struct Failure {
    tenant: Tenant,
    outcome: Ending,
    /// Whether the job's output has an error that a lack of VRAM could cause.
    may_lack_vram: bool,
    since: BootTime,
    is_announced: bool,
}

const VRAM_TAKEN: &str = "other processes used VRAM that was allocated to the job";

impl PendingFailures {
    /// Holds back the result of an attempt that crashed or exceeded a limit, until a driver poll shows whether its GPU was at
    /// fault. Returns any other result at once.
    pub fn defer(&mut self, tenant: Tenant, exit: &Exit) -> Option<Ending> {
        let outcome = exit.to_ending();
        let needs_poll = match outcome.reason {
            EndReason::Exit
            | EndReason::Signal
            | EndReason::OutOfMemoryGpu
            | EndReason::Timeout
            | EndReason::OutOfMemoryHost
            | EndReason::VramLimit => true,
            EndReason::Success
            | EndReason::GpuFault
            | EndReason::NodeLost
            | EndReason::Preempted
            | EndReason::StartFailed
            | EndReason::SupervisorLost
            | EndReason::Rendezvous
            | EndReason::DiskFull
            | EndReason::GangFailed
            | EndReason::User
            | EndReason::DependencyFailed => false,
        };
        if !needs_poll {
            return Some(outcome);
        }
        let may_lack_vram = exit.shows(Symptom::MaybeVram);
        self.0.push(Failure {
            tenant,
            outcome,
            may_lack_vram,
            since: BootTime::now(),
            is_announced: false,
        });
        None
    }

    /// Returns each attempt once whose result waits for a late driver.
    pub fn take_delayed(&mut self, snapshot: &GpuSnapshot) -> Vec<AttemptId> {
        let is_late = |it: &&mut Failure| {
            it.tenant.gpus.iter().any(|it| snapshot.delays.contains_key(&it.gpu))
        };
        let late = self.0.iter_mut().filter(is_late);
        late.filter_map(|it| {
            (!std::mem::replace(&mut it.is_announced, true)).then_some(it.tenant.attempt)
        })
        .collect()
    }

    pub fn contains(&self, attempt: AttemptId) -> bool {
        self.0.iter().any(|it| it.tenant.attempt == attempt)
    }

    /// Returns the results of failed attempts that were held back for a GPU diagnosis, once the cause is known or the wait has
    /// timed out. Each result is returned only once. An attempt that `is_urgent` does not wait for a late driver.
    pub fn diagnose(
        &mut self,
        snapshot: &GpuSnapshot,
        history: &FaultHistory,
        checks: &Checks,
        releases: &Releases,
        is_urgent: &dyn Fn(AttemptId) -> bool,
    ) -> Vec<(AttemptId, Ending)> {
        let is_ready = |failure: &mut Failure| {
            // The job's own VRAM must be gone, or it could be taken for that of others.
            let lacked_vram =
                failure.may_lack_vram || failure.outcome.reason == EndReason::OutOfMemoryGpu;
            let is_known = |GpuGrant { gpu, .. }: &GpuGrant| {
                snapshot.reading(gpu).is_some_and(|it| it.read_at >= failure.since)
                    && !checks.is_pending(gpu)
                    && (!lacked_vram || releases.is_settled(gpu))
            };
            let is_late =
                failure.tenant.gpus.iter().any(|it| snapshot.delays.contains_key(&it.gpu));
            failure.tenant.gpus.iter().all(is_known)
                || is_late && is_urgent(failure.tenant.attempt)
                || Fault::current(&failure.tenant, snapshot).next().is_some()
                || BootTime::now().since(failure.since) > MAX_DELAY
        };
        self.0
            .extract_if(.., is_ready)
            .map(|failure| failure.diagnose(snapshot, history, checks))
            .collect()
    }
}

impl Failure {
    fn diagnose(
        self,
        snapshot: &GpuSnapshot,
        history: &FaultHistory,
        checks: &Checks,
    ) -> (AttemptId, Ending) {
        let Failure { tenant, mut outcome, may_lack_vram, .. } = self;
        let conditions = history.conditions(tenant.attempt);
        if outcome.reason == EndReason::Exit && may_lack_vram && conditions.is_full {
            outcome.reason = EndReason::OutOfMemoryGpu;
        }
        let lacked_vram = outcome.reason == EndReason::OutOfMemoryGpu;
        // A fault from which the GPU has recovered explains a crash, but not an exceeded limit.
        let crashed = matches!(outcome.reason, EndReason::Exit | EndReason::Signal);
        let past = conditions.fault.filter(|_| crashed);
        let fault = Fault::current(&tenant, snapshot).next().or(past);
        let is_starved = conditions.is_starved
            || snapshot.readings.iter().any(|reading| tenant.is_starved(reading));
        if let Some(fault) = fault {
            outcome.reason = EndReason::GpuFault;
            outcome.message = Some(fault.to_string());
        } else if let Some(fault) =
            tenant.gpus.iter().find_map(|it| checks.fault(&it.gpu)).filter(|_| crashed)
        {
            // No `GpuFault`, because a job ends at its second one, and an upgrade breaks several machines in one night.
            outcome.blameless = true;
            outcome.append_message(&format!("the job's GPU is quarantined: {fault}"));
        } else if lacked_vram && is_starved {
            outcome.blameless = true;
            outcome.append_message(VRAM_TAKEN);
        } else if tenant.gpus.iter().any(|it| snapshot.delays.contains_key(&it.gpu)) {
            outcome.append_message(
                "the driver has not responded since, so a fault of the GPU is possible",
            );
        }
        (tenant.attempt, outcome)
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::agent::gpu::guard::{
        Reading,
        testing::{reading, tenants},
    };
    use crate::data::{attempt_dir::Ended, symptom::Finding};
    use drigs_core::model::{Bytes, Gpu, GpuHealth, GpuUuid, Millis, Timestamp};

    /// Returns job 1's outcome after a series of one-second polls of GPU `a`. Each step is a reading, `lost`, `silent` (the
    /// driver hangs), `removed`, or `exits` (the job ends).
    fn diagnose(allocations: &str, symptom: Option<Symptom>, polls: &str) -> String {
        let (mut failures, mut history) = (PendingFailures::default(), FaultHistory::default());
        let (tenants, began) = (tenants(allocations), BootTime::now());
        let finding = symptom.map(|symptom| Finding { symptom, line: String::from("no") });
        let exit = Exit { finding, ..Exit::at_once(Ended::Exit(1), Timestamp(0)) };
        let mut output = polls.to_owned();
        for (second, poll) in (1..).zip(polls.split(',').map(str::trim)) {
            let health = match poll {
                "exits" => {
                    assert_eq!(failures.defer(tenants[0].clone(), &exit), None);
                    continue;
                }
                "lost" => GpuHealth::Quarantined { reason: String::from("it is lost") },
                _ => GpuHealth::Healthy,
            };
            let is_readable =
                health == GpuHealth::Healthy && !["removed", "silent"].contains(&poll);
            let read_at = began + Millis::from_secs(60 + second);
            let gpu = Gpu {
                uuid: GpuUuid::from("a"),
                index: 0,
                model: String::from("T4"),
                memory: Bytes::from_gib(40),
                compute_capability: None,
                health,
            };
            let snapshot = GpuSnapshot {
                gpus: (poll != "removed").then_some(gpu).into_iter().collect(),
                cards: [(GpuUuid::from("a"), String::from("card"))].into(),
                readings: is_readable
                    .then(|| Reading { read_at, ..reading("a", poll) })
                    .into_iter()
                    .collect(),
                looked_at: began + Millis::from_secs(second),
                ..GpuSnapshot::default()
            };
            history.record(&tenants, &snapshot);
            for (_, outcome) in failures.diagnose(
                &snapshot,
                &history,
                &Checks::default(),
                &Releases::default(),
                &|_| false,
            ) {
                let blame = if outcome.blameless { ", blameless" } else { "" };
                output += &format!(" -> {}{blame}\n", outcome.reason);
            }
        }
        output
    }

    #[test]
    fn a_job_is_not_blamed_for_vram_that_a_neighbour_had_taken_before() {
        let vram = |polls: &str| diagnose("1:20G 2:20G", Some(Symptom::Vram), polls);
        let shown = [
            vram("2:36G, 1:1G, exits, 3:1G"),
            vram("2:36G, exits, 2:1G"),
            vram("1:1G, exits, 2:36G"),
            vram("1:20G 2:20G, exits, 2:20G"),
            diagnose("1:20G 2:20G", Some(Symptom::MaybeVram), "2:39.5G, 1:1G, exits, 2:1G"),
        ];
        expect![[r#"
            2:36G, 1:1G, exits, 3:1G -> OUT_OF_MEMORY_GPU, blameless
            2:36G, exits, 2:1G -> OUT_OF_MEMORY_GPU, blameless
            1:1G, exits, 2:36G -> OUT_OF_MEMORY_GPU, blameless
            1:20G 2:20G, exits, 2:20G -> OUT_OF_MEMORY_GPU
            2:39.5G, 1:1G, exits, 2:1G -> OUT_OF_MEMORY_GPU, blameless
        "#]]
        .assert_eq(&shown.concat());
        let long_ago = vram(&format!("2:36G{}, exits, 2:1G", ", 1:1G".repeat(65)));
        assert!(long_ago.ends_with("-> OUT_OF_MEMORY_GPU\n"), "{long_ago}");
    }

    #[test]
    fn a_job_is_not_blamed_for_a_gpu_that_had_failed_under_it() {
        let shown = [
            "1:1G, lost, 1:0, 1:0, exits, 1:0",
            "1:1G, removed, exits, removed",
            "1:1G, removed, 1:0, exits, 1:0",
            "1:1G, silent, 1:1G, exits, 1:0",
            "1:1G, exits, silent, silent, 1:0",
            "1:1G, exits, silent, silent, lost",
        ];
        expect![[r#"
            1:1G, lost, 1:0, 1:0, exits, 1:0 -> GPU_FAULT
            1:1G, removed, exits, removed -> GPU_FAULT
            1:1G, removed, 1:0, exits, 1:0 -> GPU_FAULT
            1:1G, silent, 1:1G, exits, 1:0 -> EXIT
            1:1G, exits, silent, silent, 1:0 -> EXIT
            1:1G, exits, silent, silent, lost -> GPU_FAULT
        "#]]
        .assert_eq(&shown.map(|polls| diagnose("1:all", None, polls)).concat());
    }
}
