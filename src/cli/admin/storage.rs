//! `drigs storage`: shows and manages stored files, artifacts, checkpoints and logs.

use std::time::Duration;

use clap::{Args, Subcommand};
use serde_json::json;

use crate::job::lookup::{Among, JobArg};
use crate::{Failure, Session, Table, screen::table::Cell};
use drigs_client::api::{Consistency, blob::StorageStatus};
use drigs_core::model::{BlobKind, Bytes, JobId, Millis, RuleChange, Setting, UserName, counted};

#[derive(Args, Clone, Debug)]
pub struct StorageArgs {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Clone, Debug, Subcommand)]
enum Action {
    /// Show the space and health of each controller's storage (the default)
    #[command(alias = "list")]
    Status,
    /// Show each user's stored data and quota
    Usage,
    /// Show or change quotas, retention and the size limit of --files
    #[command(alias = "set")]
    Settings(SettingsArgs),
    /// Delete the stored data and output of finished jobs, and their directories on workers
    Delete {
        /// Job IDs or names
        #[arg(required = true, value_name = "JOB")]
        jobs: Vec<JobArg<JobId>>,
        /// Delete only one kind of stored data: files, artifacts, checkpoint or log
        #[arg(long, value_parser = kind)]
        kind: Option<BlobKind>,
    },
    /// Free the space of deleted data and restore missing copies now
    #[command(visible_alias = "gc")]
    Collect {
        /// Also delete unfinished uploads; those in progress have to start again
        #[arg(long)]
        discard_uploads: bool,
    },
}

#[derive(Args, Clone, Debug)]
struct SettingsArgs {
    /// Storage quota for each user, such as 50G, or `none`
    #[arg(long, value_name = "SIZE", value_parser = quota)]
    quota: Option<Quota>,
    /// Apply --quota to this user only; `none` then restores the default quota
    #[arg(long, value_name = "NAME", requires = "quota")]
    user: Option<String>,
    /// How long a finished job's data is kept, such as 30d
    #[arg(long, value_name = "TIME", value_parser = retention)]
    retention: Option<Millis>,
    /// Maximum size of a job's --files, such as 2G
    #[arg(long, value_name = "SIZE", value_parser = size)]
    max_files_size: Option<Bytes>,
    /// Do not ask before lowering --retention
    #[arg(short, long)]
    yes: bool,
}

#[derive(Clone, Copy, Debug)]
struct Quota(Option<Bytes>);

pub async fn run(args: StorageArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    match args.action.unwrap_or(Action::Status) {
        Action::Status => show_status(&session.api.blobs().status().await?, session),
        Action::Usage => {
            let usage = session.api.storage_usage(session.consistency).await?;
            session.screen.show(&usage, |screen| {
                Table::new(&usage)
                    .column("USER", |it| it.user.as_str())
                    .column("USED", |it| it.used)
                    .column("QUOTA", |it| Cell::optional(it.quota))
                    .draw(screen)
            })
        }
        Action::Settings(args) => settings(args, session).await,
        Action::Delete { jobs, kind } => {
            let jobs = JobArg::resolve_all_unique(&jobs, Among::All, session).await?;
            for job in &jobs {
                session.api.delete_blobs(*job, kind).await?;
                let what = kind.map_or("data", |kind| kind.as_str());
                session.screen.note(format!("deleted the stored {what} of job {job}"));
            }
            if kind == Some(BlobKind::Log) {
                session.screen.note("the last lines of output and the workers' copies remain; to delete them too, leave out --kind");
            }
            session.screen.report(&json!({ "deleted": jobs }))
        }
        Action::Collect { discard_uploads } => {
            let controllers = session.api.blobs().collect(discard_uploads).await?;
            show_status(&controllers, session)?;
            match controllers.iter().all(|it| it.error.is_none()) {
                true => Ok(()),
                false => Err(Failure::failed(
                    "garbage collection and repair did not finish on every controller",
                )),
            }
        }
    }
}

fn show_status(controllers: &[StorageStatus], session: &mut Session<'_>) -> Result<(), Failure> {
    let answered = |status: &StorageStatus| !status.location.is_empty();
    session.screen.show(&controllers, |screen| {
        Table::new(controllers)
            .column("CONTROLLER", |it| it.controller)
            .column("LOCATION", |it| Cell::optional(answered(it).then_some(&it.location)))
            .column("USED", |it| Cell::optional(answered(it).then_some(it.used_bytes)))
            .column("AVAILABLE", |it| Cell::optional(it.available_bytes))
            .column("CHUNKS", |it| Cell::optional(answered(it).then_some(it.chunks)))
            .column("MISSING", |it| Cell::optional(it.missing_chunks))
            .draw(screen)
    })?;
    for StorageStatus { controller, error, damaged_jobs, .. } in controllers {
        if let Some(error) = error {
            session.screen.note(format!("controller {controller}: {error}"));
        }
        if !damaged_jobs.is_empty() {
            let jobs = damaged_jobs.iter().map(JobId::to_string).collect::<Vec<_>>().join(" ");
            session.screen.note(format!(
                "controller {controller} lacks data of these jobs: {jobs}. If no other controller has a copy, delete the remaining data of each job with `drigs storage delete JOB`"
            ));
        }
    }
    let mut locations = controllers.iter().filter(|it| answered(it)).map(|it| &it.location);
    if locations.next().is_some_and(|first| locations.any(|other| other != first)) {
        session
            .screen
            .note("warning: the controllers disagree about --storage; use the same value on every controller");
    }
    Ok(())
}

async fn settings(args: SettingsArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let user = args.user.map(UserName::new);
    let changes = [
        args.quota.map(|Quota(quota)| Setting::StorageQuota { user, quota }),
        args.retention.map(Setting::Retention),
        args.max_files_size.map(Setting::MaxFilesSize),
    ];
    let changes = Vec::from_iter(changes.into_iter().flatten().map(RuleChange::Set));
    changes.iter().try_for_each(RuleChange::check).map_err(|it| Failure::usage(it.to_string()))?;
    if let Some(retention) = args.retention.filter(|_| !args.yes) {
        confirm_retention(retention, session).await?;
    }
    for change in changes {
        session.api.change_rules(change).await?;
    }
    let settings = session.api.rules(session.consistency).await?.settings;
    session.screen.show(&settings, |_| {
        let quota =
            settings.storage_quota.map_or(String::from("none"), |it| format!("{it} per user"));
        let exceptions: Vec<_> = settings
            .user_storage_quotas
            .iter()
            .map(|(user, quota)| format!("; {quota} for {user}"))
            .collect();
        format!(
            "Quota           {quota}{}\nRetention       {}\nMax files size  {}\n",
            exceptions.concat(),
            settings.retention,
            settings.max_files_size
        )
    })
}

/// If `retention` is lower than the current period, says what it deletes, and asks whether to go on.
async fn confirm_retention(retention: Millis, session: &mut Session<'_>) -> Result<(), Failure> {
    let current = session.api.rules(Consistency::Linearizable).await?.settings.retention;
    if retention >= current {
        return Ok(());
    }
    let amount = match session.api.preview_retention(Duration::from_millis(retention.0)).await? {
        (0, _) => String::from("No job's data is that old yet."),
        (jobs, size) => format!("That deletes {} of {} now.", Bytes(size), counted(jobs, "job")),
    };
    session.screen.note(format!(
        "The stored files, artifacts, checkpoints and logs of finished jobs will be kept for {retention} instead of {current}. {amount} Workers will also delete the output files of older jobs, which are stored nowhere else."
    ));
    session.screen.confirm("Continue?", false)
}

fn size(text: &str) -> Result<Bytes, &'static str> {
    Bytes::parse(text, Bytes::from_mib(1)).map_err(|_| "expected a size such as 512M or 50G")
}

fn quota(text: &str) -> Result<Quota, &'static str> {
    (text != "none").then(|| size(text)).transpose().map(Quota)
}

fn retention(text: &str) -> Result<Millis, String> {
    Millis::parse(text, Millis::from_hours(24)).map_err(|error| error.to_string())
}

fn kind(text: &str) -> Result<BlobKind, &'static str> {
    BlobKind::from_name(text)
        .ok_or("expected a kind of stored data: files, artifacts, checkpoint, log or output")
}
