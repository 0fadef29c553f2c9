//! Posts a notification to a webhook.

use std::{error::Error, time::Duration};

use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use reqwest::{
    Client, Response, Url,
    header::{CONTENT_TYPE, RETRY_AFTER},
    redirect::Policy,
};

use super::{
    failure::{Failure, Retry},
    message,
};
use drigs_core::model::{Notification, WebhookFormat};

const TIMEOUT: Duration = Duration::from_secs(15);
/// The longest `Retry-After` that is obeyed in full.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(3600);
/// Number of bytes after which the rest of an error response is not read.
const MAX_BODY_LEN: usize = 8192;

pub struct Webhook {
    client: Client,
    url: Url,
    format: Option<WebhookFormat>,
}

impl Webhook {
    pub fn new(url: Url, format: Option<WebhookFormat>) -> Result<Webhook, Failure> {
        // This fails only if a provider is already installed.
        #[expect(deprecated, reason = "the post-quantum provider needs cmake to build")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        // A redirect would let the receiver choose an address that no admin has approved.
        let builder = Client::builder()
            .redirect(Policy::none())
            .timeout(TIMEOUT)
            .user_agent(concat!("drigs/", env!("CARGO_PKG_VERSION")));
        let client = match url.scheme() {
            // Plain HTTP must also work on a machine without CA certificates.
            "http" => builder.tls_certs_only([]).build(),
            _ => builder.build(),
        };
        Ok(Webhook { client: client.map_err(failure)?, url, format })
    }

    pub async fn send(&self, id: &str, notification: &Notification) -> Result<(), Failure> {
        let body = match self.format {
            Some(format) => message::chat(format, notification),
            None => message::webhook(id, notification),
        };
        let request = self
            .client
            .post(self.url.clone())
            .header(CONTENT_TYPE, "application/json")
            .header("Idempotency-Key", id)
            .body(body.to_string());
        let response = request.send().await.map_err(failure)?;
        let status = response.status();
        let retry = match status.as_u16() {
            200..=299 => return Ok(()),
            // The receiver objects to this message, and may accept others.
            400 | 413 | 422 => Retry::Never,
            _ => Retry::Destination,
        };
        let header = response.headers().get(RETRY_AFTER).and_then(|value| value.to_str().ok());
        let retry_after = header.and_then(|it| delay(it, Timestamp::now())).unwrap_or_default();
        let mut message = format!("the webhook answered {status}");
        if retry == Retry::Never && self.format.is_none() {
            message += " (Discord, Google Chat and Teams need --format)";
        }
        let body = redact(&start_of_body(response).await, &self.url);
        if !body.is_empty() {
            message += &format!(": {body}");
        }
        Err(Failure { retry_after, ..Failure::new(message, retry) })
    }
}

/// Returns the delay in a `Retry-After` header, which holds seconds or a date.
fn delay(header: &str, now: Timestamp) -> Option<Duration> {
    let delay = match header.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let date = DateTimeParser::new().parse_timestamp(header).ok()?;
            now.duration_until(date).try_into().ok()?
        }
    };
    Some(delay.min(MAX_RETRY_AFTER))
}

async fn start_of_body(mut response: Response) -> String {
    let mut body = Vec::new();
    while body.len() < MAX_BODY_LEN
        && let Ok(Some(chunk)) = response.chunk().await
    {
        body.extend(chunk);
    }
    String::from_utf8_lossy(&body).split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Removes the parts of `url` that can be a token. Servers often quote the requested path in an error.
fn redact(text: &str, url: &Url) -> String {
    const MIN_TOKEN_LEN: usize = 5;
    let secret = [url.path(), url.query().unwrap_or_default(), url.password().unwrap_or_default()];
    let parts = secret.into_iter().flat_map(|it| it.split(['/', '&', '=']));
    parts.filter(|part| part.len() >= MIN_TOKEN_LEN).fold(text.to_owned(), |text, part| {
        let decoded = percent_encoding::percent_decode_str(part).decode_utf8_lossy();
        text.replace(part, "…").replace(&*decoded, "…")
    })
}

fn failure(error: reqwest::Error) -> Failure {
    let error = error.without_url();
    let causes = std::iter::successors(Some(&error as &dyn Error), |error| (*error).source());
    Failure::of_destination(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_holds_seconds_or_a_date() {
        let now = "2026-01-01T00:00:00Z".parse().unwrap();
        for (header, seconds) in [
            ("20", Some(20)),
            ("18446744073709551615", Some(3600)),
            ("Thu, 01 Jan 2026 00:02:00 GMT", Some(120)),
            ("Wed, 31 Dec 2025 00:00:00 GMT", None),
            ("soon", None),
        ] {
            assert_eq!(delay(header, now), seconds.map(Duration::from_secs), "{header}");
        }
    }

    #[test]
    fn an_error_does_not_quote_the_token() {
        let url = "https://a.test/v1/s3cret-1?key=s3cret%3D".parse().unwrap();
        let text = redact("Cannot POST /v1/s3cret-1?key=s3cret%3D: s3cret= is unknown", &url);
        assert_eq!(text, "Cannot POST /v1/…?key=…: … is unknown");
    }
}
