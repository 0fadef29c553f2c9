//! Delivers a job's stop signal. A program that handles it gets it once, and keeps its descendants until it exits.
//!
//! The signal goes down the process tree as far as the first handlers. If those have children, a forked [`Relay`] does the rest.

pub(super) mod facts;
mod plan;
mod ranks;
mod relay;

use std::{
    collections::BTreeSet,
    fs::{self, File},
    thread,
};

use rustix::process::Signal;

use self::{
    facts::{open_pipe, pipe},
    plan::{Node, Plan, Role},
    relay::{Relay, Report},
};
pub(super) use self::{ranks::is_rank_of, relay::wait_briefly};
use super::tree;
use crate::data::attempt_dir::{AttemptDir, create_private};
use crate::system::clock::CLOCK_TICK;
use crate::system::process::{self, Process, Stat};
use crate::system::sys::{self, Fork, SingleThreaded};
use drigs_core::model::Collect as _;

/// Processes can fork until they are suspended.
const MAX_PASSES: usize = 8;
const MAX_PIPES: usize = 128;

pub struct Delivery<'a> {
    pub signal: Signal,
    /// The pid of the process that adopts the orphans.
    pub reaper: i32,
    pub dir: &'a AttemptDir,
    /// Whether the attempt gets a [stop marker](AttemptDir::stop_marker).
    pub marks: bool,
}

#[derive(Default)]
pub struct Sent {
    /// The processes that handle the signal.
    pub handlers: Vec<Process>,
    /// Their output pipes. While these stay open, the exit of a reader fails no write.
    _pipes: Vec<File>,
}

/// Returns the live descendants of `root`, without the sessions and steps, which stop their own commands.
pub fn below(root: i32) -> Vec<Stat> {
    let is_session = |it: &Stat| {
        it.parent == root
            && fs::read(it.process.proc_dir().join("comm")).is_ok_and(|it| it == b"drigs-exec\n")
    };
    let (mut found, mut excluded) = (process::subtree(root), BTreeSet::new());
    found.retain(|it| {
        let is_excluded = excluded.contains(&it.parent) || is_session(it);
        excluded.extend(is_excluded.then_some(it.process.pid));
        !is_excluded && !it.zombie
    });
    found
}

/// Begins to stop the processes that `find` returns. Errors are ignored, because the caller sees which processes survive.
#[must_use]
pub fn send(delivery: &Delivery<'_>, mut find: impl FnMut() -> Vec<Stat>) -> Sent {
    let Delivery { signal, reaper, .. } = *delivery;
    let (mut all, mut known) = (Vec::new(), BTreeSet::new());
    for _ in 0..MAX_PASSES {
        let count = all.len();
        for it in find().into_iter().filter(|it| known.insert(it.process)) {
            if facts::can_suspend(&it, reaper) {
                let _ = it.process.signal(Signal::STOP);
            }
            all.push(it);
        }
        if all.len() == count {
            break;
        }
    }
    if delivery.marks {
        let _ = fs::remove_file(delivery.dir.stop_marker());
        let _ = create_private(&delivery.dir.stop_marker());
        thread::sleep(CLOCK_TICK * 2);
    }
    let targets = all.iter().filter(|it| tree::apptainer_command(it.process).is_none());
    let (handlers, mut others): (Vec<Stat>, Vec<Stat>) =
        targets.partition(|it| it.process.listens_to(signal));
    remove_readers(&mut others, &handlers);
    let outputs = handlers.iter().flat_map(|it| [(it.process, 1), (it.process, 2)]);
    let outputs = outputs.filter_map(|it| Some((pipe(it.0, it.1)?, it))).into_map();
    let pipes = outputs.into_values().filter_map(open_pipe).take(MAX_PIPES).collect();
    let plan = make_plan(&all, &handlers, &others, signal);
    // A shell that ignores the signal still blocks it while it handles another, such as the SIGCHLD of a suspended child.
    let handlers = handlers.iter().map(|it| it.process).filter(|it| !it.ignores(signal)).collect();
    let forked = (!plan.is_settled()).then(|| SingleThreaded::prove()?.fork());
    let mut relay = Relay::new(signal, reaper, plan, all.iter().map(|it| it.process));
    match forked {
        None => relay.begin(),
        Some(Ok(Fork::Parent(_))) => {}
        Some(Ok(Fork::Child)) => run_relay(relay, delivery),
        Some(Err(error)) => {
            relay.begin();
            let _ = delivery.dir.append_notice(&format!(
                "only the topmost processes get the stop signal, because the worker cannot fork: {error}"
            ));
        }
    }
    Sent { handlers, _pipes: pipes }
}

/// The processes that are neither among `handlers` nor among `others` get no signal.
fn make_plan(all: &[Stat], handlers: &[Stat], others: &[Stat], signal: Signal) -> Plan {
    let indices = all.iter().enumerate().map(|(index, it)| (it.process.pid, index)).into_map();
    let parent = |child: &Stat| {
        indices
            .get(&child.parent)
            .copied()
            .filter(|it| all[*it].process.start <= child.process.start)
    };
    let mut nodes = Vec::from_iter(all.iter().map(|it| Node {
        parent: parent(it),
        role: Role::Exempt,
        ..Node::default()
    }));
    others.iter().for_each(|it| nodes[indices[&it.process.pid]].role = Role::Plain);
    let executable = |it: &Stat| facts::link(it.process, "exe").ok();
    for handler in handlers {
        let role =
            if facts::is_fork(handler.process) { Role::ForkedHandler } else { Role::Program };
        nodes[indices[&handler.process.pid]].role = role;
        if let Some(parent) = parent(handler)
            && (nodes[parent].role, role) == (Role::Plain, Role::Program)
            && executable(handler).is_some_and(|it| Some(it) == executable(&all[parent]))
            && !all[parent].process.ignores(signal)
        {
            nodes[parent].role = Role::Spawner;
        }
    }
    let mut plan = Plan::new(nodes);
    for it in others.iter().filter(|it| !handlers.is_empty() && facts::is_hidden(it.process)) {
        plan.hide(indices[&it.process.pid]);
    }
    plan
}

fn run_relay(relay: Relay, &Delivery { dir, marks, .. }: &Delivery<'_>) -> ! {
    sys::close_from(3);
    let _ = rustix::thread::set_name(c"drigs-stop");
    let write = move |report| match report {
        Report::Notice(text) => dir.append_notice(&text),
        // Truncating renews the time, and cannot restore a marker that a kill has removed.
        Report::WriterEnded if marks => {
            File::options().write(true).truncate(true).open(dir.stop_marker()).map(drop)
        }
        Report::WriterEnded => Ok(()),
    };
    // A panic must not unwind into the copy of the shim.
    let result = std::panic::catch_unwind(|| {
        thread::scope(|scope| {
            relay.run(&|it| _ = thread::Builder::new().spawn_scoped(scope, move || write(it)))
        });
    });
    sys::exit_now(result.is_err().into())
}

/// Removes the processes that read the output of `writers`, such as `tee`. They end with their input, and so pass all of it on.
fn remove_readers(candidates: &mut Vec<Stat>, writers: &[Stat]) {
    let outputs = writers.iter().flat_map(|it| [1, 2].map(|number| pipe(it.process, number)));
    let outputs = outputs.flatten().into_set();
    let reads = |it: &mut Stat| pipe(it.process, 0).is_some_and(|it| outputs.contains(&it));
    let readers = Vec::from_iter(candidates.extract_if(.., reads));
    if !readers.is_empty() {
        remove_readers(candidates, &readers);
    }
}
