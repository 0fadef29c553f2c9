//! Estimates VRAM that is in use but belongs to neither a local attempt nor a listed foreign process. Pure: the caller supplies
//! each reading.

use std::collections::{BTreeMap, VecDeque};

use super::{
    guard::{Reading, Tenant},
    nvml::Owner,
};
use crate::model::{Bytes, GpuUuid};

/// The unattributed VRAM of each GPU.
#[derive(Debug, Default)]
pub struct Unclaimed(BTreeMap<GpuUuid, Rest>);

#[derive(Debug, Default)]
struct Rest {
    /// The unattributed VRAM in the most recent polls.
    looks: VecDeque<Bytes>,
    certain: Bytes,
}

/// Number of consecutive polls that must show unattributed VRAM. Exiting processes free VRAM late, and new ones are listed late.
const LOOKS: usize = 3;
/// Unattributed VRAM that is ignored as driver overhead, once per GPU and once per process.
const TRIFLE: Bytes = Bytes::from_mib(256);

impl Unclaimed {
    /// Records one poll. `tenants` must list every attempt that has a GPU on this worker.
    pub fn look(&mut self, tenants: &[Tenant], readings: &[Reading]) {
        self.0.retain(|gpu, _| readings.iter().any(|reading| reading.gpu == *gpu));
        for reading in readings {
            self.0.entry(reading.gpu.clone()).or_default().look(tenants, reading);
        }
    }

    pub fn of(&self, gpu: &GpuUuid) -> Bytes {
        self.0.get(gpu).map_or(Bytes(0), |rest| rest.certain)
    }
}

impl Rest {
    fn look(&mut self, tenants: &[Tenant], reading: &Reading) {
        let strangers = reading.users.iter().filter(|user| user.owner == Owner::Stranger);
        let strangers = strangers.filter_map(|user| user.memory);
        let named = strangers.chain(tenants.iter().map(|tenant| tenant.uses(reading)));
        let rest = reading.used - named.fold(Bytes(0), |sum, memory| sum + memory);
        // If the driver lists no process of some attempt, the remainder may belong to that attempt.
        let mut own = tenants.iter().filter(|tenant| tenant.is_on(reading));
        if own.any(|tenant| tenant.uses(reading) == Bytes(0)) {
            self.looks.clear();
            self.certain = self.certain.min(rest);
            return;
        }
        self.looks.push_back(rest);
        if self.looks.len() > LOOKS {
            self.looks.pop_front();
        }
        let least = self.looks.iter().copied().min().unwrap_or_default();
        let trifle = Bytes(TRIFLE.0 * (1 + reading.users.len() as u64));
        self.certain = match self.looks.len() == LOOKS {
            true if least > trifle => least,
            true => Bytes(0),
            false => self.certain.min(least),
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
    fn check(looks: &str, expected: Expect) {
        let mut unclaimed = Unclaimed::default();
        let mut told = String::new();
        for look in looks.lines().map(str::trim) {
            let (given, used) = look.split_once('|').unwrap();
            let reading = reading("a", used);
            unclaimed.look(&tenants(given.trim()), std::slice::from_ref(&reading));
            told += &format!("{look} -> {}\n", unclaimed.of(&reading.gpu));
        }
        expected.assert_eq(&told);
    }

    #[test]
    fn what_stays_in_use_and_nobody_has_is_unclaimed() {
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
    fn what_jobs_leave_for_a_moment_or_take_before_they_are_named_is_theirs() {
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
    fn it_stays_so_beside_a_job_that_the_driver_does_not_name() {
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
    fn beside_one_that_it_names_the_rest_is_known() {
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
