//! The client side of a step: a group of processes on the nodes of a running job. Keeps a connection to each node, and replaces a
//! broken connection for as long as the job runs.

use std::{collections::BTreeMap, io, time::Duration};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::UnixStream,
    sync::mpsc,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use drigs_client::api::exec::{ExecRequest, Frame, StepRequest};
use drigs_client::api::step::{Channel, Event, Instruction, LOCAL_SOCKET};
use drigs_client::api::stream::{MAX_FRAME_BYTES, StreamRequest, StreamTarget, api_error};
use drigs_client::api::{Api as _, ApiError, ErrorKind};
use drigs_client::rpc::client::Client;
use drigs_client::telemetry::{print_stderr, sanitize::sanitize};
use drigs_core::model::AttemptId;

/// Maximum number of events from a step's nodes that the client buffers. When the buffer is full, further events wait on the nodes.
const BACKLOG: usize = 16;
const MIN_BACKOFF: Duration = Duration::from_millis(20);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// Number of consecutive refusals by an overloaded controller or worker after which the user is told why the step waits.
const REFUSALS_BEFORE_NOTICE: u32 = 8;

/// The client's handle to a [step](drigs_core::model::Steps), with a connection to each of its nodes. Dropping the handle does not
/// stop the processes on nodes that are connected through a controller.
pub struct Step {
    client: Client,
    pub attempt: AttemptId,
    pub request: StepRequest,
    /// If this client itself runs inside the job: the index of its node, and the name of the Unix socket for starting steps on that
    /// node.
    local: Option<(u32, String)>,
    links: BTreeMap<u32, LinkHandle>,
    sender: mpsc::Sender<Update>,
    updates: mpsc::Receiver<Update>,
    closing: CancellationToken,
}

/// An event of one node with its data, or the reason why the node will send no more events.
pub struct Update {
    pub node: u32,
    pub event: Result<(Event, Bytes), ApiError>,
}

struct LinkHandle {
    /// The queue of instructions to send to the node. The channel is unbounded, but flow control of standard input limits its size.
    instructions: mpsc::UnboundedSender<(Instruction, Bytes)>,
    task: AbortOnDropHandle<()>,
}

/// The connection to one node.
struct Link {
    node: u32,
    request: StepRequest,
    channel: Channel<Instruction, Event>,
    instructions: mpsc::UnboundedReceiver<(Instruction, Bytes)>,
    updates: mpsc::Sender<Update>,
    /// An event that has arrived, but for which the caller's queue has no space yet.
    undelivered: Option<(Event, Bytes)>,
    closing: CancellationToken,
    /// Whether the node has replied since the connection to it was last opened.
    is_attached: bool,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

impl Step {
    pub fn new(client: Client, attempt: AttemptId, request: StepRequest) -> Step {
        let variable = |name| std::env::var(name).ok();
        let is_inside = variable("DRIGS_ATTEMPT_ID") == Some(attempt.to_string());
        let node = variable("DRIGS_NODE").and_then(|node| node.parse().ok());
        let local = node.zip(variable(LOCAL_SOCKET)).filter(|_| is_inside);
        let (sender, updates) = mpsc::channel(BACKLOG);
        let (links, closing) = (BTreeMap::new(), CancellationToken::new());
        Step { client, attempt, request, local, links, sender, updates, closing }
    }

    /// Whether this client runs on the job's node `node`, and so connects to it directly instead of through a controller. On that
    /// node, the step's processes are killed when this client exits.
    pub fn is_local(&self, node: u32) -> bool {
        self.local.as_ref().is_some_and(|(own, _)| *own == node)
    }

    /// Queues an instruction and its data for `node`.
    pub fn send(&mut self, node: u32, instruction: Instruction, data: Bytes) {
        // If the connection has failed for good, `next` reports that.
        let _ = self.connect(node).instructions.send((instruction, data));
    }

    /// Waits for the next event of any node. Cancel safe.
    pub async fn next(&mut self) -> Update {
        self.updates.recv().await.expect("the step keeps a sender")
    }

    /// Ends the step on `nodes` and on all nodes that were sent an instruction. That kills its processes and releases its resources.
    pub async fn close(&mut self, nodes: &[u32]) {
        self.closing.cancel();
        self.updates.close();
        nodes.iter().for_each(|node| _ = self.connect(*node));
        while let Some((_, link)) = self.links.pop_first() {
            let _ = link.task.await;
        }
    }

    fn connect(&mut self, node: u32) -> &LinkHandle {
        self.links.entry(node).or_insert_with(|| {
            let (instructions, queued) = mpsc::unbounded_channel();
            let link = Link {
                node,
                request: self.request,
                channel: Channel::new(),
                instructions: queued,
                updates: self.sender.clone(),
                undelivered: None,
                closing: self.closing.clone(),
                is_attached: false,
            };
            let socket = self.local.clone().filter(|(own, _)| *own == node).map(|(_, name)| name);
            let running = link.run(self.client.clone(), self.attempt, socket);
            LinkHandle { instructions, task: AbortOnDropHandle::new(drigs_client::spawn(running)) }
        })
    }
}

impl Link {
    /// Connects and reconnects until the step is closed, or cannot be reached any more.
    async fn run(mut self, client: Client, attempt: AttemptId, mut socket: Option<String>) {
        let (mut backoff, mut refusals) = (MIN_BACKOFF, 0);
        let error = loop {
            let local = socket.as_deref().and_then(|name| connect_locally(name).ok());
            let is_local = local.is_some();
            let request = StreamRequest { attempt, node: self.node, target: StreamTarget::Exec };
            let result = match local {
                Some(stream) => self.exchange(Box::new(stream)).await,
                None => match client.open_stream(request).await {
                    Ok(stream) => self.exchange(Box::new(stream)).await,
                    Err(error) => Err(error),
                },
            };
            let Err(error) = result else { return };
            if std::mem::take(&mut self.is_attached) {
                if is_local {
                    break ApiError::new(ErrorKind::Conflict, "the step or its job has ended");
                }
                (backoff, refusals) = (MIN_BACKOFF, 0);
            } else if is_local && error.kind == ErrorKind::Unavailable {
                // The node refuses a process that has the job's environment but is not one of the job's processes.
                socket = None;
            }
            match error.kind {
                ErrorKind::Unavailable | ErrorKind::Internal => {}
                ErrorKind::Overloaded => {
                    refusals += 1;
                    if refusals == REFUSALS_BEFORE_NOTICE {
                        print_stderr(format_args!(
                            "drigs: a step is waiting: {}",
                            sanitize(&error.message)
                        ));
                    }
                }
                ErrorKind::Invalid
                | ErrorKind::NotFound
                | ErrorKind::Conflict
                | ErrorKind::Denied => break error,
            }
            tokio::time::sleep(backoff.mul_f64(rand::random_range(0.5..1.0))).await;
            backoff = MAX_BACKOFF.min(backoff * 2);
        };
        for event in self.undelivered.take().map(Ok).into_iter().chain([Err(error)]) {
            let _ = self.updates.send(Update { node: self.node, event }).await;
        }
    }

    /// Exchanges messages over one stream, until the node confirms that the step is closed or the stream fails.
    async fn exchange(&mut self, stream: Box<dyn Stream>) -> Result<(), ApiError> {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let request = ExecRequest { step: Some(self.request), ..ExecRequest::default() };
        let (mut unsent, mut received) = (Frame::Request(request).to_bytes(), BytesMut::new());
        let mut has_sent_close = false;
        self.channel.reconnect();
        loop {
            if self.closing.is_cancelled() && !std::mem::replace(&mut has_sent_close, true) {
                Frame::Close.encode(&mut unsent);
                self.undelivered = None;
            }
            if self.decode(&mut received)? {
                return Ok(());
            }
            // Instructions wait for the node's answer. Otherwise, a stream that is delivered late could start a step that has ended.
            while self.is_attached
                && !has_sent_close
                && unsent.len() < MAX_FRAME_BYTES
                && let Some(frame) = self.channel.next_frame()
            {
                frame.encode(&mut unsent);
            }
            received.reserve(MAX_FRAME_BYTES);
            tokio::select! {
                permit = self.updates.reserve(), if self.undelivered.is_some() => {
                    if let Some((permit, event)) = permit.ok().zip(self.undelivered.take()) {
                        permit.send(Update { node: self.node, event: Ok(event) });
                    }
                }
                read = reader.read_buf(&mut received), if self.undelivered.is_none() => {
                    if read.map_err(api_error)? == 0 {
                        return Err(ApiError::new(ErrorKind::Unavailable, "the connection to the job was closed"));
                    }
                }
                written = writer.write_buf(&mut unsent), if !unsent.is_empty() => {
                    // The reader reports a broken stream, after the events that have already arrived.
                    if written.is_err() {
                        unsent.clear();
                    }
                }
                Some((instruction, data)) = self.instructions.recv() => {
                    let queued = self.channel.send(&instruction, &data);
                    queued.map_err(|error| ApiError::new(ErrorKind::Invalid, error.to_string()))?;
                }
                () = self.closing.cancelled(), if !has_sent_close => {}
            }
        }
    }

    /// Decodes the bytes received from a node, stopping once an event is ready for the caller. Returns whether the node has
    /// confirmed that the step is closed.
    fn decode(&mut self, received: &mut BytesMut) -> Result<bool, ApiError> {
        let invalid = |error| {
            ApiError::new(ErrorKind::Invalid, format!("invalid data from the worker: {error}"))
        };
        while self.undelivered.is_none()
            && let Some(frame) = Frame::decode(received).map_err(invalid)?
        {
            match frame {
                Frame::Ready => {}
                Frame::Exit(refusal) => {
                    return Err(ApiError::new(ErrorKind::Overloaded, refusal.message));
                }
                Frame::Close => return Ok(true),
                frame => {
                    self.is_attached = true;
                    self.undelivered = self.channel.receive(frame).map_err(invalid)?;
                }
            }
        }
        Ok(false)
    }
}

/// Connects to the Unix socket of the process that supervises the job on this node. Fails unless the listener is root or the
/// current user, because any user can bind a name in Linux's abstract socket namespace once it is free.
#[cfg(target_os = "linux")]
fn connect_locally(name: &str) -> io::Result<UnixStream> {
    use rustix::process::getuid;
    use std::os::{linux::net::SocketAddrExt as _, unix::net};

    let socket = net::UnixStream::connect_addr(&net::SocketAddr::from_abstract_name(name)?)?;
    socket.set_nonblocking(true)?;
    let socket = UnixStream::from_std(socket)?;
    match [0, getuid().as_raw()].contains(&socket.peer_cred()?.uid()) {
        true => Ok(socket),
        false => Err(io::ErrorKind::PermissionDenied.into()),
    }
}

#[cfg(not(target_os = "linux"))]
fn connect_locally(_: &str) -> io::Result<UnixStream> {
    Err(io::Error::other("jobs run only on Linux"))
}
