//! `drigs grant` and `drigs revoke`: let other users read a job, and take that back.

use clap::Args;
use serde_json::json;

use crate::job::lookup::{Among, JobArg};
use crate::{Failure, Session};
use drigs_core::model::{JobId, Readers, UserName};

#[derive(Args, Clone, Debug)]
pub struct ReadersArgs {
    /// One of your jobs, by ID or name
    #[arg(value_name = "JOB")]
    job: JobArg<JobId>,
    /// Names of users
    #[arg(value_name = "USER")]
    users: Vec<String>,
    /// All users of the cluster
    #[arg(long)]
    everyone: bool,
}

pub const GRANT_HELP: &str = "\
Examples:
  drigs grant 12 bob
  drigs grant 12 --everyone
  drigs grant 12                 shows who can read the job

A reader sees the job's command, output and results, downloads its artifacts and checkpoints, and can use it
as an --input. Its variables, secrets, script and submitted files stay private, unless the job itself prints
or copies them. In a cluster without private jobs, every user sees scripts and the values of --env.";

pub const REVOKE_HELP: &str = "\
Examples:
  drigs revoke 12 bob
  drigs revoke 12                revokes the access of all readers";

pub async fn run(args: ReadersArgs, allow: bool, session: &mut Session<'_>) -> Result<(), Failure> {
    let (api, job) = (session.api, args.job.resolve_unique(Among::All, session).await?);
    let everyone = args.everyone.then(|| Readers::EVERYONE.to_owned());
    let mut names = Vec::from_iter(args.users.into_iter().chain(everyone).map(UserName::new));
    if !allow {
        let readers = api.job(job, session.consistency).await?.job.readers;
        if let Some(name) = names.iter().find(|it| !readers.contains(it)) {
            return Err(Failure::not_found(format!(
                "job {job} has no grant for {}; `drigs grant {job}` shows its readers, and `drigs revoke {job}` removes them all",
                describe(name)
            )));
        }
        names = if names.is_empty() { readers } else { names };
    }
    let is_granting = allow && !names.is_empty();
    for name in names {
        api.set_reader(job, name, allow).await?;
    }
    let view = api.job(job, session.consistency).await?.job;
    if is_granting && !api.rules(session.consistency).await?.settings.private_jobs {
        session.screen.warn([
            "every user of this cluster sees the job's script and the values of --env; an admin can change that with `drigs settings set --private-jobs true`",
        ]);
    }
    session.screen.show(&json!({"job_id": job, "readers": view.readers}), |_| match Vec::from_iter(
        view.readers.iter().map(describe),
    )
    .join(", ")
    {
        _ if view.command.is_none() => format!("job {job} is private\n"),
        names if names.is_empty() => format!("job {job} has no readers\n"),
        names => format!("job {job} can be read by {names}\n"),
    })
}

fn describe(reader: &UserName) -> &str {
    if reader.as_str() == Readers::EVERYONE { "everyone" } else { reader.as_str() }
}
