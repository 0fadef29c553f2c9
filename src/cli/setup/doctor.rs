//! `drigs doctor`: checks this machine's setup and prints a fix for each problem.

use std::path::PathBuf;

use clap::Args;

use crate::{Failure, Session, code};
use drigs_client::doctor::{Check, Scope, Status};
use drigs_core::model::counted;

#[derive(Args, Clone, Debug)]
pub struct DoctorArgs {
    /// Check only this machine, and do not contact the controllers
    #[arg(long)]
    local: bool,
    /// Test this machine's idle GPUs with small jobs for about a minute, and print a report without secrets
    #[arg(long, conflicts_with = "local")]
    self_test: bool,
    /// Image for the container job of --self-test, which needs `sh` and `perl`
    #[arg(long, default_value = "debian:stable-slim")]
    image: String,
    /// Name of this machine's worker [default: the host name]
    #[arg(long, env = "DRIGS_NAME")]
    name: Option<String>,
    /// Data directory of this machine's worker, which is read if no controllers are configured [default: drigs-data/worker or
    /// /var/lib/drigs/worker]
    #[arg(long, env = "DRIGS_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
}

pub async fn run(args: DoctorArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let scope = Scope {
        api: (!args.local).then_some(session.api),
        name: args.name,
        is_unconfigured: session.remote.is_some_and(|(_, connection)| connection.is_unconfigured()),
        data_dir: args.data_dir,
        self_test: args.self_test.then(|| session.user.clone()),
        image: args.image,
    };
    if args.self_test {
        session.screen.note("testing this machine's idle GPUs, which takes up to a minute");
    }
    let checks = session.doctor.run(scope).await;
    let count = |status| checks.iter().filter(|check| check.status == status).count();
    let (errors, warnings) = (count(Status::Error), count(Status::Warning));
    session.screen.show(&checks, |_| {
        let lines: String = checks.iter().map(text).collect();
        format!("{lines}\n{}, {}\n", counted(errors, "error"), counted(warnings, "warning"))
    })?;
    if errors == 0 { Ok(()) } else { Err(Failure::quiet(code::FAILED)) }
}

fn text(check: &Check) -> String {
    let status = match check.status {
        Status::Ok => "ok",
        Status::Skipped => "skipped",
        Status::Warning => "WARNING",
        Status::Error => "ERROR",
    };
    let fix = check.fix.as_ref().map(|fix| format!("{:21} fix: {fix}\n", ""));
    format!("{status:<8} {:<12} {}\n{}", check.name, check.message, fix.unwrap_or_default())
}
