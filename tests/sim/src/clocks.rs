//! The scenario of wrong clocks at boot, long shutdowns and late copies of every write, on one to three controllers.

mod fixtures;

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use anyhow::{Context as _, Error, ensure};
use drigs_client::{
    api::{Api as _, Consistency, write_key},
    rpc::client::ClientConfig,
};
use drigs_controller::raft::NodeId;
use drigs_core::{
    model::{BlobChange, JobId, Millis, TokenChange},
    state::Command,
};
use test_writes::{Cluster, LateCopy, Original};

use self::fixtures::{LOST_AFTER, WORKER, propose, read};
use crate::grpc;
use crate::node::{EPOCH_MS, TOKEN};
use crate::planted::PlantedBug;
use crate::world::{SECOND, World};

struct Scenario<'a> {
    world: &'a mut World,
    cluster: Cluster,
    /// A finished job whose stored data must stay.
    kept: JobId,
    /// The copies of the latest writes.
    copies: Vec<LateCopy>,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    WrongClock,
    LongShutdown,
    LateCopies,
}

const HOUR: i64 = 3_600_000;
const DAY: i64 = 24 * HOUR;
/// The error of a clock that was reset. It shows a time before the cluster's first day.
const RESET: i64 = -10_000 * DAY;
const ERRORS: [i64; 7] = [HOUR / 6, 7 * HOUR, -7 * HOUR, 40 * DAY, 4000 * DAY, -40 * DAY, RESET];
const LOGIN: Millis = Millis::from_hours(30 * 24);
const CLIENT_HOST: u64 = 100;

/// Runs each kind of fault, and two more. The error describes the first violation.
pub fn run(world: &mut World) -> Result<(), String> {
    let all = [Fault::LateCopies, Fault::WrongClock, Fault::LongShutdown];
    let more = [world.rng.pick(&all), Fault::WrongClock];
    let result = Scenario::start(world).and_then(|mut scenario| {
        for (round, fault) in (1..).zip(all.into_iter().chain(more)) {
            scenario.inject(fault, round).with_context(|| format!("fault {round}, {fault:?}"))?;
        }
        scenario.wait_for("the silent worker's attempt is never given up", |it| {
            !fixtures::is_attempt_live(it)
        })
    });
    result.map_err(|error| format!("{error:#}"))?;
    world.converge()
}

impl Scenario<'_> {
    fn start(world: &mut World) -> anyhow::Result<Scenario<'_>> {
        world.run_until(10 * SECOND, |_| false).map_err(Error::msg)?;
        fixtures::place_attempt(world)?;
        let kept = fixtures::store_result(world)?;
        let config = ClientConfig {
            controllers: world.settings.peers.values().cloned().collect(),
            token: Some(TOKEN.to_owned()),
            deadline: Duration::from_secs(30),
        };
        let connector = grpc::connector(&world.network, CLIENT_HOST);
        let cluster = Cluster {
            connector,
            config,
            worker: WORKER.to_owned(),
            result: kept,
            runs_jobs: false,
        };
        Ok(Scenario { world, cluster, kept, copies: Vec::new() })
    }

    fn inject(&mut self, fault: Fault, round: u64) -> anyhow::Result<()> {
        let (mut off, mut error) = (Millis(0), 0);
        match fault {
            Fault::LateCopies => self.write_all(round)?,
            Fault::LongShutdown => {
                off = Millis::from_hours(24 * self.world.rng.pick(&[31, 120, 800]))
            }
            Fault::WrongClock => error = self.world.rng.pick(&ERRORS),
        }
        // A documented limit: the cluster takes clocks that are behind by less than an earlier shutdown for corrected ones, and moves
        // the expiry of newer logins back.
        let lost = if error == RESET { 0 } else { error.min(0).unsigned_abs() };
        let login = fixtures::create_login(self.world, round, Millis(off.0 + lost + LOGIN.0))?;
        let before = self.contents()?;
        match fault {
            Fault::WrongClock => self.wrong_clock(error)?,
            Fault::LongShutdown => {
                self.world.journal.count("long shutdown");
                self.world.machines.values_mut().for_each(|it| it.clock_offset += off.0);
                self.reboot(&self.ids())?;
            }
            Fault::LateCopies => {}
        }
        self.wait_for("cluster time does not return", is_time_right)?;
        self.deliver_copies()?;
        self.check_login(login)?;
        let after = self.contents()?;
        ensure!(
            before == after,
            "acknowledged writes changed: {:?}",
            Vec::from_iter(before.symmetric_difference(&after))
        );
        let is_kept = read(self.world, |it| it.blobs_of(self.kept, None).count() > 0)?;
        ensure!(is_kept, "stored data went before its time");
        Ok(())
    }

    fn write_all(&mut self, round: u64) -> anyhow::Result<()> {
        self.cluster.result = fixtures::store_result(self.world)?;
        let (cluster, original) =
            (self.cluster.clone(), self.world.rng.pick(&[Original::Reversed, Original::Abandoned]));
        self.copies =
            self.world.complete(None, async move { cluster.write_all(round, original).await })?;
        if self.world.plant == Some(PlantedBug::WriteKeysIgnored) {
            self.copies
                .iter_mut()
                .for_each(|it| drop(it.request.headers_mut().remove(write_key::HEADER)));
        }
        Ok(())
    }

    /// Some controllers boot with the same wrong time. While the time returns, the leader may lose power.
    fn wrong_clock(&mut self, error: i64) -> anyhow::Result<()> {
        let (mut ids, rng) = (self.ids(), &mut self.world.rng);
        while ids.len() > 1 && rng.percent(35) {
            ids.remove(rng.below(ids.len() as u64) as usize);
        }
        self.world.journal.count("wrong clock");
        self.set_clocks(&ids, error);
        self.reboot(&ids)?;
        self.deliver_copies()?;
        self.pause(0, 30)?;
        let now = read(self.world, |it| it.counters.now)?;
        ensure!(
            error != RESET || now.0 >= EPOCH_MS,
            "cluster time has followed a clock that was reset"
        );
        if self.world.plant != Some(PlantedBug::WrongTimeKept) {
            self.set_clocks(&ids, 0);
        }
        match self.world.rng.below(3) {
            0 => self.reboot(&ids),
            1 => {
                self.pause(18, 26)?;
                self.reboot(&Vec::from_iter(self.world.leader()))
            }
            _ => Ok(()),
        }
    }

    fn set_clocks(&self, ids: &[NodeId], error: i64) {
        self.world.journal.trace(format!("the clocks of {ids:?} are {error} ms ahead"));
        ids.iter()
            .for_each(|id| self.world.machines[id].clock_error.store(error, Ordering::Relaxed));
    }

    fn reboot(&mut self, ids: &[NodeId]) -> anyhow::Result<()> {
        for id in ids {
            let downtime = self.world.rng.between(SECOND / 10, 2 * SECOND);
            self.world.kill(*id, true, false, downtime);
        }
        self.pause(3, 3)?;
        self.wait_for("there is no leader", World::has_leader)?;
        self.pause(2, 2)?;
        self.plant_deletions()
    }

    /// Does what a controller would that took the date for the age.
    fn plant_deletions(&mut self) -> anyhow::Result<()> {
        let command = read(self.world, |state| match self.world.plant? {
            PlantedBug::DataExpiresByDate => (state.counters.now.0
                > EPOCH_MS + state.settings().retention.0)
                .then_some(Command::ChangeBlobs(BlobChange::Delete { job: self.kept, kind: None })),
            PlantedBug::ExpiredLoginsDeleted => {
                let (name, _) =
                    state.tokens.iter().rfind(|(_, it)| it.is_expired(state.counters.now))?;
                Some(Command::ChangeTokens(TokenChange::Revoke { name: name.clone() }))
            }
            _ => None,
        })?;
        command.into_iter().try_for_each(|it| propose(self.world, it))
    }

    fn deliver_copies(&mut self) -> anyhow::Result<()> {
        let (cluster, copies) = (self.cluster.clone(), self.copies.clone());
        for it in self.world.complete(None, async move { cluster.deliver(&copies).await })? {
            self.world.journal.count("late copy");
            ensure!(it.changes.is_empty(), "a late {:?} took effect: {:?}", it.method, it.changes);
        }
        Ok(())
    }

    fn check_login(&mut self, token: String) -> anyhow::Result<()> {
        let mut cluster = self.cluster.clone();
        cluster.config.token = Some(token);
        self.world.complete(None, async move {
            for address in cluster.config.controllers.clone() {
                cluster.config.controllers = vec![address];
                cluster
                    .client()?
                    .queues(Consistency::Stale)
                    .await
                    .context("a login does not work")?;
            }
            Ok(())
        })
    }

    fn contents(&mut self) -> anyhow::Result<BTreeSet<String>> {
        let cluster = self.cluster.clone();
        self.world.complete(None, async move { cluster.contents().await })
    }

    fn wait_for(&mut self, failure: &str, is_done: fn(&World) -> bool) -> anyhow::Result<()> {
        let deadline = self.world.now + 2 * LOST_AFTER;
        while !is_done(self.world) {
            ensure!(self.world.now < deadline, "{failure}");
            self.pause(1, 1)?;
        }
        Ok(())
    }

    /// Runs for between `min` and `max` seconds.
    fn pause(&mut self, min: u64, max: u64) -> anyhow::Result<()> {
        let end = self.world.now + self.world.rng.between(min * SECOND, max * SECOND);
        // The simulated time leaves out shutdowns, which a controller cannot tell from a wrong clock.
        let is_early = |it: &World| it.now < LOST_AFTER && !fixtures::is_attempt_live(it);
        self.world.run_until(end, is_early).map_err(Error::msg)?;
        ensure!(!is_early(self.world), "an attempt is given up while its worker may still run it");
        Ok(())
    }

    fn ids(&self) -> Vec<NodeId> {
        self.world.machines.keys().copied().collect()
    }
}

/// Returns whether each controller's cluster time is within a minute of the right time.
fn is_time_right(world: &World) -> bool {
    world.machines.values().all(|machine| {
        let right = EPOCH_MS + machine.clock_offset + world.now / 1000;
        machine
            .node
            .as_ref()
            .and_then(|it| it.time())
            .is_some_and(|it| it.0.abs_diff(right) < 60_000)
    })
}
