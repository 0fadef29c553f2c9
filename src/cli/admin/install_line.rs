//! The *install line*: a shell command for a Linux machine without DRIGS. It downloads the cluster's program from a controller,
//! checks its hash, and joins or logs in.

use serde_json::Value;

use crate::{Failure, Session, screen::Format};
use drigs_client::api::{ApiError, ErrorKind, machines::ProgramDownload};
use drigs_client::rpc::machines::MachineClient;

#[derive(Clone, Copy)]
pub enum Action {
    Join,
    Login,
}

/// What a new machine or user needs to connect.
pub struct Invitation<'a> {
    pub action: Action,
    pub controllers: &'a [String],
    pub join_string: &'a str,
}

const SCRIPT: &str = include_str!("install_line.sh");

/// Prints a command's `result` with the install line. In a table, stdout has only the `short` line, because scripts run it.
pub async fn show(
    invitation: Invitation<'_>,
    short: &str,
    mut result: Value,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let download = match describe(&MachineClient::new(session.client()?.dialer())).await {
        Ok(download) => Some(download),
        // Only the controllers of `drigs init` and `drigs join` keep a program.
        Err(error) if error.kind == ErrorKind::NotFound => None,
        Err(error) => {
            session.screen.note(format!("note: no line for machines without DRIGS: {error}"));
            None
        }
    };
    let line = download.map(|it| compose(&invitation, &it)).transpose()?;
    match (session.screen.format, line) {
        (Format::Table | Format::Wide, Some(line)) => {
            if !session
                .screen
                .confide(format!("\nOn Linux without DRIGS:\n{line}\n\nWith DRIGS installed:"))
            {
                session.screen.note(
                    "note: with -o json, the field `install` has a line for Linux without DRIGS",
                );
            }
        }
        (Format::Json | Format::Yaml, line) => result["install"] = line.into(),
        (Format::Table | Format::Wide, None) | (Format::Csv, _) => {}
    }
    session.screen.show(&result, |_| format!("{short}\n"))
}

/// Returns the answer of the first controller that is available.
async fn describe(client: &MachineClient) -> Result<ProgramDownload, ApiError> {
    let mut failure = ApiError::new(ErrorKind::Unavailable, "no controller is known");
    for address in client.dialer.addresses() {
        match client.describe_program(address, &()).await {
            Err(error) if error.kind == ErrorKind::Unavailable => failure = error,
            answer => return answer,
        }
    }
    Err(failure)
}

/// The join string goes through `echo`, which is built into shells, so it is neither in the process list nor in the log of `sudo`.
fn compose(invitation: &Invitation<'_>, download: &ProgramDownload) -> Result<String, Failure> {
    let (sudo, command) = match invitation.action {
        Action::Join => ("sudo ", "join"),
        Action::Login => ("", "login"),
    };
    let arguments = [
        &format!("Linux {}", download.architecture),
        &download.sha256,
        &download.size.to_string(),
        &download.path,
        &invitation.controllers.join(" "),
    ];
    let arguments = shlex::try_join(arguments.map(String::as_str))
        .map_err(|error| Failure::failed(format!("cannot write the install line: {error}")))?;
    let (script, secret) = (script(), invitation.join_string);
    Ok(format!("echo {secret} | {sudo}sh -c '{script}' sh {arguments} {command} -"))
}

fn script() -> String {
    let lines = SCRIPT.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    lines.collect::<Vec<_>>().join(" ")
}
