//! Parses the output of Slurm's `sacct --parsable2`. Each allocation becomes a job; steps and jobs that never started are skipped.

use jiff::civil;

use crate::{
    model::{
        Bytes, GpuRequest, JobSpec, Layout, MilliCpus, Millis, QueueName, Request, Timestamp,
        UserName, text::whole_number,
    },
    replay::{
        read::{
            ReadError,
            table::{Row, Table},
        },
        trace::{Job, Trace},
    },
};

/// The `sacct` command whose output this module can read. Error messages suggest it to the user.
pub(super) const COMMAND: &str = "sacct --allusers --allocations --parsable2 --starttime now-30days \
    --format JobID,User,Partition,Submit,Eligible,Start,ElapsedRaw,Timelimit,AllocTRES";

/// The `sacct` columns that a trace must have. Each entry is a column's usual name, with the lowercase names of all columns that
/// can supply its value.
const REQUIRED: [(&str, &[&str]); 3] = [
    ("Submit", &["submit"]),
    ("ElapsedRaw", &["elapsedraw", "elapsed", "end"]),
    ("AllocTRES", &["alloctres", "reqtres", "alloccpus", "ncpus", "reqcpus"]),
];
/// Largest count, such as a number of CPUs or nodes, that is accepted from `sacct` output. The limit keeps the product of two
/// counts from overflowing.
const MAX_COUNT: u64 = 1 << 24;

/// A job's resources over all of its nodes.
#[derive(Default)]
struct Totals {
    nodes: u64,
    cpus: u64,
    memory: Bytes,
    gpus: u64,
}

pub(super) fn read(table: &Table<'_>) -> Result<Trace, ReadError> {
    let lacks = |columns: &[&str]| !columns.iter().any(|column| table.has(column));
    if let Some((name, _)) = REQUIRED.iter().find(|(_, columns)| lacks(columns)) {
        let message =
            format!("this sacct output has no column {name}; write the trace with `{COMMAND}`");
        return Err(table.header_error(message));
    }
    table.check_unique_columns()?;
    let mut trace = Trace::default();
    table.without_quoting(b'|').rows(|row| {
        trace.jobs.extend(job(table, row)?);
        Ok(())
    })?;
    trace.sort();
    Ok(trace)
}

fn job(table: &Table<'_>, row: &Row<'_>) -> Result<Option<Job>, ReadError> {
    let id = first_text(row, &["jobid", "jobidraw"]);
    // A header is repeated where the outputs of several commands were joined.
    if id.contains('.') || row.text("submit").eq_ignore_ascii_case("submit") {
        return Ok(None);
    }
    let Some(run_time) = run_time(table, row)? else { return Ok(None) };
    let submitted = time(row, "submit")?.ok_or_else(|| row.error("the job has no submit time"))?;
    let Totals { nodes, cpus, memory, gpus } = totals(row)?;
    let gpus = GpuRequest { count: gpus.div_ceil(nodes) as u32, ..GpuRequest::default() };
    let (cpus, memory) = (MilliCpus::from_cores(cpus.div_ceil(nodes)), Bytes(memory.0 / nodes));
    let queue = row.text("partition").split(',').next().filter(|name| !name.is_empty());
    let user = Some(first_text(row, &["user", "uid", "account"])).filter(|name| !name.is_empty());
    Ok(Some(Job {
        // The time that a job spent on hold or behind a dependency is not the scheduler's doing.
        submitted_at: time(row, "eligible")?.map_or(submitted, |eligible| eligible.max(submitted)),
        user: UserName::from(user.unwrap_or("unknown")),
        run_times: vec![run_time],
        spec: JobSpec {
            name: first_text(row, &["jobname", "jobid", "jobidraw"]).to_owned(),
            queue: queue.map(QueueName::from).unwrap_or_default(),
            request: Request { cpus, memory, gpus },
            layout: if nodes > 1 { Layout::Nodes(nodes as u32) } else { Layout::Single },
            time_limit: time_limit(row)?,
            ..JobSpec::default()
        },
        divides: nodes == 1,
    }))
}

/// Returns how long the job ran, or `None` if it never started.
fn run_time(table: &Table<'_>, row: &Row<'_>) -> Result<Option<Millis>, ReadError> {
    let start = time(row, "start")?;
    if table.has("start") && start.is_none() {
        return Ok(None);
    }
    let elapsed = match () {
        () if table.has("elapsedraw") => {
            Millis::from_secs(row.number::<u32>("elapsedraw", "a number of seconds")?.into())
        }
        () if table.has("elapsed") => duration(row, "elapsed")?,
        () => match (start, time(row, "end")?) {
            (None, _) => return Err(table.header_error(
                "cannot compute run times: the sacct output has an End column but no Start column",
            )),
            (Some(start), Some(end)) => end.since(start),
            (Some(_), None) => return Ok(None),
        },
    };
    // Slurm gives a job that was cancelled while it waited a start time, but no allocation.
    let state = row.text("state").to_ascii_uppercase();
    let never_ran = (table.has("alloctres") && row.text("alloctres").is_empty())
        || ["PENDING", "CANCELLED"].iter().any(|name| state.starts_with(name));
    Ok(Some(elapsed).filter(|elapsed| elapsed.0 > 0 || !never_ran))
}

fn totals(row: &Row<'_>) -> Result<Totals, ReadError> {
    let count = |name: &str, text: &str| {
        let count = whole_number(text).filter(|count| *count <= MAX_COUNT);
        count.ok_or_else(|| {
            row.error(format!("{name} `{text}` is not a whole number up to {MAX_COUNT}"))
        })
    };
    let column = |names: &[&str]| match names.iter().find(|name| !row.text(name).is_empty()) {
        Some(name) => count(name, row.text(name)),
        None => Ok(0),
    };
    let mut totals = Totals {
        nodes: column(&["allocnodes", "nnodes", "reqnodes"])?,
        cpus: column(&["alloccpus", "ncpus", "reqcpus"])?,
        ..Totals::default()
    };
    let (mut typed_gpus, mut memory) = (0, None);
    let tres = first_text(row, &["alloctres", "reqtres"]);
    for entry in tres.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let Some((name, amount)) = entry.split_once('=') else {
            return Err(
                row.error(format!("`{tres}` is not a list such as cpu=4,gres/gpu=1,node=1"))
            );
        };
        match name.to_ascii_lowercase().as_str() {
            "node" => totals.nodes = count(name, amount)?,
            "cpu" => totals.cpus = count(name, amount)?,
            "mem" => memory = Some(size(row, amount)?),
            "gres/gpu" => totals.gpus = count(name, amount)?,
            // Slurm lists the GPUs of each type beside, or instead of, their total.
            typed if typed.starts_with("gres/gpu:") => typed_gpus += count(name, amount)?,
            _ => {}
        }
    }
    totals.nodes = totals.nodes.max(1);
    totals.gpus = totals.gpus.max(typed_gpus.min(MAX_COUNT));
    if totals.cpus == 0 && totals.gpus == 0 {
        return Err(row.error("the job ran, but has neither CPUs nor GPUs"));
    }
    totals.memory = memory.map_or_else(|| requested_memory(row, &totals), Ok)?;
    Ok(totals)
}

/// Parses the column ReqMem. Before Slurm 21.08, it ends in `n` for each node or `c` for each CPU.
fn requested_memory(row: &Row<'_>, totals: &Totals) -> Result<Bytes, ReadError> {
    let text = row.text("reqmem").trim_end_matches('?');
    let (text, factor) = match (text.strip_suffix('n'), text.strip_suffix('c')) {
        (Some(text), _) => (text, totals.nodes),
        (_, Some(text)) => (text, totals.cpus),
        _ if text.is_empty() => return Ok(Bytes(0)),
        _ => (text, 1),
    };
    Ok(Bytes(size(row, text)?.0.saturating_mul(factor)))
}

fn size(row: &Row<'_>, text: &str) -> Result<Bytes, ReadError> {
    Bytes::parse(text, Bytes::from_mib(1)).map_err(|error| row.error(format!("memory {error}")))
}

fn time_limit(row: &Row<'_>) -> Result<Option<Millis>, ReadError> {
    let is_set = |name| {
        let text = row.text(name).to_ascii_lowercase();
        !["", "unlimited", "partition_limit", "invalid"].contains(&text.as_str())
    };
    let limit = match () {
        () if is_set("timelimitraw") => Millis::from_secs(
            60 * u64::from(row.number::<u32>("timelimitraw", "a number of minutes")?),
        ),
        () if is_set("timelimit") => duration(row, "timelimit")?,
        () => Millis(0),
    };
    Ok(Some(limit).filter(|limit| limit.0 > 0))
}

/// Parses `[DAYS-]HH:MM:SS`.
fn duration(row: &Row<'_>, name: &str) -> Result<Millis, ReadError> {
    let text = row.text(name);
    let parsed = Millis::parse(text, Millis::from_secs(60)).ok();
    parsed.filter(|_| text.matches(':').count() == 2).ok_or_else(|| {
        row.error(format!("{name} `{text}` is not a duration such as 01:30:00 or 2-00:00:00"))
    })
}

/// Parses a local time as if it were UTC, or Unix seconds. Returns `None` for a time that Slurm does not know.
fn time(row: &Row<'_>, name: &str) -> Result<Option<Timestamp>, ReadError> {
    let text = row.text(name);
    if ["", "unknown", "none"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
        return Ok(None);
    }
    let epoch = civil::date(1970, 1, 1).at(0, 0, 0, 0);
    let local = text.parse::<civil::DateTime>().ok().filter(|_| text.contains(':'));
    let seconds = match text.parse::<jiff::Timestamp>() {
        Ok(instant) => Some(instant.as_second()),
        Err(_) => local.map(|local| local.duration_since(epoch).as_secs()),
    };
    // A small number is more likely a spreadsheet's count of days than a time in the 1970s.
    let unix = text.parse::<u32>().ok().filter(|seconds| *seconds >= 100_000_000);
    match seconds.and_then(|seconds| u64::try_from(seconds).ok()).or(unix.map(u64::from)) {
        Some(seconds) => Ok(Some(Timestamp(seconds * 1000))),
        None => Err(row.error(format!(
            "{name} `{text}` is not a time such as 2026-01-31T16:00:00; run sacct with SLURM_TIME_FORMAT=standard"
        ))),
    }
}

/// Returns the row's first non-empty value among the named columns, or an empty string if there is none.
fn first_text<'a>(row: &'a Row<'_>, names: &[&str]) -> &'a str {
    names.iter().map(|name| row.text(name)).find(|text| !text.is_empty()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use crate::replay::read::read;

    fn describe(text: &str) -> String {
        let line = |job: &super::Job| {
            let (spec, request) = (&job.spec, &job.spec.request);
            let (at, limit) = (job.submitted_at.0 / 1000, spec.time_limit.map(|it| it.0 / 1000));
            let (cpus, mib, gpus) =
                (request.cpus.0 / 1000, request.memory.0 >> 20, request.gpus.count);
            let (user, queue, seconds) = (&job.user, &spec.queue, job.run_time(0).0 / 1000);
            let shape = format!("{} x ({cpus} CPUs, {mib} MiB, {gpus} GPUs)", spec.nodes());
            format!("{} {user} {queue} at {at} for {seconds} limit {limit:?}: {shape}\n", spec.name)
        };
        read(text).map_or_else(|error| error.to_string(), |it| it.jobs.iter().map(line).collect())
    }

    #[test]
    fn allocations_become_jobs() {
        let text = "\
JobID|JobName|User|Partition|Submit|Eligible|Start|ElapsedRaw|Timelimit|AllocTRES
7|\"a|ann|gpu|1970-01-01T00:01:00|1970-01-01T00:05:00|1970-01-01T00:06:00|90|1-00:00:00|cpu=8,gres/gpu:a100=4,gres/gpu=4,mem=3G,node=2
7.batch|batch|||1970-01-01T00:06:00|1970-01-01T00:06:00|1970-01-01T00:06:00|90||cpu=4,node=1
8_1|b|bob|cpu,gpu|1970-01-01T00:02:00|Unknown|1970-01-01T00:02:00|0|UNLIMITED|cpu=1,gres/gpu:t4=1,gres/gpumem=9G,node=1
8_[2-9]|b|bob|cpu|1970-01-01T00:02:00|Unknown|Unknown|0|Partition_Limit|
9|cancelled|bob|cpu|1970-01-01T00:03:00|Unknown|1970-01-01T00:04:00|0|00:10:00|
";
        expect![[r#"
            b bob cpu at 120 for 0 limit None: 1 x (1 CPUs, 0 MiB, 1 GPUs)
            "a ann gpu at 300 for 90 limit Some(86400): 2 x (4 CPUs, 1536 MiB, 2 GPUs)
        "#]]
        .assert_eq(&describe(text));
    }

    #[test]
    fn other_columns_give_the_same_values() {
        let text = "JobIDRaw|Submit|Start|End|NCPUS|NNodes|ReqMem|TimelimitRaw|\n\
            5|1000000000|1000000010|1000000070|4|2|1Gc|2|\n";
        expect![[r#"
            5 unknown default at 1000000000 for 60 limit Some(120): 2 x (2 CPUs, 2048 MiB, 0 GPUs)
        "#]]
        .assert_eq(&describe(text));
    }

    #[test]
    fn errors_name_the_line_and_the_remedy() {
        let header = "JobID|Submit|Elapsed|AllocTRES\n";
        for (text, expected) in [
            (
                String::from("JobID|State\n1|FAILED\n"),
                "line 1: this sacct output has no column Submit",
            ),
            (
                format!("{header}1|01/02/26 10:00|00:01:00|cpu=1\n"),
                "line 2: submit `01/02/26 10:00` is not",
            ),
            (format!("{header}1|2026-01-02T10:00:00|90|cpu=1\n"), "line 2: elapsed `90` is not"),
            (format!("{header}1|2026-01-02T10:00:00|00:01:00|cpu=x\n"), "line 2: cpu `x` is not"),
            (
                String::from("JobID   State\n----- -------\n1      FAILED\n"),
                "line 1: this file is sacct's default table output",
            ),
        ] {
            assert!(describe(&text).starts_with(expected), "{}", describe(&text));
        }
    }
}
