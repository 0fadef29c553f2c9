//! Checks the properties of `drf` (Ghodsi et al., "Dominant Resource Fairness", NSDI 2011, section 3) on random demands. Tasks
//! are indivisible, so each property holds only within the size of a few tasks.

use proptest::prelude::*;

use super::Fixture;
use crate::state::testing::property_config;
use Resource::{Cpu, Memory};

const CPUS: f64 = 400.0;
const GIBIBYTES: f64 = 400.0;

/// The resources that each task of a user requests.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Demand {
    cpus: u32,
    gibibytes: u32,
}

#[derive(Clone, Copy)]
enum Resource {
    Cpu,
    Memory,
}

impl Demand {
    /// Returns the fraction of the cluster's `resource` that one task needs.
    fn share(self, resource: Resource) -> f64 {
        match resource {
            Cpu => f64::from(self.cpus) / CPUS,
            Memory => f64::from(self.gibibytes) / GIBIBYTES,
        }
    }

    fn dominant(self) -> f64 {
        self.share(Cpu).max(self.share(Memory))
    }

    /// Returns the fractional number of tasks that fit in these shares of the cluster.
    fn tasks_in(self, cpu: f64, memory: f64) -> f64 {
        (cpu / self.share(Cpu)).min(memory / self.share(Memory))
    }
}

fn demand() -> impl Strategy<Value = Demand> {
    (2..=12u32, 2..=12u32).prop_map(|(cpus, gibibytes)| Demand { cpus, gibibytes })
}

fn largest(demands: &[Demand]) -> f64 {
    demands.iter().map(|demand| demand.dominant()).fold(0.0, f64::max)
}

/// Returns the number of tasks placed for each user when every user has a backlog.
fn allocate(demands: &[Demand]) -> Vec<f64> {
    let mut fixture = Fixture::default();
    fixture.run("policy drf");
    fixture.run(&format!("worker a cpus {CPUS} mem {GIBIBYTES}G"));
    for (user, Demand { cpus, gibibytes }) in demands.iter().enumerate() {
        fixture.run(&format!("job j user u{user} array 0-399 cpus {cpus} mem {gibibytes}G"));
    }
    let mut tasks = vec![0.0; demands.len()];
    for placement in fixture.plan(1000).placements {
        tasks[placement.task.job.0 as usize - 1] += 1.0;
    }
    tasks
}

proptest! {
    #![proptest_config(property_config("fairness", 24))]

    /// Sharing incentive: no user would do better with a private, equal partition of the cluster.
    #[test]
    fn nobody_gets_less_than_an_equal_part(demands in prop::collection::vec(demand(), 2..6)) {
        let part = 1.0 / demands.len() as f64;
        for (demand, tasks) in demands.iter().zip(allocate(&demands)) {
            prop_assert!(tasks * demand.dominant() >= part - 2.0 * largest(&demands));
        }
    }

    /// Envy-freeness: no user would do better with another user's allocation.
    #[test]
    fn nobody_envies_another(demands in prop::collection::vec(demand(), 2..6)) {
        let tasks = allocate(&demands);
        for (mine, own) in demands.iter().zip(&tasks) {
            for (theirs, other) in demands.iter().zip(&tasks) {
                let envied = mine.tasks_in(theirs.share(Cpu) * other, theirs.share(Memory) * other);
                prop_assert!((envied - own) * mine.dominant() <= 2.0 * largest(&demands));
            }
        }
    }

    /// Pareto efficiency: no user can get more unless another gets less.
    #[test]
    fn what_is_left_is_of_no_use(demands in prop::collection::vec(demand(), 2..6)) {
        let tasks = allocate(&demands);
        let left = |resource| {
            let held = demands.iter().zip(&tasks).map(|(demand, tasks)| demand.share(resource) * tasks);
            1.0 - held.sum::<f64>()
        };
        prop_assert!(left(Cpu).min(left(Memory)) <= largest(&demands));
    }

    /// Strategy-proofness: a user who inflates requests does not run more tasks.
    #[test]
    fn false_demands_gain_nothing(
        demands in prop::collection::vec(demand(), 2..6),
        more in (0..=8u32, 0..=8u32),
    ) {
        let honest = demands[0];
        let mut lies = demands.clone();
        lies[0] = Demand { cpus: honest.cpus + more.0, gibibytes: honest.gibibytes + more.1 };
        let gain = allocate(&lies)[0] - allocate(&demands)[0];
        prop_assert!(gain * honest.dominant() <= 2.0 * largest(&lies));
    }

    /// While all jobs fit, dominant shares differ by at most the share of the largest job.
    #[test]
    fn gangs_keep_the_gap_within_the_largest_job(
        gangs in prop::collection::vec((1..=4u32, 1..=8u32), 2..6),
        budget in 1..=40usize,
    ) {
        const WORKERS: u32 = 64;
        let mut fixture = Fixture::default();
        fixture.run("policy drf");
        (0..WORKERS).for_each(|number| drop(fixture.run(&format!("worker w{number} cpus 20"))));
        for (user, (nodes, cpus)) in gangs.iter().enumerate() {
            for _ in 0..budget {
                fixture.run(&format!("job j user u{user} nodes {nodes} cpus {cpus}"));
            }
        }
        let mut cpus = vec![0; gangs.len()];
        for placement in fixture.plan(budget).placements {
            let user = (placement.task.job.0 as usize - 1) / budget;
            cpus[user] += gangs[user].0 * gangs[user].1;
        }
        let gap = cpus.iter().max().unwrap() - cpus.iter().min().unwrap();
        prop_assert!(gap <= gangs.iter().map(|(nodes, cpus)| nodes * cpus).max().unwrap());
    }
}
