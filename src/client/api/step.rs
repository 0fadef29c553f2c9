//! The protocol for steps. A step is a group of processes (tasks) that a client starts on the nodes of a running job.
//!
//! The client has one exec stream to each node of the step. It sends [`Instruction`]s, and the node sends [`Event`]s. Both sides
//! number their messages and keep them until the peer acknowledges them, so a broken stream can be replaced without losing or
//! repeating a message. Running jobs outlive upgrades, so messages and fields may be added but never changed.

use std::{collections::VecDeque, io, marker::PhantomData};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::api::exec::{Frame, MAX_PAYLOAD, Terminal};
use drigs_core::model::{AllocatedNode, Container, submit_context::Variables};

/// The environment variable that names the Unix socket (in Linux's abstract namespace) through which `srun` inside a job starts
/// processes on its own node, without going through a controller.
pub const LOCAL_SOCKET: &str = "DRIGS_STEP_SOCKET";
/// The name prefix of the environment variables whose values a worker keeps off the container runtime's command line when it starts
/// a step's task, because command lines are visible to other users.
pub const PRIVATE_PREFIX: &str = "DRIGS_STEP_";
/// A part of the path of each directory in which a worker keeps compiled code.
pub const COMPILE_CACHE_MARK: &str = ".drigs-compiled";

/// Whether a variable's value is such a directory, which is valid only for one attempt on one node.
pub fn is_compile_cache(value: &str) -> bool {
    // A list of paths also has the user's own.
    value.starts_with('/') && value.contains(COMPILE_CACHE_MARK) && !value.contains([',', ':'])
}
/// The environment variable with a JSON object of the default variables of tasks on this node, such as its network interface.
pub const NODE_DEFAULTS: &str = "DRIGS_NODE_DEFAULTS";
/// Maximum number of input bytes that a client may send to a node before the node reports them as read.
pub const INPUT_WINDOW: u64 = 512 << 10;
/// Maximum number of tasks of one step on one node.
pub const MAX_TASKS_PER_NODE: u32 = 512;
/// Maximum size of a message, which leaves room for the message's number in a frame.
const MAX_MESSAGE_BYTES: usize = MAX_PAYLOAD - size_of::<u64>();

/// A message from a step's client to one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Instruction {
    /// Asks for the list of the job's nodes. The answer is [`Event::Nodes`].
    ListNodes,
    /// Asks the job's first node, which tracks the resources of all `srun` steps, to reserve resources for this step and give it a
    /// number. The reservation lasts until the client closes the step on that node. The answer is [`Event::Reserved`] or
    /// [`Event::InUse`].
    Reserve {
        shares: Vec<Share>,
    },
    /// Asks the job's first node to report when the resources that other steps hold have changed, so that a waiting step can try
    /// again. The request carries the last version that the client saw. The answer is [`Event::InUse`].
    Watch {
        version: u64,
    },
    Start(Start),
    /// Sends the message's binary data to the standard input of the step's tasks.
    Input,
    InputEnd,
    Resize {
        rows: u16,
        columns: u16,
    },
    /// Sends a Linux signal to the tasks.
    Signal {
        signal: u8,
    },
    /// Stops the tasks with the job's stop signal, and kills them after the job's grace period.
    Terminate,
    #[serde(other)]
    Unknown,
}

/// A message from a node to a step's client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Event {
    /// The job's nodes, in order.
    Nodes { nodes: Vec<AllocatedNode> },
    /// The step has the requested resources. A job's steps are numbered from 0.
    Reserved { number: u32 },
    /// The resources that the job's other steps have reserved, and a version number that changes when those reservations do.
    InUse { shares: Vec<Share>, version: u64 },
    /// The message's binary data is text that a task wrote to its stdout or stderr.
    Output { task: u32, stream: OutputStream },
    /// Acknowledges standard input, for flow control: every task that is still reading has consumed this many bytes in total.
    InputRead { total: u64 },
    /// A task's main process has ended. `code` is 128 + N if signal N killed the process. `error` explains a failed start.
    Exited { task: u32, code: u8, signal: Option<u8>, error: Option<String> },
    /// All processes of the step on this node have ended, and all their output has been sent.
    Finished,
    /// The node cannot carry out an instruction.
    Failed { message: String },
    #[serde(other)]
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutputStream {
    Stdout,
    Stderr,
}

/// The resources of a step on one of the job's nodes. Reservations keep steps from overlapping, but nothing enforces them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    pub node: u32,
    pub cpus: u32,
    /// The GPUs that the step reserves, as indices into the list of the job's GPUs on this node.
    pub gpus: Vec<u32>,
}

/// The tasks to start on one node. They run as the job's user, in the job's cgroup or container, and in the job's directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Start {
    /// The step's number within its job. If `None`, the step cannot be signalled by other clients, such as `scancel`; it is
    /// signalled only by its own client and when the job stops.
    pub number: Option<u32>,
    /// Arguments for wrapping each task's command. If not empty, the node runs `drigs ARGUMENTS… COMMAND…` instead of the bare
    /// command.
    pub wrapper: Vec<String>,
    pub command: Vec<String>,
    /// Environment variables for all tasks, in addition to the job's.
    pub env: Variables,
    pub tasks: Vec<Task>,
    /// The step's own container. Its command replaces `command`, which only workers without this feature run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container: Option<Box<StepContainer>>,
}

/// The container in which each task of a step runs, in a job that has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StepContainer {
    pub container: Container,
    pub command: Vec<String>,
    pub working_dir: Option<String>,
    /// The names of variables that the container gets even if they describe the host, such as `PATH`.
    pub variables: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Task {
    /// The number that identifies the task in events.
    pub id: u32,
    /// Further environment variables for this task.
    pub env: Variables,
    /// Whether the task gets the client's input. If not, the task reads end-of-file.
    pub input: bool,
    /// Runs the task on a pseudo-terminal, which merges its stdout and stderr.
    pub terminal: Option<Terminal>,
    /// Whether the task's stdout is a pseudo-terminal, so that programs flush each line (`srun --unbuffered`). Stdin and stderr
    /// are unaffected. Ignored in a container.
    pub unbuffered: bool,
}

/// One side of a step's connection to a node, independent of the current stream. Sends messages of type `Out`, and receives
/// messages of type `In` exactly once and in order. Does no I/O.
///
/// A message is one line of JSON, followed by any binary data.
#[derive(Debug)]
pub struct Channel<Out, In> {
    unacknowledged: VecDeque<Bytes>,
    unacknowledged_bytes: usize,
    /// Number of messages that the peer has acknowledged, which is also the number of the oldest unacknowledged message.
    acknowledged: u64,
    /// The number of the next message to send on the current stream.
    next_to_send: u64,
    received: u64,
    /// The number of received messages that this side last acknowledged to the peer. `None` until it has done so on the current
    /// stream.
    reported: Option<u64>,
    types: PhantomData<fn(Out) -> In>,
}

/// Returns the number of whole CPUs that the steps of a job can reserve on `node`.
pub fn usable_cpus(node: &AllocatedNode) -> u32 {
    u32::try_from(node.cpus.0 / 1000).unwrap_or(u32::MAX).max(1)
}

impl<Out: Serialize, In: DeserializeOwned> Default for Channel<Out, In> {
    fn default() -> Self {
        Self::new()
    }
}

impl<Out: Serialize, In: DeserializeOwned> Channel<Out, In> {
    pub fn new() -> Self {
        Channel {
            unacknowledged: VecDeque::new(),
            unacknowledged_bytes: 0,
            acknowledged: 0,
            next_to_send: 0,
            received: 0,
            reported: None,
            types: PhantomData,
        }
    }

    /// Queues a message and its data.
    ///
    /// # Errors
    /// The message is too large for a frame.
    pub fn send(&mut self, message: &Out, data: &[u8]) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(message)?;
        bytes.push(b'\n');
        bytes.extend_from_slice(data);
        if bytes.len() > MAX_MESSAGE_BYTES {
            return Err(io::Error::other(format!(
                "a step's message has {} KiB, and the limit is 1 MiB; shorten the command or remove large environment variables",
                bytes.len() >> 10
            )));
        }
        self.unacknowledged_bytes += bytes.len();
        self.unacknowledged.push_back(bytes.into());
        Ok(())
    }

    /// Returns the next frame to write to the current stream. The first frame on each stream is an acknowledgement.
    pub fn next_frame(&mut self) -> Option<Frame> {
        if self.reported.replace(self.received) != Some(self.received) {
            return Some(Frame::Received(self.received));
        }
        let number = self.next_to_send.max(self.acknowledged);
        let message = self.unacknowledged.get((number - self.acknowledged) as usize)?;
        self.next_to_send = number + 1;
        Some(Frame::Message(number, message.clone()))
    }

    /// Handles a frame from the peer. Returns the message and its data, unless the frame is an acknowledgement or a repetition.
    ///
    /// # Errors
    /// The frame does not follow the protocol.
    pub fn receive(&mut self, frame: Frame) -> io::Result<Option<(In, Bytes)>> {
        match frame {
            Frame::Received(count) => {
                while self.acknowledged < count {
                    let message = self.unacknowledged.pop_front();
                    self.unacknowledged_bytes -= message.ok_or(io::ErrorKind::InvalidData)?.len();
                    self.acknowledged += 1;
                }
                Ok(None)
            }
            Frame::Message(number, _) if number < self.received => Ok(None),
            Frame::Message(number, mut bytes) if number == self.received => {
                let end = bytes.iter().position(|byte| *byte == b'\n');
                let line = bytes.split_to(end.ok_or(io::ErrorKind::InvalidData)? + 1);
                let message = serde_json::from_slice(&line)?;
                self.received += 1;
                Ok(Some((message, bytes)))
            }
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Resets the send position after a reconnection, so that all unacknowledged messages are sent again.
    pub fn reconnect(&mut self) {
        (self.next_to_send, self.reported) = (self.acknowledged, None);
    }

    pub fn unacknowledged_bytes(&self) -> usize {
        self.unacknowledged_bytes
    }

    /// Whether no message has been received yet.
    pub fn is_unused(&self) -> bool {
        self.received == 0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn messages_keep_their_encoding() {
        let mut node = Channel::<Event, Instruction>::new();
        node.send(&Event::Output { task: 3, stream: OutputStream::Stderr }, b"a\n\xff").unwrap();
        let sent = b"{\"kind\":\"output\",\"task\":3,\"stream\":\"stderr\"}\na\n\xff";
        assert_eq!(node.next_frame(), Some(Frame::Received(0)));
        assert_eq!(node.next_frame(), Some(Frame::Message(0, Bytes::from_static(sent))));
        let start = Start { command: vec!["true".to_owned()], ..Start::default() };
        let golden = [
            ("{\"kind\":\"start\",\"command\":[\"true\"],\"new\":1}\n", Instruction::Start(start)),
            ("{\"kind\":\"signal\",\"signal\":10}\n", Instruction::Signal { signal: 10 }),
            ("{\"kind\":\"from_a_later_version\"}\n", Instruction::Unknown),
        ];
        for (number, (line, expected)) in (0..).zip(golden) {
            let received = node.receive(Frame::Message(number, line.into())).unwrap();
            assert_eq!(received, Some((expected, Bytes::new())));
        }
    }

    #[test]
    fn gaps_false_acknowledgements_and_oversized_messages_are_errors() {
        let mut channel = Channel::<u32, u32>::new();
        assert!(channel.receive(Frame::Message(1, "1\n".into())).is_err());
        assert!(channel.receive(Frame::Received(1)).is_err());
        assert!(channel.send(&1, &vec![0; MAX_PAYLOAD]).is_err());
    }

    proptest! {
        #[test]
        fn messages_arrive_once_and_in_order_despite_broken_streams(
            actions in proptest::collection::vec(0..5_u8, 0..200),
        ) {
            let (mut sender, mut receiver) = (Channel::<u32, u32>::new(), Channel::<u32, u32>::new());
            let (mut sent, mut arrived, mut in_flight) = (0, Vec::new(), VecDeque::new());
            for action in actions.into_iter().chain([1, 2, 3].repeat(210)) {
                match action {
                    0 => {
                        sender.send(&sent, &[]).unwrap();
                        sent += 1;
                    }
                    1 => in_flight.extend(sender.next_frame()),
                    2 => {
                        let message = in_flight.pop_front().and_then(|it| receiver.receive(it).unwrap());
                        arrived.extend(message.map(|(number, _)| number));
                    }
                    3 => receiver.next_frame().into_iter().for_each(|it| drop(sender.receive(it))),
                    _ => {
                        in_flight.clear();
                        sender.reconnect();
                        receiver.reconnect();
                    }
                }
            }
            prop_assert_eq!(arrived, (0..sent).collect::<Vec<_>>());
            prop_assert_eq!(sender.unacknowledged_bytes(), 0);
        }
    }
}
