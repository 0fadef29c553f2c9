//! Records the GPU faults and VRAM pressure during each attempt, because a program may fail long after the cause has passed.
//! Pure: the caller supplies each snapshot.

use std::{collections::BTreeMap, fmt};

use super::{
    Sight,
    guard::{Reading, Tenant},
    nvml,
};
use crate::{
    model::{AttemptId, Bytes, GpuHealth, Millis},
    worker::clock::BootTime,
};

/// The GPU faults and VRAM pressure seen during each running attempt.
#[derive(Debug, Default)]
pub struct Plights {
    looked_at: BootTime,
    pasts: BTreeMap<AttemptId, Past>,
}

/// The GPU conditions that could explain an attempt's failure.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plight {
    /// Whether other processes recently used VRAM that was allocated to the attempt.
    pub is_robbed: bool,
    /// Whether one of the attempt's GPUs recently had almost no free VRAM.
    pub is_full: bool,
    pub fault: Option<Fault>,
}

/// A current or past fault of a GPU.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    gpu: String,
    reason: String,
}

#[derive(Debug, Default)]
struct Past {
    robbed_at: Option<BootTime>,
    full_at: Option<BootTime>,
    fault: Option<Fault>,
}

/// Maximum time between VRAM pressure and a failure that is attributed to it.
const LAST_GASP: Millis = Millis::from_secs(60);
const NEXT_TO_NOTHING: Bytes = Bytes::from_gib(1);
const REMOVED: &str = "the GPU was removed while the job was using it";

impl Plights {
    pub fn look(&mut self, tenants: &[Tenant], seen: &Sight) {
        self.pasts.retain(|attempt, _| tenants.iter().any(|tenant| tenant.attempt == *attempt));
        // While the whole driver hangs, the snapshot says nothing about individual GPUs.
        if seen.looked_at <= self.looked_at {
            return;
        }
        self.looked_at = seen.looked_at;
        for tenant in tenants {
            self.pasts.entry(tenant.attempt).or_default().look(tenant, seen);
        }
    }

    pub fn of(&self, attempt: AttemptId) -> Plight {
        let Some(past) = self.pasts.get(&attempt) else { return Plight::default() };
        let is_recent = |at: BootTime| self.looked_at.since(at) <= LAST_GASP;
        Plight {
            is_robbed: past.robbed_at.is_some_and(is_recent),
            is_full: past.full_at.is_some_and(is_recent),
            fault: past.fault.clone(),
        }
    }
}

impl Past {
    fn look(&mut self, tenant: &Tenant, seen: &Sight) {
        let any = |is_so: &dyn Fn(&Reading) -> bool| {
            let mut own = seen.readings.iter().filter(|reading| tenant.is_on(reading));
            own.any(is_so).then_some(seen.looked_at)
        };
        let is_robbed = |reading: &Reading| reading.blind.is_none() && tenant.is_robbed(reading);
        self.robbed_at = any(&is_robbed).or(self.robbed_at);
        self.full_at = any(&|reading| reading.free < NEXT_TO_NOTHING).or(self.full_at);
        let fault = Fault::of(tenant, seen).find(|fault| nvml::has_failed(&fault.reason));
        self.fault = fault.or(self.fault.take());
    }
}

impl Fault {
    /// Returns the current faults of an attempt's GPUs.
    pub fn of<'a>(tenant: &'a Tenant, seen: &'a Sight) -> impl Iterator<Item = Fault> + 'a {
        tenant.gpus.iter().filter_map(|grant| {
            let Some(gpu) = seen.gpus.iter().find(|gpu| gpu.uuid == grant.gpu) else {
                let (gpu, reason) = (grant.gpu.to_string(), REMOVED.to_owned());
                return seen.is_removed(&grant.gpu).then_some(Fault { gpu, reason });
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

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "GPU {}: {}", self.gpu, self.reason)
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
    fn who_took_whose_vram_is_known() {
        let plight = |given: &str, look: &str| {
            let mut plights = Plights::default();
            let readings = vec![reading("a", look)];
            let seen = Sight { readings, looked_at: BootTime(1), ..Sight::default() };
            plights.look(&tenants(given), &seen);
            let Plight { is_robbed, is_full, .. } = plights.of("1.0.1".parse().unwrap());
            format!("{look}: starved {is_robbed}, full {is_full}\n")
        };
        let shown = [
            plight("1:20G 2:10G", "1:20G 2:10G"),
            plight("1:20G 2:10G", "1:10G 2:30G"),
            plight("1:20G 2:20G", "1:19.9G 2:20G"),
            plight("1:all", "1:39G x:300M"),
            plight("1:all", "1:9G x:30G"),
            plight("1:all", "1:9G x:? x:30G"),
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
        assert!(tenants("1:all")[0].is_robbed(&leak));
        assert!(!tenants("1:8G")[0].is_robbed(&leak), "the job's share is still available");
    }
}
