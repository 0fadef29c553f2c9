//! Serves client connections (streams) to this worker's jobs, for `drigs exec`, `shell`, `cp` and port forwarding. The worker
//! accepts no inbound connections. Each controller announces waiting clients over a connection that the worker keeps open, and the
//! worker dials back for each one.

pub(crate) mod exec;
mod stdio;
mod target;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures::TryStreamExt as _;
use rustix::process::{Resource, getrlimit};
use tokio::sync::{Semaphore, watch};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::AbortOnDropHandle,
};
use tracing::debug;
use uuid::Uuid;

use self::target::Target;
use super::{connection::identity::Identity, staging::OutputService};
use crate::data::attempt_dir::DataDir;
use drigs_client::api::{ApiError, ErrorKind};
use drigs_client::rpc::{
    dialer::Dialer,
    stream::worker::{self, ReceivedOffer},
};

/// Listens to all controllers for clients that want to connect to a job on this worker. Dropping it closes those connections.
pub struct Listener {
    dialer: Dialer,
    cluster_id: watch::Sender<Option<String>>,
    _stop: DropGuard,
}

struct Server {
    dir: DataDir,
    output: OutputService,
    dialer: Dialer,
    worker: Uuid,
    max_streams: usize,
    streams: Semaphore,
    stop: CancellationToken,
}

const MAX_STREAMS: u64 = 1024;
/// Number of extra client connections reserved for `drigs exec`, `shell` and `cp`. Connections to a job's TCP ports cannot use
/// them, so heavy traffic to a job's service cannot lock users out.
const RESERVED_STREAMS: usize = 32;
/// Number of file descriptors budgeted for each client connection, when the connection limit is derived from the worker's open-file
/// limit. A connection uses only two, which leaves half of the descriptors for other uses.
const FILES_PER_STREAM: u64 = 4;
const MIN_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);
/// Delay after a controller rejected the worker's token. Frequent retries would get the worker's address rate-limited.
const DENIED_BACKOFF: Duration = Duration::from_secs(10);

impl Listener {
    /// Starts the listener. It connects to the controllers once the worker has joined a cluster, or at once if it joined before a
    /// restart.
    pub fn start(
        dir: DataDir,
        output: OutputService,
        dialer: Dialer,
        identity: &Identity,
    ) -> Listener {
        let open_files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        let max_streams = MAX_STREAMS.min(open_files / FILES_PER_STREAM) as usize;
        let stop = CancellationToken::new();
        let server = Arc::new(Server {
            dir,
            output,
            dialer: dialer.clone(),
            worker: identity.uuid,
            max_streams,
            streams: Semaphore::new(max_streams + RESERVED_STREAMS),
            stop: stop.clone(),
        });
        let (cluster_id, updates) = watch::channel(None);
        drigs_client::spawn(server.follow_members(updates));
        let listener = Listener { dialer, cluster_id, _stop: stop.drop_guard() };
        listener.update(identity);
        listener
    }

    /// Gives the listener the worker's current cluster id and controller addresses. Failed connections to controllers are retried
    /// at once.
    pub fn update(&self, identity: &Identity) {
        self.dialer.set_members(identity.controllers.clone());
        self.cluster_id.send_replace(identity.cluster_id.clone());
    }
}

impl Server {
    /// Keeps one listening task for each controller address, until the [`Listener`] is dropped.
    async fn follow_members(self: Arc<Self>, mut updates: watch::Receiver<Option<String>>) {
        let mut tasks = BTreeMap::<(String, String), AbortOnDropHandle<()>>::new();
        while updates.changed().await.is_ok() {
            let Some(cluster) = updates.borrow_and_update().clone() else { continue };
            let addresses = self.dialer.addresses();
            tasks.retain(|(joined, address), _| *joined == cluster && addresses.contains(address));
            for address in addresses {
                tasks.entry((cluster.clone(), address.clone())).or_insert_with(|| {
                    let listening = self.clone().listen(address, cluster.clone(), updates.clone());
                    AbortOnDropHandle::new(drigs_client::spawn(listening))
                });
            }
        }
    }

    /// Serves the client connections that one controller announces, and reconnects to that controller whenever it disconnects.
    async fn listen(
        self: Arc<Self>,
        address: String,
        cluster: String,
        mut updates: watch::Receiver<Option<String>>,
    ) {
        let mut backoff = MIN_BACKOFF;
        loop {
            match worker::listen(&self.dialer, &address, self.worker, cluster.clone()).await {
                Ok(mut offers) => {
                    backoff = MIN_BACKOFF;
                    while let Ok(Some(offer)) = offers.try_next().await {
                        let serving = self.clone().serve(address.clone(), offer);
                        drigs_client::spawn(self.stop.clone().run_until_cancelled_owned(serving));
                    }
                }
                Err(error) => {
                    debug!(controller = address, %error, "cannot open the channel through which a controller relays `drigs exec` and port forwarding to this worker; retrying");
                    let is_denied = error.kind == ErrorKind::Denied;
                    backoff = if is_denied { DENIED_BACKOFF } else { MAX_BACKOFF.min(backoff * 2) };
                }
            }
            tokio::select! {
                () = tokio::time::sleep(backoff.mul_f64(rand::random_range(0.5..1.0))) => {}
                Ok(()) = updates.changed() => {}
            }
        }
    }

    async fn serve(self: Arc<Self>, address: String, offer: ReceivedOffer) {
        let ReceivedOffer { id, request, owner } = offer;
        let is_port = request.as_ref().is_some_and(|request| request.target.is_port());
        let reserved = if is_port { RESERVED_STREAMS } else { 0 };
        let permit = self
            .streams
            .try_acquire()
            .ok()
            .filter(|_| self.streams.available_permits() >= reserved);
        let target = match (request, &permit) {
            (Some(request), Some(_)) => Target::open(self.dir.clone(), request, owner).await,
            (Some(_), None) => Err(self.overloaded()),
            (None, _) => {
                let message = "the job's worker is too old for this kind of connection: upgrade it";
                Err(ApiError::new(ErrorKind::Conflict, message))
            }
        };
        match (worker::answer(&self.dialer, &address, id, target.as_ref().err()).await, target) {
            (Ok(stream), Ok(target)) => match target.serve(stream.share(), &self.output).await {
                Ok(()) => stream.finish(),
                Err(error) => stream.abort(error),
            },
            (Ok(_), Err(error)) | (Err(error), _) => {
                debug!(controller = address, %error, "cannot open a stream");
            }
        }
    }

    fn overloaded(&self) -> ApiError {
        let message = format!(
            "the job's worker has reached its limit of {} open connections to jobs; close some and retry",
            self.max_streams
        );
        ApiError::new(ErrorKind::Overloaded, message)
    }
}
