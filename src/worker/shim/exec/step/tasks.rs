//! The tasks of one step on this node: their processes, input and output.

use std::{
    io,
    time::{Duration, Instant},
};

use bytes::Bytes;
use rustix::{event::PollFd, process::Signal};

use crate::data::attempt_dir::{AttemptDir, Launch};
use crate::shim::exec::command::{Command, FINAL_READS, OUTPUT_GRACE, Pipes};
use crate::shim::stop_signal::{self, Delivery};
use crate::shim::{apptainer, tree};
use crate::system::docker::ExecProcesses;
use crate::system::process::Stat;
use crate::system::sys::{self, SingleThreaded, WaitStatus};
use drigs_client::api::exec::{ExecRequest, ExitStatus};
use drigs_client::api::step::{Event, INPUT_WINDOW, MAX_TASKS_PER_NODE, OutputStream, Start, Task};
use drigs_core::model::submit_context::SCRIPT;

/// The signals that are sent to a task's whole process group, as a terminal would send them. Other signals are sent only to the
/// task's main process, because they would kill child processes that have no handler for them.
const GROUP_SIGNALS: [Signal; 8] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::KILL,
    Signal::STOP,
    Signal::TSTP,
    Signal::CONT,
];
/// A step's tasks get only one SIGTERM within this time. When a job stops, both the worker and the step's client send SIGTERM, and
/// the duplicate is dropped.
const DUPLICATE_WINDOW: Duration = Duration::from_secs(2);

/// Interval between checks whether the processes of a stopping step have exited. Those in a container cause no SIGCHLD.
const STOP_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct Tasks {
    all: Vec<(u32, Command)>,
    /// Task output and exit notifications that are waiting to be sent to the step's client. Each event is paired with its payload
    /// bytes.
    pub events: Vec<(Event, Bytes)>,
    input_received: u64,
    input_reported: u64,
    terminated_at: Option<Instant>,
    /// Whether the grace period is running. It also applies to the processes that outlive a task.
    is_stopping: bool,
    _sent: stop_signal::Sent,
    /// The deadline at which any remaining processes of the step get SIGKILL; `None` if no kill is scheduled.
    kill_at: Option<Instant>,
    /// Index of the task whose output is read first in the next round. It rotates, so that one task's output cannot starve the
    /// others.
    next_to_read: usize,
    pub is_finished: bool,
}

impl Tasks {
    /// Starts a step's tasks on this node, one process each. A task that cannot start is reported to the client as having exited.
    pub fn start(proof: &SingleThreaded, job: &Launch, start: &Start) -> Tasks {
        let mut tasks = Tasks::default();
        for (task, count) in start.tasks.iter().zip(1..) {
            let started = match count <= MAX_TASKS_PER_NODE {
                true => start_task(proof, job, start, task),
                false => Err(ExitStatus::failed(format!(
                    "a step can have at most {MAX_TASKS_PER_NODE} tasks on one node"
                ))),
            };
            match started {
                Ok(command) => tasks.all.push((task.id, command)),
                Err(status) => tasks.events.push(exited(task.id, status, None)),
            }
        }
        tasks
    }

    /// Does the pending work for a step's tasks: reaps exited processes, writes to their stdin, and reads up to about `capacity`
    /// bytes of their output. Once all tasks have exited, kills any processes that they left behind.
    pub fn advance(&mut self, capacity: usize) {
        if self.is_finished {
            return;
        }
        let has_children = self.reap();
        self.write_input(capacity > 0);
        self.read_output(capacity);
        let have_exited = self.all.iter().all(|(_, command)| command.status.is_some());
        if have_exited && (!self.is_stopping || self.is_kill_due() || self.processes().is_empty()) {
            self.kill_after(OUTPUT_GRACE);
            let is_closed = self.all.iter().all(|(_, command)| command.pipes.is_output_closed());
            if is_closed || !has_children || self.is_kill_due() {
                return self.finish(has_children);
            }
        }
        if self.is_kill_due() {
            self.kill();
            (self.kill_at, self.is_stopping) = (None, false);
        }
    }

    /// Buffers input for each task that reads it. Fails if the client ignores flow control.
    pub fn queue_input(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.input_received += bytes.len() as u64;
        if self.input_received - self.input_reported > INPUT_WINDOW {
            return Err(io::Error::other(
                "srun ignored flow control and sent too much unacknowledged standard input",
            ));
        }
        self.pipes().filter(|it| it.accepts_input()).try_for_each(|it| it.queue_input(bytes))
    }

    pub fn pipes(&mut self) -> impl Iterator<Item = &mut Pipes> {
        self.all.iter_mut().map(|(_, command)| &mut command.pipes)
    }

    pub fn signal(&mut self, signal: Signal) {
        if self.is_duplicate(signal) {
            return;
        }
        for (_, command) in &mut self.all {
            command.signal_exactly(signal, GROUP_SIGNALS.contains(&signal));
        }
    }

    /// Sends `signal` to the tasks, and kills the step's processes that remain after `grace`.
    pub fn terminate(&mut self, signal: Signal, grace: Duration, dir: &AttemptDir, marks: bool) {
        if !std::mem::replace(&mut self.is_stopping, true) && !self.is_duplicate(signal) {
            let reaper = std::process::id().cast_signed();
            self._sent =
                stop_signal::send(&Delivery { signal, reaper, dir, marks }, || self.processes());
        } else {
            self.signal(Signal::CONT);
        }
        self.kill_after(grace);
    }

    fn is_duplicate(&mut self, signal: Signal) -> bool {
        let is_recent = self.terminated_at.is_some_and(|at| at.elapsed() < DUPLICATE_WINDOW);
        if signal == Signal::TERM && !is_recent {
            self.terminated_at = Some(Instant::now());
        }
        signal == Signal::TERM && is_recent
    }

    /// Returns the live processes of the tasks, without Docker's clients.
    fn processes(&mut self) -> Vec<Stat> {
        let mut contained =
            self.all.iter_mut().filter_map(|(_, it)| it.in_container.as_mut()).peekable();
        match contained.peek() {
            Some(_) => contained.flat_map(ExecProcesses::find).filter(|it| !it.zombie).collect(),
            None => stop_signal::below(std::process::id().cast_signed()),
        }
    }

    pub fn kill(&mut self) {
        self.kill_in_container();
        tree::kill();
    }

    /// Returns when the caller must next call [`Tasks::advance`], if nothing else happens.
    pub fn deadline(&self) -> Option<Instant> {
        let next_check = self.is_stopping.then(|| Instant::now() + STOP_INTERVAL);
        self.kill_at.into_iter().chain(next_check).min().filter(|_| !self.is_finished)
    }

    pub fn poll_fds(&self, wants_output: bool) -> Vec<PollFd<'_>> {
        self.all.iter().flat_map(|(_, command)| command.pipes.poll_fds(wants_output)).collect()
    }

    fn kill_after(&mut self, delay: Duration) {
        self.kill_at = self.kill_at.into_iter().chain(Instant::now().checked_add(delay)).min();
    }

    fn is_kill_due(&self) -> bool {
        self.kill_at.is_some_and(|at| Instant::now() >= at)
    }

    fn kill_in_container(&mut self) {
        let contained = self.all.iter_mut().filter_map(|(_, it)| it.in_container.as_mut());
        contained.for_each(|processes| processes.signal_all(Signal::KILL));
    }

    /// Reports the tasks that have exited, and returns whether any child process remains.
    fn reap(&mut self) -> bool {
        sys::reap_all(|pid, status, _| {
            let signal = match status {
                WaitStatus::Signaled(signal) => Some(signal as u8),
                WaitStatus::Exited(_) => None,
            };
            for (id, command) in &mut self.all {
                if let Some(status) = command.record_exit(pid, status) {
                    read_remaining(*id, command, &mut self.events);
                    self.events.push(exited(*id, status, signal));
                }
            }
        })
    }

    /// Writes buffered input to the tasks. Reports the progress only if `can_report`, because each report takes buffer space.
    fn write_input(&mut self, can_report: bool) {
        let unread = self.pipes().map(|pipes| {
            pipes.write_input();
            pipes.take_consumed();
            pipes.unwritten_input()
        });
        let unread = unread.max().unwrap_or(0) as u64;
        // The Ctrl-D that ends a terminal's input was not received from the client.
        let total = self.input_received.saturating_sub(unread);
        if can_report && total > self.input_reported {
            self.input_reported = total;
            self.events.push((Event::InputRead { total }, Bytes::new()));
        }
    }

    fn read_output(&mut self, capacity: usize) {
        let mut count = 0;
        for _ in 0..self.all.len() {
            if count >= capacity {
                return;
            }
            let (id, command) = &mut self.all[self.next_to_read];
            count += read_once(*id, command, &mut self.events);
            self.next_to_read = (self.next_to_read + 1) % self.all.len();
        }
    }

    fn finish(&mut self, has_children: bool) {
        match has_children {
            true => self.kill(),
            false => self.kill_in_container(),
        }
        for (id, mut command) in self.all.drain(..) {
            read_remaining(id, &mut command, &mut self.events);
        }
        self.events.push((Event::Finished, Bytes::new()));
        self.is_finished = true;
    }
}

fn start_task(
    proof: &SingleThreaded,
    job: &Launch,
    start: &Start,
    task: &Task,
) -> Result<Command, ExitStatus> {
    let program = job.env.get("DRIGS_PROGRAM").filter(|_| !start.wrapper.is_empty());
    let mut launch = job.clone();
    let command = match &start.container {
        Some(own) => apptainer::step::prepare(&mut launch, own).map_err(ExitStatus::failed)?,
        None => start.command.clone(),
    };
    let request = ExecRequest {
        command: program.into_iter().chain(&start.wrapper).chain(&command).cloned().collect(),
        stdin: task.input,
        terminal: task.terminal.clone(),
        ..ExecRequest::default()
    };
    launch.argv.clone_from(&request.command);
    let mut env = start.env.clone();
    env.extend(task.env.clone());
    let in_container = job.container.as_ref().map(|container| {
        let processes = ExecProcesses::new();
        launch.argv = processes.command_line(container, &request, &mut env);
        processes
    });
    launch.env.extend(env);
    launch.env.remove(SCRIPT);
    let mut command = match task.unbuffered && task.terminal.is_none() && in_container.is_none() {
        true => Command::start_unbuffered(proof, &launch, &request)?,
        false => Command::start(proof, launch, &request)?,
    };
    command.in_container = in_container;
    Ok(command)
}

fn exited(
    task: u32,
    ExitStatus { code, message }: ExitStatus,
    signal: Option<u8>,
) -> (Event, Bytes) {
    let error = Some(message).filter(|message| !message.is_empty());
    (Event::Exited { task, code, signal, error }, Bytes::new())
}

/// Reads once from a task's stdout and stderr, and returns the number of bytes read.
fn read_once(task: u32, command: &mut Command, events: &mut Vec<(Event, Bytes)>) -> usize {
    let mut count = 0;
    let streams = [OutputStream::Stdout, OutputStream::Stderr];
    for (stream, bytes) in streams.into_iter().zip(command.pipes.read_output()) {
        count += bytes.as_ref().map_or(0, Bytes::len);
        events.extend(bytes.map(|bytes| (Event::Output { task, stream }, bytes)));
    }
    count
}

/// Reads what an exited task has left in its pipes.
fn read_remaining(task: u32, command: &mut Command, events: &mut Vec<(Event, Bytes)>) {
    for _ in 0..FINAL_READS {
        if read_once(task, command, events) == 0 {
            return;
        }
    }
}
