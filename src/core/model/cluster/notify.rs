//! The notifications that a job requests, and the [destinations](crate::model::Destination) that admins configure for them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::model::{Millis, Timestamp, UserName, is_default};

named_enum! {
    /// A job event that the owner can be notified of. A job array triggers each event once, not once per task.
    pub enum NotifyEvent {
        /// The job's first task started.
        Start = "start",
        /// The job finished, with any outcome.
        End = "end",
        /// The job finished, and at least one task failed.
        Fail = "fail",
        /// A task has used nine tenths of its time limit.
        TimeLimit = "time-limit",
    }
}

named_enum! {
    /// A chat's own message format, for a webhook that does not accept the default JSON.
    pub enum WebhookFormat {
        Discord = "discord",
        GoogleChat = "google-chat",
        Teams = "teams",
    }
}

/// The notifications that a job asks for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notify {
    pub on: BTreeSet<NotifyEvent>,
    /// Where to send the notifications: mail addresses, and names of configured webhooks or mail servers. If empty, all webhooks
    /// and mail servers that the job's owner may use are notified.
    #[serde(default, skip_serializing_if = "is_default")]
    pub to: BTreeSet<String>,
    /// Whether the job is accepted even if the cluster cannot send the requested notifications. It is set by default for Slurm
    /// scripts, so that they run on any cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub optional: bool,
}

/// The notifications that a job has already triggered, so that none is sent twice. Cleared when the job finishes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notified {
    pub start: bool,
    /// The time limit that the owner was last warned about. If the limit changes, the owner is warned again.
    pub time_limit: Option<Millis>,
    /// Whether the owner was told that a snapshot did not fit.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshot: bool,
}

/// The settings that decide which notifications a [destination](crate::model::Destination) receives.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DestinationSettings {
    /// Whether every user's jobs may send notifications to this webhook or mail server.
    pub all_users: bool,
    /// The users whose jobs may send notifications to this webhook or mail server.
    pub users: BTreeSet<UserName>,
    /// Whether the destination receives alerts about the cluster's problems.
    pub alerts: bool,
    /// The sender's mail address. Set for a mail server, and `None` for a webhook.
    pub from: Option<String>,
    /// The mail domains that job notifications may be sent to. A user's default address is `USER@DOMAIN`, with the first domain
    /// listed.
    pub domains: Vec<String>,
    /// The mail addresses that receive alerts.
    pub admins: BTreeSet<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub format: Option<WebhookFormat>,
}

/// A webhook or mail server, with the status of its deliveries.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    pub settings: DestinationSettings,
    pub url: EncryptedUrl,
    pub updated_at: Timestamp,
    pub status: DeliveryStatus,
}

/// The URL of a webhook or mail server, stored encrypted because it is a credential.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncryptedUrl {
    /// The URL's scheme, host and port, in plain text.
    pub server: String,
    /// The id of the key with which the URL was encrypted. The cluster uses the same key to encrypt users' secrets.
    pub key_id: String,
    /// The nonce and the encrypted URL, in Base64.
    pub ciphertext: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryStatus {
    /// Number of notifications that wait for delivery.
    pub backlog: u64,
    pub delivered: u64,
    /// Number of notifications that were dropped: refused by the receiver, too old, or evicted from a full backlog.
    pub dropped: u64,
    pub last_delivered_at: Option<Timestamp>,
    /// The most recent delivery error. Later successes do not clear it; only reconfiguring the webhook or mail server does.
    pub last_error: Option<String>,
    pub last_error_at: Option<Timestamp>,
}

impl Notify {
    /// Maximum number of destination names and mail addresses in one job.
    pub const MAX_TARGETS: usize = 8;
}

impl Destination {
    /// Maximum number of notification [destinations](crate::model::Destination) in a cluster.
    pub const MAX_COUNT: usize = 64;
    /// Maximum number of undelivered notifications per webhook or mail server. Beyond it, the oldest is dropped.
    pub const MAX_BACKLOG: u64 = 5_000;

    /// Whether `name` is a valid name for a webhook or mail server. Mail addresses and URLs are never valid names.
    pub fn is_name(name: &str) -> bool {
        name.len() <= 63
            && name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c))
    }
}

impl DestinationSettings {
    pub fn is_mail(&self) -> bool {
        self.from.is_some()
    }

    pub fn is_open_to(&self, user: &UserName) -> bool {
        self.all_users || self.users.contains(user)
    }

    /// Whether jobs may send mail to `address` through this destination.
    pub fn may_mail(&self, address: &str) -> bool {
        let is_listed = |domain| self.domains.iter().any(|it| it.eq_ignore_ascii_case(domain));
        mail_domain(address).is_some_and(is_listed)
    }

    /// Returns a user's mail address: the user name itself if it contains `@`, and otherwise `USER@DOMAIN` with the first allowed
    /// domain. Returns `None` if jobs may not send mail to that address.
    pub fn address_of(&self, user: &UserName) -> Option<String> {
        let address = match user.as_str().contains('@') {
            true => user.to_string(),
            false => format!("{user}@{}", self.domains.first()?),
        };
        self.may_mail(&address).then_some(address)
    }
}

/// Returns the domain of a plain mail address such as `ann@example.org`, or `None` for any other text. Quotes, `%` and `!` are
/// not accepted, because some servers read them as a route to another domain.
pub fn mail_domain(address: &str) -> Option<&str> {
    let (local, domain) = address.split_once('@')?;
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_+'".contains(c);
    let is_valid = local.len() <= 64
        && local.split('.').all(|part| !part.is_empty() && part.chars().all(is_allowed));
    (is_valid && is_domain(domain)).then_some(domain)
}

pub(crate) fn is_domain(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.trim_matches('-') == label
            && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
    };
    // RFC 5321 allows 254 characters for an address, of which the local part can take 64.
    text.len() < 190 && text.split('.').all(is_label)
}
