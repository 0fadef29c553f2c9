//! `drigs inspect ID`: shows the details of a job, task or worker.

use std::{collections::BTreeMap, fmt::Write as _, slice};

use clap::Args;

use crate::data::output_files;
use crate::{
    Cell, Failure, Screen, Session, Table,
    data::artifacts::StoredArgs,
    job::{jobs, lookup::JobArg, metrics, wait::has_no_exit_code},
    monitor::workers,
};
use drigs_client::api::output_files::OutputReport;
use drigs_client::api::{EndingView, GpuView, JobDetail, TargetRef, TaskView, WorkerView};
use drigs_client::spec::shell_entrypoint;
use drigs_core::model::{
    AttemptStage, Backend, JobSpec, Launcher, Layout, LostAfter, Sweep, TaskState, Timestamp,
    counted, submit_context,
};

#[derive(Args, Clone, Debug)]
pub struct InspectArgs {
    /// A job, task or worker, by ID or name, such as 12, 12.3, train or gpu-box-1 [default: your last job]
    #[arg(value_name = "ID")]
    subject: Option<JobArg>,
    /// Print only the exact packages that a project without a lock file has resolved
    #[arg(long)]
    packages: bool,
}

pub async fn run(args: InspectArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let subject = args.subject.unwrap_or_default();
    if let JobArg::Name(name) = &subject
        && !args.packages
    {
        let workers = session.api.workers(session.consistency).await?;
        if let Some(found) = workers.iter().find(|it| it.name == *name || it.worker_id == *name) {
            return session.screen.show(found, |screen| worker(found, screen));
        }
    }
    let target = subject.resolve(session).await.map_err(|failure| match &subject {
        JobArg::Name(name) if !failure.is_unreachable() => Failure::not_found(format!(
            "there is no worker `{name}`, and you have no job of that name; another user's job needs its ID"
        )),
        JobArg::Name(_) | JobArg::Id(_) | JobArg::Last => failure,
    })?;
    if args.packages {
        return packages(&session.api.job(target.job(), session.consistency).await?, session);
    }
    match target {
        TargetRef::Job(id) => {
            let detail = session.api.job(id, session.consistency).await?;
            let gpus = gpus_of(&detail.task_list, session).await?;
            let checkpoint = match detail.spec.remote().checkpoint_sync {
                true => stored_checkpoint(target, session).await,
                false => None,
            };
            let output = output_files::find(target, &detail, session).await;
            let table =
                |screen: &Screen<'_>| job(&detail, &gpus, checkpoint, output.as_ref(), screen);
            metrics::show_with_details(target, &detail, table, session).await?;
            add_output_files(output, session);
            mark_private(&detail, session);
        }
        TargetRef::Task(id) => {
            let Some(task) = &session.task(id).await? else {
                return Err(Failure::not_found(format!("job {} has no task {}", id.job, id.index)));
            };
            let gpus = gpus_of(slice::from_ref(task), session).await?;
            // Do not truncate the row of a single task.
            session.screen.width = None;
            let stored_at = stored_checkpoint(target, session).await.flatten();
            let detail = session.api.job(id.job, session.consistency).await?;
            let output = output_files::find(target, &detail, session).await;
            let table = |screen: &Screen<'_>| {
                let rows = output
                    .iter()
                    .filter(|_| screen.header)
                    .flat_map(|it| output_files::rows(it, screen));
                let rows = String::from_iter(rows.map(|it| format!("Output files {it}\n")));
                let line = stored_at
                    .map(|at| format!("\nCheckpoint stored {}\n", screen.time_and_age(at)));
                let values = screen.header.then(|| task_values(task, &detail));
                tasks(slice::from_ref(task), &gpus, None, screen)
                    + &values.unwrap_or_default()
                    + &line.unwrap_or_default()
                    + if rows.is_empty() { "" } else { "\n" }
                    + &rows
            };
            metrics::show_with_details(target, task, table, session).await?;
            add_output_files(output, session);
            mark_private(&detail, session);
        }
    }
    Ok(())
}

/// Prints the job's package lists, with an empty line between two.
fn packages(detail: &JobDetail, session: &mut Session<'_>) -> Result<(), Failure> {
    let lists = Vec::from_iter(detail.packages.iter().filter(|it| !it.lines.is_empty()));
    if lists.is_empty() {
        let cause = privacy(detail).unwrap_or_else(|| {
            String::from(
                "a job has one after its first build, unless it has a lock file or is no project",
            )
        });
        return Err(Failure::not_found(format!(
            "job {} has no list of packages: {cause}",
            detail.job.job_id
        )));
    }
    let text = |list: &&drigs_core::model::PackageList| {
        String::from_iter(
            list.lines.iter().map(|it| format!("{}\n", it.replace(char::is_control, "?"))),
        )
    };
    session.screen.show(&lists, |_| Vec::from_iter(lists.iter().map(text)).join("\n"))
}

/// Says what the cluster has hidden, if the job is private.
fn privacy(JobDetail { job, spec, .. }: &JobDetail) -> Option<String> {
    (spec.command == [submit_context::REDACTED]).then(|| {
        format!(
            "the command, parameters, output, results and files are private; {} can share the job with `drigs grant {} USER`",
            job.user, job.job_id
        )
    })
}

fn add_output_files(report: Option<OutputReport>, session: &Session<'_>) {
    if let Some(report) = report {
        session
            .screen
            .document
            .edit(|it| it["output_files"] = drigs_client::api::json::to_value(&report.attempts));
    }
}

fn mark_private(detail: &JobDetail, session: &Session<'_>) {
    if privacy(detail).is_some() {
        session.screen.document.edit(|it| it["private"] = true.into());
    }
}

/// Formats a task's parameters and results as a paragraph, which is empty if there are none.
fn task_values(task: &TaskView, detail: &JobDetail) -> String {
    let pairs = |values: &BTreeMap<String, String>| {
        joined(values.iter().map(|(name, value)| format!("{name}={}", quoted(value))))
    };
    let results = task.results.as_ref().filter(|_| privacy(detail).is_none());
    let rows = [
        ("Parameters", Some(pairs(&task.parameters))),
        ("Results", results.map(|it| pairs(&it.values))),
        ("Warning", results.and_then(|it| it.error.clone())),
        ("Access", privacy(detail)),
    ];
    let row = |(name, value): (&str, Option<String>)| {
        Some(format!("{name:<12} {}\n", value.filter(|it| !it.is_empty())?))
    };
    let text = String::from_iter(rows.into_iter().filter_map(row));
    if text.is_empty() { text } else { format!("\n{text}") }
}

/// Returns when the target's oldest checkpoint was stored, or `None` if the user may not know.
async fn stored_checkpoint(target: TargetRef, session: &Session<'_>) -> Option<Option<Timestamp>> {
    let stored = StoredArgs { checkpoint: true, ..StoredArgs::default() };
    Some(stored.find(target, session).await.ok()?.stored_at)
}

/// Fetches the cluster's GPU list, so that a table can show each task's GPUs by name instead of UUID. Skips the request if the
/// output is not a table or no task has a GPU.
async fn gpus_of(tasks: &[TaskView], session: &Session<'_>) -> Result<Vec<GpuView>, Failure> {
    match session.screen.is_table() && tasks.iter().any(|task| !task.gpus.is_empty()) {
        true => Ok(session.api.gpus(session.consistency).await?),
        false => Ok(Vec::new()),
    }
}

/// Returns the (label, value) rows of `drigs inspect` for a job's node requirements, output files and annotations. The value is
/// empty for a setting that the job does not use.
fn batch_settings(spec: &JobSpec) -> [(&'static str, String); 8] {
    let batch = spec.batch();
    let tmp_disk = Some(batch.nodes.tmp_disk()).filter(|size| size.0 > 0);
    let options = [
        (batch.steps.is_some(), "the command runs on the first node and starts steps with `srun`"),
        (batch.nodes.exclusive, "exclusive nodes"),
        (batch.nodes.all_memory, "reserves all memory of each node"),
        (batch.no_requeue, "not requeued"),
    ];
    let options = options.into_iter().filter_map(|(is_set, text)| is_set.then_some(text));
    let annotations = batch.annotations.iter().map(|(key, value)| format!("{key}={value}"));
    [
        ("Batch", Vec::from_iter(options).join(", ")),
        ("Requires", joined(batch.nodes.required.iter())),
        ("Features", batch.nodes.features_text()),
        ("Tmp disk", tmp_disk.map(|size| format!("at least {size}")).unwrap_or_default()),
        ("Input file", batch.stdio.stdin.clone().unwrap_or_default()),
        ("Output file", batch.stdio.stdout.clone().unwrap_or_default()),
        ("Error file", batch.stdio.stderr.clone().unwrap_or_default()),
        ("Annotations", Vec::from_iter(annotations).join(", ")),
    ]
}

fn job(
    detail: &JobDetail,
    gpus: &[GpuView],
    checkpoint: Option<Option<Timestamp>>,
    output: Option<&OutputReport>,
    screen: &Screen<'_>,
) -> String {
    let (job, spec) = (&detail.job, &detail.spec);
    let mut text = String::new();
    let mut line = |name: &str, value: String| {
        if !value.is_empty() {
            let _ = writeln!(text, "{name:<12} {value}");
        }
    };
    line("Job", format!("{} ({})", job.job_id, job.name));
    line("State", state(detail));
    line("Warning", job.warnings.join("; "));
    line("User", job.user.to_string());
    line("Access", privacy(detail).unwrap_or_default());
    line("Queue", format!("{}, priority {}", job.queue, job.priority));
    let context = |name: &str| spec.env.get(name).cloned();
    line("Command", command(spec));
    line("Directory", spec.working_dir.clone().unwrap_or_default());
    line("Submitted in", context(submit_context::SUBMIT_DIR).unwrap_or_default());
    line(
        "Project path",
        spec.project_path()
            .filter(|_| spec.has_files())
            .map(|it| it.display().to_string())
            .unwrap_or_default(),
    );
    line("Virtual env", context(submit_context::VIRTUAL_ENV).unwrap_or_default());
    line("Conda env", context(submit_context::CONDA_PREFIX).unwrap_or_default());
    line("Umask", context(submit_context::UMASK).unwrap_or_default());
    line("Resources", resources(spec));
    line("VRAM guard", unenforced_gpus(detail, gpus));
    line("Labels", workers::labels(&spec.labels).join(" "));
    line("Excludes", joined(spec.constraints().exclude.iter()));
    line("Array", array(detail));
    line("Sweep", sweep(spec));
    line("Limits", limits(spec));
    let stored = match checkpoint {
        Some(Some(at)) if spec.array.is_some() => {
            format!("synced; the oldest was stored {}", screen.time_and_age(at))
        }
        Some(Some(at)) => format!("synced; stored {}", screen.time_and_age(at)),
        Some(None) => String::from("synced; none is stored"),
        None => String::from("synced"),
    };
    remote_settings(spec, stored).into_iter().for_each(|(name, value)| line(name, value));
    project_settings(spec).into_iter().for_each(|(name, value)| line(name, value));
    batch_settings(spec).into_iter().for_each(|(name, value)| line(name, value));
    line("Depends on", joined(spec.dependency_texts()));
    line("Notify", notifications(spec));
    line("Waits for", joined(detail.waits_for.iter()));
    line("Held by", joined(detail.held_by.iter()));
    line("Begins", spec.begin.map(|at| screen.time_and_age(at)).unwrap_or_default());
    line("Submitted", screen.time_and_age(job.submitted_at));
    line("Started", job.started_at.map(|at| screen.time_and_age(at)).unwrap_or_default());
    line("Ended", job.completed_at.map(|at| screen.time_and_age(at)).unwrap_or_default());
    line("Data expires", detail.expires_at.map(|at| screen.time_and_age(at)).unwrap_or_default());
    output
        .iter()
        .flat_map(|it| output_files::rows(it, screen))
        .for_each(|it| line("Output files", it));
    line("Environment", submit_context::variable_names(spec).join(" "));
    line("Not exported", drigs_core::model::exports::LeftBehind::of_job(spec).lines().join(", "));
    if !detail.task_list.is_empty() {
        text.push('\n');
        text.push_str(&tasks(&detail.task_list, gpus, spec.sweep.as_deref(), screen));
    }
    text
}

/// Returns the (label, value) rows of `drigs inspect` for a job's files, inputs, artifacts, checkpoints, secrets, ports and
/// service. The value is empty for a setting that the job does not use.
fn remote_settings(spec: &JobSpec, checkpoints: String) -> [(&'static str, String); 11] {
    let remote = spec.remote();
    let service = remote.service.iter().map(|service| {
        let callers = if service.shared { "all users" } else { "its owner" };
        let check = service.ready_path.as_deref().unwrap_or("TCP");
        let prefix = if service.keep_prefix { ", keeps its path prefix" } else { "" };
        let model = service.model.as_ref().map(|name| format!(", model {name}"));
        let sleep = service.sleep_after.map(|time| format!(", sleeps after {time}"));
        let open = service.open_port.then(|| String::from(", port open on its worker"));
        let more = String::from_iter(model.into_iter().chain(sleep).chain(open));
        format!("{}, for {callers}, readiness check {check}{prefix}{more}", service.name)
    });
    [
        ("Files", joined(remote.files.iter().map(|tree| tree.size))),
        ("Resumes", joined(remote.resume.iter())),
        ("Inputs", joined(remote.inputs.iter())),
        ("Artifacts", joined(remote.artifacts.iter().map(|path| quoted(path)))),
        ("Device filter", joined(remote.no_device_filter.then_some("off").into_iter())),
        (
            "Results from",
            joined(remote.results.iter().chain(&remote.results_patterns).map(|path| quoted(path))),
        ),
        ("Output files", joined(remote.discard_output.then_some("not kept").into_iter())),
        (
            if remote.resumable { "Resumable" } else { "Checkpoints" },
            if remote.checkpoint_sync { checkpoints } else { String::new() },
        ),
        ("Secrets", remote.secrets.join(" ")),
        ("Ports", joined(remote.ports.iter())),
        ("Service", joined(service)),
    ]
}

fn project_settings(spec: &JobSpec) -> [(&'static str, String); 5] {
    let project = spec.project();
    let environment = project.environment.iter().map(|it| {
        let options = [("python", it.python.as_slice()), ("extra", &it.extras), ("with", &it.with)];
        let flags = options
            .iter()
            .flat_map(|(flag, all)| all.iter().map(move |it| format!(" --{flag} {}", quoted(it))));
        let switches = [(it.build_once, " --build-once"), (it.rebuild, " --rebuild")];
        let flags = flags.chain(switches.iter().filter(|it| it.0).map(|it| it.1.to_owned()));
        format!("{}{}", it.file.as_deref().unwrap_or("yes"), String::from_iter(flags))
    });
    let git = project.git.iter().map(|git| match git.dirty {
        true => format!("{}, with uncommitted changes", git.commit),
        false => git.commit.clone(),
    });
    [
        ("Git commit", joined(git)),
        ("Project", joined(environment)),
        ("Setup", joined(project.setup.iter().map(|command| quoted(command)))),
        ("Datasets", joined(project.datasets.iter())),
        ("Min CUDA", joined(spec.required_cuda().iter())),
    ]
}

/// Formats a job's notification settings: the events that trigger a notification, and any recipients that the job names.
fn notifications(spec: &JobSpec) -> String {
    let Some(notify) = &spec.notify else { return String::new() };
    match notify.to.is_empty() {
        true => joined(notify.on.iter()),
        false => format!("{} to {}", joined(notify.on.iter()), joined(notify.to.iter())),
    }
}

/// Formats a job's command as the user wrote it, without the shell wrapper that DRIGS adds to run scripts.
fn command(spec: &JobSpec) -> String {
    let Some((script, args)) = shell_entrypoint(&spec.command) else {
        return joined(submit_context::display_command(spec).into_iter().map(quoted));
    };
    let mut lines: Vec<String> = script.lines().map(str::to_owned).collect();
    if !args.is_empty() {
        lines.push(format!("(arguments: {})", joined(args.iter().map(|word| quoted(word)))));
    }
    lines.join(&format!("\n{:13}", ""))
}

/// Returns a warning that names each of the job's GPUs on which the worker does not enforce VRAM limits, and why. It is empty
/// unless the job is unfinished and uses GPU sharing.
fn unenforced_gpus(detail: &JobDetail, gpus: &[GpuView]) -> String {
    if !detail.spec.request.gpus.sharing || detail.job.status.is_final() {
        return String::new();
    }
    let is_allocated =
        |gpu: &&GpuView| detail.task_list.iter().any(|task| task.gpus.contains(&gpu.uuid));
    let unenforced = gpus.iter().filter(|gpu| gpu.vram_guard.as_deref() == Some("UNENFORCED"));
    let unenforced = unenforced.filter(is_allocated).map(|gpu| {
        let reason = gpu.reason.as_deref().unwrap_or_default();
        format!("UNENFORCED on {} {}: {reason}", gpu.worker, gpu.device_id)
    });
    unenforced.collect::<Vec<_>>().join("; ")
}

fn worker(worker: &WorkerView, screen: &Screen<'_>) -> String {
    let mut text = String::new();
    let mut line = |name: &str, value: String| {
        if !value.is_empty() {
            let _ = writeln!(text, "{name:<13} {value}");
        }
    };
    let used = |used: &dyn std::fmt::Display, all: &dyn std::fmt::Display| {
        format!("{used} of {all} in use")
    };
    line("Worker", format!("{} ({})", worker.worker_id, worker.name));
    line("State", worker.status.clone());
    line("Reason", joined(worker.reason.as_deref().unwrap_or_default().lines()));
    line("Address", worker.address.clone());
    line("Version", worker.version.clone());
    line("Supports", worker.capabilities.to_string());
    line("CPUs", used(&worker.cpus_used, &worker.cpus));
    line("Memory", used(&worker.memory_used, &worker.memory));
    line("GPUs", used(&worker.gpus_used, &worker.gpus));
    line("Running", counted(worker.running, "task"));
    line("Labels", workers::labels(&worker.labels).join(" "));
    if let Some(isolation) = &worker.confinement {
        let enforced = match workers::limits(isolation) {
            "nothing" => "no limits: jobs can exceed their memory and CPU requests".to_owned(),
            limits => limits.replace(',', ", "),
        };
        line("Enforces", enforced);
        line("Job tracking", isolation.how.clone());
    }
    line("Registered", screen.time_and_age(worker.registered_at));
    text
}

fn state(detail: &JobDetail) -> String {
    let job = &detail.job;
    let mut text = job.status.to_string();
    if let (false, Some(reason)) = (job.status.is_final(), job.reason_code()) {
        if job.status == TaskState::Running {
            text += ", and some tasks are waiting";
        }
        let _ = write!(text, " ({reason}; see `drigs explain {}`)", job.job_id);
    }
    if let (true, Some(ended)) = (job.status.is_final(), &job.ended) {
        if !has_no_exit_code(ended) || ended.message.is_none() {
            let _ = write!(text, " ({})", jobs::outcome(ended));
        }
        if let Some(message) = &ended.message {
            let _ = write!(text, ": {message}");
        }
    }
    text
}

/// Formats the parameters of a sweep, such as `lr=0.1,0.01 seed=1,2`.
fn sweep(spec: &JobSpec) -> String {
    let parameters = spec.sweep.iter().flat_map(|sweep| &sweep.0);
    joined(parameters.map(|(name, values)| format!("{name}={}", values.join(","))))
}

pub(crate) fn resources(spec: &JobSpec) -> String {
    let request = &spec.request;
    let mut parts = vec![counted(request.cpus, "CPU")];
    if request.memory.0 > 0 {
        parts.push(format!("{} memory", request.memory));
    }
    let gpus = &request.gpus;
    if gpus.count > 0 {
        let mut text = counted(gpus.count, "GPU");
        if let Some(model) = &gpus.model {
            let _ = write!(text, " {model}");
        }
        if let Some(memory) = gpus.memory {
            let _ = write!(text, " of {memory}{}", if gpus.sharing { ", shared" } else { "" });
        }
        if let Some(capability) = gpus.min_compute_capability {
            let _ = write!(text, ", compute capability {capability}");
        }
        parts.push(text);
    }
    let each = parts.join(", ");
    let all = match spec.layout {
        Layout::Single => each,
        Layout::Nodes(nodes) => format!("{nodes} nodes, each {each}"),
        Layout::Anywhere => format!("{each}, on any number of nodes"),
    };
    match spec.backend {
        Backend::Distributed if spec.launcher() == Launcher::Command => {
            format!("{all}; {}, which the command starts", counted(spec.world_size(), "rank"))
        }
        Backend::Distributed => format!("{all}; {}", counted(spec.world_size(), "rank")),
        Backend::Native | Backend::Docker => all,
    }
}

fn array(detail: &JobDetail) -> String {
    let Some(array) = &detail.spec.array else { return String::new() };
    let counts = &detail.job.tasks;
    let named = [
        (counts.running, "running"),
        (counts.recovering, "recovering"),
        (counts.scheduled, "scheduled"),
        (counts.queued, "queued"),
        (counts.pending, "pending"),
        (counts.completed, "completed"),
        (counts.failed, "failed"),
        (counts.cancelled, "cancelled"),
    ];
    let counts = named.iter().filter(|(count, _)| *count > 0);
    let counts: Vec<String> = counts.map(|(count, name)| format!("{count} {name}")).collect();
    let max = array.max_running.map(|max| format!(", {max} at a time")).unwrap_or_default();
    format!("{}{max}: {}", array.indices, counts.join(", "))
}

fn limits(spec: &JobSpec) -> String {
    let mut parts = Vec::new();
    parts.extend(spec.time_limit.map(|limit| format!("time limit {limit}")));
    if spec.retry.max > 0 {
        let more = spec.retry.vram_percent.map(|percent| {
            format!(", with {} times the VRAM after a GPU OOM error", f64::from(percent) / 100.0)
        });
        let tries = match spec.retry.max {
            1 => String::from("1 retry"),
            max => format!("up to {max} retries"),
        };
        parts.push(tries + &more.unwrap_or_default());
    }
    parts.extend(spec.lost_after.map(|lost| match lost {
        LostAfter::After(length) => {
            format!("a task is marked lost after {length} without contact with its worker")
        }
        LostAfter::Keep => {
            String::from("a task keeps running if its worker loses contact with the controllers")
        }
    }));
    parts.join(", ")
}

fn tasks(
    tasks: &[TaskView],
    gpus: &[GpuView],
    sweep: Option<&Sweep>,
    screen: &Screen<'_>,
) -> String {
    let values = |task: &TaskView| {
        let values = sweep.into_iter().flat_map(|sweep| sweep.values(task.index));
        joined(values.map(|(name, value)| format!("{name}={value}")))
    };
    let run_time = |task: &TaskView| task.started_at.map(|at| screen.elapsed(at, task.ended_at));
    Table::new(tasks)
        .column(">TASK", |task| &task.task_id)
        .column("STATE", |task| Cell::state(task.status))
        .column(">ATTEMPT", |task| task.attempt)
        .column("~WORKER", |task| task.worker_names.join(","))
        .column("STARTED", |task| Cell::optional(task.started_at.map(|at| screen.time(at))))
        .column(">TIME", |task| Cell::optional(run_time(task)))
        .column(
            "~GPUS",
            |task| if screen.is_wide() { task.gpus.join(",") } else { gpu_names(task, gpus) },
        )
        .column("~END", |task| Cell::optional(task.ended.as_ref().map(outcome)))
        .when(
            tasks.iter().any(|it| {
                it.stage.as_deref().is_some_and(|it| it != AttemptStage::Command.as_str())
            }),
        )
        .column("STAGE", |task| Cell::optional(task.stage.as_ref()))
        .when(sweep.is_some())
        .column("~VALUES", values)
        .draw(screen)
}

/// Formats a task's GPUs by name, such as `gpu-0`, adding worker names if the task spans several workers. A GPU that has left the
/// cluster is shown by the start of its UUID.
fn gpu_names(task: &TaskView, gpus: &[GpuView]) -> String {
    let found = |uuid: &String| match gpus.iter().find(|gpu| gpu.uuid == *uuid) {
        Some(gpu) => (gpu.worker.as_str(), gpu.device_id.clone()),
        None => ("", uuid.chars().take(12).collect()),
    };
    let mut by_worker: Vec<(&str, Vec<String>)> = Vec::new();
    for (worker, name) in task.gpus.iter().map(found) {
        match by_worker.iter_mut().find(|(other, _)| *other == worker) {
            Some((_, names)) => names.push(name),
            None => by_worker.push((worker, vec![name])),
        }
    }
    let is_named = task.worker_names.len() > 1;
    let names = by_worker.iter().map(|(worker, names)| match names.join(",") {
        names if is_named && !worker.is_empty() => format!("{worker}:{names}"),
        names => names,
    });
    names.collect::<Vec<_>>().join(if is_named { " " } else { "," })
}

fn outcome(ended: &EndingView) -> String {
    let summary = jobs::outcome(ended);
    match &ended.message {
        Some(message) if has_no_exit_code(ended) => message.clone(),
        Some(message) => format!("{summary}: {message}"),
        None => summary,
    }
}

/// Shell-quotes an argument. Truncates long ones, because an argument can be a whole script.
fn quoted(word: &str) -> String {
    let short: String = word.lines().next().unwrap_or_default().chars().take(60).collect();
    let cut = if short.len() < word.len() { format!("{short}…") } else { short };
    shlex::try_quote(&cut).map_or_else(|_| String::from("…"), std::borrow::Cow::into_owned)
}

fn joined<T: ToString>(items: impl Iterator<Item = T>) -> String {
    items.map(|item| item.to_string()).collect::<Vec<_>>().join(" ")
}
