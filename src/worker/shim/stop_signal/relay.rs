//! Carries out a [`Plan`], and traces the job's launchers so that their own signals keep to it.
//!
//! If a launcher cannot be traced, its programs are suspended while it may pass the signal on. A pending signal then shows that it has.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use rustix::process::Signal;

use super::{
    facts::{self, Awaited},
    plan::{Plan, Role, State},
    ranks::is_peer_of,
};
use crate::system::process::{self, Process, Stat};
use crate::system::sys;
use crate::system::trace::{self, Event, Thread};

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a handler may wait for a program without passing the signal on.
const FORWARD_TIME: Duration = Duration::from_millis(300);
/// How long a command without a handler may delay the trap of its shell.
const FOREGROUND_TIME: Duration = Duration::from_secs(3);
/// When the user is told about a program that has not got the signal.
const NOTICE_TIME: Duration = Duration::from_secs(15);
/// Tracing slows each system call. A process that makes more than these does work of its own, and continues at full speed.
const MAX_CALLS: u32 = 100_000;

pub struct Relay {
    signal: Signal,
    reaper: i32,
    plan: Plan,
    members: Vec<Member>,
    /// The index of each traced thread's process.
    threads: BTreeMap<Thread, Option<usize>>,
    /// The signals of the cancelled calls that have not returned yet.
    cancelled: BTreeMap<Thread, i32>,
    /// The threads that must not run while these programs do.
    awaited: BTreeMap<Thread, Vec<usize>>,
    held: Vec<(Thread, Event)>,
    /// The processes without a handler that had a file open for writing at the last check.
    writers: BTreeSet<usize>,
    /// The first process that tried to kill a program.
    killer: Option<String>,
}

/// What the relay cannot write itself, because a hung disk would stop the traced processes.
pub enum Report {
    Notice(String),
    /// A process without a handler has ended, possibly in the middle of a file.
    WriterEnded,
}

struct Member {
    process: Process,
    calls_left: u32,
    has_received: bool,
    waiting_since: Option<Instant>,
    /// Whether it is a launcher that is not traced, and has not got the signal yet.
    may_forward_unseen: bool,
    /// Until when it is suspended because of such a launcher.
    suspended_until: Option<Instant>,
}

/// Waits for at most [`FORWARD_TIME`] until `condition` holds for all of `processes` that are alive.
pub fn wait_briefly(processes: &[Process], condition: &dyn Fn(Process) -> bool) {
    let deadline = Instant::now() + FORWARD_TIME;
    while processes.iter().any(|it| !condition(*it) && it.is_alive()) && Instant::now() < deadline {
        std::thread::sleep(POLL_INTERVAL);
    }
}

impl Relay {
    pub fn new(
        signal: Signal,
        reaper: i32,
        plan: Plan,
        processes: impl Iterator<Item = Process>,
    ) -> Relay {
        let members = processes
            .map(|process| Member {
                process,
                calls_left: 0,
                has_received: false,
                waiting_since: None,
                may_forward_unseen: false,
                suspended_until: None,
            })
            .collect();
        let (threads, cancelled, awaited, held, writers, killer) = Default::default();
        Relay { signal, reaper, plan, members, threads, cancelled, awaited, held, writers, killer }
    }

    /// Sends the first signals, and resumes the suspended job.
    pub fn begin(&mut self) {
        self.send_due();
        // Children go first, because some parents suspend themselves when they find their child suspended.
        let running = self.members.iter().rev().filter(|it| it.suspended_until.is_none());
        running.for_each(|it| _ = it.process.signal(Signal::CONT));
    }

    /// Begins, and continues until nothing is left to decide. The calling process must then exit.
    pub fn run(mut self, report: &dyn Fn(Report)) {
        (0..self.members.len()).for_each(|it| self.attach(it, report));
        self.check(report);
        self.begin();
        let mut notice_at = Some(Instant::now() + NOTICE_TIME);
        while !self.is_done() {
            let had_killer = self.killer.is_some();
            let until = Instant::now() + CHECK_INTERVAL;
            while let Some(left) = until.checked_duration_since(Instant::now()) {
                match trace::next_event() {
                    Some((thread, event)) => self.handle(thread, event),
                    None => _ = sys::wait_signal(left),
                }
            }
            self.check(report);
            self.send_due();
            if let Some(name) = self.killer.as_ref().filter(|_| !had_killer) {
                report(Report::Notice(format!(
                    "{name} was kept from killing a program that handles the stop signal; --grace sets the deadline"
                )));
            }
            if notice_at.take_if(|at| *at < until).is_some() {
                self.describe_withheld().map(Report::Notice).into_iter().for_each(report);
            }
        }
    }

    fn is_done(&self) -> bool {
        self.plan.is_settled()
            && self.writers.is_empty()
            && self.cancelled.is_empty()
            && self.members.iter().all(|it| it.suspended_until.is_none())
    }

    /// Traces the calls of a handler above a program, and the signals of a handler below another.
    fn attach(&mut self, index: usize, report: &dyn Fn(Report)) {
        let (process, programs) = (self.members[index].process, self.plan.programs(index));
        let is_launcher = self.plan.handles(index) && !programs.is_empty();
        let mut threads = process.threads();
        if self.plan.nodes[index].role == Role::Spawner && self.plan.is_deferred(index) {
            // It would otherwise start its next command when a child ends.
            self.awaited.insert(Thread(process.pid), programs);
            threads = vec![process.pid];
        } else if is_launcher
            && programs.iter().any(|it| is_peer_of(self.members[*it].process, process))
        {
            // Tracing would delay its signal to the other ranks, which would then be in another collective call.
            return self.members[index].may_forward_unseen = true;
        } else if is_launcher {
            self.members[index].calls_left = MAX_CALLS;
        } else if !(self.plan.handles(index) && self.plan.has_handler_above(index)) {
            return;
        }
        for thread in
            threads.into_iter().filter(|it| process.is_there() && process.thread(*it).is_some())
        {
            if let Err(error) = Thread(thread).attach()
                && is_launcher
                && thread == process.pid
            {
                self.members[index].may_forward_unseen = true;
                let name = facts::describe(process);
                report(Report::Notice(format!(
                    "cannot trace {name}: {error}. If it kills its programs or their data loaders before they have saved, start them directly, or use --checkpoint-signal"
                )));
            }
        }
    }

    fn handle(&mut self, thread: Thread, event: Event) {
        let owner = *self.threads.entry(thread).or_insert_with(|| {
            let pid = drigs_client::proc::status(thread.0)?.tgid;
            self.members.iter().position(|it| it.process.pid == pid)
        });
        let Some(index) = owner else { return thread.resume(event, false) };
        if let Some(signal) = self.cancelled.remove(&thread) {
            // A system call preserves its arguments.
            let _ = thread.set_second_argument(signal);
        }
        if self.must_hold(thread, index) {
            return self.held.push((thread, event));
        }
        let calls_left = self.members[index].calls_left;
        match event {
            Event::Signal(it) if it == self.signal.as_raw() => {
                self.plan.raise(index, State::Signalled);
                // A later one may be the program's own signal to that thread.
                let is_first = !std::mem::replace(&mut self.members[index].has_received, true);
                if is_first
                    && thread.0 != self.members[index].process.pid
                    && self.signal_main_thread(index)
                {
                    return thread.resume(Event::Other, calls_left > 0);
                }
            }
            Event::Call(number, target, signal) if calls_left > 0 => {
                self.members[index].calls_left -= 1;
                if matches!(number, libc::SYS_kill | libc::SYS_pidfd_send_signal) && signal != 0 {
                    self.filter(thread, index, &self.targets(thread, number, target), signal);
                }
            }
            Event::Signal(_) | Event::Call(..) | Event::Suspended | Event::Other => {}
        }
        thread.resume(event, calls_left > 0);
    }

    /// Cancels a call that would harm a program. After a kill, the launcher is also held, because it would exit and take with it what
    /// its programs use.
    fn filter(&mut self, thread: Thread, sender: usize, targets: &[usize], signal: i32) {
        let is_allowed = if signal == self.signal.as_raw() {
            self.plan.forward(sender, targets)
        } else if matches!(signal, libc::SIGKILL | libc::SIGTERM) {
            let harmed = self.plan.harmed(sender, targets);
            let is_harmless = harmed.is_empty();
            if !is_harmless {
                self.killer.get_or_insert_with(|| facts::describe(self.members[sender].process));
                self.awaited.insert(thread, harmed);
            }
            is_harmless
        } else {
            true
        };
        if is_allowed {
            targets.iter().for_each(|it| self.plan.nodes[*it].is_asked |= signal != libc::SIGCONT);
        } else if thread.set_second_argument(0).is_ok() {
            self.cancelled.insert(thread, signal);
            self.send_due();
        }
    }

    /// Returns the processes that the first argument of `kill` or `pidfd_send_signal` means.
    fn targets(&self, Thread(sender): Thread, call: i64, target: i32) -> Vec<usize> {
        let groups = facts::groups(sender);
        let namespace = groups.len().saturating_sub(1);
        let (read_ids, namespace, id): (fn(i32) -> Vec<i32>, _, _) = match (call, target) {
            (libc::SYS_kill, 1..) => (facts::pids, namespace, Some(target)),
            (libc::SYS_kill, 0) => (facts::groups, 0, groups.first().copied()),
            (libc::SYS_kill, _) => (facts::groups, namespace, target.checked_neg()),
            _ => (facts::pids, 0, facts::pidfd_target(sender, target)),
        };
        let ids = |it: usize| read_ids(self.members[it].process.pid);
        self.plan
            .live()
            .filter(|it| id.is_some() && ids(*it).get(namespace) == id.as_ref())
            .collect()
    }

    /// A thread is let go early if its process may have to read the output of the programs.
    fn must_hold(&mut self, thread: Thread, index: usize) -> bool {
        let Some(programs) = self.awaited.get(&thread) else { return false };
        let has_backlog =
            |it: usize| facts::has_backlog(self.members[it].process, self.members[index].process);
        let must_hold = programs.iter().any(|it| self.plan.is_live(*it))
            && !self.plan.programs(index).into_iter().any(has_backlog);
        if !must_hold {
            self.awaited.remove(&thread);
        }
        must_hold
    }

    fn send_due(&mut self) {
        self.notice_forwarded();
        for index in self.plan.take_due() {
            self.suspend_programs(index);
            if !self.signal_main_thread(index) {
                let _ = self.members[index].process.signal(self.signal);
            }
        }
        self.resume_programs();
        std::mem::take(&mut self.held).into_iter().for_each(|it| self.handle(it.0, it.1));
    }

    /// Suspends the programs below a process that is about to handle the signal, if it is not traced.
    fn suspend_programs(&mut self, launcher: usize) {
        if !std::mem::take(&mut self.members[launcher].may_forward_unseen) {
            return;
        }
        let mut suspended = self.plan.programs(launcher);
        suspended.retain(|&index| {
            let process = self.members[index].process;
            // The whole job is suspended when the stop begins.
            let stat = Stat::read(process.pid).map(|it| Stat { stopped: false, ..it });
            self.plan.nodes[index].state < State::Signalled
                && stat.is_some_and(|it| facts::can_suspend_alone(&it, self.reaper))
                && process.signal(Signal::STOP).is_ok()
        });
        let processes = Vec::from_iter(suspended.iter().map(|it| self.members[*it].process));
        wait_briefly(&processes, &|it| it.is_stopped() || facts::is_traced(it));
        let until = Instant::now() + FORWARD_TIME;
        suspended.into_iter().for_each(|it| self.members[it].suspended_until = Some(until));
    }

    fn notice_forwarded(&mut self) {
        for index in 0..self.members.len() {
            let Member { process, suspended_until, .. } = self.members[index];
            if suspended_until.is_some() && process.has_pending(self.signal) {
                self.plan.raise(index, State::Signalled);
                self.suspend_programs(index);
            }
        }
    }

    /// Resumes the programs that have got the signal, or whose launcher has not passed it on in time.
    fn resume_programs(&mut self) {
        for index in (0..self.members.len()).rev() {
            let has_signal = self.plan.nodes[index].state >= State::Signalled;
            let is_over = |until: &mut Instant| has_signal || *until <= Instant::now();
            if self.members[index].suspended_until.take_if(is_over).is_some() {
                // A parent such as `su` suspends itself with its child.
                let members = self.plan.lineage(index).map(|it| &self.members[it]);
                let running = members.filter(|it| it.suspended_until.is_none());
                let stopped = running
                    .enumerate()
                    .filter(|(depth, it)| *depth == 0 || it.process.is_stopped());
                stopped.for_each(|(_, it)| _ = it.process.signal(Signal::CONT));
            }
        }
    }

    /// The kernel prefers the main thread only while that is not suspended. Python runs no handler until that thread wakes.
    fn signal_main_thread(&self, index: usize) -> bool {
        let (process, signal) = (self.members[index].process, self.signal.as_raw());
        self.plan.handles(index)
            && facts::accepts(process, signal)
            && trace::signal_main_thread(process.pid, signal)
    }

    fn check(&mut self, report: &dyn Fn(Report)) {
        for index in Vec::from_iter(self.plan.live()) {
            let process = self.members[index].process;
            if !process.is_alive() {
                self.plan.raise(index, State::Exited);
                if self.writers.remove(&index) {
                    report(Report::WriterEnded);
                }
            } else if self.plan.withholds(index) {
                self.pass_on(index);
            } else if self.plan.is_kept_below_handler(index)
                && !facts::handles(process, self.signal)
                && !facts::is_fork(process)
            {
                if facts::is_writing(process) {
                    self.writers.insert(index);
                } else if !process.is_exiting() {
                    self.writers.remove(&index);
                }
            }
        }
    }

    /// Passes the signal on for a handler that only waits for its children, as a shell does before it runs a trap.
    fn pass_on(&mut self, index: usize) {
        let process = self.members[index].process;
        let waited = facts::awaited(process).and_then(|awaited| {
            // A child that is younger than the stop is part of the handler's own work.
            let known =
                |child: &Stat| self.members.iter().position(|it| it.process == child.process);
            let below = process::subtree(process.pid);
            let children = below.iter().filter(|it| it.parent == process.pid).map(known);
            Some((awaited, children.collect::<Option<Vec<_>>>()?))
        });
        let since = self.members[index].waiting_since.take().unwrap_or_else(Instant::now);
        let Some((awaited, children)) = waited else { return };
        self.members[index].waiting_since = Some(since);
        for child in children.into_iter().filter(|_| since.elapsed() >= FORWARD_TIME) {
            let process = self.members[child].process;
            let has_program = self.plan.is_program(child) || !self.plan.programs(child).is_empty();
            // POSIX shells start their background commands with SIGQUIT ignored.
            let delays_trap = since.elapsed() >= FOREGROUND_TIME && !process.ignores(Signal::QUIT);
            let is_due = match awaited {
                Awaited::Child(pid) => has_program && facts::pids(process.pid).contains(&pid),
                Awaited::AnyChild => has_program || self.plan.handles(child) || delays_trap,
                Awaited::Unknown => has_program,
            };
            if is_due {
                self.plan.raise(child, State::Due);
            }
        }
    }

    fn describe_withheld(&self) -> Option<String> {
        let mut parents = self.plan.live().filter(|it| self.plan.withholds(*it));
        let pair = parents.find_map(|it| Some([it, *self.plan.programs(it).first()?]))?;
        let [parent, child] = pair.map(|it| facts::describe(self.members[it].process));
        Some(format!(
            "{parent} handles the stop signal, so {child} below it keeps running; if that one must save, pass the signal on to it"
        ))
    }
}
