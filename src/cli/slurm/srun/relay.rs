//! Runs a started step to its end: relays input, output and signals, and applies the rules for stopping the remaining tasks.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    io::{self, IsTerminal as _},
    time::Duration,
};

use bytes::Bytes;
use libc::{SIGALRM, SIGHUP, SIGINT, SIGPIPE, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGWINCH};
use rustix::{process::getpgrp, termios::tcgetpgrp};
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};

use super::output::{Item, Printer};
use crate::attach::console::{RawMode, local_terminal, read_stdin};
use crate::attach::step::{Step, Update};
use crate::context::signals::{Signals, killed_by};
use crate::slurm::options::{Opt, Options};
use crate::slurm::timing;
use crate::{Failure, code};
use drigs_client::api::exec::Terminal;
use drigs_client::api::step::{Event, INPUT_WINDOW, Instruction, Start};
use drigs_client::telemetry::sanitize::sanitize;
use drigs_core::model::{Collect as _, text::whole_number};

/// Maximum number of items that are queued for the thread that prints.
const BACKLOG: usize = 16;
/// A task that signal N has ended has the exit code 128 + N.
const SIGNAL_BASE: u8 = 128;
/// The time between two interrupts that makes `srun` kill the step. Interrupts that are closer together count as one, because
/// programs such as `timeout` signal both their child and its process group.
const SECOND_INTERRUPT: std::ops::Range<Duration> =
    Duration::from_millis(50)..Duration::from_secs(1);

/// When `srun` stops tasks that are still running.
pub struct Rules {
    kill_on_bad_exit: bool,
    /// The time that the other tasks get after the first task has exited.
    wait: Option<Duration>,
    time_limit: Option<Duration>,
    quit_on_interrupt: bool,
}

/// A request to start a step's tasks on one node, with that node's index and name.
pub struct NodeStart {
    pub node: u32,
    pub name: String,
    pub start: Start,
}

struct Relay<'a> {
    step: &'a mut Step,
    rules: Rules,
    /// The nodes on which the step has not finished.
    nodes: BTreeMap<u32, NodeState>,
    /// Items that wait for space in the queue of the thread that prints.
    unprinted: VecDeque<Item>,
    input_sent: u64,
    /// When to stop the remaining tasks, and the reason to print.
    deadline: Option<(Instant, &'static str)>,
    is_terminating: bool,
    interrupted_at: Option<Instant>,
    code: u8,
}

struct NodeState {
    name: String,
    running: BTreeSet<u32>,
    /// Number of input bytes that the node's tasks have read; `None` if they get no input.
    input_read: Option<u64>,
}

impl Rules {
    pub fn read(options: &Options) -> Result<Rules, Failure> {
        let number = |text: &str| {
            whole_number::<u32>(text).ok_or_else(|| format!("`{text}` is not a whole number"))
        };
        let time_limit = options.parse(Opt::Time, timing::time_limit)?.flatten();
        Ok(Rules {
            kill_on_bad_exit: options.has(Opt::KillOnBadExit)
                && options.parse(Opt::KillOnBadExit, number)? != Some(0),
            wait: options
                .parse(Opt::WaitSeconds, number)?
                .filter(|it| *it > 0)
                .map(|it| Duration::from_secs(it.into())),
            time_limit: time_limit.map(|limit| limit.to_duration()),
            quit_on_interrupt: options.has(Opt::QuitOnInterrupt),
        })
    }
}

/// Starts the tasks, waits until they have ended and their output is written, and returns the highest exit code.
pub async fn run(
    step: &mut Step,
    starts: Vec<NodeStart>,
    rules: Rules,
    printer: Printer,
    has_terminal: bool,
) -> Result<u8, Failure> {
    let mut signals = Signals::catch(&forwarded_signals())?;
    let has_input = starts.iter().any(|it| it.start.tasks.iter().any(|task| task.input));
    // Reading a terminal from the background would suspend this process.
    let is_background = tcgetpgrp(io::stdin()).is_ok_and(|group| group != getpgrp());
    let mut input = if has_input && !is_background { read_stdin() } else { mpsc::channel(1).1 };
    let _raw_mode = (has_terminal && !is_background && io::stdin().is_terminal())
        .then(RawMode::enable)
        .transpose()?;
    let (items, mut printed) = spawn_printer(printer);
    let mut relay = Relay::start(step, starts, rules);
    let mut is_reading = has_input;
    while !relay.nodes.is_empty() || !relay.unprinted.is_empty() {
        let deadline = relay.deadline.map(|(at, _)| at);
        let wants_input = is_reading && relay.has_input_capacity();
        tokio::select! {
            update = relay.step.next(), if relay.unprinted.is_empty() => relay.handle(update),
            Ok(permit) = items.reserve(), if !relay.unprinted.is_empty() => {
                permit.send(relay.unprinted.pop_front().expect("the queue is not empty"));
            }
            read = input.recv(), if wants_input => match read {
                Some(Ok(bytes)) => relay.send_input(Instruction::Input, bytes),
                // `nohup` leaves an input that cannot be read, which must not fail the step.
                Some(Err(_)) | None => {
                    is_reading = false;
                    relay.send_input(Instruction::InputEnd, Bytes::new());
                }
            },
            signal = signals.next() => relay.forward(signal)?,
            () = sleep_until(deadline.unwrap_or_else(Instant::now)), if deadline.is_some() => {
                relay.deadline.into_iter().for_each(|(_, reason)| relay.terminate(reason));
            }
            result = &mut printed => return result.expect("the thread reports its result").map(|()| code::FAILED),
        }
    }
    drop(items);
    loop {
        tokio::select! {
            result = &mut printed => return result.expect("the thread reports its result").map(|()| relay.code),
            signal = signals.next() => if signal == SIGINT as u8 {
                return Err(killed_by(signal));
            },
        }
    }
}

/// Returns the signals that `srun` handles. Under `nohup`, SIGHUP stays ignored.
fn forwarded_signals() -> Vec<i32> {
    let ignores_hangup = Signals::is_ignored(SIGHUP) == Some(true);
    let always = [SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGALRM, SIGWINCH];
    always.into_iter().chain((!ignores_hangup).then_some(SIGHUP)).collect()
}

/// Prints on a separate thread, so that a blocked output delays neither input nor signals.
fn spawn_printer(
    mut printer: Printer,
) -> (mpsc::Sender<Item>, oneshot::Receiver<Result<(), Failure>>) {
    let (items, mut queued) = mpsc::channel(BACKLOG);
    let (done, printed) = oneshot::channel();
    std::thread::spawn(move || {
        let written =
            std::iter::from_fn(|| queued.blocking_recv()).try_for_each(|item| printer.print(item));
        let _ = done.send(written.and_then(|()| printer.finish()).map_err(
            |error| match error.kind() {
                io::ErrorKind::BrokenPipe => killed_by(SIGPIPE as u8),
                _ => error.into(),
            },
        ));
    });
    (items, printed)
}

impl<'a> Relay<'a> {
    fn start(step: &'a mut Step, starts: Vec<NodeStart>, rules: Rules) -> Relay<'a> {
        let mut nodes = BTreeMap::new();
        for NodeStart { node, name, start } in starts {
            let running = start.tasks.iter().map(|task| task.id).into_set();
            let input_read = start.tasks.iter().any(|task| task.input).then_some(0);
            nodes.insert(node, NodeState { name, running, input_read });
            step.send(node, Instruction::Start(start), Bytes::new());
        }
        let limit = rules.time_limit.and_then(|limit| Instant::now().checked_add(limit));
        Relay {
            step,
            rules,
            nodes,
            unprinted: VecDeque::new(),
            input_sent: 0,
            deadline: limit.map(|at| (at, "the step has reached its time limit")),
            is_terminating: false,
            interrupted_at: None,
            code: 0,
        }
    }

    fn handle(&mut self, Update { node, event }: Update) {
        let Some(state) = self.nodes.get_mut(&node) else { return };
        match event {
            Ok((Event::Output { task, stream }, bytes)) => {
                self.unprinted.push_back(Item::Output(task, stream, bytes))
            }
            Ok((Event::InputRead { total }, _)) => state.input_read = Some(total),
            Ok((Event::Exited { task, code, signal, error }, _)) => {
                state.running.remove(&task);
                let how = error
                    .or(signal.map(signal_text))
                    .unwrap_or_else(|| format!("Exited with exit code {code}"));
                let message = format!("{}: task {task}: {how}", state.name);
                self.unprinted.push_back(Item::Exited(task));
                self.on_exit(code, &message);
            }
            Ok((Event::Finished, _)) => _ = self.nodes.remove(&node),
            Ok((Event::Failed { message }, _)) => self.on_lost_node(node, &message),
            Err(error) => self.on_lost_node(node, &error.message),
            Ok((
                Event::Nodes { .. } | Event::Reserved { .. } | Event::InUse { .. } | Event::Unknown,
                _,
            )) => {}
        }
    }

    fn on_exit(&mut self, code: u8, message: &str) {
        // A task that `srun` has stopped does not hide the exit code of the task that failed first.
        // In a container, only the exit code shows that a signal ended the task.
        if !(self.is_terminating && code > SIGNAL_BASE && self.code != 0) {
            self.code = self.code.max(code);
        }
        if code != 0 {
            self.report(message);
        }
        if code != 0 && self.rules.kill_on_bad_exit {
            self.terminate("a task has failed");
        } else if let Some(wait) = self.rules.wait.take().filter(|_| !self.is_terminating) {
            let own =
                (Instant::now() + wait, "the --wait timeout expired after the first task exited");
            self.deadline = self.deadline.into_iter().chain([own]).min();
        }
    }

    fn on_lost_node(&mut self, node: u32, cause: &str) {
        let Some(state) = self.nodes.remove(&node) else { return };
        if !state.running.is_empty() {
            self.code = self.code.max(code::FAILED);
            self.report(&format!("{}: {cause}", state.name));
            self.terminate("the step has ended on another node");
        }
    }

    fn terminate(&mut self, reason: &str) {
        self.deadline = None;
        let has_tasks = self.nodes.values().any(|node| !node.running.is_empty());
        if !std::mem::replace(&mut self.is_terminating, true) && has_tasks {
            self.report(&format!("stopping the remaining tasks, because {reason}"));
            self.broadcast(&Instruction::Terminate);
        }
    }

    /// Passes a signal on to the tasks. Fails if the signal ends `srun` itself, which kills the tasks.
    fn forward(&mut self, signal: u8) -> Result<(), Failure> {
        if signal == SIGINT as u8 {
            let previous = self.interrupted_at.replace(Instant::now());
            if self.rules.quit_on_interrupt
                || previous.is_some_and(|at| SECOND_INTERRUPT.contains(&at.elapsed()))
            {
                return Err(killed_by(signal));
            }
        }
        self.broadcast(&match i32::from(signal) {
            SIGTERM => Instruction::Terminate,
            SIGWINCH => {
                let Terminal { rows, columns, .. } = local_terminal();
                Instruction::Resize { rows, columns }
            }
            _ => Instruction::Signal { signal },
        });
        Ok(())
    }

    /// Whether `srun` may read more of its standard input. That requires a node that accepts input, and buffer space on every such
    /// node.
    fn has_input_capacity(&self) -> bool {
        let slowest = self.nodes.values().filter_map(|node| node.input_read).min();
        slowest.is_some_and(|read| self.input_sent - read <= INPUT_WINDOW / 2)
    }

    fn send_input(&mut self, instruction: Instruction, bytes: Bytes) {
        self.input_sent += bytes.len() as u64;
        for (node, _) in self.nodes.iter().filter(|(_, state)| state.input_read.is_some()) {
            self.step.send(*node, instruction.clone(), bytes.clone());
        }
    }

    fn broadcast(&mut self, instruction: &Instruction) {
        self.nodes.keys().for_each(|node| self.step.send(*node, instruction.clone(), Bytes::new()));
    }

    fn report(&mut self, message: &str) {
        // A terminal in raw mode needs a carriage return.
        let end =
            if crossterm::terminal::is_raw_mode_enabled().unwrap_or(false) { "\r" } else { "" };
        self.unprinted.push_back(Item::Message(format!("srun: error: {}{end}", sanitize(message))));
    }
}

/// Describes the signal that ended a task, in the words of `strsignal(3)`.
fn signal_text(signal: u8) -> String {
    let text = match i32::from(signal) {
        SIGHUP => "Hangup",
        SIGINT => "Interrupt",
        libc::SIGABRT => "Aborted",
        libc::SIGBUS => "Bus error",
        libc::SIGKILL => "Killed",
        libc::SIGSEGV => "Segmentation fault",
        SIGTERM => "Terminated",
        SIGUSR1 => "User defined signal 1",
        SIGUSR2 => "User defined signal 2",
        _ => return format!("Signal {signal}"),
    };
    text.to_owned()
}
