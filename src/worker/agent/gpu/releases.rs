//! Finds the GPUs whose driver has not yet freed the VRAM of ended processes. Does no I/O.

use std::collections::BTreeMap;

use crate::system::clock::BootTime;
use crate::system::gpu::delay::{Cause, Delay, MAX_DELAY};
use crate::system::gpu::snapshot::{GpuSnapshot, Owner, Reading};
use drigs_core::model::{Bytes, Gpu, GpuUuid};

#[derive(Debug, Default)]
pub struct Releases(BTreeMap<GpuUuid, State>);

#[derive(Debug, Default)]
struct State {
    /// Whether the driver has ever listed a process on this GPU. Some drivers never do.
    lists_processes: bool,
    /// The VRAM without a listed process when the GPU last had no job.
    baseline: Bytes,
    /// When a job ended whose VRAM was not yet seen to be free.
    ended_at: Option<BootTime>,
    delay: Option<Delay>,
}

/// The VRAM that the driver may use for each process, and for itself, without listing it.
const OVERHEAD: Bytes = Bytes::from_mib(256);

impl Releases {
    pub fn on_exit(&mut self, gpu: &GpuUuid) {
        self.0.entry(gpu.clone()).or_default().ended_at = Some(BootTime::now());
    }

    pub fn record(&mut self, snapshot: &GpuSnapshot, is_held: &dyn Fn(&GpuUuid) -> bool) {
        for reading in &snapshot.readings {
            // The memory of a MIG slice is freed with the slice.
            let is_slice =
                snapshot.cards.get(&reading.gpu).is_some_and(|it| it != reading.gpu.as_str());
            self.0.entry(reading.gpu.clone()).or_default().record(
                reading,
                is_held(&reading.gpu),
                is_slice,
            );
        }
    }

    pub fn delay(&self, gpu: &GpuUuid) -> Option<Delay> {
        self.0.get(gpu)?.delay
    }

    /// Whether a reading after the last job's end shows that all is freed.
    pub fn is_settled(&self, gpu: &GpuUuid) -> bool {
        self.0.get(gpu).is_none_or(|it| it.ended_at.is_none() && it.delay.is_none())
    }
}

impl State {
    fn record(&mut self, reading: &Reading, is_held: bool, is_slice: bool) {
        let Reading { users, read_at, used, .. } = reading;
        self.lists_processes |= users.iter().any(|it| it.memory.is_some());
        if self.ended_at > Some(*read_at) {
            return;
        }
        let allowance = Gpu::idle_allowance(reading.total).max(OVERHEAD);
        let unlisted = *used - reading.used_by(|it| it.owner != Owner::Nobody);
        let is_left = unlisted > self.baseline + allowance + Bytes(OVERHEAD.0 * users.len() as u64)
            && (self.lists_processes || !is_held);
        self.ended_at = self.ended_at.filter(|at| is_left && read_at.since(*at) < MAX_DELAY);
        if self.ended_at.is_none() && !is_held {
            self.baseline = unlisted;
        }
        let is_leak = self.lists_processes
            && reading.blind.is_none()
            && !is_slice
            && *used > allowance
            && users.iter().all(|it| it.owner == Owner::Nobody);
        let cause = match () {
            () if users.iter().any(|it| it.is_dying) => Some(Cause::Exiting),
            () if is_leak => Some(Cause::Leak),
            () => self.ended_at.map(|_| Cause::Freeing),
        };
        self.delay =
            cause.map(|cause| Delay { cause, since: self.delay.map_or(*read_at, |it| it.since) });
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::{super::guard::testing::reading, *};

    /// Returns the state after each step: a reading, which `+` marks as that of a GPU with a job, `exits`, or `later`.
    fn run(steps: &str) -> String {
        let (mut state, mut now, mut shown) = (State::default(), BootTime(0), Vec::new());
        for step in steps.split(", ") {
            now = now + if step == "later" { MAX_DELAY } else { drigs_core::model::Millis(1000) };
            match step {
                "later" => {}
                "exits" => state.ended_at = Some(now),
                _ => {
                    let reading =
                        Reading { read_at: now, ..reading("a", step.trim_start_matches('+')) };
                    state.record(&reading, step.starts_with('+'), false);
                    shown.push(state.delay.map_or("-".into(), |it| format!("{:?}", it.cause)));
                }
            }
        }
        format!("{steps}: {}\n", shown.join(" "))
    }

    #[test]
    fn only_vram_that_nobody_can_own_makes_a_gpu_wait() {
        let shown = [
            "+1:20G, exits, ?:20G, ?:9G, ?:300M",
            "?:0, exits, ?:20G, ?:0",
            "x:1G, +x:1G 1:20G, exits, x:1G ?:20G, x:1G",
            "+1:8G 2:8G, exits, +2:8G ?:8G, +2:8G",
            "+1:8G, exits, x:30G",
            "?:9G, +?:29G, exits, ?:29G, ?:9G",
            "?:0, +?:16G, exits, +?:8G",
            "?:0, exits, ?:20G, later, ?:20G",
            "x:9G, ?:9G, later, ?:9G",
        ];
        expect![[r#"
            +1:20G, exits, ?:20G, ?:9G, ?:300M: - Leak Leak -
            ?:0, exits, ?:20G, ?:0: - Freeing -
            x:1G, +x:1G 1:20G, exits, x:1G ?:20G, x:1G: - - Freeing -
            +1:8G 2:8G, exits, +2:8G ?:8G, +2:8G: - Freeing -
            +1:8G, exits, x:30G: - -
            ?:9G, +?:29G, exits, ?:29G, ?:9G: - - Freeing -
            ?:0, +?:16G, exits, +?:8G: - - -
            ?:0, exits, ?:20G, later, ?:20G: - Freeing -
            x:9G, ?:9G, later, ?:9G: - Leak Leak
        "#]]
        .assert_eq(&shown.map(run).concat());
    }
}
