//! Lets `drigs run`, `shell` and `exec`, which stay attached to a job, keep waiting while the controllers are unavailable.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use drigs_client::api::stream::{Duplex, StreamRequest};
use drigs_client::api::{
    Answer, Api as _, ApiError, Call, Consistency, ErrorKind, Handler, Reply, blob::Blobs,
};
use drigs_client::rpc::client::Client;
use drigs_client::telemetry::{print_stderr, sanitize::sanitize};

/// Waiting for a job fails once the cluster has been unavailable for this long.
pub const MAX_OUTAGE: Duration = Duration::from_secs(600);
pub const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A client that repeats submissions and job queries while the cluster is unavailable. A repeated submission keeps its idempotency
/// key, so it creates no second job.
#[derive(Clone)]
pub struct RetryingClient {
    client: Client,
    contact: Arc<Mutex<Contact>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Contact {
    Never,
    Established,
    LostAt(Instant),
}

impl RetryingClient {
    pub fn new(client: Client) -> Self {
        RetryingClient { client, contact: Arc::new(Mutex::new(Contact::Never)) }
    }

    /// Repeats an API call while the cluster is unavailable. If the outage lasts too long, fails with `hint` added to the error
    /// message.
    async fn retry(self, call: Call, hint: String) -> Result<Reply, ApiError> {
        loop {
            let mut error = match self.client.handle(call.clone()).await {
                Err(error) if error.kind == ErrorKind::Unavailable => error,
                result => {
                    *self.contact.lock() = Contact::Established;
                    return result;
                }
            };
            let contact = *self.contact.lock();
            // If no controller answers at all, the address is probably wrong.
            if contact == Contact::Never && self.client.workers(Consistency::Stale).await.is_err() {
                return Err(error);
            }
            match contact {
                Contact::LostAt(at) if at.elapsed() >= MAX_OUTAGE => {
                    error.message = format!("{}; {hint}", error.message);
                    return Err(error);
                }
                Contact::LostAt(_) => {}
                Contact::Never | Contact::Established => {
                    *self.contact.lock() = Contact::LostAt(Instant::now());
                    let (cause, minutes) = (sanitize(&error.message), MAX_OUTAGE.as_secs() / 60);
                    print_stderr(format_args!("drigs: {cause}; retrying for {minutes} minutes"));
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
    }
}

impl Handler for RetryingClient {
    fn handle(&self, call: Call) -> Answer<Reply> {
        let hint = match &call {
            Call::Submit { request } => {
                format!(
                    "look for a job named `{}` in `drigs jobs` to see whether it was submitted",
                    request.spec.name
                )
            }
            Call::GetJob { id, .. } => format!("see `drigs inspect {id}`"),
            Call::ListTasks { filter, .. } => format!("see `drigs inspect {}`", filter.job),
            Call::ListWorkers { .. } => "see `drigs cluster status`".to_owned(),
            _ => return self.client.handle(call),
        };
        Box::pin(self.clone().retry(call, hint))
    }

    fn blob_service(&self) -> Blobs {
        self.client.blob_service()
    }

    fn handle_stream(&self, request: StreamRequest) -> Answer<Duplex> {
        self.client.handle_stream(request)
    }
}
