//! The context of one fault in a lab: it picks targets and records the fault's progress.

use std::{ops::Range, thread, time::Duration};

use anyhow::{Context as _, ensure};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};

use crate::{
    harness::{
        lab::{operator::Lab, plan::Nemesis, trial},
        target::Target as _,
    },
    history::HistoryEvent,
};

pub struct Injection<'a> {
    pub lab: &'a mut Lab,
    pub nemesis: Nemesis,
    pub fault: u64,
    pub rng: StdRng,
    /// Empty until the fault begins.
    pub target: String,
    /// Whether `drigs status` promised redundancy during the fault, if it was asked.
    pub promised: Option<bool>,
}

impl Injection<'_> {
    pub fn new(lab: &mut Lab, nemesis: Nemesis, seed: u64) -> Injection<'_> {
        let (fault, rng) = (lab.access.journal().next_fault(), StdRng::seed_from_u64(seed));
        Injection { lab, nemesis, fault, rng, target: String::new(), promised: None }
    }

    pub fn begin(&mut self, machines: &[String]) {
        self.target = machines.join(", ");
        self.lab.begin(self.fault, &self.nemesis.name(), &self.target);
    }

    pub fn observed(&self, evidence: impl Into<String>) {
        self.lab.record(HistoryEvent::Met { fault: self.fault, evidence: evidence.into() });
    }

    /// Records a failure after which the fault can go on.
    pub fn expect(&mut self, result: anyhow::Result<()>) {
        if let Err(error) = result {
            self.lab.fail(format!("{} ({}): {error:#}", self.nemesis.name(), self.target));
        }
    }

    /// Runs [`trial::try_claim`] while the fault lasts.
    pub fn try_claim(&mut self, impaired: &[String], window: Duration) -> anyhow::Result<()> {
        self.promised =
            Some(trial::try_claim(self.lab, self.fault, impaired, window, &mut self.rng)?);
        Ok(())
    }

    pub fn pause(&mut self, seconds: Range<f64>) {
        thread::sleep(Duration::from_secs_f64(self.rng.random_range(seconds)));
    }

    pub fn any_machine(&mut self) -> String {
        let mut names = self.lab.names();
        names.swap_remove(self.rng.random_range(0..names.len()))
    }

    pub fn leader(&self) -> anyhow::Result<String> {
        self.lab.roles()?.leader.context("no machine leads")
    }

    pub fn follower(&mut self) -> anyhow::Result<String> {
        let leader = self.leader()?;
        self.voters(2)?.into_iter().find(|it| *it != leader).context("no machine follows")
    }

    /// Picks `count` voters, in random order.
    pub fn voters(&mut self, count: usize) -> anyhow::Result<Vec<String>> {
        let mut voters = self.lab.roles()?.voters;
        ensure!(voters.len() >= count, "the only voters are {voters:?}");
        voters.shuffle(&mut self.rng);
        voters.truncate(count);
        Ok(voters)
    }

    /// Returns whether the program under test has this flag. The release 0.4.0 lacks some.
    pub fn has_flag(&self, command: &str, flag: &str) -> anyhow::Result<bool> {
        let help = self.lab.access.run_drigs(&[command, "--help"])?;
        Ok(help.lines().any(|line| line.split_whitespace().take(2).any(|word| word == flag)))
    }
}
