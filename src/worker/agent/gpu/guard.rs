//! Keeps each job within the VRAM allocated to it, and detects jobs whose VRAM was taken by other processes. Does no I/O: the
//! caller supplies the GPU driver's measurements.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use crate::system::clock::BootTime;
use crate::system::gpu::snapshot::{Owner, Trace};
pub use crate::system::gpu::snapshot::{Reading, User};
use crate::system::process::Process;
use drigs_core::model::{AttemptId, Bytes, GpuGrant, GpuUuid};

/// The action taken when a job exceeds its VRAM share, or uses a GPU that is not allocated to it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Mode {
    /// Stop a job that exceeds its VRAM share or uses another GPU
    #[default]
    Enforce,
    /// Write a warning to the job's output
    Warn,
    /// Do not check VRAM usage
    Off,
}

/// An attempt on this worker, with its allocated GPUs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tenant {
    pub attempt: AttemptId,
    pub gpus: Vec<GpuGrant>,
    pub nonce: String,
    pub shim: Option<Process>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Warn(String),
    End(String),
}

#[derive(Debug, Default)]
pub struct Guard {
    mode: Mode,
    violations: BTreeMap<AttemptId, Violations>,
}

#[derive(Debug, Default)]
struct Violations {
    is_warned: bool,
    /// Number of consecutive polls in which the attempt exceeded its VRAM limit.
    polls_over: u32,
    counted_at: Option<BootTime>,
    /// The GPUs outside the attempt's allocation that it has used and has already been warned about.
    warned_gpus: BTreeSet<GpuUuid>,
}

/// Number of consecutive one-second polls above the VRAM limit after which a job is stopped, if no other job needs the VRAM.
const MAX_POLLS_OVER: u32 = 4;
/// VRAM overhead of a CUDA context, which programs do not see in their own accounting.
const CUDA_CONTEXT: Bytes = Bytes::from_mib(512);
/// A job that uses more than this much VRAM on a GPU that is not allocated to it is stopped; up to this amount, it is only warned.
/// The limit allows the few MiB that OpenGL and Vulkan take on every GPU, but is too small for a CUDA context.
const MAX_STRAY_VRAM: Bytes = Bytes::from_mib(64);

/// Returns the VRAM usage above which a job is stopped: its allocated share plus a tolerance.
pub fn limit(share: Bytes) -> Bytes {
    share + tolerance(share)
}

/// Returns how far a job may exceed its allocated VRAM, `share`: by 5%, or by the size of a CUDA context if that is more.
fn tolerance(share: Bytes) -> Bytes {
    Bytes(share.0 / 20).max(CUDA_CONTEXT)
}

impl Guard {
    pub fn new(mode: Mode) -> Self {
        Guard { mode, violations: BTreeMap::new() }
    }

    /// Returns why jobs' VRAM limits are not enforced on this GPU, or `None` if they are.
    pub fn unenforced_reason(&self, reading: &Reading) -> Option<&'static str> {
        match self.mode {
            Mode::Enforce => reading.blind,
            Mode::Warn => Some("the worker runs with --vram-guard warn"),
            Mode::Off => Some("the worker runs with --vram-guard off"),
        }
    }

    /// Checks each attempt's VRAM use after a GPU poll, and returns the attempts to warn or stop. An attempt that must stop is
    /// returned on every poll until it has ended.
    pub fn check(&mut self, tenants: &[Tenant], readings: &[Reading]) -> Vec<(AttemptId, Verdict)> {
        let mut before = mem::take(&mut self.violations);
        let mut verdicts = Vec::new();
        for tenant in tenants {
            let mut violations = before.remove(&tenant.attempt).unwrap_or_default();
            if self.mode != Mode::Off {
                let stray = violations.check_other_gpus(self.mode, tenant, readings);
                let over = violations.check_share(self.mode, tenant, tenants, readings);
                verdicts.extend(stray.into_iter().chain(over).map(|it| (tenant.attempt, it)));
            }
            self.violations.insert(tenant.attempt, violations);
        }
        verdicts
    }
}

impl Violations {
    /// Checks whether a job uses a GPU outside its allocation, which is possible without a container or device filter.
    fn check_other_gpus(
        &mut self,
        mode: Mode,
        tenant: &Tenant,
        readings: &[Reading],
    ) -> Option<Verdict> {
        let others = readings.iter().filter(|reading| !tenant.is_on(reading));
        let (used, gpu) = others.map(|reading| (tenant.uses(reading), &reading.gpu)).max()?;
        if mode == Mode::Enforce && used > MAX_STRAY_VRAM {
            return Some(Verdict::End(format!(
                "the job used {used} of VRAM on {gpu}, which it was not given. Request GPUs with --gpus, and do not \
                 override CUDA_VISIBLE_DEVICES (as `deepspeed --num_gpus` and Accelerate's `gpu_ids` do)"
            )));
        }
        (used > Bytes(0) && self.warned_gpus.insert(gpu.clone())).then(|| {
            Verdict::Warn(format!(
                "this job uses {used} of VRAM on {gpu}, which it was not given; use only the GPUs in CUDA_VISIBLE_DEVICES"
            ))
        })
    }

    fn check_share(
        &mut self,
        mode: Mode,
        tenant: &Tenant,
        all: &[Tenant],
        readings: &[Reading],
    ) -> Option<Verdict> {
        // An attempt has the same share on each GPU, so only its highest usage matters.
        let own = readings.iter().filter(|it| it.blind.is_none() && tenant.is_sharing(it));
        let reading = own.max_by_key(|reading| tenant.uses(reading))?;
        let (used, gpu) = (tenant.uses(reading), &reading.gpu);
        let share = tenant.share_of(reading)?;
        let limit = limit(share);
        if used <= limit {
            (self.polls_over, self.counted_at) = (0, None);
        } else if reading.follows(self.counted_at) {
            (self.polls_over, self.counted_at) = (self.polls_over + 1, Some(reading.read_at));
        }
        let must_stop = self.polls_over >= MAX_POLLS_OVER
            || self.polls_over > 0 && reading.free < unused_shares(tenant, all, reading);
        if must_stop && mode == Mode::Enforce {
            return Some(Verdict::End(format!(
                "the job used {used} of VRAM on {gpu}, exceeding its share of {share}"
            )));
        }
        let is_near = used.0 > share.0 / 20 * 19;
        if !is_near || mem::replace(&mut self.is_warned, true) {
            return None;
        }
        let consequence = match mode {
            Mode::Enforce => format!("the job will be stopped if it uses more than {limit}"),
            Mode::Warn | Mode::Off => {
                String::from("exceeding that share may leave other jobs on the GPU without VRAM")
            }
        };
        Some(Verdict::Warn(format!(
            "this job uses {used} of VRAM on {gpu}, and its share (--gpu-mem) is {share}; {consequence}"
        )))
    }
}

/// Returns how much VRAM on this GPU the other attempts have been allocated but are not using. `except` is the attempt to leave
/// out.
fn unused_shares(except: &Tenant, all: &[Tenant], reading: &Reading) -> Bytes {
    let others = all.iter().filter(|tenant| tenant.attempt != except.attempt);
    let unused = others.filter_map(|it| Some(it.share_of(reading)? - it.uses(reading)));
    Bytes(unused.map(|unused| unused.0).sum())
}

impl Tenant {
    fn grant(&self, reading: &Reading) -> Option<&GpuGrant> {
        self.gpus.iter().find(|grant| grant.gpu == reading.gpu)
    }

    /// Returns the VRAM allocated to the attempt on this GPU: its share, or the total for an exclusive GPU.
    fn share_of(&self, reading: &Reading) -> Option<Bytes> {
        self.grant(reading).map(|grant| grant.share.unwrap_or(reading.total))
    }

    /// Whether the GPU, or a share of it, is allocated to the attempt.
    pub fn is_on(&self, reading: &Reading) -> bool {
        self.grant(reading).is_some()
    }

    fn is_sharing(&self, reading: &Reading) -> bool {
        self.grant(reading).is_some_and(|grant| grant.share.is_some())
    }

    /// Returns the most VRAM that the attempt uses on any one of its GPUs.
    ///
    /// Some drivers report only a GPU's total usage, not that of each process. The total then counts if the attempt has the GPU to
    /// itself, and a shared GPU is ignored.
    pub(crate) fn peak_vram(&self, readings: &[Reading]) -> Option<Bytes> {
        let used = |reading: &Reading| match reading.blind {
            None => Some(self.uses(reading)),
            Some(_) => (!self.is_sharing(reading)).then_some(reading.used),
        };
        readings.iter().filter(|reading| self.is_on(reading)).filter_map(used).max()
    }

    pub fn has(&self, user: &User) -> bool {
        match &user.owner {
            Owner::Job(Trace::Nonce(nonce)) => *nonce == self.nonce,
            Owner::Job(Trace::Shim(shim)) => self.shim == Some(*shim),
            Owner::Unknown | Owner::Nobody | Owner::Stranger => false,
        }
    }

    /// Returns the VRAM that all of the attempt's processes use on this GPU.
    pub fn uses(&self, reading: &Reading) -> Bytes {
        reading.used_by(|user| self.has(user))
    }

    /// Whether other processes use so much of this GPU's VRAM that the attempt cannot get the amount allocated to it.
    ///
    /// If the driver does not report usage per process, all used VRAM is assumed to belong to other processes. In that case, the
    /// answer is valid only after the attempt has ended.
    pub fn is_starved(&self, reading: &Reading) -> bool {
        let Some(share) = self.share_of(reading) else { return false };
        let others = match reading.blind {
            Some(_) => reading.used,
            None => {
                // A process that the driver holds up may be the attempt's own.
                let is_other = |it: &User| {
                    !matches!(it.owner, Owner::Nobody | Owner::Unknown) && !self.has(it)
                };
                reading.unclaimed + reading.used_by(is_other)
            }
        };
        // The scheduler allocates a GPU as a whole even if a desktop session uses it.
        let others = if self.is_sharing(reading) { others } else { others - reading.desktop };
        reading.total - others + tolerance(share) < share
    }
}

/// Test helpers that build GPU allocations and readings from short strings.
#[cfg(test)]
pub(super) mod testing {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    /// Each reading is at least a second after the previous one.
    static SECONDS: AtomicU64 = AtomicU64::new(0);
    const TOTAL: Bytes = Bytes::from_gib(40);

    fn bytes(text: &str) -> Bytes {
        Bytes::parse(text, Bytes(1)).unwrap()
    }

    /// Parses allocations of GPU `a`: `1:8G` gives job 1 a share of 8G, and `2:all` gives job 2 the whole GPU.
    pub fn tenants(text: &str) -> Vec<Tenant> {
        let tenant = |word: &str| {
            let (job, share) = word.split_once(':').unwrap();
            let share = (share != "all").then(|| bytes(share));
            Tenant {
                attempt: format!("{job}.0.1").parse().unwrap(),
                gpus: vec![GpuGrant { gpu: GpuUuid::from("a"), share }],
                nonce: job.to_owned(),
                shim: None,
            }
        };
        text.split_whitespace().map(tenant).collect()
    }

    /// Parses a test description of one GPU's VRAM use: `1:7G` is a process of job 1 using 7G, `x:1G` a process that belongs to no
    /// job, `1:?` a process with unknown usage, and `?:5G` VRAM attributed to no process.
    pub fn reading(gpu: &str, text: &str) -> Reading {
        let user = |word: &str| {
            let (job, memory) = word.split_once(':').unwrap();
            let owner = match job {
                "x" => Owner::Stranger,
                job => Owner::Job(Trace::Nonce(job.to_owned())),
            };
            User { owner, is_dying: false, memory: (memory != "?").then(|| bytes(memory)) }
        };
        let (nameless, named): (Vec<&str>, Vec<&str>) =
            text.split_whitespace().partition(|word| word.starts_with('?'));
        let users: Vec<User> = named.into_iter().map(user).collect();
        let nameless = nameless.iter().map(|word| bytes(&word[2..]).0);
        let used = users.iter().filter_map(|user| user.memory).map(|it| it.0);
        let used = Bytes(used.chain(nameless).sum());
        let blind = users.iter().any(|user| user.memory.is_none()).then_some("unknown usage");
        let (gpu, free, unclaimed) = (GpuUuid::from(gpu), TOTAL - used, Bytes(0));
        let read_at = BootTime(SECONDS.fetch_add(1, Ordering::Relaxed) * 1000);
        Reading {
            gpu,
            read_at,
            total: TOTAL,
            used,
            free,
            users,
            desktop: Bytes(0),
            unclaimed,
            blind,
        }
    }
}

#[cfg(test)]
mod tests {
    use expect_test::{Expect, expect};

    use super::{
        testing::{reading, tenants},
        *,
    };

    /// Checks the guard's verdicts for a series of readings, one per line.
    fn check_as(mode: Mode, allocations: &str, polls: &str, expected: Expect) {
        let (mut guard, tenants) = (Guard::new(mode), tenants(allocations));
        let mut output = String::new();
        for (number, poll) in polls.lines().enumerate() {
            for (attempt, verdict) in guard.check(&tenants, &[reading("a", poll)]) {
                output += &format!("{}. {attempt} {verdict:?}\n", number + 1);
            }
        }
        expected.assert_eq(&output);
    }

    fn check(allocations: &str, polls: &str, expected: Expect) {
        check_as(Mode::Enforce, allocations, polls, expected);
    }

    #[test]
    fn a_job_is_warned_near_its_share_and_ended_when_it_stays_beyond_it() {
        check(
            "1:8G",
            "1:7G\n1:7.9G\n1:8.4G\n1:8.4G\n1:8.4G\n1:8.4G",
            expect![[r#"
                2. 1.0.1 Warn("this job uses 7.9G of VRAM on a, and its share (--gpu-mem) is 8G; the job will be stopped if it uses more than 8.5G")
            "#]],
        );
        check(
            "1:8G",
            "1:9G\n1:9G\n1:9G\n1:8G\n1:9G\n1:9G\n1:9G\n1:9G",
            expect![[r#"
                1. 1.0.1 Warn("this job uses 9G of VRAM on a, and its share (--gpu-mem) is 8G; the job will be stopped if it uses more than 8.5G")
                8. 1.0.1 End("the job used 9G of VRAM on a, exceeding its share of 8G")
            "#]],
        );
    }

    #[test]
    fn a_job_is_stopped_at_once_if_others_need_the_vram() {
        check(
            "1:8G 2:30G",
            "1:9G 2:29G\n1:9G 2:30G\n1:12G 2:20G",
            expect![[r#"
                1. 1.0.1 Warn("this job uses 9G of VRAM on a, and its share (--gpu-mem) is 8G; the job will be stopped if it uses more than 8.5G")
                1. 2.0.1 Warn("this job uses 29G of VRAM on a, and its share (--gpu-mem) is 30G; the job will be stopped if it uses more than 31.5G")
                3. 1.0.1 End("the job used 12G of VRAM on a, exceeding its share of 8G")
            "#]],
        );
    }

    #[test]
    fn report_40_all_processes_of_a_job_count_together() {
        check(
            "1:8G 2:8G",
            "1:5G 1:5G 2:5G\n1:5G 1:5G\n1:5G 1:5G\n1:5G 1:5G",
            expect![[r#"
                1. 1.0.1 Warn("this job uses 10G of VRAM on a, and its share (--gpu-mem) is 8G; the job will be stopped if it uses more than 8.5G")
                4. 1.0.1 End("the job used 10G of VRAM on a, exceeding its share of 8G")
            "#]],
        );
    }

    #[test]
    fn report_38_39_shares_are_not_enforced_without_per_process_usage() {
        check("1:8G", "1:20G 1:?\n1:20G 1:?\n1:20G 1:?\n1:20G 1:?\n1:20G 1:?", expect![[""]]);
        let unenforced_reason =
            |mode, poll| Guard::new(mode).unenforced_reason(&reading("a", poll));
        assert_eq!(unenforced_reason(Mode::Enforce, "1:?"), Some("unknown usage"));
        assert_eq!(unenforced_reason(Mode::Enforce, "1:1G"), None);
    }

    #[test]
    fn whole_gpus_and_non_enforcing_modes_stop_no_job() {
        check("1:all", "1:40G\n1:40G\n1:40G\n1:40G\n1:40G", expect![[""]]);
        let polls = "1:12G\n1:12G\n1:12G\n1:12G\n1:12G";
        check_as(
            Mode::Warn,
            "1:8G",
            polls,
            expect![[r#"
                1. 1.0.1 Warn("this job uses 12G of VRAM on a, and its share (--gpu-mem) is 8G; exceeding that share may leave other jobs on the GPU without VRAM")
            "#]],
        );
        check_as(Mode::Off, "1:8G", polls, expect![[""]]);
    }

    #[test]
    fn a_job_on_another_gpu_is_ended_unless_it_only_enumerated_that_gpu() {
        let verdicts =
            |mode, users| Guard::new(mode).check(&tenants("1:all"), &[reading("b", users)]);
        assert!(matches!(verdicts(Mode::Enforce, "1:100M")[..], [(_, Verdict::End(_))]));
        assert!(matches!(verdicts(Mode::Enforce, "1:6M")[..], [(_, Verdict::Warn(_))]));
        assert_eq!(verdicts(Mode::Enforce, "2:8G x:8G"), []);
        assert_eq!(verdicts(Mode::Off, "1:8G"), []);
    }

    #[test]
    fn a_desktop_does_not_excuse_running_out_of_vram_on_a_whole_gpu() {
        let (job, foreign) = (&tenants("1:all")[0], reading("a", "1:37G x:3G"));
        assert!(job.is_starved(&foreign));
        assert!(!job.is_starved(&Reading { desktop: Bytes::from_gib(3), ..foreign }));
    }

    #[test]
    fn using_an_unallocated_gpu_warns_once() {
        let mut guard = Guard::new(Mode::Warn);
        let poll = [reading("a", "1:1G"), reading("b", "1:2G x:3G")];
        expect![[r#"
            [
                (
                    AttemptId {
                        task: TaskId {
                            job: JobId(
                                1,
                            ),
                            index: 0,
                        },
                        number: 1,
                    },
                    Warn(
                        "this job uses 2G of VRAM on b, which it was not given; use only the GPUs in CUDA_VISIBLE_DEVICES",
                    ),
                ),
            ]
        "#]].assert_debug_eq(&guard.check(&tenants("1:8G"), &poll));
        assert_eq!(guard.check(&tenants("1:8G"), &poll), []);
    }
}
