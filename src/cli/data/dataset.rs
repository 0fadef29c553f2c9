//! `drigs dataset`: manages the datasets that `submit --dataset` gives to jobs.

mod download;

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, Subcommand};
use serde_json::json;

use crate::data::artifacts::input_warning;
use crate::job::lookup::JobArg;
use crate::{Failure, Session, Table, screen::progress, setup::whoami};
use drigs_client::api::{
    SecretOwner,
    blob::{Scope, is_incomplete},
    datasets::{self, foreign_job},
    new_key,
};
use drigs_client::blob::{self, Limits, Progress, Sink, WalkOptions, Walked, Walker};
use drigs_client::spec;
use drigs_core::model::{
    Bytes, DatasetRef, DatasetSource, NewDataset, TaskState, TreeRef, UserName,
};

#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub struct DatasetArgs {
    /// Manage this user's datasets instead of your own; for admins
    #[arg(short, long, global = true, value_name = "USER")]
    user: Option<String>,
    #[command(subcommand)]
    action: DatasetAction,
}

const EXAMPLES: &str = "\
Examples:
  drigs dataset create labels ./labels
  drigs dataset create tokens --from-job 12:out --shared
  drigs dataset create corpus --command 'curl -fL https://example.org/corpus.tar | tar x'
  drigs dataset create imagenet --worker-path /data/imagenet
  drigs dataset download ann/labels@2 ./labels
  drigs run --project --dataset labels=data -- python train.py";

#[derive(Clone, Debug, Subcommand)]
enum DatasetAction {
    /// Create a dataset, or its next version
    #[command(alias = "set")]
    Create(CreateArgs),
    /// List your datasets, and those that others have shared
    List,
    /// Copy a stored dataset to this machine
    #[command(alias = "get")]
    Download {
        /// The dataset; without a version, the newest
        #[arg(value_name = "[USER/]NAME[@VERSION]")]
        dataset: DatasetRef,
        /// Directory for its contents, in which files of the same names are replaced [default: ./NAME]
        dir: Option<PathBuf>,
    },
    /// Delete one version of a dataset, or all
    Delete {
        /// The dataset; without a version, all of its versions
        #[arg(value_name = "NAME[@VERSION]")]
        dataset: DatasetRef,
    },
}

#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("source").required(true))]
struct CreateArgs {
    /// Up to 63 lowercase letters, digits, `-` and `_`
    name: String,
    /// A directory or file on this machine, to upload whole
    #[arg(group = "source")]
    path: Option<PathBuf>,
    /// Use the artifacts of one of your jobs, or its output files if it has none
    #[arg(long, group = "source", value_name = "JOB[.TASK][:PATH]", value_parser = job_and_path)]
    from_job: Option<(JobArg, String)>,
    /// Shell command that fills the empty directory, once on each worker that needs it
    #[arg(long, group = "source")]
    command: Option<String>,
    /// A directory that workers already have
    #[arg(long, group = "source", value_name = "DIR")]
    worker_path: Option<String>,
    /// Let all users of the cluster use this version, as USER/NAME
    #[arg(long)]
    shared: bool,
}

/// Splits `JOB[.TASK][:PATH]` into the job and the rest.
fn job_and_path(text: &str) -> Result<(JobArg, String), String> {
    let (job, rest) = text.split_at(text.find([':', '=']).unwrap_or(text.len()));
    Ok((job.parse::<JobArg>().map_err(|error| error.to_string())?, rest.to_owned()))
}

pub async fn run(args: DatasetArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let owner = SecretOwner {
        explicit: args.user.is_some(),
        user: args.user.map_or_else(|| session.user.clone(), UserName::new),
    };
    match args.action {
        DatasetAction::Create(args) => create(args, owner, session).await,
        DatasetAction::List => list(owner, session).await,
        DatasetAction::Download { dataset, dir } => {
            Box::pin(download::run(dataset, dir, owner, session)).await
        }
        DatasetAction::Delete { dataset } => delete(dataset, owner, session).await,
    }
}

async fn create(
    CreateArgs { name, path, from_job, command, worker_path, shared }: CreateArgs,
    owner: SecretOwner,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    // The name is checked before a long upload.
    let source = DatasetSource::Command(command.unwrap_or_else(|| String::from("true")));
    let mut new = NewDataset { name, source, shared, key: new_key(), contents: String::new() };
    new.check().map_err(|error| Failure::usage(error.message))?;
    let mut source_job = None;
    if let Some(path) = path {
        let tree = Box::pin(upload(&path, &owner.user, session)).await?;
        new.source = DatasetSource::Stored { tree, path: String::new() };
    } else if let Some((job, rest)) = from_job {
        let target = job.resolve(session).await?;
        let input = spec::input(&format!("{target}{rest}")).map_err(Failure::usage)?;
        let warning = input_warning(&input, session).await;
        session.screen.warn(warning);
        new.source =
            datasets::from_job(session.api, &input, &mut |it| session.screen.note(it)).await?;
        source_job = Some(input.job);
        let state = session.api.explain(target, session.consistency).await.map(|it| it.state);
        if let Ok(state) = state
            && state != TaskState::Completed
        {
            session.screen.note(format!(
                "drigs: warning: job {target} is {state}, so its artifacts may be incomplete"
            ));
        }
    } else if let Some(dir) = worker_path {
        // On a machine that has the directory, its creator means that one.
        let is_shared = crate::context::platform::Platform::current()?
            == crate::context::platform::Platform::Linux;
        let contents = (is_shared && dir.starts_with('/'))
            .then(|| drigs_client::dataset_contents::Contents::read(dir.as_ref(), None));
        new.contents = contents.and_then(Result::ok).map(|it| it.encode()).unwrap_or_default();
        new.source = DatasetSource::Path(dir);
    }
    let created = session.api.create_dataset(owner.clone(), new).await;
    if let Some(job) = source_job.filter(|_| created.as_ref().is_err_and(is_incomplete)) {
        let user =
            if owner.explicit { owner.user } else { whoami::fetch(session).await?.job_owner };
        foreign_job(session.api, job, &user).await.map_or(Ok(()), Err)?;
    }
    let created = created?;
    session.screen.show(&created, |_| format!("created dataset {}\n", created.id))
}

/// Uploads everything at and below `path`. No ignore file applies, because data is usually ignored.
async fn upload(
    path: &Path,
    owner: &UserName,
    session: &mut Session<'_>,
) -> Result<TreeRef, Failure> {
    let unreadable = |error| Failure::usage(format!("cannot read `{}`: {error}", path.display()));
    let real = path.canonicalize().map_err(unreadable)?;
    let quota = session.api.rules(session.consistency).await?.settings.quota_of(owner);
    let most = Bytes(Limits::default().size);
    let (limit, name, remedy) = match quota.filter(|quota| *quota < most) {
        Some(quota) => (quota, "storage quota", "ask an admin to raise the quota"),
        None => (most, "upload limit", "split it"),
    };
    let mut size = 0;
    for entry in drigs_client::walk_dir(&real) {
        let (_, metadata) = entry.map_err(unreadable)?;
        size += if metadata.is_dir() { 0 } else { metadata.len() };
        if size > limit.0 {
            return Err(Failure::usage(format!(
                "`{}` is larger than the {name} of {limit}, and every controller stores a copy; use --command or --worker-path, or {remedy}",
                path.display()
            )));
        }
    }
    let store = session.api.blobs().chunks(Scope::User(Some(owner.clone())));
    let counts = Progress::default();
    let uploading = blob::upload(&store, &counts, move |sink| read(&real, limit, sink));
    let (screen, total) = (&mut session.screen, Some(size));
    let (summary, walked) =
        progress::show(screen, "uploading", total, &|| counts.done(), uploading).await?;
    screen.warn(&walked.skipped);
    Ok(summary.tree())
}

fn read(path: &Path, limit: Bytes, sink: &mut dyn Sink) -> blob::Result<Walked> {
    let options = WalkOptions { limits: Limits::with_size(limit.0), require_unchanged: true };
    let mut walker = Walker::new(options, sink);
    match path.parent().zip(path.file_name()).filter(|_| !path.is_dir()) {
        Some((parent, name)) => {
            walker.visit(&blob::open_dir(parent)?, name.as_ref(), name.as_ref())?
        }
        None => walker.visit(&blob::open_dir(path)?, Path::new("."), Path::new(""))?,
    }
    let walked = walker.finish();
    walked.check().map(|()| walked)
}

async fn list(owner: SecretOwner, session: &mut Session<'_>) -> Result<(), Failure> {
    let datasets = session.api.datasets(owner, session.consistency).await?;
    session.screen.show(&datasets, |screen| {
        Table::new(&datasets)
            .column("NAME", |it| it.id.name.as_str())
            .column(">VERSION", |it| it.id.version)
            .column("OWNER", |it| it.id.owner.as_str())
            .column("SHARED", |it| if it.shared { "yes" } else { "no" })
            .column("CREATED", |it| screen.time(it.created_at))
            .column("~SOURCE", |it| &it.source)
            .draw(screen)
    })
}

async fn delete(
    dataset: DatasetRef,
    mut owner: SecretOwner,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    if let Some(user) = dataset.owner.clone() {
        owner = SecretOwner { user, explicit: true };
    }
    let selected = async || {
        let mut all = session.api.datasets(owner.clone(), session.consistency).await?;
        all.retain(|it| it.id.name == dataset.name);
        Result::<_, Failure>::Ok(all.len())
    };
    let before = selected().await?;
    session.api.delete_dataset(owner.clone(), dataset.name.clone(), dataset.version).await?;
    if selected().await? >= before {
        return Err(Failure::not_found(format!(
            "you have no dataset `{dataset}`; see `drigs dataset list`"
        )));
    }
    session.screen.note(format!("deleted dataset {dataset}"));
    session.screen.report(&json!({ "dataset": dataset, "done": "deleted" }))
}
