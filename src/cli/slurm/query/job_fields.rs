//! The fields of a job. `squeue` and `sacct` have different names and notations for them.

use std::path::Path;

use super::format::Field;
use super::jobs::{Resources, Row, whole_cpus};
use super::state::JobState;
use super::units::{cpu_time, long_duration, short_duration, time};
use crate::slurm::{context::CLUSTER_NAME, hostlist};
use drigs_core::model::{
    Bytes, Condition, JobSpec, Millis, Sort as _, Timestamp, WorkerName, path_pattern::PathValues,
    submit_context,
};

#[rustfmt::skip]
pub const QUEUE: &[Field<Row>] = &[
    Field::new('a', "Account", "ACCOUNT", |row| or_null(row.annotation("account"))),
    Field::new('A', "JobID", "JOBID", |row| row.number().to_string()),
    Field::new('b', "tres-per-node Gres", "TRES_PER_NODE", |row| or_na(gres(row))),
    Field::new('B', "BatchHost", "EXEC_HOST", |row| row.batch_host().unwrap_or_else(|| "n/a".into())),
    Field::new('c', "MinCPUs", "MIN_CPUS", |row| whole_cpus(row.spec().request.cpus).to_string()),
    Field::new('C', "NumCPUs", "CPUS", |row| row.resources().cpus.to_string()),
    Field::new('d', "MinTmpDisk", "MIN_TMP_DISK", |row| row.shared.unit.mebibytes(min_tmp_disk(row))),
    Field::new('D', "NumNodes", "NODES", |row| row.resources().nodes.to_string()),
    by_number('e', "EndTime", "END_TIME", end_time, |row| millis(row.expected_end())),
    Field::new('E', "Dependency", "DEPENDENCY", |row| or_null(dependencies(row))),
    Field::new('f', "Feature", "FEATURES", |row| or_null(features(row.spec()))),
    Field::new('F', "ArrayJobID", "ARRAY_JOB_ID", |row| row.job.job_id.to_string()),
    Field::new('g', "GroupName", "GROUP", |row| or_na(row.account().map(|it| it.group))),
    Field::new('G', "GroupID", "GROUP", |row| or_na(row.account().map(|it| it.gid.to_string()))),
    Field::new('h', "OverSubscribe", "OVER_SUBSCRIBE", |row| oversubscribe(row).into()),
    Field::new('H', "Sockets", "SOCKETS_PER_NODE", |_| "*".into()),
    by_number('i', "JobArrayID", "JOBID", Row::id, |row| row.job.job_id.0),
    Field::new('I', "Cores", "CORES_PER_SOCKET", |_| "*".into()),
    Field::new('j', "Name", "NAME", |row| row.spec().name.clone()),
    Field::new('J', "Threads", "THREADS_PER_CORE", |_| "*".into()),
    Field::new('k', "Comment", "COMMENT", |row| or_null(row.annotation("comment"))),
    Field::new('K', "ArrayTaskID", "ARRAY_TASK_ID", |row| or_na(row.array_indices())),
    by_number('l', "TimeLimit", "TIME_LIMIT", |row| limit(row.spec().time_limit, short_duration), |row| length(row.spec().time_limit)).never_cut(),
    by_number('L', "TimeLeft", "TIME_LEFT", |row| limit(time_left(row), short_duration), |row| length(time_left(row))).never_cut(),
    by_number('m', "MinMemory", "MIN_MEMORY", memory_per_node, |row| row.spec().request.memory.0),
    by_number('M', "TimeUsed", "TIME", |row| short_duration(row.elapsed()), |row| row.elapsed().0).never_cut(),
    Field::new('n', "ReqNodes", "REQ_NODES", |row| names(&row.spec().batch().nodes.required)),
    Field::new('N', "NodeList Nodes", "NODELIST", Row::node_list),
    Field::new('o', "Command", "COMMAND", command),
    Field::new('O', "Contiguous", "CONTIGUOUS", |_| "0".into()),
    by_number('p', "Priority", "PRIORITY", |row| format!("{:.14}", priority(row) as f64 / f64::from(u32::MAX)), priority),
    Field::new('P', "Partition", "PARTITION", |row| row.spec().queue.to_string()),
    Field::new('q', "QOS", "QOS", |row| or_null(row.annotation("qos"))),
    Field::new('Q', "PriorityLong", "PRIORITY", |row| priority(row).to_string()),
    Field::new('r', "Reason", "REASON", |row| row.reason().into()),
    Field::new('R', "ReasonList", "NODELIST(REASON)", nodes_or_reason),
    by_number('S', "StartTime", "START_TIME", |row| time(row.expected_start(), "N/A"), |row| millis(row.expected_start())),
    Field::new('t', "StateCompact", "ST", |row| row.state().code().into()),
    Field::new('T', "State", "STATE", |row| row.state().name().into()),
    Field::new('u', "UserName", "USER", |row| row.job.user.to_string()),
    Field::new('U', "UserID", "UID", |row| or_na(row.account().map(|it| it.uid.to_string()))),
    Field::new('v', "Reservation", "RESERVATION", |row| or_null(row.annotation("reservation"))),
    by_number('V', "SubmitTime", "SUBMIT_TIME", |row| time(Some(row.job.submitted_at), ""), |row| row.job.submitted_at.0),
    Field::new('w', "WCKey", "WCKEY", |row| or_null(row.annotation("wckey"))),
    Field::new('W', "Licenses", "LICENSES", |_| or_null(None)),
    Field::new('x', "ExcNodes", "EXC_NODES", |row| names(&row.spec().constraints().exclude)),
    Field::new('X', "CoreSpec", "CORE_SPEC", |_| or_na(None)),
    Field::new('y', "Nice", "NICE", |_| "0".into()),
    Field::new('Y', "SchedNodes", "SCHEDNODES", |_| or_null(None)),
    Field::new('z', "SCT", "S:C:T", |_| "*:*:*".into()),
    Field::new('Z', "WorkDir", "WORK_DIR", |row| or_null(row.spec().working_dir.clone())),
    Field::new(' ', "Cluster", "CLUSTER", |_| CLUSTER_NAME.into()),
    Field::new(' ', "cpus-per-task", "CPUS_PER_TASK", |row| row.cpus_per_task().to_string()),
    Field::new(' ', "EligibleTime", "ELIGIBLE_TIME", |row| time(row.eligible_at(), "N/A")),
    Field::new(' ', "exit_code", "EXIT_CODE", wait_status),
    Field::new(' ', "NumTasks", "TASKS", |row| row.ntasks().to_string()),
    Field::new(' ', "PendingTime", "PENDING_TIME", |row| (row.waited().0 / 1000).to_string()),
    Field::new(' ', "Requeue", "REQUEUE", |row| u8::from(!row.spec().batch().no_requeue).to_string()),
    Field::new(' ', "RestartCnt", "RESTART_COUNT", |row| restarts(row).to_string()),
    Field::new(' ', "StdErr", "STDERR", stderr),
    Field::new(' ', "StdIn", "STDIN", stdin),
    Field::new(' ', "StdOut", "STDOUT", stdout),
    Field::new(' ', "tres-alloc tres", "TRES_ALLOC", tres),
    Field::new(' ', "tres-per-job", "TRES_PER_JOB", |_| or_na(None)),
    Field::new(' ', "tres-per-task", "TRES_PER_TASK", |_| or_na(None)),
];

/// The columns that `sacct --format` can select. Order matters: an abbreviated column name selects the first match.
#[rustfmt::skip]
pub const ACCOUNTING: &[Field<Row>] = &[
    Field::accounting("Account", 10, |row| row.annotation("account").unwrap_or_default()),
    Field::accounting("AllocCPUS", 10, |row| row.resources().cpus.to_string()),
    Field::accounting("AllocNodes", 10, |row| row.workers().len().to_string()),
    Field::accounting("AllocTRES", 10, |row| sorted_tres(row, row.allocated().unwrap_or_default())),
    Field::accounting("Cluster", 10, |_| CLUSTER_NAME.into()),
    Field::accounting("Comment", 14, |row| of_job(row, row.annotation("comment"))),
    Field::accounting("Constraints", 19, |row| of_job(row, features(row.spec()))),
    Field::accounting("CPUTime", 10, |row| long_duration(Millis::from_secs(cpu_seconds(row)))),
    Field::accounting("CPUTimeRAW", 10, |row| cpu_seconds(row).to_string()),
    Field::accounting("DerivedExitCode", 15, |row| of_job(row, row.exit_code())),
    Field::accounting("Elapsed", 10, |row| long_duration(row.elapsed())),
    Field::accounting("ElapsedRaw", 10, |row| (row.elapsed().0 / 1000).to_string()),
    Field::accounting("Eligible", 19, |row| time(or_step_start(row, row.eligible_at()), "Unknown")),
    Field::accounting("End", 19, |row| time(row.task.ended_at, "Unknown")),
    Field::accounting("ExitCode", 8, Row::exit_code),
    Field::accounting("GID", 6, |row| of_job(row, row.account().map(|it| it.gid.to_string()))),
    Field::accounting("Group", 9, |row| of_job(row, row.account().map(|it| it.group))),
    Field::accounting("JobID", -12, |row| row.id() + step_suffix(row)),
    Field::accounting("JobIDRaw", -12, |row| row.first_number().to_string() + step_suffix(row)),
    Field::accounting("JobName", 10, |row| if row.is_step { "batch".into() } else { row.spec().name.clone() }),
    Field::accounting("MaxRSS", 10, peak_memory),
    Field::accounting("NCPUS", 10, |row| row.resources().cpus.to_string()),
    Field::accounting("NNodes", 8, |row| row.resources().nodes.to_string()),
    Field::accounting("NodeList", 15, |row| non_empty(row.node_list()).unwrap_or_else(|| "None assigned".into())),
    Field::accounting("NTasks", 8, |row| if row.is_step { "1" } else { "" }.into()),
    Field::accounting("Partition", 10, |row| of_job(row, row.spec().queue.to_string())),
    Field::accounting("Priority", 10, |row| of_job(row, priority(row).to_string())),
    Field::accounting("QOS", 10, |row| of_job(row, row.annotation("qos"))),
    Field::accounting("Reason", 22, |row| of_job(row, if row.state().is_final() { "None" } else { row.reason() }.to_owned())),
    Field::accounting("ReqCPUS", 8, |row| if row.is_step { row.resources() } else { row.requested() }.cpus.to_string()),
    Field::accounting("ReqMem", 10, |row| of_job(row, row.shared.unit.mebibytes(row.requested().memory))),
    Field::accounting("ReqNodes", 8, |row| if row.is_step { row.resources() } else { row.requested() }.nodes.to_string()),
    Field::accounting("ReqTRES", 10, |row| of_job(row, sorted_tres(row, row.requested()))),
    Field::accounting("Reservation", 20, |row| of_job(row, row.annotation("reservation"))),
    Field::accounting("Reserved", 10, |row| of_job(row, long_duration(row.waited()))),
    Field::accounting("Planned", 10, |row| of_job(row, long_duration(row.waited()))),
    Field::accounting("Start", 19, |row| time(row.started_at(), if row.state().is_final() { "None" } else { "Unknown" })),
    Field::accounting("State", 10, |row| accounted_state(row).name().into()),
    Field::accounting("Submit", 19, |row| time(or_step_start(row, Some(row.job.submitted_at)), "Unknown")),
    Field::accounting("Suspended", 10, |_| long_duration(Millis(0))),
    Field::accounting("Timelimit", 10, |row| of_job(row, limit(row.spec().time_limit, long_duration))),
    Field::accounting("TimelimitRaw", 10, |row| of_job(row, limit(row.spec().time_limit, |it| it.0.div_ceil(60_000).to_string()))),
    Field::accounting("TotalCPU", 10, |row| cpu_time(row.usage.cpu_time.unwrap_or_default())),
    Field::accounting("UID", 6, |row| of_job(row, row.account().map(|it| it.uid.to_string()))),
    Field::accounting("User", 9, |row| of_job(row, row.job.user.to_string())),
    Field::accounting("WCKey", 10, |row| of_job(row, row.annotation("wckey"))),
    Field::accounting("WorkDir", 20, |row| of_job(row, row.spec().working_dir.clone())),
    // DRIGS does not measure these. They are empty, as on a Slurm cluster that does not gather them.
    Field::accounting("AveCPU", 10, |_| String::new()),
    Field::accounting("AveRSS", 10, |_| String::new()),
    Field::accounting("AveVMSize", 10, |_| String::new()),
    Field::accounting("ConsumedEnergy", 14, |_| String::new()),
    Field::accounting("MaxDiskRead", 12, |_| String::new()),
    Field::accounting("MaxDiskWrite", 12, |_| String::new()),
    Field::accounting("MaxVMSize", 10, |_| String::new()),
    Field::accounting("SystemCPU", 10, |_| String::new()),
    Field::accounting("UserCPU", 10, |_| String::new()),
];

/// Returns the job state that `sacct` shows. Unlike in `squeue`, a job that is being stopped still appears as running.
pub fn accounted_state(row: &Row) -> JobState {
    match row.state() {
        JobState::Completing => JobState::Running,
        JobState::Failed | JobState::Timeout if row.is_step && row.task.signal.is_some() => {
            JobState::Cancelled
        }
        state => state,
    }
}

pub fn or_null(text: Option<String>) -> String {
    text.unwrap_or_else(|| String::from("(null)"))
}

pub fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

pub fn limit(limit: Option<Millis>, format: fn(Millis) -> String) -> String {
    limit.map_or_else(|| String::from("UNLIMITED"), format)
}

/// Returns the priority as Slurm shows it, where 0 means held. It is one more than the priority in DRIGS.
pub fn priority(row: &Row) -> u64 {
    if row.is_held() { 0 } else { u64::from(row.spec().priority) + 1 }
}

pub fn restarts(row: &Row) -> u32 {
    row.task.attempt.saturating_sub((!row.task.workers.is_empty()).into())
}

pub fn oversubscribe(row: &Row) -> &'static str {
    if row.spec().batch().nodes.exclusive { "NO" } else { "OK" }
}

pub fn memory_per_node(row: &Row) -> String {
    row.shared.unit.mebibytes(row.spec().request.memory)
}

pub fn tres(row: &Row) -> String {
    row.resources().tres(row.shared.unit, true).join(",")
}

pub fn gres(row: &Row) -> Option<String> {
    let gpus = Some(&row.spec().request.gpus).filter(|gpus| gpus.count > 0)?;
    let model = gpus.model.as_ref().map(|model| format!("{model}:")).unwrap_or_default();
    Some(format!("gres:gpu:{model}{}", gpus.count))
}

pub fn features(spec: &JobSpec) -> Option<String> {
    non_empty(spec.batch().nodes.features_text())
}

/// Returns the value of the job's `--tmp`, or 0.
pub fn min_tmp_disk(row: &Row) -> Bytes {
    row.spec().batch().nodes.tmp_disk()
}

pub fn names<'a>(workers: impl IntoIterator<Item = &'a WorkerName>) -> String {
    let mut names: Vec<&str> = workers.into_iter().map(WorkerName::as_str).collect();
    names.order_by_key(|name| hostlist::sort_key(name));
    hostlist::compress(names)
}

/// Returns the dependencies that are not yet satisfied.
pub fn dependencies(row: &Row) -> Option<String> {
    let (spec, waits_for) = (row.spec(), &row.job.waits_for);
    let is_open =
        |it: &&Condition| it.job().map_or(!waits_for.is_empty(), |job| waits_for.contains(&job));
    let jobs = spec.dependencies.iter().filter(|it| waits_for.contains(&it.job));
    let open = (jobs.map(|it| format!("{}:{}", it.kind, it.job)))
        .chain(spec.constraints().conditions.iter().filter(is_open).map(Condition::to_string))
        .map(|text| text.replace('.', "_") + "(unfulfilled)");
    non_empty(open.collect::<Vec<_>>().join(","))
}

pub fn command(row: &Row) -> String {
    let words = &row.spec().command;
    or_null((words[0] != submit_context::STDIN_SCRIPT).then(|| words.join(" ")))
}

pub fn stdin(row: &Row) -> String {
    file(row, row.spec().batch().stdio.stdin.as_ref()).unwrap_or_else(|| String::from("/dev/null"))
}

pub fn stdout(row: &Row) -> String {
    or_null(file(row, row.spec().batch().stdio.stdout.as_ref()))
}

pub fn stderr(row: &Row) -> String {
    let stdio = &row.spec().batch().stdio;
    or_null(file(row, stdio.stderr.as_ref().or(stdio.stdout.as_ref())))
}

const fn by_number(
    letter: char,
    names: &'static str,
    header: &'static str,
    value: fn(&Row) -> String,
    order: fn(&Row) -> u64,
) -> Field<Row> {
    Field::new(letter, names, header, value).ordered_by(order)
}

/// Expands the path template of a job's stdin, stdout or stderr file. For a row that covers several array tasks, uses the first
/// task.
fn file(row: &Row, pattern: Option<&String>) -> Option<String> {
    let worker = row.workers().first().and_then(|worker| row.shared.worker_name(*worker));
    let values = PathValues {
        job: row.job.job_id.0,
        task: row.index(),
        number: row.first_number(),
        node: 0,
        worker: worker.unwrap_or("%N"),
        sweep: row.spec().sweep.as_deref(),
    };
    let path = values.expand(pattern?).ok()?;
    let directory = Path::new(row.spec().working_dir.as_deref().unwrap_or_default());
    Some(directory.join(path).display().to_string())
}

fn or_na(text: Option<String>) -> String {
    text.unwrap_or_else(|| String::from("N/A"))
}

/// Returns `value` for a job's row in `sacct`, and an empty string for a step's row. Used for columns that apply only to whole
/// jobs.
fn of_job(row: &Row, value: impl Into<Option<String>>) -> String {
    value.into().filter(|_| !row.is_step).unwrap_or_default()
}

fn or_step_start(row: &Row, time: Option<Timestamp>) -> Option<Timestamp> {
    if row.is_step { row.started_at() } else { time }
}

fn step_suffix(row: &Row) -> &'static str {
    if row.is_step { ".batch" } else { "" }
}

fn millis(time: Option<Timestamp>) -> u64 {
    time.map_or(u64::MAX, |time| time.0)
}

fn length(limit: Option<Millis>) -> u64 {
    limit.map_or(u64::MAX, |limit| limit.0)
}

fn end_time(row: &Row) -> String {
    time(row.expected_end(), if row.started_at().is_some() { "NONE" } else { "N/A" })
}

fn time_left(row: &Row) -> Option<Millis> {
    Some(Millis(row.spec().time_limit?.0.saturating_sub(row.elapsed().0 / 1000 * 1000)))
}

fn nodes_or_reason(row: &Row) -> String {
    match row.state() {
        JobState::Pending | JobState::Failed | JobState::Timeout | JobState::OutOfMemory => {
            format!("({})", row.reason())
        }
        _ => row.node_list(),
    }
}

/// Returns the exit status as `waitpid` encodes it.
fn wait_status(row: &Row) -> String {
    row.task.signal.unwrap_or(row.task.exit_code.unwrap_or(0) << 8).to_string()
}

fn cpu_seconds(row: &Row) -> u64 {
    row.elapsed().0 / 1000 * row.resources().cpus
}

fn sorted_tres(row: &Row, resources: Resources) -> String {
    let mut entries = resources.tres(row.shared.unit, !row.is_step);
    entries.sort();
    entries.join(",")
}

fn peak_memory(row: &Row) -> String {
    let peak = row.usage.peak_memory.filter(|_| row.is_step);
    peak.map(|peak| row.shared.unit.kibibytes(peak)).unwrap_or_default()
}
