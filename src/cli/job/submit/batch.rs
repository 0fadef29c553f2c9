//! Runs `drigs submit`. The jobs of a file with several YAML documents are sent in few calls.

use super::{
    Prepared, SubmitArgs, describe, dry_run::DryRun, prepare, report, send, wait_for,
    with_retry_hint,
};
use crate::{Failure, Format, Session, attach::services};
use drigs_client::api::{SubmitRequest, Submitted};
use drigs_client::spec::Span;
use drigs_core::model::JobSpec;

/// Maximum size of the jobs in one call, as JSON. A larger job is sent alone.
const MAX_CALL_BYTES: usize = JobSpec::MAX_SIZE / 2;

struct Job {
    prepared: Prepared,
    /// Where the job's document begins.
    place: Span,
    request: SubmitRequest,
    accepted: Option<Submitted>,
}

pub async fn run(args: SubmitArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let (mut jobs, warnings) = prepare(&args, session).await?;
    if jobs.len() > 1 {
        session.screen.warn(&warnings);
        return Box::pin(run_several(&args, jobs, session)).await;
    }
    let submitted = send(&args.send, jobs.remove(0).0, args.owner(), warnings, session).await?;
    report(&args.send, submitted, session).await
}

async fn run_several(
    args: &SubmitArgs,
    documents: Vec<(Prepared, Span)>,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    let (key, mut jobs) = (args.send.key(), Vec::new());
    for (index, (mut prepared, place)) in documents.into_iter().enumerate() {
        // The first job keeps its key when a file with one document gains more.
        let own_key = if index == 0 { key.clone() } else { format!("{key}/{index}") };
        let mut request = args.send.request(&prepared.spec, args.owner(), &own_key, session);
        prepared.attach(&mut request, session).await?;
        jobs.push(Job { prepared, place, request, accepted: None });
    }
    let sent = send_all(&mut jobs, &key, session).await;
    print(args, &jobs, session).await?;
    if let Some(first) = sent? {
        let (rejected, all) = (jobs.iter().filter(|it| it.accepted.is_none()).count(), jobs.len());
        let wait = if args.send.wait { "; not waiting for the others" } else { "" };
        let message = format!("the cluster rejected {rejected} of the {all} jobs{wait}");
        return Err(Failure { message, ..first });
    }
    let ids = Vec::from_iter(jobs.iter().filter_map(|it| it.accepted.as_ref()?.job_id));
    if args.send.wait && !ids.is_empty() { wait_for(&ids, session).await } else { Ok(()) }
}

/// Submits the jobs in order. Prints each rejection, and returns the first.
async fn send_all(
    mut jobs: &mut [Job],
    key: &str,
    session: &mut Session<'_>,
) -> Result<Option<Failure>, Failure> {
    let mut first_rejection = None;
    while !jobs.is_empty() {
        let call;
        (call, jobs) = jobs.split_at_mut(call_len(jobs));
        let answers = match &*call {
            [job] => Ok(vec![session.api.submit(job.request.clone()).await]),
            _ => session.api.submit_batch(call.iter().map(|it| it.request.clone()).collect()).await,
        };
        let answers = answers.map_err(|error| with_retry_hint(error, key))?;
        for (job, answer) in call.iter_mut().zip(answers) {
            match job.prepared.repeat_if_needed(answer, &mut job.request, session).await? {
                Ok(mut submitted) => {
                    submitted.warnings.extend(job.prepared.launcher_warning());
                    job.accepted = Some(submitted);
                }
                Err(error) => {
                    let failure = with_retry_hint(error, key);
                    session.screen.note(format!("drigs: {}: {}", job.place, failure.message));
                    first_rejection.get_or_insert(failure);
                }
            }
        }
    }
    Ok(first_rejection)
}

/// Returns how many of the first jobs fit into one call.
fn call_len(jobs: &[Job]) -> usize {
    let mut bytes = 0;
    let fitting = jobs.iter().take(SubmitRequest::MAX_BATCH).take_while(|job| {
        let spec = &job.request.spec;
        bytes += serde_json::to_vec(spec).map_or(MAX_CALL_BYTES, |json| json.len());
        spec.files.is_none() && bytes < MAX_CALL_BYTES
    });
    fitting.count().max(1)
}

async fn print(args: &SubmitArgs, jobs: &[Job], session: &mut Session<'_>) -> Result<(), Failure> {
    let accepted = Vec::from_iter(jobs.iter().filter_map(|it| Some((it, it.accepted.as_ref()?))));
    for (job, submitted) in &accepted {
        for warning in &submitted.warnings {
            session.screen.note(format!("drigs: warning: {}: {warning}", job.place));
        }
        if let Some(id) = submitted.job_id.filter(|_| job.request.spec.remote().service.is_some()) {
            services::print_urls(session, id).await;
        }
    }
    if args.send.dry_run {
        let is_csv = session.screen.format == Format::Csv;
        let dry_runs = Vec::from_iter(accepted.iter().map(|(job, submitted)| {
            let files = job.prepared.selection().filter(|_| !is_csv);
            DryRun::new(&job.request.spec, submitted).with_files(files)
        }));
        let text = || Vec::from_iter(dry_runs.iter().map(DryRun::text)).join("\n");
        return session.screen.show(&dry_runs, |_| text());
    }
    let all = Vec::from_iter(accepted.iter().map(|(_, submitted)| *submitted));
    let with_ids = all.iter().filter_map(|it| Some((it.job_id?, *it)));
    match args.send.parsable {
        true => session.screen.print(&String::from_iter(with_ids.map(|(id, _)| format!("{id}\n")))),
        false => session.screen.show(&all, |_| with_ids.map(|(id, it)| describe(id, it)).collect()),
    }
}
