//! Warns once about each GPU that a job leaves idle, whether or not its queue has a [rule](super::idle). Does no I/O.

use std::{collections::BTreeMap, mem};

use super::idle::{MAX_GAP, MAX_IDLE_PERCENT};
use crate::system::clock::BootTime;
use drigs_core::model::{Assignment, AttemptId, Millis};

const DEFAULT_WARNING: Millis = Millis::from_secs(30 * 60);

#[derive(Debug, Default)]
pub struct UnusedGpus {
    /// For each GPU of each attempt, when it may last have been busy. `None` after its warning.
    busy_at: BTreeMap<AttemptId, Vec<Option<BootTime>>>,
    checked_at: BootTime,
}

impl UnusedGpus {
    /// Returns the new warnings, given the utilization of each GPU of the running attempts.
    pub fn check(
        &mut self,
        attempts: &[(&Assignment, Vec<u32>)],
        now: BootTime,
    ) -> Vec<(AttemptId, String)> {
        let has_gap = now.since(mem::replace(&mut self.checked_at, now)) > MAX_GAP;
        let (mut before, mut warnings) = (mem::take(&mut self.busy_at), Vec::new());
        // A service is meant to wait for requests.
        for (assignment, percents) in
            attempts.iter().filter(|(it, _)| it.spec.remote().service.is_none())
        {
            let (attempt, rule) = (assignment.attempt, assignment.idle_gpus.warn_after());
            let rule_warns = rule.is_some() && percents.iter().all(|it| *it <= MAX_IDLE_PERCENT);
            let limit = rule.unwrap_or(DEFAULT_WARNING);
            let mut times =
                before.remove(&attempt).unwrap_or_else(|| vec![Some(now); percents.len()]);
            let mut idle = Vec::new();
            for (index, (busy_at, percent)) in times.iter_mut().zip(percents).enumerate() {
                if has_gap || *percent > MAX_IDLE_PERCENT {
                    *busy_at = busy_at.map(|_| now);
                }
                idle.extend(
                    busy_at
                        .take_if(|at| !rule_warns && now.since(*at) >= limit)
                        .map(|_| format!("cuda:{index}")),
                );
            }
            if !idle.is_empty() {
                let (count, names) = (percents.len(), idle.join(", "));
                warnings.push((attempt, format!("the job has not used {} of its {count} GPUs on this worker for {limit} ({names}); request fewer GPUs, or cancel the job if it hangs", idle.len())));
            }
            self.busy_at.insert(attempt, times);
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_client::rpc::samples;
    use drigs_core::model::IdleGpuRule;

    /// Returns the minute and the GPUs of each warning in two hours.
    fn warnings(rule: IdleGpuRule, percents: impl Fn(u64) -> [u32; 2]) -> Vec<String> {
        let job = Assignment { idle_gpus: rule, ..samples::order(0, Default::default()) };
        let mut guard = UnusedGpus::default();
        let check = |second: u64| {
            let (_, text) = guard
                .check(&[(&job, percents(second / 60).into())], BootTime(second * 1000))
                .pop()?;
            Some(format!("{} {}", second / 60, text.split(['(', ')']).nth(1).unwrap()))
        };
        (0..7200).filter_map(check).collect()
    }

    /// dstackai/dstack#2374, skypilot-org/skypilot#10628.
    #[test]
    fn each_idle_gpu_gets_one_warning() {
        let (none, rule) =
            (IdleGpuRule::default(), IdleGpuRule { warning: Some(Millis(60_000)), timeout: None });
        assert_eq!(warnings(none, |_| [0, 1]), ["30 cuda:0, cuda:1"]);
        assert_eq!(
            warnings(none, |minute| [if minute <= 40 { 90 } else { 0 }, 0]),
            ["30 cuda:1", "70 cuda:0"]
        );
        assert_eq!(warnings(none, |minute| [90, if minute % 25 == 0 { 5 } else { 0 }]), [""; 0]);
        assert_eq!(warnings(rule, |_| [90, 0]), ["1 cuda:1"]);
        assert_eq!(warnings(rule, |_| [0, 0]), [""; 0]);
    }
}
