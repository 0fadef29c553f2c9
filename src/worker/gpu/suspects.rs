//! Delays reporting a failed GPU attempt until the next driver poll, which shows whether the GPU or another process caused the
//! failure.

use super::{
    Sight,
    guard::Tenant,
    plight::{Fault, Plights},
};
use crate::{
    model::{AttemptId, EndReason, Ending, Millis},
    worker::{attempt_dir::Exit, clock::BootTime, symptom::Symptom},
};

#[derive(Debug, Default)]
pub struct Suspects(Vec<Suspect>);

#[derive(Debug)]
struct Suspect {
    tenant: Tenant,
    ending: Ending,
    /// Whether the job's output has an error that a full GPU could cause.
    may_lack_vram: bool,
    since: BootTime,
}

/// Maximum time that a failed attempt's outcome waits for the next driver poll.
const PATIENCE: Millis = Millis::from_secs(3);
/// Maximum time that an outcome waits for a suspected leak on its GPU to be confirmed or cleared.
const LEAK_TIMEOUT: Millis = Millis::from_secs(10);
const ROBBED: &str = "other processes used VRAM that was allocated to the job";

impl Suspects {
    /// Defers the outcome of an attempt that crashed or exceeded a limit. Returns any other outcome at once.
    pub fn hold(&mut self, tenant: Tenant, exit: &Exit) -> Option<Ending> {
        let ending = exit.to_ending();
        let is_suspect = match ending.reason {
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
            | EndReason::GangFailed
            | EndReason::User
            | EndReason::DependencyFailed => false,
        };
        if !is_suspect {
            return Some(ending);
        }
        let may_lack_vram = exit.shows(Symptom::MaybeVram);
        self.0.push(Suspect { tenant, ending, may_lack_vram, since: BootTime::now() });
        None
    }

    /// Removes and returns the deferred outcomes whose cause can now be determined, or whose wait has timed out.
    pub fn judge(&mut self, seen: &Sight, plights: &Plights) -> Vec<(AttemptId, Ending)> {
        let now = BootTime::now();
        let is_ripe = |suspect: &mut Suspect| {
            let waited = now.since(suspect.since);
            match suspect.tenant.gpus.iter().any(|grant| seen.suspected.contains(&grant.gpu)) {
                true => waited > LEAK_TIMEOUT,
                false => seen.looked_at > suspect.since || waited > PATIENCE,
            }
        };
        self.0.extract_if(.., is_ripe).map(|suspect| suspect.judge(seen, plights)).collect()
    }
}

impl Suspect {
    fn judge(self, seen: &Sight, plights: &Plights) -> (AttemptId, Ending) {
        let Suspect { tenant, mut ending, may_lack_vram, .. } = self;
        let plight = plights.of(tenant.attempt);
        if ending.reason == EndReason::Exit && may_lack_vram && plight.is_full {
            ending.reason = EndReason::OutOfMemoryGpu;
        }
        let lacked_vram = ending.reason == EndReason::OutOfMemoryGpu;
        // A fault from which the GPU has recovered explains a crash, but not an exceeded limit.
        let crashed = matches!(ending.reason, EndReason::Exit | EndReason::Signal);
        let past = plight.fault.filter(|_| crashed);
        let fault = Fault::of(&tenant, seen).next().or(past);
        let is_robbed =
            plight.is_robbed || seen.readings.iter().any(|reading| tenant.is_robbed(reading));
        if let Some(fault) = fault {
            ending.reason = EndReason::GpuFault;
            ending.message = Some(fault.to_string());
        } else if lacked_vram && is_robbed {
            ending.blameless = true;
            ending.append_message(ROBBED);
        }
        (tenant.attempt, ending)
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::{
        super::{
            guard::testing::{reading, tenants},
            nvml::SILENT,
        },
        *,
    };
    use crate::{
        model::{Bytes, Gpu, GpuHealth, GpuUuid, Timestamp},
        worker::{attempt_dir::Ended, symptom::Finding},
    };

    /// Returns job 1's outcome after a series of one-second polls of GPU `a`. Each step is a reading, `lost`, `silent` (the
    /// driver hangs), `removed`, or `exits` (the job ends).
    fn judge(given: &str, symptom: Option<Symptom>, looks: &str) -> String {
        let (mut suspects, mut plights) = (Suspects::default(), Plights::default());
        let (tenants, began) = (tenants(given), BootTime::now());
        let finding = symptom.map(|symptom| Finding { symptom, line: String::from("no") });
        let exit = Exit { finding, ..Exit::at_once(Ended::Exit(1), Timestamp(0)) };
        let mut told = looks.to_owned();
        for (second, look) in (1..).zip(looks.split(',').map(str::trim)) {
            let health = match look {
                "exits" => {
                    assert_eq!(suspects.hold(tenants[0].clone(), &exit), None);
                    continue;
                }
                "lost" => GpuHealth::Quarantined { reason: String::from("it is lost") },
                "silent" => GpuHealth::Quarantined { reason: SILENT.to_owned() },
                _ => GpuHealth::Healthy,
            };
            let is_told = health == GpuHealth::Healthy && look != "removed";
            let gpu = Gpu {
                uuid: GpuUuid::from("a"),
                index: 0,
                model: String::from("T4"),
                memory: Bytes::from_gib(40),
                compute_capability: None,
                health,
            };
            let seen = Sight {
                gpus: (look != "removed").then_some(gpu).into_iter().collect(),
                cards: [(GpuUuid::from("a"), String::from("card"))].into(),
                readings: is_told.then(|| reading("a", look)).into_iter().collect(),
                looked_at: began + Millis::from_secs(second),
                ..Sight::default()
            };
            plights.look(&tenants, &seen);
            for (_, ending) in suspects.judge(&seen, &plights) {
                let blame = if ending.blameless { ", blameless" } else { "" };
                told += &format!(" -> {}{blame}\n", ending.reason);
            }
        }
        told
    }

    #[test]
    fn a_job_is_not_blamed_for_vram_that_a_neighbour_had_taken_before() {
        let vram = |looks: &str| judge("1:20G 2:20G", Some(Symptom::Vram), looks);
        let shown = [
            vram("2:36G, 1:1G, exits, 3:1G"),
            vram("2:36G, exits, 2:1G"),
            vram("1:1G, exits, 2:36G"),
            vram("1:20G 2:20G, exits, 2:20G"),
            judge("1:20G 2:20G", Some(Symptom::MaybeVram), "2:39.5G, 1:1G, exits, 2:1G"),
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
        ];
        expect![[r#"
            1:1G, lost, 1:0, 1:0, exits, 1:0 -> GPU_FAULT
            1:1G, removed, exits, removed -> GPU_FAULT
            1:1G, removed, 1:0, exits, 1:0 -> GPU_FAULT
            1:1G, silent, 1:1G, exits, 1:0 -> EXIT
        "#]]
        .assert_eq(&shown.map(|looks| judge("1:all", None, looks)).concat());
    }
}
