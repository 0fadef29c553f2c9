//! Scripted scheduler tests. Scripts use the commands of `state::testing`, plus `plan [BUDGET]` (print the plan), `follow` (print
//! and apply it), `explain 1`, `starts`, `reasons`, `infeasible 1`, `disconnect a`, `reconnect a`, `unhealthy a REASON`, `low-disk a`, and `foreign-use a
//! 0 20G` or `jobs-use a 0 20G` (set the measured VRAM usage of worker a's GPU 0).

mod backfill;
mod caching;
mod coordination;
mod estimates;
mod explaining;
mod fair_share;
mod fairness;
mod gangs;
mod giving_way;
mod handover;
mod lending;
mod liveness;
mod nodes;
mod overlap;
mod placing;
mod policies;
mod prefetch;
mod projects;
mod protection;
mod skipping;
mod tenancy;
mod updates;
mod vram;

use std::{cell::RefCell, collections::BTreeMap, fmt::Write as _};

use expect_test::Expect;

use crate::{
    model::{AttemptId, Bytes, Explanation, GpuUuid, Millis, Placement, StartBasis, WorkerId},
    scheduler::{MeasuredVram, Plan, Planner, View, explain, infeasible},
    state::{
        Command,
        testing::{World, clock, show_slice},
    },
};

#[track_caller]
fn check(script: &str, expected: Expect) {
    let mut fixture = Fixture::default();
    let lines = script.lines().map(str::trim).filter(|line| !line.is_empty());
    expected.assert_eq(&lines.map(|line| fixture.run(line)).collect::<String>());
}

/// Returns the part of a plan that changes the cluster.
fn decisions(plan: &Plan) -> (&[Placement], &[AttemptId], &[AttemptId]) {
    (&plan.placements, &plan.preemptions, &plan.recalls)
}

fn show_start(explanation: &Explanation) -> Option<String> {
    let at = clock(explanation.earliest_start?);
    Some(match explanation.start_basis? {
        StartBasis::TimeLimits => format!("starts at {at}"),
        StartBasis::EarlierRunTimes => format!("starts at {at} by earlier run times"),
        StartBasis::NotBefore => format!("not before {at}"),
    })
}

struct Fixture {
    world: World,
    disconnected: Vec<WorkerId>,
    unhealthy: BTreeMap<WorkerId, String>,
    low_disk: BTreeMap<WorkerId, String>,
    full_for: BTreeMap<crate::model::UserName, BTreeMap<WorkerId, String>>,
    vram: BTreeMap<GpuUuid, MeasuredVram>,
    memory: BTreeMap<WorkerId, super::MeasuredMemory>,
    planner: RefCell<Planner>,
}

impl Default for Fixture {
    /// Starts at the highest feature level, because the scheduler never runs below the floor.
    fn default() -> Self {
        let mut world = World::default();
        world.run(&format!("level {}", crate::level::FEATURE_LEVEL));
        Fixture {
            world,
            disconnected: Vec::new(),
            unhealthy: BTreeMap::new(),
            low_disk: BTreeMap::new(),
            full_for: BTreeMap::new(),
            vram: BTreeMap::new(),
            memory: BTreeMap::new(),
            planner: RefCell::default(),
        }
    }
}

impl Fixture {
    fn run(&mut self, line: &str) -> String {
        let words: Vec<&str> = line.split_whitespace().collect();
        match words[..] {
            ["plan"] => self.show(&self.plan(1000)),
            ["plan", budget] => self.show(&self.plan(budget.parse().unwrap())),
            ["follow"] => self.apply_plan(),
            ["explain", target] => self.explain(target),
            ["starts"] => self.starts(),
            ["reasons"] => self.reasons(),
            ["infeasible", job] => {
                let job = self.world.state.jobs.get(&job.parse().unwrap()).unwrap();
                let why = infeasible(&self.world.state, &job.user, &job.spec);
                why.unwrap_or_else(|| String::from("feasible")) + "\n"
            }
            _ => self.change_view(&words).map_or_else(|| self.world.run(line), |()| String::new()),
        }
    }

    /// Runs a command that changes the leader's view of a worker. Returns `None` for any other command.
    fn change_view(&mut self, words: &[&str]) -> Option<()> {
        let (id, worker) = self.world.state.worker_named(words.get(1)?)?;
        let bytes = |text| Bytes::parse(text, Bytes(1)).unwrap();
        match *words {
            ["low-disk", _] => drop(self.low_disk.insert(id, String::from("the disk is low"))),
            ["full", _, "for", user] => {
                let reason = format!("{user} holds most of the disk");
                self.full_for.entry(user.into()).or_default().insert(id, reason);
            }
            ["outside-memory", _, amount] => {
                self.memory.entry(id).or_default().outside = bytes(amount)
            }
            ["excess-memory", _, attempt, amount] => {
                let excess = &mut self.memory.entry(id).or_default().excess;
                excess.insert(attempt.parse().unwrap(), bytes(amount));
            }
            ["disconnect", _] => self.disconnected.push(id),
            ["reconnect", _] => self.disconnected.retain(|other| *other != id),
            ["unhealthy", _, ref reason @ ..] => drop(self.unhealthy.insert(id, reason.join(" "))),
            [who @ ("foreign-use" | "jobs-use"), _, index, amount] => {
                let gpu = worker.gpus[index.parse::<usize>().unwrap()].uuid.clone();
                let MeasuredVram { ours, others, .. } = self.vram.entry(gpu).or_default();
                let used = if who == "foreign-use" { others } else { ours };
                *used = bytes(amount);
            }
            ["overhead", _, "driver", reserved, "desktop", desktop] => {
                let (reserved, desktop) = (bytes(reserved), bytes(desktop));
                let measured = MeasuredVram { ours: Bytes(0), others: desktop, desktop, reserved };
                self.vram.extend(worker.gpus.iter().map(|gpu| (gpu.uuid.clone(), measured)));
            }
            _ => return None,
        }
        Some(())
    }

    fn view(&self) -> View {
        let workers = self.world.state.workers.keys().copied();
        View {
            now: self.world.now,
            in_touch: workers.filter(|id| !self.disconnected.contains(id)).collect(),
            unwell: self.unhealthy.clone(),
            low_disk: self.low_disk.clone(),
            full_for: self.full_for.clone(),
            leading_since: crate::state::testing::NOON,
            lease: Millis::from_secs(20),
            vram: self.vram.clone().into(),
            memory: self.memory.clone().into(),
            ..View::default()
        }
    }

    /// Returns the plan, and checks that a planner with warm caches agrees with a new one, and with one that tries every subqueue.
    fn plan(&self, budget: usize) -> Plan {
        let (state, view) = (&self.world.state, self.view());
        let plan = Planner::default().plan(state, &view, budget);
        let cached = self.planner.borrow_mut().plan(state, &view, budget);
        assert_eq!(cached, plan, "the cached planner disagrees with a new planner");
        let unskipped = Planner::default().plan_without_skipping(state, &view, budget);
        assert_eq!(decisions(&plan), decisions(&unskipped), "skipping subqueues changed the plan");
        plan
    }

    /// Applies the plan. The state must accept every planned command.
    fn apply_plan(&mut self) -> String {
        let plan = self.plan(1000);
        let text = self.show(&plan);
        let mut apply = |command| drop(self.world.apply(command).expect("the plan is valid"));
        plan.recalls.into_iter().for_each(|attempt| apply(Command::RecallAttempt { attempt }));
        plan.preemptions.into_iter().for_each(|attempt| apply(Command::PreemptAttempt { attempt }));
        plan.placements.into_iter().map(Command::PlaceTask).for_each(apply);
        text
    }

    fn show(&self, plan: &Plan) -> String {
        let mut text = String::new();
        text.extend(plan.recalls.iter().map(|attempt| format!("recall {attempt}\n")));
        text.extend(plan.preemptions.iter().map(|attempt| format!("preempt {attempt}\n")));
        text.extend(plan.placements.iter().map(|it| self.show_placement(it) + "\n"));
        text.extend(plan.waiting.iter().map(|(reason, count)| format!("{count} wait: {reason}\n")));
        if let Some(reserved) = &plan.reserved {
            let name = |id: &WorkerId| self.world.state.workers.get(id).unwrap().name.to_string();
            let names: Vec<String> = reserved.workers.iter().map(name).collect();
            let at = reserved.at.map_or(String::from("some time"), clock);
            let _ = writeln!(text, "{} reserved for {} until {at}", names.join(" "), reserved.job);
        }
        text.extend(plan.next_change.map(|at| format!("again at {}\n", clock(at))));
        if text.is_empty() { String::from("nothing to do\n") } else { text }
    }

    fn show_placement(&self, placement: &Placement) -> String {
        let slices: Vec<String> =
            placement.slices.iter().map(|slice| show_slice(&self.world.state, slice)).collect();
        let prefetch = if placement.prefetch { " (prefetch)" } else { "" };
        let loan = placement.lender.map(|job| format!(" (lent by {job})")).unwrap_or_default();
        format!("{} -> {}{prefetch}{loan}", placement.task, slices.join(" + "))
    }

    fn explain(&self, target: &str) -> String {
        let (job, index) = match target.split_once('.') {
            Some((job, index)) => (job, Some(index.parse().unwrap())),
            None => (target, None),
        };
        let (state, job) = (&self.world.state, job.parse().unwrap());
        let result = match explain(&mut Planner::default(), state, &self.view(), job, index) {
            Ok(result) => result,
            Err(rejection) => return format!("NO, {rejection}\n"),
        };
        let mut text = format!("{}: {}", result.target, result.state);
        text.extend(result.reason.map(|reason| format!(" {reason}")));
        text.extend(result.ended.map(|ended| format!(" {ended}")));
        text.extend(result.ahead.filter(|ahead| *ahead > 0).map(|it| format!(", {it} ahead")));
        text.extend(show_start(&result).map(|start| format!(", {start}")));
        text.extend(result.lines.iter().map(|line| format!("\n  {line}")));
        text + "\n"
    }

    /// Prints what `explain` says about the start of each waiting job.
    fn starts(&self) -> String {
        let (state, view) = (&self.world.state, self.view());
        let line = |id| {
            let result = explain(&mut Planner::default(), state, &view, id, None).unwrap();
            let unknown = result.lines.iter().find(|line| line.starts_with("the start time"));
            let parts: Vec<String> =
                show_start(&result).into_iter().chain(unknown.cloned()).collect();
            format!(
                "{id}: {}\n",
                if parts.is_empty() { String::from("-") } else { parts.join("; ") }
            )
        };
        state.pending().map(line).collect()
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
