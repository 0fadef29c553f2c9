//! `drigs jobs`: lists jobs.

use clap::Args;

use crate::job::lookup::JobArg;
use crate::{Cell, Failure, Screen, Session, Table, Watch, setup::whoami};
use drigs_client::api::{EndingView, JobFilter, JobPage, JobView, search};
use drigs_core::model::{JobId, Millis, StateSet, TaskState};

#[derive(Args, Clone, Debug)]
pub struct JobsArgs {
    /// Show only these jobs. A name selects your last job of that name
    #[arg(value_name = "ID")]
    ids: Vec<JobArg<JobId>>,
    /// Include finished jobs
    #[arg(short, long)]
    all: bool,
    /// Show jobs with a task in these states, comma-separated: waiting, running, failed, …
    #[arg(short, long = "state", value_name = "STATES", value_delimiter = ',')]
    states: Vec<StateSet>,
    /// Filter by user
    #[arg(short, long, value_name = "USER")]
    user: Option<String>,
    /// Show only your own jobs
    #[arg(long, conflicts_with = "user")]
    me: bool,
    /// Filter by queue
    #[arg(short = 'p', long, alias = "partition", value_name = "QUEUE")]
    queue: Option<String>,
    /// Show jobs whose name contains this text
    #[arg(long, value_name = "TEXT")]
    name: Option<String>,
    /// Show jobs, also finished ones, whose name, command, project or sweep has each of these words
    #[arg(long, value_name = "WORDS", allow_hyphen_values = true)]
    search: Option<String>,
    /// Also show the jobs that finished since a duration ago (1h), a time of day (09:00) or a date (2026-01-31)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Maximum number of jobs; the newest are shown
    #[arg(short = 'n', long, value_name = "N", default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    limit: u32,
    #[command(flatten)]
    watch: Watch,
}

pub async fn run(args: JobsArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let since = session.screen.past_time("--since", args.since.as_deref())?;
    let filter = JobFilter {
        ids: JobArg::resolve_all(&args.ids, session).await?,
        states: args.states.into_iter().flat_map(StateSet::iter).collect(),
        user: if args.me {
            Some(whoami::fetch(session).await?.job_owner.to_string())
        } else {
            args.user
        },
        queue: args.queue,
        name: args.name,
        finished: args.all || since.is_some() || args.search.is_some(),
        limit: args.limit,
        before: None,
        since,
    };
    let is_filtered = !filter.states.is_empty()
        || filter.user.is_some()
        || filter.queue.is_some()
        || filter.name.is_some()
        || args.search.is_some()
        || since.is_some();
    args.watch
        .run(session, async |session| {
            let text = args.search.as_deref();
            let page = search::jobs(session.api, filter.clone(), text, session.consistency).await?;
            session.screen.show(&page.jobs, |screen| match text {
                Some(_) if !screen.is_wide() => matches(&page.jobs, screen),
                Some(_) | None => table(&page.jobs, screen),
            })?;
            let is_cut = text.is_some() && page.jobs.len() < filter.limit as usize;
            note_omissions(&page, is_cut, session);
            if is_filtered { Ok(()) } else { check_all_found(&filter.ids, &page) }
        })
        .await
}

/// Fails if a job that was requested by ID does not exist.
fn check_all_found(ids: &[JobId], page: &JobPage) -> Result<(), Failure> {
    let is_shown = |id: &&JobId| page.jobs.iter().any(|job| job.job_id == **id);
    let unknown: Vec<String> =
        ids.iter().filter(|id| !is_shown(id)).map(JobId::to_string).collect();
    match unknown.is_empty() || page.next.is_some() {
        true => Ok(()),
        false => Err(Failure::not_found(format!(
            "no job {}; `drigs jobs -a` lists them",
            unknown.join(", ")
        ))),
    }
}

/// `is_cut` says that a search has stopped before it had enough matches.
fn note_omissions(page: &JobPage, is_cut: bool, session: &mut Session<'_>) {
    let Some(oldest) = page.next else { return };
    let shown = page.jobs.len();
    session.screen.note(match is_cut {
        true => {
            format!("(jobs before {oldest} were not read; narrow the list with --me or --name)")
        }
        false => format!("(showing the newest {shown} jobs; use -n to show more)"),
    });
}

/// Draws the table of a search, which has the command and the project.
fn matches(jobs: &[JobView], screen: &Screen<'_>) -> String {
    Table::new(jobs)
        .column(">ID", |job| job.job_id)
        .column("~NAME", |job| &job.name)
        .column("~USER", |job| &job.user)
        .column("STATE", |job| Cell::state(job.status))
        .column("SUBMITTED", |job| screen.time(job.submitted_at))
        .column("~PROJECT", |job| Cell::optional(job.project.as_ref()))
        .column("~COMMAND", |job| Cell::optional(job.command.as_ref()))
        .draw(screen)
}

pub fn table(jobs: &[JobView], screen: &Screen<'_>) -> String {
    Table::new(jobs)
        .column(">ID", |job| job.job_id)
        .column("~NAME", |job| &job.name)
        .column("~USER", |job| &job.user)
        .column("~QUEUE", |job| &job.queue)
        .column("STATE", |job| Cell::state(job.status))
        .column(">TASKS", tasks)
        .column(">GPUS", |job| job.gpus)
        .column(">TIME", |job| run_time(job, screen))
        .column("~REASON/WORKER", reason_or_worker)
        .when(jobs.iter().any(|job| job.has_unstored_snapshot))
        .column(
            "WARNING",
            |job| if job.has_unstored_snapshot { "no room for its snapshot" } else { "" },
        )
        .when(screen.is_wide())
        .column(">PRIORITY", |job| job.priority)
        .column(">NODES", |job| job.nodes)
        .column(">CPUS", |job| job.cpus)
        .column(">MEMORY", |job| Cell::optional(Some(job.memory).filter(|it| it.0 > 0)))
        .column(">LIMIT", |job| Cell::optional(job.time_limit_ms.map(Millis)))
        .column("SUBMITTED", |job| screen.time(job.submitted_at))
        .when(screen.is_wide() && jobs.iter().any(|job| job.command.is_some()))
        .column("~PROJECT", |job| Cell::optional(job.project.as_ref()))
        .column("~COMMAND", |job| Cell::optional(job.command.as_ref()))
        .draw(screen)
}

/// Formats an array's task counts as `finished/total`, followed by the number of failed tasks if there are any. Empty for other jobs.
fn tasks(job: &JobView) -> String {
    let it = &job.tasks;
    let finished = it.completed + it.failed + it.cancelled;
    let all = finished + it.pending + it.queued + it.scheduled + it.running + it.recovering;
    match (job.is_array, it.failed) {
        (false, _) => String::new(),
        (true, 0) => format!("{finished}/{all}"),
        (true, failed) => format!("{finished}/{all} ({failed} failed)"),
    }
}

/// Formats the job's run time so far. Empty while the job waits, including for a retry.
pub fn run_time(job: &JobView, screen: &Screen<'_>) -> String {
    let waits = match job.status {
        TaskState::Pending | TaskState::Queued | TaskState::Scheduled => true,
        TaskState::Recovering => job.workers.is_empty(),
        TaskState::Running | TaskState::Completed | TaskState::Failed | TaskState::Cancelled => {
            false
        }
    };
    job.started_at
        .filter(|_| !waits)
        .map(|started| screen.elapsed(started, job.completed_at).to_string())
        .unwrap_or_default()
}

pub fn reason_or_worker(job: &JobView) -> String {
    if let (true, Some(ended)) = (job.status.is_final(), &job.ended) {
        return outcome(ended);
    }
    match (job.reason_code(), job.workers.as_slice()) {
        (_, [first, second, third, rest @ ..]) if !rest.is_empty() => {
            format!("{first},{second},{third},+{}", rest.len())
        }
        (None, workers) | (Some(_), workers @ [_, ..]) => workers.join(","),
        (Some(reason), []) => reason.to_string(),
    }
}

/// Formats an outcome as `EXIT 3`, `SIGNAL 9` or a bare reason such as `TIMEOUT`.
pub fn outcome(ended: &EndingView) -> String {
    let number = match ended.reason.as_str() {
        "EXIT" => ended.exit_code,
        "SIGNAL" => ended.signal,
        _ => None,
    };
    let reason = &ended.reason;
    number.map_or_else(|| reason.clone(), |number| format!("{reason} {number}"))
}
