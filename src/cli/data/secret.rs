//! `drigs secret`: manages the values that `submit --secret` passes to jobs.

use clap::{Args, Subcommand};
use serde_json::json;

use crate::{Failure, Session, Table, data::secret_input};
use drigs_client::api::{SecretOwner, SecretValue, secret::check_name};
use drigs_core::model::{UserName, text::strip_bom};

#[derive(Args, Clone, Debug)]
pub struct SecretArgs {
    /// Manage this user's secrets instead of your own; for admins
    #[arg(short, long, global = true, value_name = "USER")]
    user: Option<String>,
    #[command(subcommand)]
    action: SecretAction,
}

#[derive(Clone, Debug, Subcommand)]
enum SecretAction {
    /// Create or replace a secret; reads the value from standard input
    #[command(alias = "create")]
    Set {
        /// Name of the environment variable that jobs get, such as HF_TOKEN
        name: String,
        /// Catches a value on the command line, which the parser's own error would print.
        #[arg(hide = true)]
        value: Vec<String>,
    },
    /// List the names of secrets; values are never shown
    List,
    /// Delete a secret; running jobs keep its value
    Delete {
        /// Secret name
        name: String,
    },
    /// Replace a lost or leaked encryption key, and delete the secrets of all users; for admins
    ResetKey {
        /// Confirm that all secrets are deleted
        #[arg(long)]
        force: bool,
    },
}

pub async fn run(args: SecretArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let owner = SecretOwner {
        explicit: args.user.is_some(),
        user: args.user.map_or_else(|| session.user.clone(), UserName::new),
    };
    let (name, done) = match args.action {
        SecretAction::Set { value, .. } if !value.is_empty() => {
            return Err(Failure::usage(
                "send the value on standard input, because other users can see command lines: drigs secret set NAME < FILE",
            ));
        }
        SecretAction::Set { name, .. } => {
            check_name(&name)?;
            session.api.set_secret(owner, name.clone(), read_value(&name)?).await?;
            (name, "set")
        }
        SecretAction::Delete { name } => {
            check_name(&name)?;
            let secrets = session.api.secrets(owner.clone(), session.consistency).await?;
            if secrets.iter().all(|secret| secret.name != name) {
                return Err(Failure::not_found(format!(
                    "no secret `{name}`; see `drigs secret list`"
                )));
            }
            session.api.delete_secret(owner, name.clone()).await?;
            (name, "deleted")
        }
        SecretAction::List => return list(owner, session).await,
        SecretAction::ResetKey { .. } if owner.explicit => {
            return Err(Failure::usage(
                "--user cannot be used with reset-key, which affects all users",
            ));
        }
        SecretAction::ResetKey { force } => return reset_key(force, session).await,
    };
    session.screen.note(format!("{done} secret {name}"));
    session.screen.report(&json!({ "secret": name, "done": done }))
}

/// Reads a secret from standard input. Strips the trailing newline, which `echo` or an editor adds, from a single-line value. A
/// multi-line value keeps it, because an SSH private key is invalid without it.
fn read_value(name: &str) -> Result<SecretValue, Failure> {
    let input = secret_input::read(&format!("Value of {name}"), 2 * SecretValue::MAX_LEN as u64)?;
    let text = strip_bom(&input);
    let end = text.iter().rposition(|byte| !b"\r\n".contains(byte)).map_or(0, |last| last + 1);
    let is_one_line = !text[..end].contains(&b'\n');
    let value = SecretValue(if is_one_line { &text[..end] } else { text }.to_vec());
    value.check()?;
    Ok(value)
}

async fn list(owner: SecretOwner, session: &mut Session<'_>) -> Result<(), Failure> {
    let secrets = session.api.secrets(owner, session.consistency).await?;
    session.screen.show(&secrets, |screen| {
        Table::new(&secrets)
            .column("~NAME", |secret| secret.name.as_str())
            .column("USER", |secret| secret.user.as_str())
            .column("UPDATED", |secret| screen.time(secret.updated_at))
            .draw(screen)
    })
}

async fn reset_key(force: bool, session: &mut Session<'_>) -> Result<(), Failure> {
    if !force {
        return Err(Failure::usage(
            "resetting the encryption key deletes the secrets of all users; pass --force to confirm",
        ));
    }
    session.api.reset_secret_key().await?;
    session.screen.note("deleted all secrets and created a new key; save a copy of secret-keys/ from a controller's data directory, and set any notification destinations again");
    session.screen.report(&json!({ "done": "reset" }))
}
