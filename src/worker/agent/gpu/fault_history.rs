//! Records the GPU faults and VRAM shortages during each attempt, because a program may fail long after the cause has passed. Does
//! no I/O: the caller supplies the result of each GPU poll.

use std::collections::BTreeMap;

use super::guard::{Reading, Tenant};
use crate::system::clock::BootTime;
use crate::system::gpu::GpuSnapshot;
use drigs_core::model::{AttemptId, Bytes, GpuHealth, Millis};

/// The GPU faults and VRAM pressure seen during each running attempt.
#[derive(Debug, Default)]
pub struct FaultHistory {
    polled_at: BootTime,
    attempts: BTreeMap<AttemptId, AttemptHistory>,
}

/// The GPU conditions that could explain an attempt's failure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// Whether other processes recently used VRAM that was allocated to the attempt.
    pub is_starved: bool,
    /// Whether one of the attempt's GPUs recently had almost no free VRAM.
    pub is_full: bool,
    pub fault: Option<Fault>,
}

/// A current or past fault of a GPU.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
#[display("GPU {gpu}: {reason}")]
pub struct Fault {
    gpu: String,
    reason: String,
}

#[derive(Debug, Default)]
struct AttemptHistory {
    starved_at: Option<BootTime>,
    full_at: Option<BootTime>,
    fault: Option<Fault>,
}

/// A job's failure is blamed on a VRAM shortage only if the shortage was seen at most this long before.
const OOM_ATTRIBUTION_WINDOW: Millis = Millis::from_secs(60);
const MIN_FREE_VRAM: Bytes = Bytes::from_gib(1);
const REMOVED: &str = "the GPU was removed while the job was using it";

impl FaultHistory {
    pub fn record(&mut self, tenants: &[Tenant], snapshot: &GpuSnapshot) {
        self.attempts.retain(|attempt, _| tenants.iter().any(|tenant| tenant.attempt == *attempt));
        self.polled_at = snapshot.looked_at;
        for tenant in tenants {
            self.attempts.entry(tenant.attempt).or_default().record(tenant, snapshot);
        }
    }

    pub fn conditions(&self, attempt: AttemptId) -> Conditions {
        let Some(past) = self.attempts.get(&attempt) else { return Conditions::default() };
        let is_recent = |at: BootTime| self.polled_at.since(at) <= OOM_ATTRIBUTION_WINDOW;
        Conditions {
            is_starved: past.starved_at.is_some_and(is_recent),
            is_full: past.full_at.is_some_and(is_recent),
            fault: past.fault.clone(),
        }
    }
}

impl AttemptHistory {
    fn record(&mut self, tenant: &Tenant, snapshot: &GpuSnapshot) {
        let any = |test: &dyn Fn(&Reading) -> bool| {
            let mut own = snapshot.readings.iter().filter(|reading| tenant.is_on(reading));
            own.any(test).then_some(snapshot.looked_at)
        };
        let is_starved = |reading: &Reading| reading.blind.is_none() && tenant.is_starved(reading);
        self.starved_at = any(&is_starved).or(self.starved_at);
        self.full_at = any(&|reading| reading.free < MIN_FREE_VRAM).or(self.full_at);
        self.fault = Fault::current(tenant, snapshot).next().or(self.fault.take());
    }
}

impl Fault {
    /// Returns the faults that the driver has reported for an attempt's GPUs.
    pub fn current<'a>(
        tenant: &'a Tenant,
        snapshot: &'a GpuSnapshot,
    ) -> impl Iterator<Item = Fault> + 'a {
        tenant.gpus.iter().filter_map(|grant| {
            let Some(gpu) = snapshot.gpus.iter().find(|gpu| gpu.uuid == grant.gpu) else {
                let (gpu, reason) = (grant.gpu.to_string(), REMOVED.to_owned());
                return snapshot.is_removed(&grant.gpu).then_some(Fault { gpu, reason });
            };
            match &gpu.health {
                GpuHealth::Healthy => None,
                GpuHealth::Quarantined { reason } => {
                    Some(Fault { gpu: gpu.index.to_string(), reason: reason.clone() })
                }
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::{
        super::guard::testing::{reading, tenants},
        *,
    };

    #[test]
    fn vram_taken_by_other_processes_is_detected() {
        let conditions = |allocations: &str, poll: &str| {
            let mut history = FaultHistory::default();
            let readings = vec![reading("a", poll)];
            let snapshot =
                GpuSnapshot { readings, looked_at: BootTime(1), ..GpuSnapshot::default() };
            history.record(&tenants(allocations), &snapshot);
            let Conditions { is_starved, is_full, .. } =
                history.conditions("1.0.1".parse().unwrap());
            format!("{poll}: starved {is_starved}, full {is_full}\n")
        };
        let shown = [
            conditions("1:20G 2:10G", "1:20G 2:10G"),
            conditions("1:20G 2:10G", "1:10G 2:30G"),
            conditions("1:20G 2:20G", "1:19.9G 2:20G"),
            conditions("1:all", "1:39G x:300M"),
            conditions("1:all", "1:9G x:30G"),
            conditions("1:all", "1:9G x:? x:30G"),
        ];
        expect![[r#"
            1:20G 2:10G: starved false, full false
            1:10G 2:30G: starved true, full true
            1:19.9G 2:20G: starved false, full true
            1:39G x:300M: starved false, full true
            1:9G x:30G: starved true, full false
            1:9G x:? x:30G: starved false, full false
        "#]]
        .assert_eq(&shown.concat());
        let leak = Reading { unclaimed: Bytes::from_gib(30), ..reading("a", "1:9G ?:30G") };
        assert!(tenants("1:all")[0].is_starved(&leak));
        assert!(!tenants("1:8G")[0].is_starved(&leak), "the job's share is still available");
    }
}
