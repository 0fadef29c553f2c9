//! `sacct`: lists finished and unfinished jobs with their outcome and usage.

use std::collections::BTreeMap;

use clap::Parser;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::args::{self, CommonArgs, plain_error};
use super::format::{Field, Format};
use super::job_fields::{ACCOUNTING, accounted_state};
use super::jobs::{self, Query, Row};
use super::state::JobState;
use super::units::{Unit, ZONE, parse_time};
use crate::Failure;
use crate::slurm::context::{Context, now, print, variable};
use drigs_client::api::metrics::{MAX_ATTEMPTS, MetricsFilter};
use drigs_client::api::{Api as _, ApiError, Consistency};
use drigs_core::model::{AttemptId, Collect as _, TaskId, Timestamp, UsageTotal};

const DEFAULT_FORMAT: &str = "JobID,JobName,Partition,Account,AllocCPUS,State,ExitCode";
const BRIEF_FORMAT: &str = "JobID,State,ExitCode";
const LONG_FORMAT: &str = "JobID,JobIDRaw,JobName,Partition,MaxRSS,NTasks,AllocCPUS,Elapsed,State,ExitCode,ReqMem,ReqTRES,AllocTRES";
const CONCURRENT_CALLS: usize = 8;

/// List past and present jobs
#[derive(Debug, Parser)]
struct SacctArgs {
    /// Only these jobs, such as 12,13_4
    #[arg(short, long, alias = "j", value_name = "IDS")]
    jobs: Vec<String>,
    /// Only jobs of these users [default: your own, unless you are root or give --jobs]
    #[arg(short, long, alias = "uid", value_name = "LIST", value_delimiter = ',')]
    user: Vec<String>,
    /// List the jobs of all users
    #[arg(short, long)]
    allusers: bool,
    /// Only jobs with these names
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    name: Vec<String>,
    /// Only jobs in these partitions
    #[arg(short = 'r', long, value_name = "LIST", value_delimiter = ',')]
    partition: Vec<String>,
    /// Only jobs of these accounts
    #[arg(short = 'A', long, value_name = "LIST", value_delimiter = ',')]
    accounts: Vec<String>,
    /// Only jobs with these qualities of service
    #[arg(short, long, value_name = "LIST", value_delimiter = ',')]
    qos: Vec<String>,
    /// Only jobs with these workload keys
    #[arg(short = 'W', long, value_name = "LIST", value_delimiter = ',')]
    wckeys: Vec<String>,
    /// Only jobs that ran on these nodes
    #[arg(short = 'N', long, value_name = "HOSTS")]
    nodelist: Option<String>,
    /// Only jobs that were in one of these states during the period
    #[arg(short, long, value_name = "LIST", value_delimiter = ',')]
    state: Vec<String>,
    /// Start of the period, such as now-7days or 2026-01-31T16:00 [default: midnight; no limit with --jobs; now with --state]
    #[arg(short = 'S', long, value_name = "TIME")]
    starttime: Option<String>,
    /// End of the period [default: now]
    #[arg(short = 'E', long, value_name = "TIME")]
    endtime: Option<String>,
    /// Omit the `batch` step of each job
    #[arg(short = 'X', long)]
    allocations: bool,
    /// Columns, such as JobID,JobName%30,State
    #[arg(short = 'o', long, alias = "fields", value_name = "FIELDS")]
    format: Vec<String>,
    /// List the available columns
    #[arg(short = 'e', long)]
    helpformat: bool,
    /// Print only the id, state and exit code
    #[arg(short, long)]
    brief: bool,
    /// Add resources and usage
    #[arg(short, long)]
    long: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Omit the header
    #[arg(short, long)]
    noheader: bool,
    /// End each column with `|`
    #[arg(short, long, overrides_with = "parsable2")]
    parsable: bool,
    /// Separate the columns with `|`
    #[arg(short = 'P', long)]
    parsable2: bool,
    /// Text to use instead of `|`
    #[arg(long, value_name = "TEXT", default_value = "|", allow_hyphen_values = true)]
    delimiter: String,
    /// Print sizes in this unit: K, M, G, T or P
    #[arg(long, value_name = "UNIT", value_parser = Unit::parse)]
    units: Option<Unit>,
    /// Print requested memory in megabytes, and measured memory in kilobytes
    #[arg(long)]
    noconvert: bool,
    // There is one cluster, and job ids are never reused.
    #[arg(short = 'L', long, hide = true, short_alias = 'D', alias = "duplicates")]
    allclusters: bool,
    #[arg(short = 'h', hide = true, action = clap::ArgAction::Help)]
    short_help: (),
    #[command(flatten)]
    common: CommonArgs,
}

pub async fn run(args: Vec<String>) -> Result<(), Failure> {
    let args: SacctArgs = args::parse("sacct", args)?;
    if args.helpformat {
        let line = |fields: &[Field<Row>]| {
            let names = fields.iter().map(Field::header);
            names.map(|name| format!("{name:<20}")).collect::<String>() + "\n"
        };
        return print(&ACCOUNTING.chunks(4).map(line).collect::<String>());
    }
    let format = args.format()?;
    let states = JobState::parse_list(&args.state).map_err(Failure::failed)?;
    let (start, end) = args.period()?;
    let context = Context::connect()?;
    let query = args.query(&context, start).await?;
    let mut rows = query.rows(&context).await?;
    rows.retain(|row| {
        let was_in = |state: &JobState| was_in_state(row, *state, start, end);
        row.job.submitted_at <= end && (args.state.is_empty() || states.iter().any(was_in))
    });
    if args.json {
        return print(&super::json::accounting(&rows));
    }
    if format.fields().any(|field| matches!(field.header(), "MaxRSS" | "TotalCPU")) {
        add_usage(&context, &mut rows).await?;
    }
    let has_batch_step = |row: &Row| {
        let mut ids = query.ids.iter().filter(|id| id.number == row.job.job_id);
        let only_other_steps = ids.clone().next().is_some()
            && ids.all(|id| id.step.as_ref().is_some_and(|step| step != "batch"));
        !args.allocations && !row.workers().is_empty() && !only_other_steps
    };
    let with_step = |row: Row| {
        let step = has_batch_step(&row).then(|| Row { is_step: true, ..row.clone() });
        std::iter::once(row).chain(step)
    };
    print(&format.render(&Vec::from_iter(rows.into_iter().flat_map(with_step)), !args.noheader))
}

impl SacctArgs {
    fn format(&self) -> Result<Format<Row>, Failure> {
        let presets = [self.brief.then_some(BRIEF_FORMAT), self.long.then_some(LONG_FORMAT)];
        let lists = presets.into_iter().flatten().chain(self.format.iter().map(String::as_str));
        let fields = match lists.collect::<Vec<_>>().join(",") {
            fields if !fields.is_empty() => fields,
            _ => variable("SACCT_FORMAT").unwrap_or_else(|| DEFAULT_FORMAT.to_owned()),
        };
        let mut format = Format::for_accounting(&fields, ACCOUNTING)?;
        if self.parsable || self.parsable2 {
            format.delimit(&self.delimiter, self.parsable);
        }
        Ok(format)
    }

    /// Returns the start and end of the time range that `sacct` reports on, from `--starttime` and `--endtime` or their defaults.
    fn period(&self) -> Result<(Timestamp, Timestamp), Failure> {
        let parse = |text: &str| {
            parse_time(text, now(), &ZONE).ok_or_else(|| {
                plain_error(&format!(
                    "Invalid time specification (pos=0): {text}\nExamples: now-7days, 16:00, 2026-01-31, 2026-01-31T16:00"
                ))
            })
        };
        let start = match &self.starttime {
            Some(text) => parse(text)?,
            None if !self.jobs.is_empty() => Timestamp(0),
            None => parse(if self.state.is_empty() { "midnight" } else { "now" })?,
        };
        // "now" is no limit, so that a job is not missed if this machine's clock is behind the cluster's.
        let end = self.endtime.as_deref().filter(|text| !text.eq_ignore_ascii_case("now"));
        let end = end.map_or(Ok(Timestamp(u64::MAX)), parse)?;
        if end < start {
            return Err(Failure::failed(
                "the start time is after the end time; give an earlier --starttime",
            ));
        }
        Ok((start, end))
    }

    async fn query(&self, context: &Context, start: Timestamp) -> Result<Query, Failure> {
        let nodes = jobs::named_nodes(context, self.nodelist.as_deref()).await?;
        let users = match () {
            () if self.allusers => Vec::new(),
            () if !self.user.is_empty() => self.user.clone(),
            () if !self.jobs.is_empty() || context.user.as_str() == "root" => Vec::new(),
            () => vec![context.user.to_string()],
        };
        Ok(Query {
            ids: jobs::parse_ids(&self.jobs)?,
            users,
            names: self.name.clone(),
            partitions: self.partition.clone(),
            annotations: vec![
                ("account", self.accounts.clone()),
                ("qos", self.qos.clone()),
                ("wckey", self.wckeys.clone()),
            ],
            workers: nodes.iter().map(|node| node.worker).collect(),
            finished_since: Some(start),
            archived: true,
            estimates: false,
            brief: false,
            unit: self.units.or(self.noconvert.then_some(Unit::Unconverted)).unwrap_or_default(),
        })
    }
}

/// Whether a task was in `state` at any time between `start` and `end`. Assumes that the task did not end before `start`.
fn was_in_state(row: &Row, state: JobState, start: Timestamp, end: Timestamp) -> bool {
    match state {
        JobState::Pending => row.started_at().is_none_or(|at| at >= start),
        JobState::Running => row.started_at().is_some_and(|at| at <= end),
        _ => accounted_state(row) == state && row.task.ended_at <= Some(end),
    }
}

/// Fills in the measured usage of each row's latest attempt.
async fn add_usage(context: &Context, rows: &mut [Row]) -> Result<(), ApiError> {
    let attempt = |row: &Row| AttemptId {
        task: TaskId { job: row.job.job_id, index: row.index() },
        number: row.task.attempt,
    };
    let started: Vec<_> =
        rows.iter().filter(|row| !row.workers().is_empty()).map(attempt).collect();
    let jobs = started.chunk_by(|a, b| a.task.job == b.task.job);
    let fetches = stream::iter(jobs).map(|attempts| usage_of_job(context, attempts));
    let totals: Vec<_> = fetches.buffer_unordered(CONCURRENT_CALLS).try_collect().await?;
    let totals = totals.into_iter().flatten().into_map();
    for row in rows {
        row.usage = totals.get(&attempt(row)).map(|total| total.summary).unwrap_or_default();
    }
    Ok(())
}

/// Fetches the usage of attempts of one job: in one call if they fit into one reply, and otherwise one by one.
async fn usage_of_job(
    context: &Context,
    attempts: &[AttemptId],
) -> Result<BTreeMap<AttemptId, UsageTotal>, ApiError> {
    let job = attempts[0].task.job;
    let fetch = |index, attempt| {
        let filter = MetricsFilter { job, index, attempt, series: false, limit: MAX_ATTEMPTS };
        context.client.metrics(filter, Consistency::Linearizable)
    };
    let report = fetch(None, None).await?;
    let mut totals = BTreeMap::<AttemptId, UsageTotal>::new();
    if report.more == 0 {
        report
            .attempts
            .iter()
            .for_each(|part| *totals.entry(part.attempt).or_default() += part.into());
        return Ok(totals);
    }
    for id in attempts {
        totals.insert(*id, fetch(Some(id.task.index), Some(id.number)).await?.total);
    }
    Ok(totals)
}
