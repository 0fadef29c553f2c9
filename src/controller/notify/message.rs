//! Formats a notification as a webhook's JSON or as a mail. Users choose job names, so all names are escaped for the format.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::Context as _;
use lettre::message::{
    Message,
    header::{ContentType, HeaderName, HeaderValue, MIME_VERSION_1_0},
};
use serde_json::{Value, json};

use drigs_client::api::json;
use drigs_core::model::{
    Ending, FailureSummary, JobSummary, Notification, NotificationEvent, TaskState, WebhookFormat,
    counted, mail_domain,
};

/// Returns the body of a webhook request: `text` for Slack and compatible chats, and the event's fields for programs.
pub fn webhook(id: &str, notification: &Notification) -> Value {
    let (headline, details) = describe(notification, chat_literal);
    let mut body = json::to_value(&notification.event);
    body["id"] = id.into();
    body["at"] = json::rfc3339(notification.at.0).into();
    body["text"] = [vec![headline], details].concat().join("\n").into();
    body
}

/// Returns the body of a webhook request in a chat's own format.
pub fn chat(format: WebhookFormat, notification: &Notification) -> Value {
    /// Discord refuses a message with more UTF-16 code units than twice this.
    const MAX_CHARS: usize = 1000;
    let lines = |literal: fn(&str) -> String| {
        let (headline, details) = describe(notification, literal);
        [vec![headline], details].concat()
    };
    let text = || lines(code_literal).join("\n").chars().take(MAX_CHARS).collect::<String>();
    match format {
        WebhookFormat::Discord => json!({ "content": text(), "allowed_mentions": { "parse": [] } }),
        WebhookFormat::GoogleChat => json!({ "text": text() }),
        WebhookFormat::Teams => {
            // A text run is not Markdown, but `{{` starts a date function in it.
            let blocks = lines(|text| one_line(text).replace('{', "{\u{200b}")).into_iter().map(|line| {
                json!({ "type": "RichTextBlock", "inlines": [{ "type": "TextRun", "text": line }] })
            });
            let card = json!({ "type": "AdaptiveCard", "version": "1.4", "body": blocks.collect::<Value>() });
            let kind = "application/vnd.microsoft.card.adaptive";
            json!({ "type": "message", "attachments": [{ "contentType": kind, "content": card }] })
        }
    }
}

/// Returns a plain text mail whose `Message-ID` contains `id`.
///
/// # Errors
/// The sender or the recipient is not a valid address.
pub fn mail(id: &str, from: &str, notification: &Notification) -> anyhow::Result<Message> {
    let (headline, details) = describe(notification, mail_literal);
    let domain =
        mail_domain(from).context("the mail destination's sender address (--from) is invalid")?;
    let to = notification
        .recipient
        .as_ref()
        .context("cannot send the notification mail: it has no recipient")?;
    let time = format!("Time: {}", json::rfc3339(notification.at.0));
    // This header stops automatic replies (RFC 3834).
    let automatic = HeaderName::new_from_ascii_str("Auto-Submitted");
    let message = Message::builder()
        .from(from.parse()?)
        .to(to.parse()?)
        .subject(format!("[DRIGS] {headline}"))
        .date(UNIX_EPOCH + Duration::from_millis(notification.at.0))
        .message_id(Some(format!("<{id}.drigs@{domain}>")))
        .raw_header(HeaderValue::new(automatic, String::from("auto-generated")))
        .header(MIME_VERSION_1_0)
        .header(ContentType::TEXT_PLAIN)
        .body([vec![headline, String::new(), time], details].concat().join("\n"))?;
    Ok(message)
}

/// Replaces line breaks and other control characters by spaces.
pub fn one_line(text: &str) -> String {
    text.replace(|c: char| c.is_control() || matches!(c, '\u{2028}' | '\u{2029}'), " ")
}

/// Returns a notification's headline and its detail lines. `literal` escapes untrusted text that comes from a user or a worker.
fn describe(notification: &Notification, literal: fn(&str) -> String) -> (String, Vec<String>) {
    let title = |JobSummary { id, name, user, .. }: &JobSummary| {
        format!("Job {id} ({}) of {}", literal(name), literal(user.as_str()))
    };
    match &notification.event {
        NotificationEvent::JobStarted { job } => (format!("{} started", title(job)), Vec::new()),
        NotificationEvent::JobFinished {
            job,
            state,
            completed,
            failed,
            cancelled,
            first_failure,
        } => {
            let outcome = match state {
                TaskState::Failed => "failed",
                TaskState::Cancelled => "was cancelled",
                _ => "completed",
            };
            let mut details = Vec::new();
            if job.tasks > 1 {
                details.push(format!(
                    "Tasks: {completed} completed, {failed} failed, {cancelled} cancelled"
                ));
            }
            if let Some(FailureSummary { task, reason, exit_code, signal }) = first_failure.clone()
            {
                let ending = Ending { exit_code, signal, ..Ending::new(reason, notification.at) };
                details.push(format!("Task {}.{task}: {ending}", job.id));
                details.push(format!("For details, run: drigs explain {}.{task}", job.id));
            }
            (format!("{} {outcome}", title(job)), details)
        }
        NotificationEvent::TimeLimitNear { job, task, time_limit, ends_at } => (
            format!("{} is near its time limit of {time_limit}", title(job)),
            vec![format!(
                "Task {}.{task} reaches the limit at {}",
                job.id,
                json::rfc3339(ends_at.0)
            )],
        ),
        NotificationEvent::SnapshotNotStored { job, task } => (
            format!("{} has no room for its snapshot", title(job)),
            vec![
                format!("Task {}.{task} would lose its newest work with its worker", job.id),
                format!("For the cause, run: drigs inspect {}", job.id),
            ],
        ),
        NotificationEvent::WorkerLost { worker, attempts } => (
            format!("Worker {} is unreachable", literal(worker.as_str())),
            vec![format!("The worker was running {}", counted(*attempts, "task"))],
        ),
        NotificationEvent::GpuQuarantined { worker, gpu, uuid, reason } => (
            format!("GPU {gpu} of worker {} is quarantined", literal(worker.as_str())),
            vec![
                format!("Reason: {}", literal(reason)),
                format!("UUID: {}", literal(uuid.as_str())),
            ],
        ),
        NotificationEvent::Problem { problem } => (
            match &problem.machine {
                Some(machine) => format!("Machine {} has a problem", literal(machine)),
                None => String::from("The cluster has a problem"),
            },
            vec![
                format!("Cause: {}", literal(&problem.cause)),
                format!("Remedy: {}", literal(&problem.remedy)),
            ],
        ),
        NotificationEvent::Test { destination } => {
            (format!("Test message for the destination {}", literal(destination)), Vec::new())
        }
    }
}

/// Returns `text` as inline code that a chat cannot read as formatting, a mention or a link. A zero-width space after `@`, `:` and
/// `.` stops chats from detecting mentions and addresses in plain text.
fn inline_code(text: &str) -> String {
    let mut code = String::from("`");
    for c in one_line(text).chars() {
        match c {
            '`' => code.push('\''),
            '@' | ':' | '.' => code.extend([c, '\u{200b}']),
            _ => code.push(c),
        }
    }
    code + "`"
}

/// Returns [`inline_code`] for Slack, which requires `&`, `<` and `>` to be escaped.
fn chat_literal(text: &str) -> String {
    inline_code(text).replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

/// Returns [`inline_code`] for a chat that has no escape for the `<` that starts a mention.
fn code_literal(text: &str) -> String {
    inline_code(text).replace('<', "<\u{200b}")
}

/// Returns `text` on one line. Breaks up `=?`, which starts an encoded word (RFC 2047) that could hide a line break in a subject.
fn mail_literal(text: &str) -> String {
    one_line(text).replace("=?", "= ?")
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use drigs_core::model::{EndReason, JobId, Millis, Problem, ProblemKind, Timestamp};

    fn job(name: &str) -> JobSummary {
        let (user, queue) = ("ann".into(), "default".into());
        JobSummary { id: JobId(12), name: name.to_owned(), user, queue, tasks: 3 }
    }

    fn notification(event: NotificationEvent) -> Notification {
        Notification { at: Timestamp(1000), recipient: Some("ann@example.org".into()), event }
    }

    #[test]
    fn webhook_bodies() {
        let failure =
            FailureSummary { task: 2, reason: EndReason::Exit, exit_code: Some(3), signal: None };
        let events = [
            NotificationEvent::JobStarted { job: job("train") },
            NotificationEvent::JobFinished {
                job: job("train"),
                state: TaskState::Failed,
                completed: 2,
                failed: 1,
                cancelled: 0,
                first_failure: Some(failure),
            },
            NotificationEvent::TimeLimitNear {
                job: job("train"),
                task: 1,
                time_limit: Millis::from_hours(4),
                ends_at: Timestamp(9000),
            },
            NotificationEvent::WorkerLost { worker: "w1".into(), attempts: 2 },
            NotificationEvent::GpuQuarantined {
                worker: "w1".into(),
                gpu: 3,
                uuid: "GPU-3".into(),
                reason: "Xid 79".into(),
            },
            NotificationEvent::Problem {
                problem: Problem::new(ProblemKind::Backup, "<b> is full", "free space").on("w1"),
            },
        ];
        let mut bodies = String::new();
        for notification in events.map(notification) {
            bodies += &format!("{}\n", webhook("1000-7", &notification));
            let stored = serde_json::to_string(&notification).unwrap();
            assert_eq!(serde_json::from_str::<Notification>(&stored).unwrap(), notification);
        }
        expect![[r#"
            {"at":"1970-01-01T00:00:01.000Z","event":"job_started","id":"1000-7","job":{"id":12,"name":"train","queue":"default","tasks":3,"user":"ann"},"text":"Job 12 (`train`) of `ann` started"}
            {"at":"1970-01-01T00:00:01.000Z","cancelled":0,"completed":2,"event":"job_finished","failed":1,"first_failure":{"exit_code":3,"reason":"EXIT","signal":null,"task":2},"id":"1000-7","job":{"id":12,"name":"train","queue":"default","tasks":3,"user":"ann"},"state":"FAILED","text":"Job 12 (`train`) of `ann` failed\nTasks: 2 completed, 1 failed, 0 cancelled\nTask 12.2: EXIT (exit code 3)\nFor details, run: drigs explain 12.2"}
            {"at":"1970-01-01T00:00:01.000Z","ends_at":"1970-01-01T00:00:09.000Z","event":"time_limit_near","id":"1000-7","job":{"id":12,"name":"train","queue":"default","tasks":3,"user":"ann"},"task":1,"text":"Job 12 (`train`) of `ann` is near its time limit of 4h\nTask 12.1 reaches the limit at 1970-01-01T00:00:09.000Z","time_limit":"14400s"}
            {"at":"1970-01-01T00:00:01.000Z","attempts":2,"event":"worker_lost","id":"1000-7","text":"Worker `w1` is unreachable\nThe worker was running 2 tasks","worker":"w1"}
            {"at":"1970-01-01T00:00:01.000Z","event":"gpu_quarantined","gpu":3,"id":"1000-7","reason":"Xid 79","text":"GPU 3 of worker `w1` is quarantined\nReason: `Xid 79`\nUUID: `GPU-3`","uuid":"GPU-3","worker":"w1"}
            {"at":"1970-01-01T00:00:01.000Z","event":"problem","id":"1000-7","problem":{"cause":"<b> is full","controller":null,"kind":"backup","machine":"w1","remedy":"free space"},"text":"Machine `w1` has a problem\nCause: `&lt;b&gt; is full`\nRemedy: `free space`"}
        "#]].assert_eq(&bodies);
    }

    #[test]
    fn a_name_cannot_add_chat_markup() {
        for (name, escaped) in [
            ("<!channel> <@U1> &amp;", "`&lt;!channel&gt; &lt;@_U1&gt; &amp;amp;`"),
            ("<https://a.test|x> @here", "`&lt;https:_//a._test|x&gt; @_here`"),
            ("`*x*` [x](y)\r\n>z\u{2028}", "`'*x*' [x](y)  &gt;z `"),
        ] {
            let body =
                webhook("1", &notification(NotificationEvent::JobStarted { job: job(name) }));
            let text = body["text"].as_str().unwrap().replace('\u{200b}', "_");
            assert_eq!(text, format!("Job 12 ({escaped}) of `ann` started"));
        }
    }

    #[test]
    fn each_chat_gets_only_the_fields_that_it_accepts() {
        let started = notification(NotificationEvent::JobStarted { job: job("<users/all> {{x") });
        let bodies = WebhookFormat::ALL.map(|format| chat(format, &started).to_string());
        expect![[r#"
            {"allowed_mentions":{"parse":[]},"content":"Job 12 (`<_users/all> {{x`) of `ann` started"}
            {"text":"Job 12 (`<_users/all> {{x`) of `ann` started"}
            {"attachments":[{"content":{"body":[{"inlines":[{"text":"Job 12 (<users/all> {_{_x) of ann started","type":"TextRun"}],"type":"RichTextBlock"}],"type":"AdaptiveCard","version":"1.4"},"contentType":"application/vnd.microsoft.card.adaptive"}],"type":"message"}"#]]
        .assert_eq(&bodies.join("\n").replace('\u{200b}', "_"));
    }

    #[test]
    fn a_name_cannot_add_mail_headers() {
        let event =
            NotificationEvent::JobStarted { job: job("x\r\nBcc: e@a.test\r\n\r\n=?a?q?=0A?=") };
        let mail = mail("1000-7", "drigs@example.org", &notification(event)).unwrap();
        assert_eq!(mail.envelope().to().len(), 1);
        let text = String::from_utf8(mail.formatted()).unwrap().replace("\r\n", "\n");
        expect![[r#"
            From: drigs@example.org
            To: ann@example.org
            Subject: [DRIGS] Job 12 (x  Bcc: e@a.test    = ?a?q?=0A?=) of ann started
            Date: Thu, 01 Jan 1970 00:00:01 +0000
            Message-ID: <1000-7.drigs@example.org>
            Auto-Submitted: auto-generated
            MIME-Version: 1.0
            Content-Type: text/plain; charset=utf-8
            Content-Transfer-Encoding: 7bit

            Job 12 (x  Bcc: e@a.test    = ?a?q?=0A?=) of ann started

            Time: 1970-01-01T00:00:01.000Z"#]]
        .assert_eq(&text);
    }
}
