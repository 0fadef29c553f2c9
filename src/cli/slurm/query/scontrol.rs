//! `scontrol`: shows jobs, nodes and partitions, expands host lists, holds, requeues and updates jobs, and writes their scripts.

use clap::Parser;

use super::args::{self, CommonArgs, INVALID_JOB, load_error, plain_error};
use super::cluster::Cluster;
use super::jobs::{self, MIN_JOB_AGE, Query, Row};
use super::show;
use super::state::JobState;
use super::units::ZONE;
use crate::slurm::context::{Context, now, print, variable, warn};
use crate::slurm::{hostlist, ids::JobRef};
use crate::{Failure, code};
use drigs_client::api::{
    Api as _, ApiError, Consistency, ErrorKind, GpuView, JobAction, TargetRef, UpdateRequest,
    WorkerAction, new_key,
};
use drigs_client::spec::{self, SubmitContext, Syntax, UpdateDraft};
use drigs_core::model::submit_context::{REDACTED, SCRIPT, script::ScriptCommand};
use drigs_core::model::{
    IndexSet, JobId, JobSpec, JobUpdate, Millis, Sort as _, TaskId, Timestamp,
};

const COMMANDS: &str = "\
Commands:
  show job [ID]
  show node [HOSTS]
  show partition [NAME]
  show config
  show hostnames [HOSTS]      Expand a host list [default: the job's nodes]
  show hostlist NAMES         Compress names into a host list; hostlistsorted sorts them first
  hold IDS
  release IDS
  requeue IDS                 Run started or finished jobs again; requeuehold also holds them
  update JobId=ID KEY=VALUE   TimeLimit, Partition, Priority, Dependency, StartTime, ArrayTaskThrottle, ExcNodeList, MinMemoryNode,
                              JobName, Comment
  update NodeName=HOSTS State=DRAIN|RESUME [Reason=TEXT]
  write batch_script ID [FILE]
                              Save a job's script; `-` prints it [default: slurm-ID.sh]
  ping";

/// Show and change jobs, nodes and partitions
#[derive(Debug, Parser)]
#[command(after_help = COMMANDS)]
struct ScontrolArgs {
    #[arg(value_name = "COMMAND")]
    words: Vec<String>,
    /// Print each record on one line
    #[arg(short, long)]
    oneliner: bool,
    /// Also show the GPUs that jobs hold on each node
    #[arg(short, long)]
    details: bool,
    // No partition is hidden.
    #[arg(short, long, hide = true, short_alias = 'Q', alias = "quiet")]
    all: bool,
    #[arg(short = 'h', hide = true, action = clap::ArgAction::Help)]
    short_help: (),
    #[command(flatten)]
    common: CommonArgs,
}

pub async fn run(args: Vec<String>) -> Result<(), Failure> {
    let ScontrolArgs { words, oneliner, details, .. } = args::parse("scontrol", args)?;
    let Some((command, rest)) = words.split_first() else {
        return Err(Failure::failed(
            "no scontrol command was given; `scontrol --help` lists the commands",
        ));
    };
    let commands =
        ["show", "hold", "uhold", "release", "requeue", "requeuehold", "update", "write", "ping"];
    let action = keyword(command, &commands);
    if matches!(action, Some("requeue" | "requeuehold")) {
        // A job that requeues itself can get its stop signal before the controller's reply arrives. submitit and Lightning need
        // this command to succeed then. The handler stays installed after the stream is dropped.
        let _ = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate());
    }
    match action {
        Some("show") => print(&show(rest, oneliner, details).await?),
        Some("hold" | "uhold") => act(rest, &[JobAction::Hold]).await,
        Some("release") => act(rest, &[JobAction::Release]).await,
        Some("requeue") => act(rest, &[JobAction::Requeue]).await,
        Some("requeuehold") => requeue_and_hold(rest).await,
        Some("update") => update(rest).await,
        Some("write") => write_script(rest).await,
        Some(_) => ping().await,
        None => Err(plain_error(&format!(
            "invalid keyword: {command}\n`scontrol --help` lists the supported commands"
        ))),
    }
}

/// Returns the first of `keywords` that `text` is or abbreviates. Case is ignored.
fn keyword(text: &str, keywords: &[&'static str]) -> Option<&'static str> {
    let text = text.to_ascii_lowercase();
    keywords.iter().copied().find(|keyword| text.len() >= 3 && keyword.starts_with(&text))
}

async fn show(words: &[String], oneliner: bool, details: bool) -> Result<String, Failure> {
    let words = words.join(" ");
    let (entity, name) = words.split_once([' ', '=']).unwrap_or((&words, ""));
    let name = Some(name).filter(|name| !name.is_empty());
    let entities = [
        "jobs",
        "jobid",
        "nodes",
        "nodename",
        "partitions",
        "partitionname",
        "configuration",
        "hostnames",
        "hostlist",
        "hostlistsorted",
    ];
    let records = match keyword(entity, &entities) {
        Some("jobs" | "jobid") => match show_jobs(name).await? {
            rows if rows.is_empty() => return Ok(String::from("No jobs in the system\n")),
            rows => {
                let gpus = gpus_if(details).await?;
                rows.iter().map(|row| show::job(row, gpus.as_deref())).collect()
            }
        },
        Some("nodes" | "nodename") => show_nodes(name, details).await?,
        Some("partitions" | "partitionname") => show_partitions(name).await?,
        Some("configuration") => {
            let rules = Context::connect()?.client.rules(Consistency::Linearizable).await;
            let rules = rules.map_err(|error| load_error("slurm_load_ctl_conf", &error))?;
            return Ok(show::config(rules.settings.private_jobs));
        }
        Some("hostnames") => {
            let list = name.map(str::to_owned).or_else(|| variable("SLURM_JOB_NODELIST"));
            // Slurm reports a missing list, but exits with 0.
            let list = list.or_else(|| variable("SLURM_NODELIST"));
            let names = expand(&list.ok_or_else(|| Failure::new(0, "host list is empty"))?)?;
            return Ok(names.into_iter().map(|name| name + "\n").collect());
        }
        Some(entity) => return compress(name.unwrap_or_default(), entity == "hostlistsorted"),
        None => {
            return Err(plain_error(&format!(
                "invalid entity:{entity} for keyword:show\n`scontrol --help` lists the supported entities"
            )));
        }
    };
    Ok(records.into_iter().map(|lines| show::record(lines, oneliner)).collect())
}

async fn gpus_if(is_needed: bool) -> Result<Option<Vec<GpuView>>, Failure> {
    match is_needed {
        true => Ok(Some(Context::connect()?.client.gpus(Consistency::Linearizable).await?)),
        false => Ok(None),
    }
}

/// Writes the text that a job was submitted with.
async fn write_script(words: &[String]) -> Result<(), Failure> {
    let usage = || Failure::failed("expected `scontrol write batch_script JOB_ID [FILE]`");
    let ([entity, id] | [entity, id, _]) = words else { return Err(usage()) };
    keyword(entity, &["batch_script"]).ok_or_else(usage)?;
    let failed = |cause: &str| plain_error(&format!("job script retrieval failed: {cause}"));
    let reference: JobRef = id.parse().map_err(|_| failed(INVALID_JOB))?;
    let spec = match reference.resolve(&Context::connect()?.client).await {
        Ok(selection) => selection.job.spec,
        Err(error) if error.kind == ErrorKind::NotFound => return Err(failed(INVALID_JOB)),
        Err(error) => return Err(error.into()),
    };
    let is_hidden = spec.env.contains_key(SCRIPT) && ScriptCommand::decode(&spec.command).is_none();
    if is_hidden || spec.command == [REDACTED] {
        return Err(failed("Access/permission denied"));
    }
    let script = ScriptCommand::decode(&spec.command).filter(|_| spec.env.contains_key(SCRIPT));
    let script = script.ok_or_else(|| failed(&format!("job {id} runs a command, not a script")))?;
    let file = words.get(2).cloned().unwrap_or_else(|| format!("slurm-{id}.sh"));
    if file == "-" {
        return print(script.text);
    }
    std::fs::write(&file, script.text)
        .map_err(|error| Failure::failed(format!("cannot write `{file}`: {error}")))?;
    print(&format!("batch script for job {id} written to {file}\n"))
}

fn expand(list: &str) -> Result<Vec<String>, Failure> {
    match hostlist::expand(list) {
        Ok(names) if names.is_empty() => Err(Failure::failed("host list is empty")),
        names => names.map_err(|error| Failure::failed(error.to_string())),
    }
}

/// Compresses node names into Slurm's host list notation, such as `gpu[1-3]`. If `list` starts with `/`, reads the names from that
/// file.
fn compress(list: &str, sorted: bool) -> Result<String, Failure> {
    let mut names = match list.starts_with('/') {
        true => expand(&crate::slurm::context::read_file(list).map_err(Failure::failed)?)?,
        false => expand(list)?,
    };
    if sorted {
        names.order_by_key(|name| hostlist::sort_key(name));
    }
    Ok(hostlist::compress(names) + "\n")
}

/// Returns the named jobs, however old, or else the jobs that `squeue --states=all` lists.
async fn show_jobs(ids: Option<&str>) -> Result<Vec<Row>, Failure> {
    let since = if ids.is_some() { 0 } else { now().0.saturating_sub(MIN_JOB_AGE.0) };
    let query = Query {
        ids: jobs::parse_ids(ids.map(str::to_owned).as_slice())?,
        finished_since: Some(Timestamp(since)),
        archived: ids.is_some(),
        estimates: true,
        ..Query::default()
    };
    match query.rows(&Context::connect()?).await {
        Ok(rows) if rows.is_empty() && ids.is_some() => {
            Err(plain_error(&format!("slurm_load_jobs error: {INVALID_JOB}")))
        }
        rows => rows.map_err(|error| load_error("slurm_load_jobs", &error)),
    }
}

async fn show_nodes(list: Option<&str>, details: bool) -> Result<Vec<Vec<String>>, Failure> {
    let cluster = Cluster::fetch(&Context::connect()?).await;
    let cluster = cluster.map_err(|error| load_error("slurm_load_node", &error))?;
    let Some(list) = list else {
        return Ok(cluster.nodes.iter().map(|node| show::node(node, &cluster, details)).collect());
    };
    let find = |name: &String| match cluster.nodes.iter().find(|it| it.node.is_named(name)) {
        Some(node) => Ok(show::node(node, &cluster, details)),
        None => Err(plain_error(&format!("Node {name} not found"))),
    };
    expand(list)?.iter().map(find).collect()
}

async fn show_partitions(name: Option<&str>) -> Result<Vec<Vec<String>>, Failure> {
    let cluster = Cluster::fetch(&Context::connect()?).await;
    let cluster = cluster.map_err(|error| load_error("slurm_load_partitions", &error))?;
    let named = cluster.partitions.iter().filter(|it| name.is_none_or(|name| it.name == name));
    let records: Vec<_> = named.map(|partition| show::partition(partition, &cluster)).collect();
    match name {
        Some(name) if records.is_empty() => {
            Err(plain_error(&format!("Partition {name} not found")))
        }
        _ => Ok(records),
    }
}

/// Prints the state of each controller, with the leader as the primary. Fails unless there is a leader.
async fn ping() -> Result<(), Failure> {
    let context = Context::connect()?;
    let mut cluster = match context.client.cluster().await {
        Ok(cluster) => cluster,
        Err(error) if error.kind == ErrorKind::Unavailable => {
            print(&format!(
                "Slurmctld(primary) at {} is DOWN\n",
                context.connection.controllers()
            ))?;
            return Err(error.into());
        }
        Err(error) => return Err(error.into()),
    };
    cluster.members.order_by_key(|member| Some(member.id) != cluster.leader);
    for (position, member) in cluster.members.iter().enumerate() {
        let role =
            if position == 0 { String::from("primary") } else { format!("backup{position}") };
        let state = if member.reachable == Some(false) { "DOWN" } else { "UP" };
        print(&format!("Slurmctld({role}) at {} is {state}\n", member.address))?;
    }
    cluster.leader.map(drop).ok_or_else(|| Failure::failed("the controllers have no leader"))
}

/// Applies the actions to each job in turn. An error that concerns one job does not stop the others.
async fn act(words: &[String], actions: &[JobAction]) -> Result<(), Failure> {
    let context = Context::connect()?;
    for_each_job(words, async |id| {
        let selection = id.resolve(&context.client).await?;
        let (job, spec) = (selection.job.job.job_id, &selection.job.spec);
        for action in actions {
            let indices = match action {
                JobAction::Requeue => selection.indices.clone().or_else(|| own_task(job)),
                _ => whole_job(spec, selection.indices.as_ref()).map(|()| None)?,
            };
            let targets = match indices {
                Some(indices) => {
                    let indices = indices.intersection(&spec.indices());
                    indices.iter().map(|index| TargetRef::Task(TaskId { job, index })).collect()
                }
                None => vec![TargetRef::Job(job)],
            };
            if targets.is_empty() {
                return Err(ApiError::new(ErrorKind::NotFound, INVALID_JOB));
            }
            for target in targets {
                context.client.act(target, *action, context.user.clone()).await?;
            }
        }
        Ok(())
    })
    .await
}

/// Holds a job before it is requeued, so that it cannot start in between. A finished job can only be held afterwards.
async fn requeue_and_hold(words: &[String]) -> Result<(), Failure> {
    let query = Query { ids: parse_ids(words)?, ..Query::default() };
    let rows = query.rows(&Context::connect()?).await?;
    match rows.iter().any(|row| row.state() != JobState::Pending) {
        true => act(words, &[JobAction::Hold, JobAction::Requeue]).await,
        false => Err(Failure::failed(
            "requeuehold needs a running job; for a finished job, use `scontrol requeue`",
        )),
    }
}

/// If this command runs inside the first task of the job array `job`, returns that task's index.
///
/// The first task has the same `SLURM_JOB_ID` as the whole array. When it runs `scontrol requeue $SLURM_JOB_ID`, only that task
/// should be requeued, not the array.
fn own_task(job: JobId) -> Option<IndexSet> {
    let index = variable("SLURM_ARRAY_TASK_ID")?.parse().ok()?;
    (variable("SLURM_JOB_ID")? == job.to_string()).then(|| IndexSet::from_range(index, index))
}

/// Fails if the user selected only some tasks of a job array, because holds and setting changes always apply to the whole array.
fn whole_job(spec: &JobSpec, indices: Option<&IndexSet>) -> Result<(), ApiError> {
    match indices.is_none_or(|indices| spec.indices().without(indices).is_empty()) {
        true => Ok(()),
        false => Err(ApiError::new(
            ErrorKind::Invalid,
            "cannot change a single task: holds and settings apply to all tasks of an array; give the array's id",
        )),
    }
}

fn parse_ids(words: &[String]) -> Result<Vec<JobRef>, Failure> {
    let without_key = |word: &String| match word.split_once('=') {
        Some((key, ids)) if keyword(key, &["jobid"]).is_some() => ids.to_owned(),
        _ => word.clone(),
    };
    let ids = jobs::parse_ids(&Vec::from_iter(words.iter().map(without_key)))?;
    if ids.is_empty() { Err(Failure::failed("give a job id")) } else { Ok(ids) }
}

async fn for_each_job(
    words: &[String],
    change: impl AsyncFn(&JobRef) -> Result<(), ApiError>,
) -> Result<(), Failure> {
    let mut result = Ok(());
    for id in parse_ids(words)? {
        let Err(error) = change(&id).await else { continue };
        result = Err(match error.kind {
            ErrorKind::Unavailable => return Err(load_error("slurm_update", &error)),
            ErrorKind::NotFound => plain_error(&format!("{INVALID_JOB} for job {id}")),
            ErrorKind::Denied => {
                plain_error(&format!("Access/permission denied for job {id}: {error}"))
            }
            _ => plain_error(&format!("{id}: {error}")),
        });
    }
    result
}

async fn update(words: &[String]) -> Result<(), Failure> {
    let mut settings = Vec::new();
    for word in words {
        settings.push(match word.split_once('=') {
            Some((key, value)) => (key.to_ascii_lowercase(), value.to_owned()),
            None => (word.to_ascii_lowercase(), String::new()),
        });
    }
    // `scontrol update job 12 …` is a common form of `JobId=12`.
    if let [(_, value), (id, rest), ..] = &mut settings[..]
        && value.is_empty()
        && rest.is_empty()
    {
        *value = std::mem::take(id);
        settings.remove(1);
    }
    let mut take = |name: &'static str| {
        let position = settings.iter().position(|(key, _)| keyword(key, &[name]).is_some())?;
        Some(settings.remove(position).1)
    };
    if let Some(ids) = take("jobid") {
        return update_jobs(ids, &settings).await;
    }
    let Some(list) = take("nodename") else {
        return Err(Failure::failed(
            "`scontrol update` needs JobId=ID or NodeName=HOSTS; to change a partition, use `drigs queue set`",
        ));
    };
    let (state, reason) = (take("state").unwrap_or_default(), take("reason"));
    if let Some((key, value)) = settings.first() {
        return Err(unsupported(key, value));
    }
    let action = match (state.to_ascii_lowercase().as_str(), reason) {
        ("drain", Some(reason)) => WorkerAction::Drain { reason },
        ("drain", None) => return Err(Failure::failed("State=DRAIN needs a Reason")),
        ("resume" | "undrain" | "idle", _) => WorkerAction::Resume,
        _ => return Err(unsupported("state", &state)),
    };
    let context = Context::connect()?;
    for node in jobs::named_nodes(&context, Some(&list)).await? {
        context.client.act_on_worker(node.name.to_string(), action.clone()).await?;
    }
    Ok(())
}

async fn update_jobs(ids: String, settings: &[(String, String)]) -> Result<(), Failure> {
    let context = Context::connect()?;
    let (mut draft, mut time_change) = (UpdateDraft::default(), None);
    let (mut name, mut comment) = (None, None);
    for (key, value) in settings {
        let or_none = |is_none: bool| Some(if is_none { "none" } else { value }.to_owned());
        match key.as_str() {
            "timelimit" | "time" | "timelimit+" | "timelimit-" => {
                let sign = key.chars().chain(value.chars().take(1)).find(|c| "+-".contains(*c));
                let is_unlimited =
                    ["unlimited", "infinite", "0"].iter().any(|it| value.eq_ignore_ascii_case(it));
                match sign {
                    Some(sign) => {
                        let length = spec::time_limit(value.trim_start_matches(sign));
                        time_change = Some((sign, length.map_err(Failure::failed)?));
                    }
                    None => draft.time_limit = or_none(is_unlimited),
                }
            }
            "partition" => draft.queue = Some(value.clone()),
            // Slurm's priority 0 means held, so the commands show one more than the priority in DRIGS.
            "priority" => match spec::priority(value).map_err(Failure::failed)?.checked_sub(1) {
                None => {
                    return Err(Failure::failed(
                        "Priority=0 is not supported; to hold a job, use `scontrol hold`",
                    ));
                }
                priority => draft.priority = priority,
            },
            "dependency" => draft.dependencies = or_none(value.is_empty() || value == "0"),
            "starttime" | "eligibletime" => draft.begin = Some(value.clone()),
            "arraytaskthrottle" => draft.max_running = or_none(value == "0"),
            "excnodelist" if value.is_empty() => draft.exclude = or_none(true),
            "excnodelist" => {
                let nodes = jobs::named_nodes(&context, Some(value)).await?;
                draft.exclude =
                    Some(Vec::from_iter(nodes.iter().map(|it| it.name.as_str())).join(","));
            }
            "minmemorynode" => draft.memory = Some(value.clone()),
            "jobname" | "name" => name = Some(value.clone()),
            "comment" => comment = Some(value.replace(char::is_control, " ")),
            _ => return Err(unsupported(key, value)),
        }
    }
    if settings.is_empty() {
        return Err(plain_error("No changes specified"));
    }
    let submission = SubmitContext { now: now(), time_zone: ZONE.clone(), directory: None };
    let update = draft.finish(&submission, Syntax::Flags);
    let update = update.map_err(|error| Failure::new(code::FAILED, error.to_string()))?;
    let update = JobUpdate { name, comment, ..update };
    for_each_job(&[ids], async |id| {
        let selection = id.resolve(&context.client).await?;
        let (spec, mut update) = (&selection.job.spec, update.clone());
        whole_job(spec, selection.indices.as_ref())?;
        if let Some((sign, change)) = time_change {
            update.time_limit = Some(changed_limit(spec.time_limit, sign, change)?);
        }
        let (job, by) = (selection.job.job.job_id, context.user.clone());
        let updated = context.client.update_job(UpdateRequest { job, update, by, key: new_key() });
        updated.await?.warnings.iter().for_each(|warning| warn("scontrol", warning));
        Ok(())
    })
    .await
}

/// Adds `change` to a time limit if `sign` is `+`, and otherwise subtracts it.
fn changed_limit(limit: Option<Millis>, sign: char, change: Millis) -> Result<Millis, ApiError> {
    let invalid = |message| Err(ApiError::new(ErrorKind::Invalid, message));
    match (limit, sign) {
        (None, _) => invalid(
            "the job has no time limit to add to or subtract from; give the new limit without `+` or `-`",
        ),
        (Some(limit), '+') => Ok(limit + change),
        (Some(limit), _) if change < limit => Ok(Millis(limit.0 - change.0)),
        (Some(_), _) => invalid(
            "the reduction is at least as long as the job's time limit; subtract less, or cancel the job",
        ),
    }
}

fn unsupported(key: &str, value: &str) -> Failure {
    plain_error(&format!(
        "Update of this parameter is not supported: {key}={value}\nRequest aborted; `scontrol --help` lists the supported parameters"
    ))
}
