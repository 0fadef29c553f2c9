//! The `fair-share` scheduling order. Ranks the queues, and the users of each queue, by dominant share: the largest fraction of any
//! one cluster resource that they used recently.

use std::collections::BTreeMap;

use crate::{
    model::{
        Millis, QueueName, QueueOrder, ResourceTime, Slice, Standing, Standings, Timestamp,
        UserName,
    },
    state::State,
};

/// A snapshot of the recent resource usage of all queues and users. It counts finished and running attempts, and older usage
/// decays.
#[derive(Debug)]
pub(super) struct RecentUsage<'a> {
    state: &'a State,
    /// The cluster's capacity: the total GPUs, CPUs and memory of all registered workers. It is stored as the usage of those
    /// resources for one millisecond, so that it has the same type as the usage that is compared with it.
    capacity: ResourceTime,
    queues: BTreeMap<&'a QueueName, QueueUsage<'a>>,
}

#[derive(Debug, Default)]
struct QueueUsage<'a> {
    total: ResourceTime,
    users: BTreeMap<&'a UserName, ResourceTime>,
}

/// A queue or a user to be ranked in the fair-share order.
struct Competitor {
    standing: Standing,
    dominant_share: u64,
}

/// Fair-share usage counts each running attempt as if it had run this much longer. Placing a task therefore raises its user's usage
/// at once, so that users with equal usage take turns within one scheduling round.
const LOOKAHEAD: Millis = Millis::from_secs(1);
/// Number of fractional bits in the fixed-point value of a dominant share (a queue's or user's usage of its most-used resource).
const SHARE_BITS: u32 = 24;

/// Returns the fair-share rank, usage and target share of each queue and user at the time `now`.
pub fn standings(state: &State, now: Timestamp) -> Standings {
    let mut recent = RecentUsage::new(state, now);
    let mut waiting: BTreeMap<(&QueueName, Option<&UserName>), u64> = BTreeMap::new();
    for job in state.pending().filter_map(|id| state.jobs.get(&id)) {
        if state.is_eligible(job, now) && !job.is_fully_asleep() {
            recent.add(&job.spec.queue, &job.user, ResourceTime::default());
            for user in [None, Some(&job.user)] {
                *waiting.entry((&job.spec.queue, user)).or_default() += 1;
            }
        }
    }
    let competitor = |queue: &QueueName, user: Option<&UserName>, usage: ResourceTime| {
        let time =
            |amount: u128, unit: u128| Millis((amount / unit).try_into().unwrap_or(u64::MAX));
        let standing = Standing {
            queue: queue.clone(),
            user: user.cloned(),
            weight: user.map_or_else(|| queue_weight(state, queue), |it| user_weight(state, it)),
            gpu_hours: time(usage.milli_gpus, 1000),
            cpu_hours: time(usage.milli_cpus, 1000),
            memory_gib_hours: time(usage.memory_mib, 1024),
            waiting_jobs: waiting.get(&(queue, user)).copied().unwrap_or(0),
            ..Standing::default()
        };
        Competitor { standing, dominant_share: recent.dominant_share(usage) }
    };
    let existing = recent.queues.iter().filter(|(name, _)| state.queues.contains(name));
    let queues = ranked(existing.map(|(name, it)| competitor(name, None, it.total)).collect());
    let users = queues.iter().flat_map(|Standing { queue, .. }| {
        let users = recent.queues[queue].users.iter();
        ranked(users.map(|(user, usage)| competitor(queue, Some(user), *usage)).collect())
    });
    let (users, policy) = (users.collect(), state.policy());
    let active = policy.order == QueueOrder::FairShare;
    Standings { active, half_life: policy.half_life().0, queues, users }
}

impl<'a> RecentUsage<'a> {
    pub fn new(state: &'a State, now: Timestamp) -> Self {
        let mut recent = RecentUsage { state, capacity: capacity(state), queues: BTreeMap::new() };
        let half_life = state.policy().half_life();
        for (key, past) in state.shares.iter().filter(|it| !half_life.has_expired(it.1, now)) {
            recent.add(&key.queue, &key.user, half_life.decay(past, now));
        }
        for (id, _, attempt) in state.active_tasks().filter(|it| !it.2.prefetched) {
            let Some(job) = state.jobs.get(&id.job) else { continue };
            let mut usage = state.decayed_usage(attempt, now);
            for part in attempt.parts.iter().filter(|part| part.is_allocated()) {
                usage += state.usage_rate(&part.slice).times(LOOKAHEAD);
            }
            recent.add(&job.spec.queue, &job.user, usage);
        }
        recent
    }

    /// Adds resources that the current scheduling round has just allocated to the recent usage of their queue and user.
    pub fn charge(&mut self, queue: &'a QueueName, user: &'a UserName, slice: &Slice) {
        self.add(queue, user, self.state.usage_rate(slice).times(LOOKAHEAD));
    }

    /// Returns the fair-share sort keys of a queue and of a user in it; lower goes first. Each is the recent usage of the most-used
    /// resource (the dominant share), divided by the queue's or user's weight.
    pub fn weighted_shares(&self, queue: &QueueName, user: &UserName) -> (u64, u64) {
        let Some(usage) = self.queues.get(queue) else { return (0, 0) };
        let of_user = usage.users.get(user).copied().unwrap_or_default();
        (
            self.dominant_share(usage.total) / u64::from(queue_weight(self.state, queue)),
            self.dominant_share(of_user) / u64::from(user_weight(self.state, user)),
        )
    }

    fn add(&mut self, queue: &'a QueueName, user: &'a UserName, usage: ResourceTime) {
        let queue = self.queues.entry(queue).or_default();
        queue.total += usage;
        *queue.users.entry(user).or_default() += usage;
    }

    /// Converts past GPU, CPU and memory usage to one comparable number, the dominant share. For each resource, it computes how
    /// long the whole cluster would take to supply the amount used, and returns the longest of these times in fixed-point
    /// milliseconds. For example, using half of all GPUs for 10 ms gives 5 ms.
    fn dominant_share(&self, usage: ResourceTime) -> u64 {
        let pairs = [
            (usage.milli_gpus, self.capacity.milli_gpus),
            (usage.milli_cpus, self.capacity.milli_cpus),
            (usage.memory_mib, self.capacity.memory_mib),
        ];
        let share =
            |(used, all): (u128, u128)| used.saturating_mul(1 << SHARE_BITS).checked_div(all);
        let largest = pairs.into_iter().filter_map(share).max().unwrap_or(0);
        largest.try_into().unwrap_or(u64::MAX)
    }
}

/// Sorts queues or users into the fair-share order. Fills in each one's rank, its target (its fraction of the total weight) and its
/// fraction of the total usage.
fn ranked(mut competitors: Vec<Competitor>) -> Vec<Standing> {
    let weighted = |it: &Competitor| it.dominant_share / u64::from(it.standing.weight);
    competitors.sort_by_key(weighted);
    let weights: u128 = competitors.iter().map(|it| u128::from(it.standing.weight)).sum();
    let shares: u128 = competitors.iter().map(|it| u128::from(it.dominant_share)).sum();
    let millionths = |part: u64, all: u128| (u128::from(part) * 1_000_000 / all.max(1)) as u32;
    let standing = |it: &Competitor| Standing {
        rank: competitors.partition_point(|other| weighted(other) < weighted(it)) as u32 + 1,
        target: millionths(it.standing.weight.into(), weights),
        usage: millionths(it.dominant_share, shares),
        ..it.standing.clone()
    };
    competitors.iter().map(standing).collect()
}

fn capacity(state: &State) -> ResourceTime {
    let mut capacity = ResourceTime::default();
    for worker in state.workers.values() {
        capacity += ResourceTime {
            milli_gpus: 1000 * worker.gpus.len() as u128,
            milli_cpus: worker.cpus.0.into(),
            memory_mib: (worker.memory.0 >> 20).into(),
        };
    }
    capacity
}

fn queue_weight(state: &State, queue: &QueueName) -> u32 {
    state.queues.get(queue).map_or(1, |row| row.weight.max(1))
}

fn user_weight(state: &State, user: &UserName) -> u32 {
    state.rules().users.get(user).map_or(1, |rule| rule.weight.max(1))
}
