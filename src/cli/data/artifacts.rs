//! `drigs artifacts`: lists the files that a job has stored.

use std::path::PathBuf;

use clap::Args;
use futures::{StreamExt as _, TryStreamExt as _};

use super::output_files;
use crate::job::lookup::JobArg;
use crate::screen::table::{Cell, Table};
use crate::{Failure, Screen, Session};
use drigs_client::api::TargetRef;
use drigs_client::blob::{self, Artifact, StoredFiles, StoredFilter};
use drigs_core::model::{BlobKind, Bytes, Input};

#[derive(Args, Clone, Debug)]
pub struct ArtifactsArgs {
    /// Job ID, task ID or name, such as 12, 12.3 or train [default: your last job]
    #[arg(value_name = "JOB")]
    target: Option<JobArg>,
    /// List only this file or directory
    path: Option<PathBuf>,
    /// Maximum number of entries to list
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// List the files that the job has written in its working directory, and say where they are kept and until when
    #[arg(long, conflicts_with = "checkpoint")]
    output_files: bool,
    #[command(flatten)]
    stored: StoredArgs,
}

#[derive(Args, Clone, Copy, Debug, Default)]
pub struct StoredArgs {
    /// Read the synced checkpoint instead of the artifacts
    #[arg(long)]
    pub checkpoint: bool,
    /// Read the files of this attempt [default: the latest]
    #[arg(long, value_name = "N")]
    pub attempt: Option<u32>,
    /// Read only this node of a multi-node job, counted from 0 [default: all]
    #[arg(long, value_name = "N")]
    pub node: Option<u32>,
}

impl StoredArgs {
    pub async fn find(self, target: TargetRef, session: &Session<'_>) -> blob::Result<StoredFiles> {
        StoredFiles::find(session.api, self.filter(target), session.consistency).await
    }

    pub fn filter(self, target: TargetRef) -> StoredFilter {
        let StoredArgs { checkpoint, attempt, node } = self;
        let kind = if checkpoint { BlobKind::Checkpoint } else { BlobKind::Artifacts };
        StoredFilter { job: target.job(), kind, task: target.index(), attempt, node }
    }
}

/// Returns [`StoredFiles::earlier_attempts`] for the artifacts that `input` selects, as far as they are stored now.
pub async fn input_warning(input: &Input, session: &Session<'_>) -> Option<String> {
    let target = TargetRef::new(input.job, input.task);
    let stored = StoredArgs::default().find(target, session).await.ok()?;
    stored.earlier_attempts(session.api, session.consistency).await
}

pub async fn run(args: ArtifactsArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let target = args.target.unwrap_or_default().resolve(session).await?;
    let mut path = blob::relative_path(&args.path.unwrap_or_default())?;
    if args.output_files {
        let StoredArgs { attempt, node, .. } = args.stored;
        return output_files::list(target, (attempt, node), &path, args.limit, session).await;
    }
    let stored = args.stored.find(target, session).await?;
    let warning = stored.earlier_attempts(session.api, session.consistency).await;
    session.screen.warn(warning);
    if !path.as_os_str().is_empty() {
        path = stored.select(&path).await?.1.path;
    } else if let Err(explanation) = stored.require_any() {
        if args.stored.checkpoint {
            session.screen.note(explanation);
        } else if will_store_artifacts(target, session).await {
            session.screen.note(format!(
                "job {target} has stored no artifacts so far; a task uploads them when it ends. Until then, see `drigs artifacts --output-files {target}`"
            ));
        } else {
            session.screen.note(explanation);
            output_files::print_hint(target, session).await;
        }
    }
    let limit = args.limit as usize;
    let mut artifacts: Vec<Artifact> = stored.list(path).take(limit + 1).try_collect().await?;
    let has_more = artifacts.len() > limit;
    artifacts.truncate(limit);
    session.screen.show(&artifacts, |screen| table(&artifacts, stored.is_array, screen))?;
    if has_more {
        session.screen.note(format!("showing the first {limit} entries; raise --limit for more"));
    }
    Ok(())
}

async fn will_store_artifacts(target: TargetRef, session: &Session<'_>) -> bool {
    let detail = session.api.job(target.job(), session.consistency).await;
    detail.is_ok_and(|it| !it.job.status.is_final() && !it.spec.remote().artifacts.is_empty())
}

fn table(artifacts: &[Artifact], is_array: bool, screen: &Screen<'_>) -> String {
    Table::new(artifacts)
        .when(is_array || screen.is_wide())
        .column("TASK", |it| it.task.to_string())
        .when(screen.is_wide())
        .column("ATTEMPT", |it| it.attempt.to_string())
        .when(screen.is_wide() || artifacts.iter().any(|it| it.node > 0))
        .column("NODE", |it| it.node.to_string())
        .when(true)
        .column("SIZE", |it| Cell::optional((it.kind == "file").then_some(Bytes(it.size_bytes))))
        .column("PATH", |it| match &it.link_target {
            Some(target) => format!("{} -> {target}", it.path),
            None if it.kind == "directory" => format!("{}/", it.path),
            None => it.path.clone(),
        })
        .draw(screen)
}
