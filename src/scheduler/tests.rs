//! Scripted scheduler tests. Scripts use the commands of `state::testing`, plus `plan [BUDGET]` (print the plan), `follow` (print
//! and apply it), `explain 1`, `reasons`, `infeasible 1`, `disconnect a`, `reconnect a`, `unhealthy a REASON`, and `foreign-use a
//! 0 20G` or `jobs-use a 0 20G` (set the measured VRAM usage of worker a's GPU 0).

mod backfill;
mod caching;
mod explaining;
mod fairness;
mod gangs;
mod liveness;
mod placing;
mod policies;
mod prefetch;
mod vram;

use std::{cell::RefCell, collections::BTreeMap, fmt::Write as _};

use expect_test::Expect;

use crate::{
    model::{Bytes, GpuUuid, Millis, Placement, WorkerId},
    scheduler::{MeasuredVram, Plan, Planner, View, explain, infeasible},
    state::{
        Command,
        testing::{World, clock, show_slice},
    },
};

#[track_caller]
fn check(script: &str, expected: Expect) {
    let mut fixture = Fixture::default();
    let printed: String = script
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .map(|line| fixture.run(line))
        .collect();
    expected.assert_eq(&printed);
}

#[derive(Default)]
struct Fixture {
    world: World,
    disconnected: Vec<WorkerId>,
    unhealthy: BTreeMap<WorkerId, String>,
    vram: BTreeMap<GpuUuid, MeasuredVram>,
    planner: RefCell<Planner>,
}

impl Fixture {
    fn run(&mut self, line: &str) -> String {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["plan"] => self.show(&self.plan(1000)),
            ["plan", budget] => self.show(&self.plan(budget.parse().unwrap())),
            ["follow"] => self.apply_plan(),
            ["explain", target] => self.explain(target),
            ["reasons"] => self.reasons(),
            ["infeasible", job] => {
                let job = self.world.state.jobs.get(&job.parse().unwrap()).unwrap();
                let why = infeasible(&self.world.state, &job.spec);
                why.unwrap_or_else(|| String::from("feasible")) + "\n"
            }
            ["disconnect", name] => {
                self.disconnected.push(self.world.state.worker_named(name).unwrap().0);
                String::new()
            }
            ["reconnect", name] => {
                let id = self.world.state.worker_named(name).unwrap().0;
                self.disconnected.retain(|disconnected| *disconnected != id);
                String::new()
            }
            [who @ ("foreign-use" | "jobs-use"), name, index, amount] => {
                let (_, worker) = self.world.state.worker_named(name).unwrap();
                let gpu = worker.gpus[index.parse::<usize>().unwrap()].uuid.clone();
                let MeasuredVram { ours, others, .. } = self.vram.entry(gpu).or_default();
                let used = if who == "foreign-use" { others } else { ours };
                *used = Bytes::parse(amount, Bytes(1)).unwrap();
                String::new()
            }
            ["overhead", name, "driver", reserved, "desktop", desktop] => {
                let [reserved, desktop] =
                    [reserved, desktop].map(|it| Bytes::parse(it, Bytes(1)).unwrap());
                let measured = MeasuredVram { ours: Bytes(0), others: desktop, desktop, reserved };
                let (_, worker) = self.world.state.worker_named(name).unwrap();
                self.vram.extend(worker.gpus.iter().map(|gpu| (gpu.uuid.clone(), measured)));
                String::new()
            }
            ["unhealthy", name, ref why @ ..] => {
                let id = self.world.state.worker_named(name).unwrap().0;
                self.unhealthy.insert(id, why.join(" "));
                String::new()
            }
            _ => self.world.run(line),
        }
    }

    fn view(&self) -> View {
        let workers = self.world.state.workers.keys().copied();
        View {
            now: self.world.now,
            in_touch: workers.filter(|id| !self.disconnected.contains(id)).collect(),
            unwell: self.unhealthy.clone(),
            leading_since: crate::state::testing::NOON,
            lease: Millis::from_secs(20),
            vram: self.vram.clone().into(),
        }
    }

    /// Returns the plan, and checks that a planner with warm caches agrees with a new one.
    fn plan(&self, budget: usize) -> Plan {
        let (state, view) = (&self.world.state, self.view());
        let plan = Planner::default().plan(state, &view, budget);
        let cached = self.planner.borrow_mut().plan(state, &view, budget);
        assert_eq!(cached, plan, "the cached planner disagrees with a new planner");
        plan
    }

    /// Applies the plan. The state must accept every planned command.
    fn apply_plan(&mut self) -> String {
        let plan = self.plan(1000);
        let text = self.show(&plan);
        for attempt in plan.recalls {
            self.world
                .apply(Command::RecallAttempt { attempt })
                .expect("the state accepts a planned recall");
        }
        for attempt in plan.preemptions {
            self.world
                .apply(Command::PreemptAttempt { attempt })
                .expect("the state accepts a planned preemption");
        }
        for placement in plan.placements {
            self.world
                .apply(Command::PlaceTask(placement))
                .expect("the state accepts a planned placement");
        }
        text
    }

    fn show(&self, plan: &Plan) -> String {
        let mut text = String::new();
        for recall in &plan.recalls {
            let _ = writeln!(text, "recall {recall}");
        }
        for preempted in &plan.preemptions {
            let _ = writeln!(text, "preempt {preempted}");
        }
        for placement in &plan.placements {
            let _ = writeln!(text, "{}", self.show_placement(placement));
        }
        for (reason, count) in &plan.waiting {
            let _ = writeln!(text, "{count} wait: {reason}");
        }
        if let Some(reserved) = &plan.reserved {
            let name = |id: &WorkerId| self.world.state.workers.get(id).unwrap().name.to_string();
            let names: Vec<String> = reserved.workers.iter().map(name).collect();
            let at = reserved.at.map_or(String::from("some time"), clock);
            let _ = writeln!(text, "{} reserved for {} until {at}", names.join(" "), reserved.job);
        }
        if let Some(at) = plan.next_change {
            let _ = writeln!(text, "again at {}", clock(at));
        }
        match text.is_empty() {
            true => String::from("nothing to do\n"),
            false => text,
        }
    }

    fn show_placement(&self, placement: &Placement) -> String {
        let slices: Vec<String> =
            placement.slices.iter().map(|slice| show_slice(&self.world.state, slice)).collect();
        let prefetch = if placement.prefetch { " (prefetch)" } else { "" };
        format!("{} -> {}{prefetch}", placement.task, slices.join(" + "))
    }

    fn explain(&self, target: &str) -> String {
        let (job, index) = match target.split_once('.') {
            Some((job, index)) => (job, Some(index.parse().unwrap())),
            None => (target, None),
        };
        match explain(
            &mut Planner::default(),
            &self.world.state,
            &self.view(),
            job.parse().unwrap(),
            index,
        ) {
            Err(rejection) => format!("NO, {rejection}\n"),
            Ok(result) => {
                let mut text = format!("{}: {}", result.target, result.state);
                if let Some(reason) = result.reason {
                    let _ = write!(text, " {reason}");
                }
                if let Some(ended) = result.ended {
                    let _ = write!(text, " {ended}");
                }
                if let Some(ahead) = result.ahead.filter(|ahead| *ahead > 0) {
                    let _ = write!(text, ", {ahead} ahead");
                }
                if let Some(start) = result.earliest_start {
                    let _ = write!(text, ", not before {}", clock(start));
                }
                text.push('\n');
                for line in result.lines {
                    let _ = writeln!(text, "  {line}");
                }
                text
            }
        }
    }

    fn reasons(&self) -> String {
        let view = self.view();
        let mut planner = Planner::default();
        let reasons = planner.reasons(&self.world.state, &view);
        let mut text = String::new();
        for (id, job) in self.world.state.jobs.iter() {
            let reason = reasons.of(*id).map_or("-", |reason| reason.as_str());
            let _ = writeln!(text, "{id} {}: {reason}", job.spec.name);
        }
        text
    }
}
