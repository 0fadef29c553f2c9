//! `drigs update`: changes the settings of unfinished jobs, and adds artifacts or a source of results to any job.

use clap::Args;

use crate::job::lookup::{self, Among, JobArg};
use crate::job::submit::check_gpus;
use crate::{Failure, Session, job::job_actions};
use drigs_client::api::{JobAction, TargetRef, UpdateRequest, new_key};
use drigs_client::api::{datasets::store_output, output_files::StoreRequest};
use drigs_client::spec::{SubmitContext, Syntax, UpdateDraft, names};
use drigs_core::model::{JobId, JobUpdate, is_default};

#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES)]
pub struct UpdateArgs {
    /// Job IDs or names
    #[arg(value_name = "ID", required = true)]
    ids: Vec<JobArg<JobId>>,
    #[command(flatten)]
    settings: UpdateDraft,
}

const EXAMPLES: &str = "\
Examples:
  drigs update 12 --time 8h
  drigs update 12 13 --queue night --gpus 2
  drigs update 12 --artifacts out
  drigs update 12 --results out/progress.csv
  drigs update 12 --resumable
  drigs update 12 --dependency none --max-running 4";

pub async fn run(mut args: UpdateArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    session.screen.warn(args.settings.warnings());
    let gpus = args.settings.gpus.as_deref().xor(args.settings.gpus_per_node.as_deref());
    check_gpus(gpus.filter(|it| !it.is_empty() && *it != "any"), session.api).await?;
    let UpdateDraft { artifacts, results, results_patterns, .. } = &args.settings;
    let fits_finished = !artifacts.is_empty() || results.is_some() || !results_patterns.is_empty();
    let among = if fits_finished { Among::All } else { Among::Unfinished };
    let ids = JobArg::resolve_all_unique(&args.ids, among, session).await?;
    if let Some(text) = args.settings.dependencies.take() {
        let replace = |ids: names::Ids<'_>| names::replace("--dependency", &text, ids);
        args.settings.dependencies = lookup::with_ids(session, replace).await?;
    }
    let screen = &session.screen;
    let context =
        SubmitContext { now: screen.now(), time_zone: screen.time_zone.clone(), directory: None };
    let update = args.settings.finish(&context, Syntax::Flags)?;
    if is_default(&update) {
        return Err(Failure::usage(
            "update: give a new setting, such as --time 4h or --priority 10; see `drigs help update`",
        ));
    }
    let targets = ids.into_iter().map(TargetRef::Job).collect();
    // A change of the priority alone has its own action and event.
    if let Some(priority) = update.priority
        && update == (JobUpdate { priority: Some(priority), ..JobUpdate::default() })
    {
        return job_actions::apply_to_all(
            "updated",
            targets,
            JobAction::SetPriority(priority),
            session,
        )
        .await;
    }
    let requests = targets.into_iter().map(|target| (target, ())).collect();
    let send = async |target: TargetRef, (), session: &mut Session<'_>| {
        let (job, paths, by) = (target.job(), update.artifacts.clone(), session.user.clone());
        let request = UpdateRequest { job, update: update.clone(), by, key: new_key() };
        let has_only_artifacts =
            update == JobUpdate { artifacts: paths.clone(), ..JobUpdate::default() };
        let mut warnings = match session.api.update_job(request).await {
            Err(_)
                if has_only_artifacts
                    && session.api.job(job, session.consistency).await?.job.status.is_final() =>
            {
                Vec::new()
            }
            updated => updated?.warnings,
        };
        if !paths.is_empty() {
            let request = StoreRequest { job, task: None, paths, as_artifacts: true };
            warnings.extend(
                store_output(session.api, request, &mut |it| session.screen.note(it)).await?,
            );
        }
        for warning in warnings {
            session.screen.note(format!("drigs: warning: job {target}: {warning}"));
        }
        Ok(target.to_string())
    };
    job_actions::send_all("updated", requests, send, session).await
}
