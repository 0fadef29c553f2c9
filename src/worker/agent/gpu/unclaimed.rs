//! Estimates used VRAM that has no known owner: neither a job on this worker, nor another process that the GPU driver lists. This
//! module does no I/O; the caller supplies the driver's readings.

use std::collections::{BTreeMap, VecDeque};

use super::guard::{Reading, Tenant};
use crate::system::{clock::BootTime, gpu::snapshot::Owner};
use drigs_core::model::{Bytes, GpuUuid};

/// Estimates, for each GPU, the VRAM that is in use but has no known owner.
#[derive(Debug, Default)]
pub struct Unclaimed(BTreeMap<GpuUuid, Estimate>);

#[derive(Debug, Default)]
struct Estimate {
    /// For each recent reading of one GPU, the amount of used VRAM whose owning process is unknown.
    polls: VecDeque<Bytes>,
    counted_at: Option<BootTime>,
    confirmed: Bytes,
}

/// Number of consecutive polls that must show VRAM without an owner before it is reported. One poll can mislead, because exiting
/// processes free VRAM late and the driver lists new processes late.
const MIN_POLLS: usize = 3;
/// Allowance for the GPU driver's own use of VRAM. It is granted once per GPU and once more for each process on that GPU. Used VRAM
/// with no known owner is reported only if it exceeds the sum.
const DRIVER_OVERHEAD: Bytes = Bytes::from_mib(256);

impl Unclaimed {
    /// Updates each GPU's estimate of used VRAM that has no known owner, from one poll of the driver. `tenants` must list every
    /// attempt that has a GPU on this worker.
    pub fn record(&mut self, tenants: &[Tenant], readings: &[Reading]) {
        self.0.retain(|gpu, _| readings.iter().any(|reading| reading.gpu == *gpu));
        for reading in readings {
            self.0.entry(reading.gpu.clone()).or_default().record(tenants, reading);
        }
    }

    pub fn get(&self, gpu: &GpuUuid) -> Bytes {
        self.0.get(gpu).map_or(Bytes(0), |rest| rest.confirmed)
    }
}

impl Estimate {
    fn record(&mut self, tenants: &[Tenant], reading: &Reading) {
        let foreign = reading.used_by(|user| user.owner == Owner::Stranger);
        let rest = reading.used - tenants.iter().fold(foreign, |sum, it| sum + it.uses(reading));
        // If the driver lists no process of some attempt, the remainder may belong to that attempt.
        let mut own = tenants.iter().filter(|tenant| tenant.is_on(reading));
        if own.any(|tenant| tenant.uses(reading) == Bytes(0)) {
            self.polls.clear();
            self.confirmed = self.confirmed.min(rest);
            return;
        }
        if !reading.follows(self.counted_at) {
            self.confirmed = self.confirmed.min(rest);
            return;
        }
        self.counted_at = Some(reading.read_at);
        self.polls.push_back(rest);
        if self.polls.len() > MIN_POLLS {
            self.polls.pop_front();
        }
        let min = self.polls.iter().copied().min().unwrap_or_default();
        let overhead = Bytes(DRIVER_OVERHEAD.0 * (1 + reading.users.len() as u64));
        self.confirmed = match self.polls.len() == MIN_POLLS {
            true if min > overhead => min,
            true => Bytes(0),
            false => self.confirmed.min(min),
        };
    }
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::{
        super::guard::testing::{reading, tenants},
        *,
    };

    /// Checks the unattributed VRAM after each poll. Each line is `ALLOCATIONS | USAGE`; see [`reading`].
    fn check(polls: &str, expected: Expect) {
        let mut unclaimed = Unclaimed::default();
        let mut output = String::new();
        for poll in polls.lines().map(str::trim) {
            let (allocations, used) = poll.split_once('|').unwrap();
            let reading = reading("a", used);
            unclaimed.record(&tenants(allocations.trim()), std::slice::from_ref(&reading));
            output += &format!("{poll} -> {}\n", unclaimed.get(&reading.gpu));
        }
        expected.assert_eq(&output);
    }

    #[test]
    fn persistent_unattributed_vram_is_unclaimed() {
        check(
            "| ?:15G
             | ?:15G
             | ?:15G x:2G
             | ?:12G x:2G
             |
             | ?:200M
             | ?:200M
             | ?:200M",
            expect![[r#"
                | ?:15G -> 0B
                | ?:15G -> 0B
                | ?:15G x:2G -> 15G
                | ?:12G x:2G -> 12G
                | -> 0B
                | ?:200M -> 0B
                | ?:200M -> 0B
                | ?:200M -> 0B
            "#]],
        );
    }

    #[test]
    fn vram_of_starting_and_exiting_jobs_is_not_unclaimed() {
        check(
            "1:8G | 1:8G
             | ?:8G
             | ?:8G
             |
             2:all | ?:20G
             2:all | ?:20G
             2:all | ?:20G
             2:all | ?:20G
             2:all | 2:20G",
            expect![[r#"
                1:8G | 1:8G -> 0B
                | ?:8G -> 0B
                | ?:8G -> 0B
                | -> 0B
                2:all | ?:20G -> 0B
                2:all | ?:20G -> 0B
                2:all | ?:20G -> 0B
                2:all | ?:20G -> 0B
                2:all | 2:20G -> 0B
            "#]],
        );
    }

    #[test]
    fn the_estimate_does_not_grow_while_a_job_is_unlisted() {
        check(
            "| ?:10G
             | ?:10G
             | ?:10G
             1:8G | ?:15G
             1:8G | ?:15G
             1:8G | ?:15G
             1:8G | ?:9G
             | ?:4G",
            expect![[r#"
                | ?:10G -> 0B
                | ?:10G -> 0B
                | ?:10G -> 10G
                1:8G | ?:15G -> 10G
                1:8G | ?:15G -> 10G
                1:8G | ?:15G -> 10G
                1:8G | ?:9G -> 9G
                | ?:4G -> 4G
            "#]],
        );
    }

    #[test]
    fn usage_of_listed_jobs_is_subtracted() {
        check(
            "1:8G | 1:8G ?:10G
             1:8G | 1:8G ?:10G
             1:8G | 1:7G ?:10G
             1:8G | 1:8G ?:400M
             1:8G | 1:8G ?:400M
             3:8G | 1:8G
             3:8G 1:8G | 1:8G 3:1G",
            expect![[r#"
                1:8G | 1:8G ?:10G -> 0B
                1:8G | 1:8G ?:10G -> 0B
                1:8G | 1:7G ?:10G -> 10G
                1:8G | 1:8G ?:400M -> 0B
                1:8G | 1:8G ?:400M -> 0B
                3:8G | 1:8G -> 0B
                3:8G 1:8G | 1:8G 3:1G -> 0B
            "#]],
        );
    }
}
