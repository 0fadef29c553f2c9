//! The watchdog's side of a [suspension](crate::data::suspension). It has its own thread, so that it never delays a lease's pause.
//!
//! The job must not notice. Processes outside a frozen cgroup are therefore halted by tracing them, which sends no signal to them or
//! to their parents. Only those that cannot be traced get SIGSTOP. Each process is halted after its parent, so that a shell does not
//! see its command stop, and a parent is not left waiting in `vfork`.

use std::{
    collections::BTreeSet,
    os::{fd::AsFd as _, unix::net::UnixStream},
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use super::freeze::Freezer;
use crate::data::scope::Scope;
use crate::data::suspension::{DEADLINE, HALT_TIMEOUT, answer};
use crate::system::{cgroup::Group, process::Process, sys};
use drigs_client::proc;
use drigs_core::model::Collect as _;

/// A request to suspend the job in `scope`.
pub struct Request {
    pub scope: Scope,
    pub shim: i32,
    pub freezer: Arc<Mutex<Freezer>>,
    pub agent: UnixStream,
    /// Becomes readable if the shim interrupts the suspension. Closing it tells the shim that the job continues.
    pub interrupt: UnixStream,
}

struct Halt {
    request: Request,
    /// The job's cgroup, if it could be told to freeze.
    group: Option<Group>,
    /// The threads that were given to a [`Tracer`].
    traced: BTreeSet<i32>,
    /// Those of them that could not be traced.
    refused: Arc<Mutex<BTreeSet<i32>>>,
    tracers: Vec<Tracer>,
}

/// A thread that keeps some threads of one process halted. Tracing waits for an `exec`, which may in turn wait for a halted process,
/// so no other process may depend on that thread.
struct Tracer {
    /// Dropping it ends the tracing.
    hold: mpsc::Sender<()>,
    /// Disconnects when the tracing has ended.
    done: mpsc::Receiver<()>,
}

const POLL_INTERVAL: Duration = Duration::from_micros(100);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(20);
const UNTRACE_TIMEOUT: Duration = Duration::from_millis(500);
const INTERRUPTED: &str = "the job's suspension was interrupted, because the job must stop";

impl Request {
    /// Serves the request on a new thread. If there can be none, its sockets close.
    pub fn spawn(self) {
        let (group, traced, refused, tracers) = Default::default();
        let halt = Halt { request: self, group, traced, refused, tracers };
        drop(thread::Builder::new().spawn(|| halt.run()));
    }
}

impl Halt {
    fn run(mut self) {
        self.group = self.request.freezer.lock().begin_suspension(&self.request.scope);
        let result = self.halt().and_then(|halted| self.hold(&halted));
        self.request.freezer.lock().end_suspension();
        let deadline = Instant::now() + UNTRACE_TIMEOUT;
        let ending = self.tracers.into_iter().map(|Tracer { hold, done }| (drop(hold), done).1);
        for done in Vec::from_iter(ending) {
            let _ = done.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
        answer(&self.request.agent, result.as_ref().copied().map_err(String::as_str));
    }

    /// Halts the job, and returns its living processes.
    fn halt(&mut self) -> Result<BTreeSet<Process>, String> {
        let (began, mut previous) = (Instant::now(), None);
        loop {
            if self.poll(Duration::ZERO)?.contains(&true) {
                return Err(INTERRUPTED.into());
            }
            let found = self.pass();
            if self.request.scope.lacks_container() {
                return Err("the worker cannot see the processes of the job's container".into());
            }
            match found {
                // One pass can miss a process whose parent is exiting.
                Ok(halted) if previous.as_ref() == Some(&halted) => return Ok(halted),
                _ if began.elapsed() > HALT_TIMEOUT => {
                    let what = found.err().unwrap_or_else(|| "a process".into());
                    return Err(format!(
                        "{what} of the job cannot be suspended; it may run as another user, or wait for a disk"
                    ));
                }
                Ok(halted) => previous = Some(halted),
                Err(_) => {
                    previous = None;
                    thread::sleep((began.elapsed() / 8).clamp(POLL_INTERVAL, MAX_POLL_INTERVAL));
                }
            }
        }
    }

    /// Tells the agent that the job is suspended, and waits until it has finished.
    fn hold(&mut self, halted: &BTreeSet<Process>) -> Result<(), String> {
        answer(&self.request.agent, Ok(()));
        let began = Instant::now();
        while let Some(left) = DEADLINE.checked_sub(began.elapsed()) {
            match self.poll(left)?[..] {
                [_, true] => return Err(INTERRUPTED.into()),
                [true, _] if self.pass().as_ref() == Ok(halted) => return Ok(()),
                [true, _] => return Err("a suspended process was resumed or killed".into()),
                _ => {}
            }
        }
        Err(format!("the job's suspension reached the limit of {} s", DEADLINE.as_secs()))
    }

    /// Returns whether the agent, and whether the shim, has ended the suspension.
    fn poll(&self, timeout: Duration) -> Result<Vec<bool>, String> {
        let sockets = [self.request.agent.as_fd(), self.request.interrupt.as_fd()];
        sys::poll_readable(&sockets, timeout).map_err(|error| error.to_string())
    }

    /// Takes the next step to halt each process. Returns the living processes if all are halted, or else names what is not.
    fn pass(&mut self) -> Result<BTreeSet<Process>, String> {
        // The members are read first, because one that joins later makes the cgroup unfrozen until it halts.
        let frozen = self.group.iter().flat_map(Group::members).into_set();
        if self.group.as_ref().is_some_and(|group| !group.is_frozen()) {
            return Err("the cgroup".into());
        }
        let (mut halted, mut running) = (BTreeSet::new(), BTreeSet::new());
        for stat in self.request.scope.processes(self.request.shim) {
            let process = stat.process;
            if running.contains(&stat.parent)
                || !(frozen.contains(&process.pid) || self.halt_threads(process))
            {
                running.insert(process.pid);
            } else if !stat.zombie {
                halted.insert(process);
            }
        }
        running.first().map_or(Ok(halted), |pid| Err(format!("process {pid}")))
    }

    /// Returns whether all threads of `process` are halted, and begins to halt those that are not.
    fn halt_threads(&mut self, process: Process) -> bool {
        let is_running = |thread: &i32| {
            proc::thread_stat(process.pid, *thread).is_some_and(|it| !"tTZXx".contains(it.state))
        };
        // A thread that is refused because it has exited is then not found running.
        let refused = self.refused.lock().clone();
        let mut running = Vec::from_iter(process.threads().into_iter().filter(is_running));
        let is_halted = running.is_empty();
        for thread in running.iter().filter(|it| refused.contains(it)) {
            self.request.freezer.lock().stop_thread(process, *thread);
        }
        running.retain(|thread| self.traced.insert(*thread));
        if !running.is_empty() {
            self.tracers.push(Tracer::start(running, &self.refused));
        }
        is_halted
    }
}

impl Tracer {
    /// Adds the threads that it cannot trace to `refused`.
    fn start(threads: Vec<i32>, refused: &Arc<Mutex<BTreeSet<i32>>>) -> Tracer {
        let ((hold, released), (ended, done)) = (mpsc::channel(), mpsc::channel());
        let (mut traced, failed) = (threads.clone(), refused.clone());
        let trace = move || {
            traced.retain(|it| {
                sys::trace(*it, false).inspect_err(|_| _ = failed.lock().insert(*it)).is_ok()
            });
            let _ = released.recv();
            // The kernel releases those that have not halted yet when this thread exits.
            traced.into_iter().for_each(|thread| drop(sys::untrace(thread)));
            drop(ended);
        };
        if thread::Builder::new().spawn(trace).is_err() {
            refused.lock().extend(threads);
        }
        Tracer { hold, done }
    }
}
