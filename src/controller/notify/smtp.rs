//! Sends a mail, one SMTP command at a time, because the meaning of a refusal depends on the command that was refused.

use std::{error::Error as _, io, time::Duration};

use lettre::{
    Message,
    transport::smtp::{
        Error, SMTP_PORT, SUBMISSION_PORT, SUBMISSIONS_PORT,
        authentication::{Credentials, DEFAULT_MECHANISMS},
        client::{SmtpConnection, TlsParameters},
        commands::{Data, Mail, Rcpt},
        extension::ClientId,
    },
};
use percent_encoding::percent_decode_str;
use reqwest::Url;

use super::failure::{Failure, Retry};

/// Timeout for each reply. A server may take this long to confirm a message (RFC 5321, section 4.5.3.2.6), and sending it again
/// earlier delivers it twice.
const TIMEOUT: Duration = Duration::from_secs(600);
const QUIT_TIMEOUT: Duration = Duration::from_secs(1);

pub struct MailServer {
    host: String,
    port: u16,
    hello: ClientId,
    tls: Option<TlsParameters>,
    /// Whether encryption begins with `STARTTLS`, and not with the connection.
    starttls: bool,
    credentials: Option<Credentials>,
}

/// The part of an SMTP session in which an error occurred.
#[derive(Clone, Copy, Debug)]
enum Stage {
    /// The connection, the login or the sender's address.
    Sender,
    Recipient,
    Message,
}

impl MailServer {
    /// Reads a URL that [`check_url`](super::transport::check_url) accepts.
    pub fn new(url: &Url) -> Result<MailServer, Failure> {
        let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let (default_port, starttls) = match (url.scheme(), url.query()) {
            ("smtps", _) => (SUBMISSIONS_PORT, false),
            (_, Some("tls=required")) => (SUBMISSION_PORT, true),
            _ => (SMTP_PORT, false),
        };
        let tls = (default_port != SMTP_PORT).then(|| TlsParameters::new(host.clone()));
        let hello = match url.path().trim_matches('/') {
            "" => ClientId::default(),
            name => ClientId::Domain(name.to_owned()),
        };
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        Ok(MailServer {
            host,
            port: url.port().unwrap_or(default_port),
            hello,
            tls: tls.transpose().map_err(Failure::of_destination)?,
            starttls,
            credentials: url
                .password()
                .map(|it| Credentials::new(decode(url.username()), decode(it))),
        })
    }

    /// Blocks until the server has accepted or refused `mail`.
    pub fn send(&self, mail: &Message) -> Result<(), Failure> {
        let (address, tls) = ((self.host.as_str(), self.port), self.tls.as_ref());
        let tls = tls.filter(|_| !self.starttls);
        let mut connection =
            SmtpConnection::connect(address, Some(TIMEOUT), &self.hello, tls, None)
                .map_err(failure(Stage::Sender))?;
        let result = self.transfer(&mut connection, mail);
        if connection.set_timeout(Some(QUIT_TIMEOUT)).is_ok() {
            connection.abort();
        }
        result
    }

    fn transfer(&self, connection: &mut SmtpConnection, mail: &Message) -> Result<(), Failure> {
        if let (true, Some(tls)) = (self.starttls, &self.tls) {
            connection.starttls(tls, &self.hello).map_err(failure(Stage::Sender))?;
        }
        if let Some(credentials) = &self.credentials {
            connection.auth(DEFAULT_MECHANISMS, credentials).map_err(failure(Stage::Sender))?;
        }
        // The addresses and the encoded message are ASCII, so they need no SMTP extension.
        let from = Mail::new(mail.envelope().from().cloned(), Vec::new());
        connection.command(from).map_err(failure(Stage::Sender))?;
        for to in mail.envelope().to() {
            connection
                .command(Rcpt::new(to.clone(), Vec::new()))
                .map_err(failure(Stage::Recipient))?;
        }
        connection.command(Data).map_err(failure(Stage::Message))?;
        connection.message(&mail.formatted()).map(drop).map_err(failure(Stage::Message))
    }
}

fn failure(stage: Stage) -> impl Fn(Error) -> Failure {
    move |error| {
        let io_error = error.source().and_then(|it| it.downcast_ref::<io::Error>());
        // A socket reports its read timeout as `WouldBlock`.
        if error.is_timeout() || io_error.is_some_and(|it| it.kind() == io::ErrorKind::WouldBlock) {
            return Failure::of_destination("the mail server did not answer in time");
        }
        let reply = error.source().map(ToString::to_string).unwrap_or_default();
        let retry = error.status().map_or(Retry::Destination, |it| retry(stage, it.into(), &reply));
        Failure::new(error, retry)
    }
}

/// Chooses how to retry after the reply `code`. A mail is dropped only if the server says that its recipient or content is bad.
/// Servers also refuse a sender at the later stages, so the enhanced status code (RFC 3463) decides, if `text` starts with one.
fn retry(stage: Stage, code: u16, text: &str) -> Retry {
    let enhanced = text.split_whitespace().next().and_then(|word| word.strip_prefix("5."));
    let is_bad = match (stage, enhanced) {
        (Stage::Sender, _) => return Retry::Destination,
        (_, Some(detail)) => {
            let recipient = ["1.1", "1.2", "1.3", "1.4", "1.6", "1.10", "2.1"];
            recipient.contains(&detail)
                || ["2.3", "3.4"].contains(&detail)
                || detail.starts_with("6.")
        }
        (Stage::Recipient, None) => matches!(code, 550 | 551 | 553),
        (Stage::Message, None) => code == 552,
    };
    match code {
        550..=554 if is_bad => Retry::Never,
        450..=452 | 550..=554 => Retry::Recipient,
        _ => Retry::Destination,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_bad_recipient_or_message_is_dropped() {
        for (stage, code, text, expected) in [
            (Stage::Sender, 550, "5.7.30 passwords are not accepted", Retry::Destination),
            (Stage::Sender, 550, "unknown sender", Retry::Destination),
            (Stage::Sender, 451, "4.3.0 try again", Retry::Destination),
            (Stage::Recipient, 553, "5.7.1 sender not logged in", Retry::Recipient),
            (Stage::Recipient, 550, "5.1.8 bad sender domain", Retry::Recipient),
            (Stage::Recipient, 450, "mailbox busy", Retry::Recipient),
            (Stage::Recipient, 530, "5.7.0 login required", Retry::Destination),
            (Stage::Recipient, 550, "5.1.1 no such user", Retry::Never),
            (Stage::Recipient, 550, "no such user", Retry::Never),
            (Stage::Message, 550, "5.4.5 daily limit", Retry::Recipient),
            (Stage::Message, 554, "account suspended", Retry::Recipient),
            (Stage::Message, 552, "5.3.4 too large", Retry::Never),
            (Stage::Message, 554, "5.6.0 bad content", Retry::Never),
        ] {
            assert_eq!(retry(stage, code, text), expected, "{stage:?} {code} {text}");
        }
    }
}
