//! Sends one notification to a webhook or a mail server. No error quotes the URL, because it is a credential.

use std::sync::Arc;

use reqwest::Url;

use super::{
    failure::{Failure, Retry},
    message,
    smtp::MailServer,
    webhook::Webhook,
};
use crate::secrets::Secrets;
use drigs_client::api::{SecretValue, notify::MAX_URL_LEN};
use drigs_core::model::{Destination, DestinationSettings, Notification, SecretId};

pub enum Transport {
    Webhook(Webhook),
    Mail { server: Arc<MailServer>, from: String },
}

/// Returns the secret ID used to encrypt a notification destination's URL. URLs are encrypted like users' secrets, which are
/// identified by user and name. This ID has an empty user, so it cannot collide with a real secret.
pub fn secret_id(destination: &str) -> SecretId {
    SecretId { user: "".into(), name: destination.to_owned() }
}

/// Checks that a URL suits a destination's settings, and returns its scheme, host and port.
///
/// # Errors
/// Describes the problem without quoting the URL.
pub fn check_url(url: &SecretValue, settings: &DestinationSettings) -> Result<String, String> {
    let url = parse(url)?;
    let query = url.query().unwrap_or_default();
    let problem = match (url.scheme(), settings.is_mail()) {
        ("http" | "https", true) => {
            "--from is only for mail destinations, and a webhook has no sender; leave out --from"
        }
        ("smtp" | "smtps", false) => "a mail server needs the sender's address; add --from",
        ("smtp" | "smtps", true) if url.fragment().is_some() => "write `#` in the URL as %23",
        ("smtp" | "smtps", true) if !matches!(query, "" | "tls=required") => {
            "unsupported URL parameter: the only parameter of a mail server's URL is `?tls=required`"
        }
        ("smtp" | "smtps", true) if url.username().is_empty() != url.password().is_none() => {
            "give both a user name and a password in the URL, or neither"
        }
        ("smtp", true) if url.password().is_some() && query.is_empty() => {
            "the password would be sent unencrypted; add `?tls=required`, or use smtps://"
        }
        ("http" | "https" | "smtp" | "smtps", _) => {
            let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
            return Ok(format!("{}://{}{port}", url.scheme(), url.host_str().unwrap_or_default()));
        }
        _ => "the URL must start with https://, http://, smtp:// or smtps://",
    };
    Err(problem.to_owned())
}

impl Transport {
    /// Decrypts a destination's URL and prepares a client for it. Makes no connection.
    pub async fn open(
        secrets: &Secrets,
        name: &str,
        destination: &Destination,
    ) -> Result<Transport, Failure> {
        let (url, from) = (&destination.url, destination.settings.from.clone());
        if !secrets.is_current_key(&url.key_id) {
            return Err(Failure::of_destination(format!(
                "the key that encrypted the URL was reset; run `drigs notify set {name}` again"
            )));
        }
        let url = secrets.decrypt(&secret_id(name), &url.key_id, &url.ciphertext).await;
        let url = parse(&url.map_err(Failure::of_destination)?).map_err(Failure::of_destination)?;
        // Both clients read the system's certificates from disk.
        let format = destination.settings.format;
        in_thread(move || match from {
            Some(from) => Ok(Transport::Mail { server: Arc::new(MailServer::new(&url)?), from }),
            None => Webhook::new(url, format).map(Transport::Webhook),
        })
        .await
    }

    /// Sends the notification with the sequence number `number`, and returns once the receiver has accepted it.
    pub async fn send(&self, number: u64, notification: &Notification) -> Result<(), Failure> {
        let id = notification.id(number);
        match self {
            Transport::Webhook(webhook) => webhook.send(&id, notification).await,
            Transport::Mail { server, from } => {
                let mail = message::mail(&id, from, notification)
                    .map_err(|error| Failure::new(error, Retry::Never))?;
                let server = server.clone();
                in_thread(move || server.send(&mail)).await
            }
        }
    }
}

fn parse(url: &SecretValue) -> Result<Url, String> {
    if url.0.len() > MAX_URL_LEN {
        return Err(format!("the URL is longer than the limit of {MAX_URL_LEN} bytes"));
    }
    // The parser would silently remove line breaks.
    let text = str::from_utf8(&url.0).ok().filter(|text| !text.contains(char::is_whitespace));
    text.and_then(|text| Url::parse(text).ok()).filter(Url::has_host).ok_or_else(|| {
        String::from(
            "expected one URL, such as https://hooks.example.org/TOKEN or smtps://USER:PASSWORD@mail.example.org; percent-encode special characters in a password",
        )
    })
}

/// Runs `work` in a thread of its own. The runtime would wait for a blocking task when the controller stops, and a mail server may
/// take minutes.
async fn in_thread<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    let (sender, result) = tokio::sync::oneshot::channel();
    let thread = std::thread::Builder::new().name(String::from("notify"));
    thread.spawn(move || drop(sender.send(work()))).map_err(Failure::of_destination)?;
    result.await.map_err(Failure::of_destination)?
}
