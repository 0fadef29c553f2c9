//! Sends one notification to a webhook or a mail server. No error quotes the URL, because it is a credential.

use std::{error::Error, fmt::Display, time::Duration};

use lettre::{SmtpTransport, Transport as _};
use reqwest::{Client, Url, header::CONTENT_TYPE, redirect::Policy};

use super::message;
use crate::api::{SecretValue, notify::MAX_URL_LEN};
use crate::controller::secrets::Secrets;
use crate::model::{Destination, DestinationSettings, Notification, SecretId};

/// Timeout for a webhook's response, and for each step of an SMTP session.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum length of a delivery error message, in characters. The message can quote the mail server, and is stored in the
/// replicated state.
const MAX_ERROR_LEN: usize = 300;

pub enum Transport {
    Webhook { client: Client, url: Url },
    Mail { server: SmtpTransport, from: String },
}

/// A failed delivery.
pub struct Failure {
    pub message: String,
    pub retry: Retry,
}

/// What the sender does after a delivery fails: whether it retries, and which other notifications must wait for that retry.
pub enum Retry {
    /// All notifications for this webhook or mail server wait for the retry.
    Destination,
    /// Only notifications to the same mail recipient wait for the retry; other mail continues.
    Recipient,
    /// There is no retry, because the receiver has permanently rejected this notification.
    Never,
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
        blocking(move || match from {
            Some(from) => {
                let builder = SmtpTransport::from_url(url.as_str()).map_err(mail_failure)?;
                Ok(Transport::Mail { server: builder.timeout(Some(TIMEOUT)).build(), from })
            }
            None => {
                Ok(Transport::Webhook { client: http_client(&url).map_err(http_failure)?, url })
            }
        })
        .await
    }

    /// Sends the notification with the sequence number `number`, and returns once the receiver has accepted it.
    pub async fn send(&self, number: u64, notification: &Notification) -> Result<(), Failure> {
        let id = notification.id(number);
        match self {
            Transport::Webhook { client, url } => {
                let request = client
                    .post(url.clone())
                    .header(CONTENT_TYPE, "application/json")
                    .header("Idempotency-Key", &id)
                    .body(message::webhook(&id, notification).to_string());
                let status = request.send().await.map_err(http_failure)?.status();
                let retry = match status.as_u16() {
                    200..=299 => return Ok(()),
                    // The receiver objects to this message, and may accept others.
                    400 | 413 | 422 => Retry::Never,
                    _ => Retry::Destination,
                };
                Err(Failure::new(format!("the webhook answered {status}"), retry))
            }
            Transport::Mail { server, from } => {
                let mail = message::mail(&id, from, notification)
                    .map_err(|error| Failure::new(error, Retry::Never))?;
                let server = server.clone();
                blocking(move || server.send(&mail).map(drop).map_err(mail_failure)).await
            }
        }
    }
}

impl Failure {
    fn new(message: impl Display, retry: Retry) -> Failure {
        let message = message::one_line(&message.to_string()).chars().take(MAX_ERROR_LEN).collect();
        Failure { message, retry }
    }

    fn of_destination(message: impl Display) -> Failure {
        Failure::new(message, Retry::Destination)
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

fn http_client(url: &Url) -> reqwest::Result<Client> {
    // This fails only if a provider is already installed.
    #[expect(deprecated, reason = "the post-quantum provider needs cmake to build")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    // A redirect would let the receiver choose an address that no admin has approved.
    let builder = Client::builder()
        .redirect(Policy::none())
        .timeout(TIMEOUT)
        .user_agent(concat!("drigs/", env!("CARGO_PKG_VERSION")));
    match url.scheme() {
        // Plain HTTP must also work on a machine without CA certificates.
        "http" => builder.tls_certs_only([]).build(),
        _ => builder.build(),
    }
}

fn http_failure(error: reqwest::Error) -> Failure {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    Failure::of_destination(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

/// Converts an SMTP error to a delivery failure, and chooses how to retry from the reply code (RFC 5321, section 4.2.1). Codes with
/// 5 as the middle digit concern a single mailbox or message.
fn mail_failure(error: lettre::transport::smtp::Error) -> Failure {
    if error.is_timeout() {
        return Failure::of_destination("the mail server did not answer in time");
    }
    let retry = match error.status().map(u16::from) {
        Some(450..=452) => Retry::Recipient,
        Some(550..=554) => Retry::Never,
        _ => Retry::Destination,
    };
    Failure::new(error, retry)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Failure> + Send + 'static,
) -> Result<T, Failure> {
    tokio::task::spawn_blocking(work).await.map_err(Failure::of_destination)?
}
