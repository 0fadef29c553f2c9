//! Sends a signal to the script or the steps of a running job, for `scancel --signal`.

use bytes::BytesMut;
use futures::{StreamExt as _, stream};

use drigs_client::api::exec::{ExecRequest, Frame, SignalRequest};
use drigs_client::api::stream::{StreamRequest, StreamTarget};
use drigs_client::api::{Api, ApiError, Consistency, ErrorKind};
use drigs_core::model::AttemptId;

/// Maximum number of nodes that are contacted at the same time.
const CONCURRENT_NODES: usize = 16;

/// Which processes of a job get a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The tasks of all steps. In a job that was not submitted with a Slurm command, the job's command.
    Steps,
    /// The tasks of the step with this number.
    Step(u32),
    /// The job's script, without its child processes.
    Script,
    Both,
}

/// Sends the Linux signal `signal` to processes of a running attempt, on all its nodes.
///
/// # Errors
/// The attempt has ended, or one of its nodes cannot be reached. The other nodes still get the signal.
pub async fn send(
    api: &dyn Api,
    attempt: AttemptId,
    signal: i32,
    target: Target,
) -> Result<(), ApiError> {
    let request = SignalRequest {
        signal: u8::try_from(signal).unwrap_or(0),
        command: matches!(target, Target::Script | Target::Both),
        steps: target != Target::Script,
        step: if let Target::Step(number) = target { Some(number) } else { None },
        is_stop: false,
    };
    let nodes = api.job(attempt.task.job, Consistency::Linearizable).await?.job.nodes;
    // The first node comes last, because a signal that ends the script also ends the job on the other nodes.
    let sending = stream::iter(1..nodes).map(|node| send_to_node(api, attempt, node, request));
    let others: Vec<_> = sending.buffer_unordered(CONCURRENT_NODES).collect().await;
    let first = send_to_node(api, attempt, 0, request).await;
    let has_ended = |result: &Result<(), ApiError>| {
        nodes > 1 && result.as_ref().is_err_and(|error| error.kind == ErrorKind::Conflict)
    };
    // The signal itself may have ended the job before all nodes were reached.
    let is_delivered = others.iter().any(Result::is_ok);
    others.into_iter().chain([first]).filter(|it| !(is_delivered && has_ended(it))).collect()
}

async fn send_to_node(
    api: &dyn Api,
    attempt: AttemptId,
    node: u32,
    signal: SignalRequest,
) -> Result<(), ApiError> {
    let stream =
        api.open_stream(StreamRequest { attempt, node, target: StreamTarget::Exec }).await?;
    let request = ExecRequest { signal: Some(signal), ..ExecRequest::default() };
    stream.send(Frame::Request(request).to_bytes().freeze()).await?;
    let mut received = BytesMut::new();
    while let Some(bytes) = stream.recv().await? {
        received.extend_from_slice(&bytes);
        if let Ok(Some(Frame::Exit(status))) = Frame::decode(&mut received) {
            stream.finish();
            return match status.code {
                0 => Ok(()),
                _ => Err(ApiError::new(ErrorKind::Invalid, status.message)),
            };
        }
    }
    Err(ApiError::new(ErrorKind::Conflict, "the job ended before it confirmed the signal"))
}
