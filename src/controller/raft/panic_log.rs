//! Logs the entry on which `apply` or the planner panics. Both are deterministic, so such a panic recurs on every controller, and
//! the operator needs the entry for the procedure in `docs/administration/runbooks.md`.
//!
//! Release builds abort without unwinding, so a panic hook does the logging.

use std::{cell::Cell, panic, sync::Once};

use bytes::Bytes;
use serde_json::Value;
use tracing::error;

use drigs_client::rpc::convert;
use drigs_core::state::{Command, State};

/// The code that is running.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stage {
    Apply,
    Plan,
}

/// A log entry's index and encoded commands.
#[derive(Clone, Debug)]
pub(super) struct Logged {
    pub index: u64,
    pub batch: Bytes,
}

/// Clears the thread's context when dropped.
#[derive(Debug)]
pub(super) struct Context(());

thread_local! {
    static CONTEXT: Cell<Option<(Stage, u64, Vec<Logged>)>> = const { Cell::new(None) };
}

/// The fields whose text is logged. All other text may be secret.
const PUBLIC: [&str; 10] =
    ["attempt", "backend", "by", "indices", "layout", "name", "queue", "status", "task", "user"];
/// The maps whose keys the user chooses, and the fields of secrets and tokens. Nothing in them is logged.
const PRIVATE: [&str; 8] =
    ["annotations", "ciphertext", "env", "hash", "labels", "sweep", "tail", "url"];

impl Context {
    /// Makes a panic of this thread log `index`, and the commands of `entries`.
    pub fn enter(stage: Stage, index: u64, entries: Vec<Logged>) -> Context {
        static HOOK: Once = Once::new();
        HOOK.call_once(|| {
            let previous = panic::take_hook();
            panic::set_hook(Box::new(move |panic| {
                previous(panic);
                CONTEXT.try_with(Cell::take).into_iter().flatten().for_each(log);
            }));
        });
        CONTEXT.set(Some((stage, index, entries)));
        Context(())
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        CONTEXT.set(None);
    }
}

/// Lets the tests of the runbook cause a panic, in debug builds only: with `DRIGS_PLANTED_PANIC=Apply` or `Plan`, that stage panics
/// while a job named `poison` waits.
pub(super) fn plant(stage: Stage, state: &State) {
    static PLANTED: std::sync::LazyLock<Option<String>> =
        std::sync::LazyLock::new(|| std::env::var("DRIGS_PLANTED_PANIC").ok());
    if cfg!(debug_assertions) && PLANTED.as_ref().is_some_and(|it| *it == format!("{stage:?}")) {
        let mut waiting = state.pending().filter_map(|id| state.jobs.get(&id));
        assert!(waiting.all(|job| job.spec.name != "poison"), "planted panic");
    }
}

fn log((stage, index, entries): (Stage, u64, Vec<Logged>)) {
    let runbook = "see `Every controller panics` in docs/administration/runbooks.md";
    match stage {
        Stage::Apply => error!(index, "panic while applying a log entry; {runbook}"),
        Stage::Plan => error!(index, "panic while planning after a log entry; {runbook}"),
    }
    for Logged { index, batch } in entries {
        for command in convert::decode_batch(&batch).iter().flat_map(|batch| &batch.commands) {
            error!(index, command = %describe(command), "command before the panic");
        }
    }
}

/// Formats a command as JSON, without secrets.
fn describe(command: &Command) -> String {
    let mut json = serde_json::to_value(command).unwrap_or_else(|_| Value::from("unprintable"));
    redact(&mut json, false);
    format!("{:.4000}", json.to_string())
}

/// Hides text unless it `is_public`, and removes empty fields.
fn redact(value: &mut Value, is_public: bool) {
    match value {
        Value::String(text) if !is_public => *text = format!("<{} bytes>", text.len()),
        Value::Array(items) => items.iter_mut().for_each(|item| redact(item, is_public)),
        Value::Object(fields) => fields.retain(|name, value| {
            redact(value, PUBLIC.contains(&name.as_str()));
            !value.is_null() && !PRIVATE.contains(&name.as_str())
        }),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::state::testing::parse_command;

    #[test]
    fn a_command_is_described_without_secrets() {
        let mut submit = parse_command("job train", &State::default());
        let Command::SubmitJob(job) = &mut submit else { unreachable!() };
        job.spec.command.push(String::from("--password=hunter2"));
        job.spec.env.extend(["name", "hunter2"].map(|name| (name.into(), "hunter2".into())));
        let text = describe(&submit);
        assert!(text.contains(r#""name":"train""#) && !text.contains("hunter2"), "{text}");
        let text = describe(&parse_command("secret put ann A k", &State::default()));
        assert!(text.contains("ChangeSecrets") && !text.contains("ciphertext"), "{text}");
    }
}
