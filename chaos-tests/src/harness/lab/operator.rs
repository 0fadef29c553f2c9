//! A lab, and what an operator does to its machines.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use drigs_client::api::Api as _;
use serde_json::Value;
use tokio::runtime::Handle;

use super::{
    access::Access,
    health,
    load::Load,
    logs::Logs,
    machine::{Machine, RECORD},
    options::LabArgs,
    plan::Plan,
    release,
};
use crate::{
    harness::{finish, journal::Journal, target::Target as _, tmpfs},
    history::{HistoryEvent, Micros, POWER_OFF},
};

pub struct Lab {
    pub name: String,
    pub access: Arc<Access>,
    pub load: Load,
    pub logs: Logs,
    pub runtime: Handle,
    pub machines: BTreeMap<String, Machine>,
    /// When the latest fault began.
    pub last_fault_at: Micros,
    /// Failures that the harness found, independently of the checkers.
    pub failures: Vec<String>,
    /// Set when the wrong lineage has won. The lab then gets no more faults.
    pub has_lost_history: bool,
    /// The fault of each machine that is off.
    outages: BTreeMap<String, u64>,
    /// The number of addresses that were given out. A new machine is named after its address.
    hosts: u8,
}

/// The machines of a lab by their current roles.
pub struct Roles {
    pub leader: Option<String>,
    pub voters: Vec<String>,
    /// Those without a vote.
    pub spares: Vec<String>,
}

/// Three voters and a spare.
pub const SIZE: usize = 4;
/// The disk space that job data must leave free.
pub const RESERVE: u64 = 64 << 20;
/// These keep the log for the checkers, and fit the periods to faults that last a minute. Slow heartbeats let many labs share a CPU.
const CONTROLLER_ENV: [&str; 8] = [
    "DRIGS_HEARTBEAT=250ms",
    "DRIGS_ELECTION_MIN=1s",
    "DRIGS_ELECTION_MAX=2s",
    "DRIGS_KEEP_LOG=true",
    "DRIGS_LEASE=8s",
    "DRIGS_STORAGE_GC_INTERVAL=5s",
    "DRIGS_STORAGE_UPLOAD_GRACE=20s",
    "DRIGS_STORAGE_REPAIR_INTERVAL=15s",
];
/// A small lab mostly waits, so it does its periodic work less often.
const SMALL_LAB_ENV: [&str; 6] = [
    "DRIGS_HEARTBEAT=500ms",
    "DRIGS_ELECTION_MIN=1500ms",
    "DRIGS_ELECTION_MAX=3s",
    "DRIGS_KEEP_LOG=true",
    "DRIGS_STORAGE_GC_INTERVAL=15s",
    "DRIGS_STORAGE_UPLOAD_GRACE=30s",
];
/// All jobs run as one user, who shares the witnesses' files.
const WORKER_FLAGS: [&str; 5] = [
    "--worker-env=DRIGS_RUN_AS=job",
    "--worker-env=DRIGS_GPUS=simulated:4xT4",
    "--worker-env=DRIGS_CPUS=8",
    "--worker-env=DRIGS_MEMORY=64G",
    "--worker-env=DRIGS_LIMITS=false",
];
/// Time allowed for the last job. See the liveness checker.
const JOBS_TIMEOUT: Duration = Duration::from_secs(660);

impl Lab {
    /// Runs `drigs init` on a first machine, and starts the monitor.
    pub fn create(args: &LabArgs, plan: &Plan, runtime: Handle) -> anyhow::Result<Lab> {
        let journal = Journal::create(Path::new(RECORD))?;
        let env = if plan.small.is_some() { &SMALL_LAB_ENV[..] } else { &CONTROLLER_ENV };
        let mut env: Vec<String> = env.iter().copied().map(String::from).collect();
        env.push(format!("DRIGS_STORAGE_RESERVE={}M", RESERVE >> 20));
        if plan.raises_level() {
            env.push(format!("{}={}", release::LEVEL_LIMIT, release::feature_level()? - 1));
        }
        let backup_every = if plan.needs_backups() { "15s" } else { "2m" };
        let mut init = vec!["init"];
        if plan.small.is_none() {
            init.extend(["--replace-after", "20s", "--backup-every", backup_every]);
        }
        init.extend(WORKER_FLAGS);
        init.extend(env.iter().flat_map(|variable| ["--controller-env", variable]));
        let mut first = Machine::new(String::from("w1"), 1)?;
        first.boot()?;
        first.plug()?;
        first.start(&init, "")?;
        first.wait_until_ready()?;
        let access = Arc::new(Access::new(journal, &first)?);
        let mut lab = Lab {
            name: plan.name(),
            load: Load::new(access.clone(), args, plan.seed),
            machines: BTreeMap::from([(first.name.clone(), first)]),
            logs: Logs::default(),
            last_fault_at: 0,
            failures: Vec::new(),
            has_lost_history: false,
            outages: BTreeMap::new(),
            hosts: 1,
            access,
            runtime,
        };
        lab.publish();
        lab.follow("w1")?;
        lab.access.record_health(true);
        lab.runtime.spawn(lab.access.clone().watch());
        Ok(lab)
    }

    pub fn machine(&mut self, name: &str) -> &mut Machine {
        self.machines.get_mut(name).expect("the machine belongs to this lab")
    }

    pub fn names(&self) -> Vec<String> {
        self.machines.keys().cloned().collect()
    }

    /// Returns the numbers of controllers and voters that the lab must have.
    pub fn full_strength(&self) -> (usize, usize) {
        if self.machines.len() < 3 { (self.machines.len(), 1) } else { (3, 3) }
    }

    pub fn roles(&self) -> anyhow::Result<Roles> {
        let view = health::within(10, || self.access.view())?;
        let member =
            |name: &str| view.members.iter().find(|it| it.address == self.machines[name].address());
        let leader = self
            .names()
            .into_iter()
            .find(|it| member(it).is_some_and(|it| Some(it.id) == view.leader));
        let votes = |name: &String| member(name).is_some_and(|it| it.role != "LEARNER");
        let (voters, spares) = self.names().into_iter().partition(votes);
        Ok(Roles { leader, voters, spares })
    }

    /// Makes the record follow the lineage of this machine's controller.
    pub fn follow(&mut self, name: &str) -> anyhow::Result<()> {
        let client = self.access.direct(&self.machines[name].address())?;
        let view = health::within(30, || Ok(self.runtime.block_on(client.cluster())?))?;
        self.access.follow(view.cluster_id);
        Ok(())
    }

    /// Returns the name of the machine that [`Lab::add`] creates next.
    pub fn next_name(&self) -> String {
        format!("w{}", self.hosts + 1)
    }

    /// Adds new machines until the lab has `size`.
    pub fn grow_to(&mut self, size: usize) -> anyhow::Result<()> {
        if self.machines.len() >= size {
            return Ok(());
        }
        while self.machines.len() < size {
            self.add()?;
        }
        health::wait_until_redundant(self)
    }

    pub fn add(&mut self) -> anyhow::Result<()> {
        let name = self.next_name();
        let machine = Machine::new(name.clone(), self.next_host()?)?;
        self.machines.insert(name.clone(), machine);
        self.publish();
        self.join(&name)
    }

    /// Boots a machine with an empty disk, and runs a new join line on it.
    pub fn join(&mut self, name: &str) -> anyhow::Result<()> {
        let invite = || self.access.run_drigs(&["cluster", "invite", "-o", "json"]);
        let invite: Value = serde_json::from_str(&health::within(60, invite)?)?;
        let line = invite["line"].as_str().context("the invitation has no line")?;
        let machine = self.power_on(name)?;
        machine.plug()?;
        machine.start(&[&["join", "-"][..], &WORKER_FLAGS].concat(), line)?;
        machine.wait_until_ready()
    }

    /// Drains a machine, runs `drigs leave` on it, and discards it.
    pub fn remove(&mut self, name: &str) -> anyhow::Result<()> {
        self.access.run_for(&["worker", "drain", "--wait", name], 120)?;
        let machine = self.machine(name);
        // The worker deletes an attempt's files shortly after the cluster has seen it end.
        health::within(15, || machine.run(&["drigs", "leave"], 180))?;
        machine.power_off()?;
        machine.wipe()?;
        self.machines.remove(name);
        self.publish();
        Ok(())
    }

    /// Gives a machine that is off another address.
    pub fn renumber(&mut self, name: &str) -> anyhow::Result<()> {
        self.machine(name).host = self.next_host()?;
        self.publish();
        Ok(())
    }

    /// Switches off those of the machines that are on.
    pub fn power_off(&mut self, names: &[String]) -> anyhow::Result<()> {
        for name in names {
            if self.machines[name].is_on() {
                self.cut_power(name, POWER_OFF)?;
            }
        }
        Ok(())
    }

    /// Switches a machine off, and records that as a fault of `nemesis`, whose number it returns.
    pub fn cut_power(&mut self, name: &str, nemesis: &str) -> anyhow::Result<u64> {
        let fault = self.access.journal().next_fault();
        self.begin(fault, nemesis, name);
        self.outages.insert(name.to_owned(), fault);
        self.machine(name).power_off()?;
        self.record(HistoryEvent::Met { fault, evidence: String::from("its processes are gone") });
        Ok(fault)
    }

    /// Switches a machine on, without DRIGS and with its cable unplugged.
    pub fn power_on(&mut self, name: &str) -> anyhow::Result<&mut Machine> {
        self.machine(name).boot()?;
        if let Some(fault) = self.outages.remove(name) {
            self.record(HistoryEvent::Healed { fault });
        }
        Ok(self.machine(name))
    }

    /// Switches a machine on, and starts DRIGS as after a reboot.
    pub fn resume(&mut self, name: &str) -> anyhow::Result<()> {
        let machine = self.power_on(name)?;
        machine.plug()?;
        machine.start(&["join"], "")
    }

    /// Removes all firewalls, restores the disks' sizes, and resumes the machines that are off.
    pub fn heal(&mut self) -> anyhow::Result<()> {
        for name in self.names() {
            let machine = self.machine(&name);
            tmpfs::free(&machine.lib())?;
            if machine.is_on() {
                machine.run(&["nft", "flush ruleset"], 30)?;
                machine.plug()?;
            } else {
                self.resume(&name)?;
            }
        }
        Ok(())
    }

    pub fn stop_clients(&mut self) -> anyhow::Result<()> {
        self.runtime.block_on(self.load.stop())
    }

    pub fn wait_for_jobs(&self) -> anyhow::Result<()> {
        let api = self.access.connect_to_all(Duration::from_secs(20))?;
        // A job whose release was lost stays on hold.
        let timeout = if self.has_lost_history { Duration::from_secs(30) } else { JOBS_TIMEOUT };
        self.runtime.block_on(finish::wait_for_jobs(&api, timeout))
    }

    /// Exports the logs of all voters. Call this only while the lab is one cluster.
    pub fn save_logs(&mut self) -> anyhow::Result<()> {
        let voters = self.roles()?.voters;
        voters.iter().try_for_each(|name| self.logs.save(&self.machines[name], u64::MAX))
    }

    pub fn begin(&mut self, fault: u64, nemesis: &str, target: &str) {
        let (nemesis, target) = (nemesis.to_owned(), target.to_owned());
        self.record(HistoryEvent::Fault { fault, nemesis, target });
        self.last_fault_at = self.access.journal().began.elapsed();
    }

    pub fn record(&self, event: HistoryEvent) {
        self.access.journal().record(event);
    }

    pub fn fail(&mut self, message: String) {
        println!("lab {}: FAILED: {message}", self.name);
        self.failures.push(message);
    }

    fn next_host(&mut self) -> anyhow::Result<u8> {
        anyhow::ensure!(self.hosts < 250, "the lab has used all addresses; lower --faults-per-lab");
        self.hosts += 1;
        Ok(self.hosts)
    }

    fn publish(&self) {
        self.access.set_machines(self.machines.values());
    }
}
