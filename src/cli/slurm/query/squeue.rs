//! `squeue`: lists waiting, running and recently finished jobs.

use clap::Parser;

use super::args::{self, CommonArgs, INVALID_JOB, load_error, plain_error};
use super::format::{Field, Format, Order};
use super::job_fields::QUEUE;
use super::jobs::{self, MIN_JOB_AGE, Query, Row};
use super::state::JobState;
use super::units::{Unit, date_line};
use crate::Failure;
use crate::slurm::context::{Context, now, variable};
use drigs_core::model::{StartBasis, Timestamp};

const DEFAULT_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.10M %.6D %R";
const LONG_FORMAT: &str = "%.18i %.9P %.8j %.8u %.8T %.10M %.9l %.6D %R";
const START_FORMAT: &str = "%.18i %.9P %.8j %.8u %.2t %.19S %.6D %20Y %R";
/// The letters of the fields that a [brief](Query::brief) query provides.
const BRIEF_FIELDS: &str = "AbCDeFijKlLmMNpPQrRStTuVY";

/// List jobs
#[derive(Debug, Parser)]
struct SqueueArgs {
    /// Only these jobs, such as 12,13_4
    #[arg(short, long, alias = "j", value_name = "IDS", num_args = 0..=1)]
    jobs: Vec<String>,
    /// Only jobs of these users
    #[arg(short, long, value_name = "LIST", value_delimiter = ',')]
    users: Vec<String>,
    /// Only your own jobs
    #[arg(long)]
    me: bool,
    /// Only jobs in these states, such as PD,R, or `all` [default: unfinished jobs]
    #[arg(short = 't', long, value_name = "LIST", value_delimiter = ',')]
    states: Vec<String>,
    /// Only jobs with these names
    #[arg(short, long, value_name = "LIST", value_delimiter = ',')]
    name: Vec<String>,
    /// Only jobs in these partitions
    #[arg(short, long, value_name = "LIST", value_delimiter = ',')]
    partitions: Vec<String>,
    /// Only jobs of these accounts
    #[arg(short = 'A', long, value_name = "LIST", value_delimiter = ',')]
    accounts: Vec<String>,
    /// Only jobs with these qualities of service
    #[arg(short, long, value_name = "LIST", value_delimiter = ',')]
    qos: Vec<String>,
    /// Only jobs that name this reservation
    #[arg(short = 'R', long, value_name = "NAME")]
    reservation: Vec<String>,
    /// Only jobs on these nodes
    #[arg(short = 'w', long, alias = "nodes", value_name = "HOSTS")]
    nodelist: Option<String>,
    /// Columns by letter, such as "%.18i %j %T"
    #[arg(short = 'o', long, allow_hyphen_values = true)]
    format: Option<String>,
    /// Columns by name, such as JobID,Name:30,State
    #[arg(short = 'O', long = "Format", value_name = "FORMAT")]
    named_format: Option<String>,
    /// Sort order, such as -S,i [default: P,t,-p]
    #[arg(short = 'S', long, value_name = "FIELDS", allow_hyphen_values = true)]
    sort: Option<String>,
    /// Add the time limit, and write states in full
    #[arg(short, long)]
    long: bool,
    /// List waiting jobs with their estimated start times
    #[arg(long)]
    start: bool,
    /// Print one line for each task of an array
    #[arg(short = 'r', long, alias = "array-unique")]
    array: bool,
    /// Print JSON. Without --states, the list includes the jobs that finished recently
    #[arg(long)]
    json: bool,
    /// Omit the header
    #[arg(short = 'h', long)]
    noheader: bool,
    /// Print memory in megabytes
    #[arg(long)]
    noconvert: bool,
    /// Repeat the report at this interval
    #[arg(short, long, value_name = "SECONDS")]
    iterate: Option<u32>,
    // No partition is hidden, no job is in several partitions, and all fields are equally cheap.
    #[arg(short, long, hide = true, short_alias = 'P', aliases = ["priority", "only-job-state"])]
    all: bool,
    #[arg(short, long, hide = true, num_args = 0..=1, default_missing_value = "")]
    steps: Option<String>,
    #[command(flatten)]
    common: CommonArgs,
}

pub async fn run(args: Vec<String>) -> Result<(), Failure> {
    let args: SqueueArgs = args::parse("squeue", args)?;
    if args.steps.is_some() {
        return Err(Failure::failed(
            "--steps is not supported, because the controllers do not track steps; list the jobs instead",
        ));
    }
    let (format, states) = (args.format()?, args.states()?);
    let sort = args.sort.clone().or_else(|| variable("SQUEUE_SORT"));
    let order =
        Order::parse(sort.as_deref().unwrap_or(if args.start { "S" } else { "P,t,-p" }), QUEUE)?;
    let context = Context::connect()?;
    let estimates =
        args.json || ['S', 'e'].into_iter().any(|time| format.uses(time) || order.uses(time));
    let is_brief = |field: &Field<Row>| BRIEF_FIELDS.contains(field.letter);
    let brief = !args.json && format.fields().chain(order.fields()).all(is_brief);
    let report = async || {
        let with_finished = states.iter().any(|state| state.is_final());
        let mut rows = args
            .rows(&context, with_finished, Query { estimates, brief, ..Query::default() })
            .await?;
        rows.retain(|row| states.contains(&row.state()));
        if args.array {
            rows = rows.iter().flat_map(Row::split).collect();
        }
        let mut starts = rows.iter().filter_map(Row::start_estimate);
        if args.start && !args.noheader && starts.any(|it| it.basis == StartBasis::EarlierRunTimes)
        {
            eprintln!(
                "squeue: some start times are based on earlier run times, because jobs have no time limit; `drigs explain JOB` says which"
            );
        }
        if args.json {
            return Ok(super::json::queue(&order.sort(rows)));
        }
        let has_date = (args.long || args.iterate.is_some()) && !args.noheader;
        let date = if has_date { date_line(now()) } else { String::new() };
        Ok(date + &format.render(&order.sort(rows), !args.noheader))
    };
    args::repeat(args.iterate, report).await
}

impl SqueueArgs {
    fn format(&self) -> Result<Format<Row>, Failure> {
        let preset = (self.start.then_some(START_FORMAT)).or(self.long.then_some(LONG_FORMAT));
        let letters = |text: &str| Format::with_letters(text, QUEUE, "job");
        let names = |text: &str| Format::with_names(text, QUEUE, "job");
        (self.format.as_deref().map(letters))
            .or_else(|| self.named_format.as_deref().map(names))
            .or_else(|| preset.map(letters))
            .or_else(|| variable("SQUEUE_FORMAT").as_deref().map(letters))
            .or_else(|| variable("SQUEUE_FORMAT2").as_deref().map(names))
            .unwrap_or_else(|| letters(DEFAULT_FORMAT))
    }

    fn states(&self) -> Result<Vec<JobState>, Failure> {
        match (self.states.is_empty(), self.start) {
            (false, _) => JobState::parse_list(&self.states).map_err(Failure::failed),
            (true, true) => Ok(vec![JobState::Pending]),
            (true, false) if self.json => {
                JobState::parse_list(&[String::from("all")]).map_err(Failure::failed)
            }
            (true, false) => Ok(vec![JobState::Pending, JobState::Running, JobState::Completing]),
        }
    }

    /// `detail` says what the report needs to know about each job.
    async fn rows(
        &self,
        context: &Context,
        with_finished: bool,
        detail: Query,
    ) -> Result<Vec<Row>, Failure> {
        let nodes = jobs::named_nodes(context, self.nodelist.as_deref()).await?;
        let recently = Some(Timestamp(now().0.saturating_sub(MIN_JOB_AGE.0)));
        let ids = jobs::parse_ids(&self.jobs)?;
        let query = Query {
            archived: !ids.is_empty(),
            ids,
            users: if self.me { vec![context.user.to_string()] } else { self.users.clone() },
            names: self.name.clone(),
            partitions: self.partitions.clone(),
            annotations: vec![
                ("account", self.accounts.clone()),
                ("qos", self.qos.clone()),
                ("reservation", self.reservation.clone()),
            ],
            workers: nodes.iter().map(|node| node.worker).collect(),
            finished_since: recently.filter(|_| with_finished),
            unit: if self.noconvert { Unit::Unconverted } else { Unit::Exact },
            ..detail
        };
        let load = async |query: &Query| {
            query.rows(context).await.map_err(|error| load_error("slurm_load_jobs", &error))
        };
        let rows = load(&query).await?;
        // As in Slurm, an unknown job is an error only if it is the only one asked for.
        if let ([id], []) = (&query.ids[..], &rows[..]) {
            let mut job = id.clone();
            job.indices = None;
            let any = Query {
                ids: vec![job],
                finished_since: recently,
                archived: true,
                ..Query::default()
            };
            if load(&any).await?.is_empty() {
                return Err(plain_error(&format!("slurm_load_jobs error: {INVALID_JOB}")));
            }
        }
        Ok(rows)
    }
}
