//! Connects a client's stream to its target in an attempt: a TCP port, a new process or the attempt's files.

use std::time::Duration;

use tokio::{net::TcpStream, sync::Semaphore, time::timeout};

use super::{exec, stdio::Stdio};
use crate::agent::staging::{OutputService, files_stream::Location};
use crate::data::attempt_dir::{AttemptDir, DataDir};
use crate::shim::port;
use crate::shim::results::reread;
use drigs_client::api::output_files::ReadRequest;
use drigs_client::api::{
    ApiError, ErrorKind,
    output_files::WorkerRequest,
    stream::{Duplex, StreamRequest, StreamTarget, api_error},
};
use drigs_client::rpc::stream::ForwardedSocket;
use drigs_core::model::AttemptId;

/// What a client's stream connects to in an attempt: a TCP port, a new process or files.
pub enum Target {
    Port(ForwardedSocket),
    Exec(AttemptDir),
    Stdio(Stdio),
    Files(AttemptId, Location, String),
    Output(AttemptId, Location, WorkerRequest),
    Results(AttemptDir, ReadRequest),
}

/// Limits the threads that connect to ports, so that a burst of connections leaves threads for starting and stopping jobs.
static OPENING: Semaphore = Semaphore::const_new(32);
/// Maximum wait for a free thread on which to connect to a job's port. Soon afterwards, the controller gives up on the request.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

impl Target {
    /// Checks that the requested attempt runs on this worker. If the client asked for a TCP port, also connects to it.
    ///
    /// If the controller names the job's `owner`, files are also served after the attempt has ended.
    pub async fn open(
        dir: DataDir,
        request: StreamRequest,
        owner: Option<String>,
    ) -> Result<Target, ApiError> {
        let _permit = match request.target.is_port() {
            true => Some(timeout(QUEUE_TIMEOUT, OPENING.acquire()).await.map_err(|_| {
                let message = "the job's worker is busy opening other connections; retry later";
                ApiError::new(ErrorKind::Overloaded, message)
            })?),
            false => None,
        };
        let opening = drigs_client::spawn_blocking(move || {
            Target::open_blocking(&dir, request, owner.as_deref())
        });
        opening.await.map_err(|error| ApiError::new(ErrorKind::Internal, error.to_string()))?
    }

    /// Relays data between the client's `stream` and this target until the stream ends.
    pub async fn serve(self, stream: Duplex, output: &OutputService) -> Result<(), ApiError> {
        match self {
            Target::Port(socket) => socket.splice(&stream).await,
            Target::Exec(dir) => Box::pin(exec::serve(dir, stream)).await,
            Target::Stdio(stdio) => Box::pin(stdio.serve(stream)).await,
            Target::Files(attempt, location, path) => {
                let _held =
                    Box::pin(output.hold(attempt, &location, Some(vec![path.clone()]))).await?;
                Box::pin(location.serve(path, stream)).await
            }
            Target::Results(dir, request) => {
                let failed = |error| ApiError::new(ErrorKind::Internal, format!("{error}"));
                let reading = Box::pin(reread::run(dir.path(), &request)).await.map_err(failed)?;
                stream.send(reading.into()).await
            }
            Target::Output(attempt, location, request) => {
                Box::pin(output.clone().serve(attempt, location, request, stream)).await
            }
        }
    }

    fn open_blocking(
        data_dir: &DataDir,
        request: StreamRequest,
        owner: Option<&str>,
    ) -> Result<Target, ApiError> {
        let (id, node) = (request.attempt, request.node);
        if let (StreamTarget::Files(path), Some(_)) = (&request.target, owner) {
            return Ok(Target::Files(
                id,
                Location::find(data_dir, (id, node), owner)?,
                path.clone(),
            ));
        }
        if request.target == StreamTarget::Stdio {
            return Stdio::open(data_dir, id, owner).map(Target::Stdio);
        }
        if let StreamTarget::Output(WorkerRequest::ReadResults(request)) = request.target {
            return Ok(Target::Results(
                Location::attempt_dir(data_dir, (id, node), owner)?,
                request,
            ));
        }
        if let StreamTarget::Output(request) = request.target {
            return Ok(Target::Output(id, Location::find(data_dir, (id, node), owner)?, request));
        }
        let ended = || ApiError::new(ErrorKind::Conflict, format!("attempt {id} has ended"));
        let unreadable = |error| {
            let message = format!("the worker cannot read its record of attempt {id}: {error}");
            ApiError::new(ErrorKind::Internal, message)
        };
        // Clients retry `Unavailable`. A multi-node job counts as running before all of its nodes have started.
        let not_started = || {
            let message = format!("attempt {id} has not started on its worker yet");
            ApiError::new(ErrorKind::Unavailable, message)
        };
        let dir = data_dir.find(id).ok_or_else(not_started)?;
        let (claim, main) = dir.claimed().map_err(unreadable)?.ok_or_else(not_started)?;
        let shim = claim.shim.filter(|shim| shim.is_alive() && dir.exit().is_none());
        let shim = shim.ok_or_else(ended)?;
        match request.target {
            StreamTarget::Exec => main.map(|_| Target::Exec(dir)).ok_or_else(not_started),
            StreamTarget::Files(path) => {
                Ok(Target::Files(id, Location::find(data_dir, (id, node), None)?, path))
            }
            StreamTarget::Output(_) | StreamTarget::Stdio => unreachable!("handled above"),
            StreamTarget::Port(port) => {
                let socket =
                    port::connect(&dir.prepared().map_err(unreadable)?.launch, shim, port)?;
                socket.set_nonblocking(true).map_err(api_error)?;
                let socket = TcpStream::from_std(socket).and_then(ForwardedSocket::new);
                socket.map(Target::Port).map_err(api_error)
            }
        }
    }
}
