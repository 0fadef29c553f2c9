//! Notifications by webhook and mail. `State::apply` adds them to the outbox, a queue in the replicated state, and the leader
//! delivers them. This file handles the API calls that manage [destinations](drigs_core::model::Destination).

mod delivery;
mod failure;
mod message;
mod smtp;
mod transport;
mod webhook;

use std::time::Duration;

use tokio_util::sync::CancellationToken;

use self::transport::Transport;
use crate::{
    calls::replica::{Replica, invalid},
    secrets::Secrets,
};
use drigs_client::api::{
    ApiError, ErrorKind, SecretValue,
    notify::{DestinationView, printable_name},
};
use drigs_core::model::{
    DestinationSettings, EncryptedUrl, JobSpec, Notification, NotificationEvent, NotifyChange,
    UserName, check_address,
};
use drigs_core::state::Command;

/// Time allowed for sending a test notification. It must be shorter than the timeout of an API call that a follower forwards to the
/// leader.
const TEST_TIMEOUT: Duration = Duration::from_secs(4);

/// Handles the client calls that manage notification destinations.
#[derive(Clone, Debug)]
pub struct Notifications {
    pub replica: Replica,
    pub secrets: Secrets,
}

impl Notifications {
    /// Delivers notifications whenever this controller is the leader, until `stopping`.
    pub fn start(self, stopping: &CancellationToken) {
        let deliver = delivery::run(self.replica, self.secrets);
        drigs_client::spawn(stopping.clone().run_until_cancelled_owned(deliver));
    }

    pub fn list(&self) -> Vec<DestinationView> {
        self.replica.raft.read(|state| {
            let views = state.destinations.iter().map(|(name, it)| DestinationView {
                name: name.clone(),
                server: it.url.server.clone(),
                settings: it.settings.clone(),
                status: it.status.clone(),
                updated_at: it.updated_at,
            });
            views.collect()
        })
    }

    pub async fn set(
        &self,
        name: String,
        settings: DestinationSettings,
        url: SecretValue,
    ) -> Result<(), ApiError> {
        settings.check(&name).map_err(invalid)?;
        let server = transport::check_url(&url, &settings).map_err(invalid)?;
        let (key_id, ciphertext) = self.secrets.encrypt(&transport::secret_id(&name), &url).await?;
        let url = EncryptedUrl { server, key_id, ciphertext };
        self.propose(NotifyChange::Put { name, settings, url }).await
    }

    /// Deletes a notification destination. Succeeds if it does not exist, so that a call whose response was lost can be retried.
    pub async fn delete(&self, name: String) -> Result<(), ApiError> {
        match self.replica.raft.read(|state| state.destinations.contains(&name)) {
            true => self.propose(NotifyChange::Delete { name }).await,
            false => Ok(()),
        }
    }

    /// Sends a test notification to the destination `name` at once, ahead of any queued ones. Mail goes to `to`, or else to the
    /// destination's first admin address.
    pub async fn test(&self, name: String, to: Option<String>) -> Result<(), ApiError> {
        let Some(destination) = self.replica.raft.read(|it| it.destinations.get(&name).cloned())
        else {
            let name = printable_name(&name);
            let message = format!("no destination `{name}`; `drigs notify list` lists them");
            return Err(ApiError::new(ErrorKind::NotFound, message));
        };
        let recipient = to.or_else(|| destination.settings.admins.first().cloned());
        match (&recipient, destination.settings.is_mail()) {
            (Some(address), true) => check_address("to", address).map_err(invalid)?,
            (Some(_), false) => {
                return Err(invalid(
                    "--to is only for mail destinations, and a webhook has no recipient; leave out --to",
                ));
            }
            (None, true) => return Err(invalid("give the test message's recipient with --to")),
            (None, false) => {}
        }
        let event = NotificationEvent::Test { destination: name.clone() };
        let notification = Notification { at: self.replica.clock.now(), recipient, event };
        let send = async {
            Transport::open(&self.secrets, &name, &destination).await?.send(0, &notification).await
        };
        let problem = match tokio::time::timeout(TEST_TIMEOUT, send).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(failure)) => failure.message,
            Err(_) => format!("no answer within {} seconds", TEST_TIMEOUT.as_secs()),
        };
        // Not `Unavailable`, because clients would then send the message again.
        let message = format!("cannot notify {}: {problem}", destination.url.server);
        Err(ApiError::new(ErrorKind::Conflict, message))
    }

    async fn propose(&self, change: NotifyChange) -> Result<(), ApiError> {
        self.replica.propose(Command::ChangeNotifications(change)).await.map(drop)
    }
}

/// Checks that the cluster can send the notifications that a new job requests.
///
/// If it cannot, but the job marks them as optional, returns a warning for the submitter.
///
/// # Errors
/// The notifications are required, and the cluster cannot send them.
pub async fn check_submission(
    replica: &Replica,
    spec: &JobSpec,
    user: &UserName,
) -> Result<Option<String>, ApiError> {
    let Some(notify) = &spec.notify else { return Ok(None) };
    let optional = notify.optional;
    replica.read_barrier().await?;
    let error = replica.raft.read(|state| state.notify_problem(notify, user)).map(invalid);
    match error {
        Some(error) if optional => Ok(Some(format!("notifications will be missing: {error}"))),
        Some(error) => Err(error),
        None => Ok(None),
    }
}
