//! `drigs grant` and `drigs revoke`: let other users read a job, and take that back.

use std::path::{Path, PathBuf};

use clap::Args;
use futures::{TryStreamExt as _, future::ready};
use serde_json::json;

use crate::job::lookup::{Among, JobArg};
use crate::{Failure, Session};
use drigs_client::api::JobDetail;
use drigs_client::blob::{self, StoredFiles, StoredFilter};
use drigs_core::model::{BlobKind, JobId, JobSpec, Readers, UserName, submit_context::SCRIPT};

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
or stores them. In a cluster without private jobs, every user sees scripts and the values of --env.";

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
    let detail = api.job(job, session.consistency).await?;
    if is_granting {
        let warnings = exposures(&detail, session).await?;
        session.screen.warn(warnings);
    }
    let view = detail.job;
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

/// Returns a warning for each way in which readers see more than [`GRANT_HELP`] suggests.
async fn exposures(detail: &JobDetail, session: &Session<'_>) -> Result<Vec<String>, Failure> {
    let (job, mut warnings) = (detail.job.job_id, Vec::new());
    if !session.api.rules(session.consistency).await?.settings.private_jobs {
        warnings.push(String::from(
            "every user of this cluster sees the job's script and the values of --env; an admin can change that with `drigs settings set --private-jobs true`",
        ));
    }
    let revoke = format!("and readers get them; if one has a key, run `drigs revoke {job}`");
    let (dirs, remote) = (stored_dirs(&detail.spec), detail.spec.remote());
    match submitted_file_in(&dirs, detail, session).await {
        Ok(found) => warnings.extend(
            found.map(|path| format!("the job stores submitted files, such as `{path}`, {revoke}")),
        ),
        Err(error) => {
            warnings.push(format!("cannot check whether the job stores submitted files: {error}"))
        }
    }
    let inputs = remote.inputs.iter().map(|it| (it.job, it.base_directory()));
    for (other, dir) in inputs.chain(remote.resume.iter().map(|it| (it.job, String::new()))) {
        if dirs.iter().any(|it| Path::new(dir.trim_start_matches("./")).starts_with(it)) {
            warnings
                .push(format!("the job stores the files that it got from job {other}, {revoke}"));
        }
    }
    Ok(warnings)
}

/// Returns the paths in the job's working directory that it stores whole, as artifacts or as its checkpoint.
fn stored_dirs(spec: &JobSpec) -> Vec<PathBuf> {
    let checkpoint =
        spec.checkpoint.iter().filter(|_| spec.remote().checkpoint_sync).flat_map(|it| &it.dir);
    let paths = spec.remote().artifacts.iter().chain(checkpoint);
    paths
        .filter_map(|it| blob::relative_path(Path::new(it.trim_end_matches(['*', '/']))).ok())
        .collect()
}

/// Returns a submitted file in one of `dirs`, other than the script.
async fn submitted_file_in(
    dirs: &[PathBuf],
    detail: &JobDetail,
    session: &Session<'_>,
) -> blob::Result<Option<String>> {
    let script = detail.spec.env.get(SCRIPT).and_then(|it| blob::relative_path(Path::new(it)).ok());
    let is_included =
        |path: &Path| Some(path) != script.as_deref() && dirs.iter().any(|it| path.starts_with(it));
    let (job, kind) = (detail.job.job_id, BlobKind::Files);
    let filter = StoredFilter { job, kind, task: None, attempt: None, node: None };
    let files =
        StoredFiles::find(session.api, filter, session.consistency).await?.list(PathBuf::new());
    let mut found =
        files.try_filter(|it| ready(it.size_bytes > 0 && is_included(Path::new(&it.path))));
    Ok(found.try_next().await?.map(|it| it.path))
}

fn describe(reader: &UserName) -> &str {
    if reader.as_str() == Readers::EVERYONE { "everyone" } else { reader.as_str() }
}
