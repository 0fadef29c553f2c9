//! The table of job fields. Each entry declares a [`Draft`] member and, through [`Builder`] calls:
//!
//! - `flag`: its flag for `drigs submit`, `drigs shell` and `#DRIGS` lines;
//! - `key`: its job file key and OpenAPI type;
//! - `write`: that key's value in a written job file and in `--dry-run`. New fields use `write_some`, so existing output is unchanged;
//! - `apply`: where it goes in the [`JobSpec`]. [`Draft::finish`] resolves the fields that depend on each other.
//!
//! The doc comment is the flag's help and the key's OpenAPI description. A new field also goes into `model/spec.rs`, the proto and
//! `rpc/convert/spec.rs`, and needs a feature level in `state/command.rs`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::LazyLock,
};

use clap::ArgAction;
use serde_json::json;

use crate::spec::{
    InputError, Span,
    builder::{Builder, Environment, Field, Kind, Merge, job_fields},
    constraints,
    entrypoint::Entrypoint,
    format,
    node::{Node, Value},
    notify, project, remote,
    value::{self, Begin, Gpus, Nodes, Parsed},
};
use drigs_core::model::{
    Array, Backend, Bytes, ComputeCapability, Condition, Container, CudaVersion, DatasetUse,
    Dependencies, Dependency, Input, JobSpec, Launcher, LostAfter, MilliCpus, Millis, Notice,
    NotifyEvent, Pull, QueueName, RetryCause, TreeRef, WorkerName, own_directory,
    submit_context::{EMPTY_DIRECTORY, Export},
};

// Headings in `--help`.
const JOB: &str = "Job";
const RESOURCES: &str = "Resources";
const EXECUTION: &str = "Execution";
const PROJECT: &str = "Project";
const DATA: &str = "Data and secrets";
const NETWORK: &str = "Ports and services";
const CONTAINER: &str = "Container";
const LIMITS: &str = "Time limits and failure handling";
const NOTIFICATIONS: &str = "Notifications";

job_fields! {
    /// Unvalidated job settings from one source: flags, script directives or a job file. Unset fields fall back to a source of
    /// lower precedence, and finally to the defaults.
    struct Draft in |draft| draft => {
        /// Job name. Defaults to the name of the script or program.
        name: Option<String> => flag(JOB, "-J --job-name --name NAME", value::text)
            .node_key("name", Kind::Text, Node::text)
            .write(|spec| json!(spec.name))
            .apply(|spec, name| spec.name = name);
        /// Queue (partition) to submit the job to.
        queue: Option<String> => flag(JOB, "-p --queue --partition QUEUE", value::text)
            .node_key("queue", Kind::Text, Node::text)
            .write(|spec| json!(spec.queue))
            .apply(|spec, name| spec.queue = QueueName::new(name));
        /// Job priority from 0 to 1000000; higher runs first.
        priority: Option<u32> => flag(JOB, "--priority N", value::priority)
            .key("priority", Kind::CountUpTo(JobSpec::MAX_PRIORITY), value::priority)
            .write(|spec| json!(spec.priority))
            .apply(|spec, priority| spec.priority = priority);
        /// Job array indices: 0-99, 1,5,9 or 0-99%4 (four at a time). Each task gets its index in DRIGS_TASK_ID.
        array: Option<Array> => flag(JOB, "-a --array INDICES", value::array)
            .clap(|arg| arg.allow_hyphen_values(true))
            .key("array", Kind::Text, value::array)
            .write(|spec| json!(spec.array.as_deref().map(format::array)))
            .apply(|spec, array| spec.array = Some(Box::new(array)));
        /// The values of each parameter of a sweep. The job gets one task for each combination of values.
        sweep: BTreeMap<String, Vec<String>> => custom_key("sweep", Kind::TextListMap, read_sweep)
            .write_some(|spec| Some(json!(spec.sweep.as_ref()?)))
            .help("Run one task per value, such as lr=0.1,0.01 (repeatable: all combinations). Sets $lr, and replaces {lr} in arguments")
            .custom_flag(JOB, "--sweep NAME=VALUES", add_parameter)
            .clap(|arg| arg.action(ArgAction::Append))
            .apply(|spec, parameter| spec.sweep.get_or_insert_default().0.extend([parameter]));
        /// Maximum number of tasks of an array or sweep that run at once.
        max_running: Option<u32> => flag(JOB, "--max-running N", value::max_running)
            .key("max_running", Kind::Count, value::max_running);
        /// Jobs or tasks to wait for, with afterok, afterany, afternotok, after or aftercorr, or `singleton`: afterok:12:13.2,after:14.
        dependencies: Option<Vec<Dependency>> => named("depends_on")
            .custom_flag(JOB, "-d --dependency LIST", |draft, text, _| constraints::dependencies(text).map(|all| set_dependencies(draft, all)))
            .custom_key("depends_on", Kind::TextList, read_dependencies)
            .write(|spec| spec.dependency_texts().collect())
            .apply(|spec, jobs| spec.dependencies = jobs);
        /// The dependencies that wait for a job's start, for individual tasks, or for jobs with the same name. Those that wait for
        /// the end of a whole job are in `dependencies`; the two fields are always set together.
        conditions: Option<Vec<Condition>> => apply(set_conditions);
        /// Earliest start time: now+1h, 16:00 or 2026-01-31T16:00.
        begin: Option<Begin> => flag(JOB, "--begin TIME", value::begin)
            .key("begin", Kind::Text, value::begin)
            .write(|spec| json!(spec.begin.map(format::timestamp)));
        /// Hold the job until `drigs release`.
        held: Option<bool> => flag(JOB, "--hold", value::switch)
            .node_key("hold", Kind::Bool, Node::boolean)
            .write(|spec| json!(spec.held))
            .apply(|spec, held| spec.held = held);
        /// Allow the job to be preempted and requeued.
        preemptible: Option<bool> => flag(JOB, "--preemptible", value::switch)
            .node_key("preemptible", Kind::Bool, Node::boolean)
            .write(|spec| json!(spec.preemptible))
            .apply(|spec, allowed| spec.preemptible = allowed);
        /// Run only on workers with these labels; `worker=NAME` selects one worker.
        labels: BTreeMap<String, String> => repeated_flag(JOB, "-l --label KEY=VALUE", value::pair)
            .custom_key("labels", Kind::TextMap, |draft, node| node.pairs().map(|labels| draft.labels = labels))
            .write(|spec| json!(spec.labels))
            .apply(|spec, label| spec.labels.extend([label]));
        /// Names of workers on which the job must not run: gpu1,gpu2 or `gpu[1-4]`.
        exclude: Option<BTreeSet<WorkerName>> => flag(JOB, "-x --exclude WORKERS", constraints::worker_names)
            .node_key("exclude", Kind::TextList, |node| node.parse_all(constraints::worker_names))
            .write_some(|spec| remote::text_list(&Vec::from_iter(&spec.constraints().exclude)))
            .apply(set_exclude);

        /// CPUs per node; fractions are allowed.
        cpus: Option<MilliCpus> => flag(RESOURCES, "-c --cpus-per-task --cpus N", value::cpus)
            .key("resources.cpus", Kind::Number, value::cpus)
            .write(|spec| format::cpus(spec.request.cpus))
            .apply(|spec, cpus| spec.request.cpus = cpus);
        /// Memory per node.
        memory: Option<Bytes> => key("resources.memory", Kind::Text, value::memory_in_file)
            .key("resources.memory_bytes", Kind::ByteCount, value::bytes)
            .write(|spec| json!(spec.request.memory))
            .help("Memory per node: 512M, 16GB (default unit: MiB)")
            .flag(RESOURCES, "--mem SIZE", value::memory)
            .apply(|spec, size| spec.request.memory = size);
        /// Total number of GPUs across all nodes.
        gpus: Option<u32> => key("resources.gpus", Kind::Count, value::count)
            .write(|spec| json!(total_gpus(spec)))
            .help("Total GPUs, with optional model and VRAM: 2, a100:2, A100:80GB:2")
            .custom_flag(RESOURCES, "-G --gpus GPUS", |draft, text, _| value::gpus(text).map(|gpus| set_gpus(draft, gpus)));
        /// Number of GPUs per node.
        gpus_per_node: Option<u32> => key("gpus_per_node", Kind::Count, value::count)
            .key("resources.gpus_per_node", Kind::Count, value::count)
            .help("GPUs per node, with optional model and VRAM: 4, a100:4")
            .custom_flag(RESOURCES, "--gpus-per-node GPUS", set_gpus_per_node);
        /// Text that the GPU's model name must contain, such as `a100`.
        gpu_model: Option<String> => named("gpu")
            .help("GPU request as `MODEL:VRAM:COUNT`, where each part is optional: `a100:80GB:2`.")
            .custom_key("gpu", Kind::Text, read_gpu)
            .custom_key("resources.gpu", Kind::Text, read_gpu)
            .write(|spec| json!(spec.request.gpus.model.as_ref().map(|model| format!("{model}:{}", total_gpus(spec)))))
            .apply(|spec, model| spec.request.gpus.model = Some(model));
        /// Minimum VRAM per GPU; with GPU sharing, the VRAM to allocate.
        gpu_memory: Option<Bytes> => flag(RESOURCES, "--gpu-mem SIZE", value::memory)
            .key("resources.gpu_memory", Kind::Text, value::memory_in_file)
            .key("resources.gpu_memory_bytes", Kind::ByteCount, value::bytes)
            .write(|spec| json!(spec.request.gpus.memory.unwrap_or_default()))
            .apply(|spec, size| spec.request.gpus.memory = (size != Bytes(0)).then_some(size));
        /// Share the GPU with other jobs.
        gpu_sharing: Option<bool> => flag(RESOURCES, "--gpu-sharing", value::switch)
            .node_key("gpu_sharing", Kind::Bool, Node::boolean)
            .node_key("resources.gpu_sharing", Kind::Bool, Node::boolean)
            .write(|spec| json!(spec.request.gpus.sharing))
            .apply(|spec, sharing| spec.request.gpus.sharing = sharing);
        /// Let the job open the machine's other GPUs, as NVIDIA's video libraries need to. It is still stopped if it uses one.
        no_device_filter: Option<bool> => flag(RESOURCES, "--no-device-filter", value::switch)
            .node_key("no_device_filter", Kind::Bool, Node::boolean)
            .write_some(|spec| spec.remote().no_device_filter.then_some(json!(true)))
            .apply(set_no_device_filter);
        /// Minimum CUDA compute capability, such as 8.0 for an A100.
        min_compute_capability: Option<ComputeCapability> =>
            flag(RESOURCES, "--min-compute-capability VERSION", value::compute_capability)
            .key("resources.min_compute_capability", Kind::Text, value::compute_capability)
            .write(|spec| json!(spec.request.gpus.min_compute_capability))
            .apply(|spec, version| spec.request.gpus.min_compute_capability = Some(version));
        /// Prefer GPUs with fast interconnects such as NVLink.
        topology_aware: Option<bool> => flag(RESOURCES, "--topology-aware", value::switch)
            .node_key("resources.topology_aware", Kind::Bool, Node::boolean)
            .write(|spec| json!(spec.request.gpus.topology_aware))
            .apply(|spec, enabled| spec.request.gpus.topology_aware = enabled);
        /// Number of nodes, or `any` to use free GPUs on any number of nodes.
        nodes: Option<Nodes> => flag(RESOURCES, "-N --nodes N", value::nodes)
            .key("nodes", Kind::Named("Nodes"), value::nodes)
            .write(format::nodes)
            .apply(|spec, nodes| spec.layout = nodes.into());

        /// The program and its arguments. A list runs as it is. A string with shell syntax (`&&`, `|`, `>`, `$NAME`, several
        /// lines) runs in a shell that stops at the first failure.
        command: Option<Vec<String>> => custom_key("execution.entrypoint", Kind::Named("Entrypoint"), read_entrypoint)
            .write(|spec| json!(spec.command));
        /// Arguments appended to the command.
        args: Option<Vec<String>> => node_key("execution.args", Kind::TextList, Node::texts)
            .write(|_| json!([]));
        /// Environment variables of the job.
        env: BTreeMap<String, String> =>
            custom_key("execution.env", Kind::TextMap, |draft, node| node.pairs().map(|env| draft.env = env))
            .write(|spec| json!(spec.env))
            .help("Set an environment variable; NAME alone copies its current value")
            .custom_flag(EXECUTION, "-e --env NAME[=VALUE]", set_variable)
            .clap(|arg| arg.action(ArgAction::Append))
            .apply(|spec, variable| spec.env.extend([variable]));
        /// Environment variables to pass: ALL, NONE, or a list such as ALL,HF_HOME=/data. By default, the job gets those that you have exported, except credentials and settings of your machine.
        export: Option<Export> => custom_flag(EXECUTION, "--export LIST", set_export);
        /// Working directory. Defaults to the current directory.
        working_dir: Option<String> => flag(EXECUTION, "-C --chdir DIR", value::text)
            .help("Working directory, as an absolute path.")
            .node_key("execution.working_dir", Kind::Text, Node::text)
            .write(|spec| json!(spec.working_dir));
        /// Run in a new, empty directory on any worker, instead of the current directory.
        empty_dir: Option<bool> => flag(EXECUTION, "--empty-dir", value::switch)
            .node_key("empty_dir", Kind::Bool, Node::boolean)
            .apply(set_empty_dir);
        /// Upload a file or directory, such as `.`, and run the job in a copy (repeatable).
        files: Vec<String> => repeated_flag(EXECUTION, "--files PATH", value::text)
            .help("Files and directories to upload. Only supported by `drigs submit`.")
            .custom_key("files", Kind::TextList, |draft, node| {
                node.items().iter().try_for_each(|item| item.text().map(|path| draft.files.push(path)))
            });
        /// Execution backend: native, docker or distributed.
        backend: Option<Backend> => flag(EXECUTION, "--backend NAME", value::backend)
            .key("execution.backend", Kind::Text, value::backend)
            .write(|spec| json!(format::backend(spec.backend)));

        /// Time limit: 90s, 30m, 4h, 2d or 1:30:00 (default unit: minutes).
        time_limit: Option<Millis> => flag(LIMITS, "-t --time TIME", value::time_limit)
            .clap(|arg| arg.allow_hyphen_values(true))
            .key("time_limit", Kind::Text, value::time_limit)
            .write(|spec| json!(spec.time_limit.map(format::duration)))
            .apply(|spec, limit| spec.time_limit = Some(limit));
        /// Maximum number of retries per task.
        retry_max: Option<u32> => named("retry")
            .flag(LIMITS, "--retry N", value::count)
            .key("retry", Kind::Count, value::count)
            .key("retry.max", Kind::CountUpTo(JobSpec::MAX_RETRIES), value::count)
            .write(|spec| json!(spec.retry.max))
            .apply(|spec, max| spec.retry.max = max);
        /// Retry only for these causes: failure, signal, oom (host-oom or vram-oom), vram-limit, timeout, start-failed, exit:75.
        retry_on: Option<BTreeSet<RetryCause>> => flag(LIMITS, "--retry-on CAUSES", value::retry_causes)
            .node_key("retry.on", Kind::TextList, |node| node.parse_all(value::retry_causes))
            .write(|spec| format::retry_causes(&spec.retry))
            .apply(|spec, causes| spec.retry.on = causes);
        /// The VRAM for a retry, in percent of the failed attempt's VRAM.
        retry_vram: Option<u32> => named("retry_gpu_memory")
            .help("Multiply the VRAM request by this factor, such as 1.5, after running out of VRAM (up to the largest GPU).")
            .flag(LIMITS, "--retry-gpu-mem FACTOR", value::factor)
            .key("retry.gpu_memory_factor", Kind::Number, value::factor)
            .write(|spec| json!(spec.retry.vram_percent.map(|percent| f64::from(percent) / 100.0)))
            .apply(|spec, percent| spec.retry.vram_percent = Some(percent));
        /// Stop signal, by name or number. Defaults to TERM.
        signal: Option<i32> => flag(LIMITS, "--signal SIGNAL", value::signal)
            .key("stop.signal", Kind::Text, value::signal)
            .write(|spec| json!(spec.stop.signal.to_string()))
            .apply(|spec, signal| spec.stop.signal = signal);
        /// Grace period between the stop signal and SIGKILL. Defaults to 30s.
        grace: Option<Millis> => flag(LIMITS, "--grace TIME", value::seconds)
            .key("stop.grace", Kind::Text, value::seconds)
            .write(|spec| json!(format::duration(spec.stop.grace)))
            .apply(|spec, grace| spec.stop.grace = grace);
        /// How long a task keeps running while its worker cannot reach a controller: 5m, or `keep` for no limit.
        lost_after: Option<LostAfter> => flag(LIMITS, "--lost-after TIME", value::lost_after)
            .key("lost_after", Kind::Text, value::lost_after)
            .write(|spec| json!(spec.lost_after.map(format::lost_after)))
            .help("When the worker cannot reach a controller, `stop` the task after 20s or `keep` it running.")
            .flag(LIMITS, "--on-disconnect ACTION", value::on_disconnect)
            .clap(|arg| arg.conflicts_with("--lost-after"))
            .key("on_disconnect", Kind::Text, value::on_disconnect)
            .apply(|spec, limit| spec.lost_after = Some(limit));

        /// Events to notify you of: start, end, fail, time-limit (90% is used), all or none.
        notify: Option<BTreeSet<NotifyEvent>> => flag(NOTIFICATIONS, "--notify EVENTS", notify::events)
            .node_key("notify", Kind::TextList, |node| node.parse_all(notify::events))
            .write_some(|spec| Some(json!(spec.notify.as_ref()?.on)))
            .apply(|spec, events| spec.notify.get_or_insert_default().on = events);
        /// Destination or mail address to notify (repeatable). Defaults to all destinations that are open to you.
        notify_to: Vec<String> => repeated_flag(NOTIFICATIONS, "--notify-to TARGET", value::text)
            .list_key("notify_to", Kind::TextList, value::text)
            .write_some(|spec| remote::text_list(&Vec::from_iter(&spec.notify.as_ref()?.to)))
            .apply(|spec, target| spec.notify.get_or_insert_default().to.extend([target]));
        /// Submit the job even if the cluster cannot notify as requested.
        notify_optional: Option<bool> => node_key("notify_optional", Kind::Bool, Node::boolean)
            .write_some(|spec| spec.notify.as_ref()?.optional.then_some(json!(true)));

        distribution: DistributionDraft;
        container: ContainerDraft;
        checkpoint: CheckpointDraft;
        remote: RemoteDraft;
        project: ProjectDraft;
        /// Maps each job field's name to the flag or line that set it, so that a validation error can point there.
        places: BTreeMap<&'static str, Span>;
    }

    // DRIGS 0.1 writes a plain job as `{mode: single, world_size: 1}`, which would be wrong for a job on several nodes.
    struct DistributionDraft in |draft| &mut draft.distribution => {
        /// Distribution mode: `single` or `ddp`.
        mode: Option<String> => node_key("distribution.mode", Kind::Text, Node::text)
            .write_some(|spec| match &spec.distribution {
                Some(distribution) => Some(json!(distribution.mode)),
                None => (spec.nodes() == 1).then(|| json!("single")),
            });
        /// Total number of processes of a distributed job. Defaults to one per GPU.
        world_size: Option<u32> => flag(EXECUTION, "--ranks N", value::world_size)
            .key("distribution.world_size", Kind::Count, value::world_size)
            .write_some(|spec| match &spec.distribution {
                Some(distribution) => Some(json!(distribution.world_size)),
                None => (spec.nodes() == 1).then(|| json!(1)),
            });
        /// Rendezvous address. Defaults to the worker of rank 0.
        master_addr: Option<String> => node_key("distribution.master_addr", Kind::Text, Node::text)
            .write_some(|spec| Some(json!(spec.distribution.as_ref()?.master_addr)))
            .apply(|spec, address| spec.distribution.get_or_insert_default().master_addr = Some(address));
        /// Rendezvous port. Chosen per attempt by default.
        master_port: Option<u16> => key("distribution.master_port", Kind::Count, value::port)
            .write_some(|spec| Some(json!(spec.distribution.as_ref()?.master_port)))
            .apply(|spec, port| spec.distribution.get_or_insert_default().master_port = Some(port));
        /// What starts the processes (ranks) of a distributed job: drigs, torchrun, or command if yours runs torchrun or accelerate launch.
        launcher: Option<Launcher> => flag(EXECUTION, "--launcher NAME", value::launcher)
            .key("distribution.launcher", Kind::Text, value::launcher)
            .write_some(|spec| Some(json!(spec.distribution.as_ref()?.launcher)));
        /// Stop a distributed job if no rank writes output for this long.
        stall_after: Option<Millis> => flag(LIMITS, "--stall-after TIME", value::time_limit)
            .clap(|arg| arg.allow_hyphen_values(true))
            .key("distribution.stall_after", Kind::Text, value::time_limit)
            .write_some(|spec| Some(json!(spec.distribution.as_ref()?.stall_after.map(format::duration))))
            .apply(|spec, timeout| spec.distribution.get_or_insert_default().stall_after = Some(timeout));
    }

    struct ContainerDraft in |draft| &mut draft.container => {
        /// Container image: a name in a registry, or the path of a .sif file, .sqsh file or directory on the workers.
        image: Option<String> => named("container")
            .flag(CONTAINER, "--container IMAGE", value::text)
            .node_key("runtime.container", Kind::Text, Node::text)
            .node_key("runtime.container.image", Kind::Text, Node::text)
            .node_key("runtime.container_image", Kind::Text, Node::text)
            .write(|spec| json!(spec.container.as_ref().map(|container| &container.image)))
            .apply(|spec, image| spec.container.get_or_insert_default().image = image);
        /// Bind mounts, from a path on the worker to a path in the container.
        volumes: BTreeMap<String, String> => repeated_flag(CONTAINER, "--volume HOST:CONTAINER", value::volume)
            .custom_key("runtime.volumes", Kind::TextMap, |draft, node| node.pairs().map(|all| draft.container.volumes = all))
            .write(|spec| spec.container.as_ref().map_or(json!({}), |container| json!(container.volumes)))
            .apply(|spec, volume| spec.container.get_or_insert_default().volumes.extend([volume]));
        /// Image pull policy: missing, always or never.
        pull: Option<Pull> => flag(CONTAINER, "--pull WHEN", value::pull)
            .key("runtime.pull", Kind::Text, value::pull)
            .write_some(|spec| Some(json!(tuned_container(spec)?.pull)))
            .apply(|spec, policy| spec.container.get_or_insert_default().pull = policy);
        /// Size of /dev/shm in the container.
        shm_size: Option<Bytes> => flag(CONTAINER, "--shm-size SIZE", value::memory)
            .key("runtime.shm_size", Kind::Text, value::memory_in_file)
            .write_some(|spec| Some(json!(tuned_container(spec)?.shm_size)))
            .apply(|spec, size| spec.container.get_or_insert_default().shm_size = Some(size));
        /// Container ulimits by their Docker names, such as memlock; -1 is unlimited.
        ulimits: BTreeMap<String, i64> => repeated_flag(CONTAINER, "--ulimit NAME=LIMIT", value::ulimit)
            .custom_key("runtime.ulimits", Kind::IntegerMap, read_ulimits)
            .write_some(|spec| Some(json!(tuned_container(spec)?.ulimits)))
            .apply(|spec, limit| spec.container.get_or_insert_default().ulimits.extend([limit]));
    }

    struct CheckpointDraft in |draft| &mut draft.checkpoint => {
        /// Whether the job uses checkpoints. Defaults to true if another checkpoint option is set.
        enabled: Option<bool> => node_key("checkpoint.enabled", Kind::Bool, Node::boolean)
            .write(|spec| json!(spec.checkpoint.is_some()));
        /// Time between checkpoints. Defaults to 300 seconds.
        interval: Option<Millis> => named("checkpoint")
            .key("checkpoint.interval", Kind::Text, value::seconds)
            .write(|spec| json!(format::checkpoint_seconds(spec).err()))
            .key("checkpoint.interval_seconds", Kind::Count, value::seconds)
            .write(|spec| json!(format::checkpoint_seconds(spec).ok()))
            .apply(|spec, interval| spec.checkpoint.get_or_insert_default().interval = interval);
        /// Checkpoint directory. The next attempt gets the newest checkpoint in DRIGS_RESTORE_CHECKPOINT.
        dir: Option<String> => named("checkpoint_dir")
            .flag(LIMITS, "--checkpoint-dir DIR", value::text)
            .node_key("checkpoint.checkpoint_dir", Kind::Text, Node::text)
            .write(|spec| json!(spec.checkpoint.as_ref().and_then(|it| it.dir.as_ref())));
        /// Signal that requests a checkpoint before the time limit or a preemption, with its lead time: USR1@2m.
        notice: Option<Notice> => named("checkpoint_signal")
            .flag(LIMITS, "--checkpoint-signal SIGNAL[@TIME]", value::checkpoint_signal)
            .key("checkpoint.signal", Kind::Text, value::checkpoint_signal)
            .write(|spec| json!(spec.checkpoint.as_ref().and_then(|it| it.notice).map(format::checkpoint_signal)))
            .apply(|spec, signal| spec.checkpoint.get_or_insert_default().notice = Some(signal));
    }

    struct RemoteDraft in |draft| &mut draft.remote => {
        /// The handle of files that were already uploaded. The job runs in a copy of them.
        files: Option<TreeRef> => named("files_handle")
            .key("files_handle", Kind::Text, remote::files_handle)
            .write_some(|spec| Some(json!(spec.remote().files?.to_string())))
            .apply(|spec, tree| spec.remote_mut().files = Some(tree));
        /// The `times` of the same upload, with which the files keep their modification times.
        file_times: Option<TreeRef> => named("files_times")
            .key("files_times", Kind::Text, remote::files_handle)
            .write_some(|spec| Some(json!(spec.remote().file_times?.to_string())))
            .apply(|spec, tree| spec.remote_mut().file_times = Some(tree));
        /// File or directory to store when the job ends, relative to its working directory (repeatable).
        artifacts: Vec<String> => repeated_flag(DATA, "--artifacts PATH", remote::relative_path)
            .list_key("artifacts", Kind::TextList, remote::relative_path)
            .write_some(|spec| remote::text_list(&spec.remote().artifacts))
            .apply(|spec, path| spec.remote_mut().artifacts.push(path));
        /// Whether the job succeeds although a path in `artifacts` does not exist. A default of `[tool.drigs]` sets it.
        optional_artifacts: Option<bool> => named("optional_artifacts")
            .node_key("optional_artifacts", Kind::Bool, Node::boolean)
            .write_some(|spec| spec.remote().optional_artifacts.then_some(json!(true)))
            .apply(|spec, is_optional| spec.remote.iter_mut().for_each(|it| it.optional_artifacts = is_optional));
        /// Log with each task's results and curves: JSON lines, CSV, trainer_state.json or TensorBoard events. It can have wildcards.
        results: Option<String> => flag(DATA, "--results PATH", remote::relative_path)
            .key("results", Kind::Text, remote::relative_path)
            .write_some(|spec| Some(json!(spec.remote().results.as_ref()?)))
            .apply(|spec, path| spec.remote_mut().results = Some(path));
        /// Regular expression whose named groups are results, as in `loss: (?P<loss>\S+)`. It reads the output, or --results (repeatable).
        results_patterns: Vec<String> => repeated_flag(DATA, "--results-pattern REGEX", remote::results_pattern)
            .list_key("results_patterns", Kind::TextList, remote::results_pattern)
            .write_some(|spec| remote::text_list(&spec.remote().results_patterns))
            .apply(|spec, pattern| spec.remote_mut().results_patterns.push(pattern));
        /// Let the worker delete the files that the job writes in its working directory soon after its end, instead of keeping them.
        discard_output: Option<bool> => flag(DATA, "--discard-output", value::switch)
            .node_key("discard_output", Kind::Bool, Node::boolean)
            .write_some(|spec| spec.remote().discard_output.then_some(json!(true)))
            .apply(set_discard_output);
        /// Let every retry continue from the files that the job has written in its working directory, of which snapshots are stored.
        resumable: Option<bool> => flag(DATA, "--resumable", value::switch)
            .node_key("resumable", Kind::Bool, Node::boolean)
            .write_some(|spec| spec.remote().resumable.then_some(json!(true)))
            .apply(set_resumable);
        /// Wait for a job and download its artifacts, or else its output files, by default into inputs/JOB (repeatable).
        inputs: Vec<Input> => repeated_flag(DATA, "--input JOB[:PATH][=DIR]", remote::input)
            .list_key("inputs", Kind::TextList, remote::input)
            .write_some(|spec| remote::text_list(&spec.remote().inputs))
            .apply(|spec, input| spec.remote_mut().inputs.push(input));
        /// Upload the checkpoint directory after each save, and restore it on the next worker.
        checkpoint_sync: Option<bool> => flag(DATA, "--checkpoint-sync", value::switch)
            .node_key("checkpoint.sync", Kind::Bool, Node::boolean)
            .write_some(|spec| (spec.remote().checkpoint_sync && !spec.remote().resumable).then_some(json!(true)))
            .apply(set_checkpoint_sync);
        /// Secret from `drigs secret set` to pass as an environment variable (repeatable).
        secrets: Vec<String> => repeated_flag(DATA, "--secret NAME", value::text)
            .list_key("secrets", Kind::TextList, value::text)
            .write_some(|spec| remote::text_list(&spec.remote().secrets))
            .apply(|spec, name| spec.remote_mut().secrets.push(name));
        /// TCP port on which the job listens (repeatable). A service uses the first.
        ports: Vec<u16> => repeated_flag(NETWORK, "--port N", value::port)
            .list_key("ports", Kind::CountList, value::port)
            .write_some(|spec| (!spec.remote().ports.is_empty()).then(|| json!(spec.remote().ports)))
            .apply(|spec, port| spec.remote_mut().ports.push(port));
        /// Give the job's HTTP server a stable URL. The server must listen on DRIGS_SERVICE_PORT.
        service: Option<String> => flag(NETWORK, "--service NAME", value::text)
            .key("service", Kind::Text, value::text)
            .key("service.name", Kind::Text, value::text)
            .write_some(|spec| Some(json!(spec.remote().service.as_ref()?.name)))
            .apply(|spec, name| spec.remote_mut().service.get_or_insert_default().name = name);
        /// HTTP path of the service's readiness check, such as /health. Defaults to a TCP check.
        ready_path: Option<String> => flag(NETWORK, "--ready-path PATH", value::text)
            .key("service.ready_path", Kind::Text, value::text)
            .write_some(|spec| Some(json!(spec.remote().service.as_ref()?.ready_path)))
            .apply(|spec, path| spec.remote_mut().service.get_or_insert_default().ready_path = Some(path));
        /// Let all users of the cluster call the service, instead of only its owner and admins.
        service_shared: Option<bool> => flag(NETWORK, "--service-shared", value::switch)
            .node_key("service.shared", Kind::Bool, Node::boolean)
            .write_some(|spec| Some(json!(spec.remote().service.as_ref()?.shared)))
            .apply(|spec, shared| spec.remote_mut().service.get_or_insert_default().shared = shared);
        /// Let anyone who reaches the worker connect to the service's port without a token. A shared worker that cannot close the port needs this.
        service_open_port: Option<bool> => flag(NETWORK, "--service-open-port", value::switch)
            .node_key("service.open_port", Kind::Bool, Node::boolean)
            .write_some(|spec| spec.remote().service.as_ref()?.open_port.then_some(json!(true)))
            .apply(|spec, is_open| spec.remote_mut().service.get_or_insert_default().open_port = is_open);
        /// Keep /USER/NAME in the paths of the service's requests, as JupyterLab needs. The job finds it in DRIGS_SERVICE_PREFIX.
        service_keep_prefix: Option<bool> => flag(NETWORK, "--service-keep-prefix", value::switch)
            .node_key("service.keep_prefix", Kind::Bool, Node::boolean)
            .write_some(|spec| spec.remote().keeps_prefix().then_some(json!(true)))
            .apply(|spec, keep| spec.remote_mut().service.get_or_insert_default().keep_prefix = keep);
        /// Serve the job as this model at the cluster's OpenAI-compatible URL. Implies --service.
        model: Option<String> => flag(NETWORK, "--model NAME", value::text)
            .key("service.model", Kind::Text, value::text)
            .write_some(|spec| Some(json!(spec.remote().service.as_ref()?.model.as_ref()?)))
            .apply(|spec, name| spec.remote_mut().service.get_or_insert_default().model = Some(name));
        /// Stop the service after this long without requests, such as 10m. The next request starts it again.
        sleep_after: Option<Millis> => flag(NETWORK, "--sleep-after TIME", value::time_limit)
            .key("service.sleep_after", Kind::Text, value::time_limit)
            .write_some(|spec| Some(json!(format::duration(spec.remote().service.as_ref()?.sleep_after?))))
            .apply(|spec, time| spec.remote_mut().service.get_or_insert_default().sleep_after = Some(time));
        /// With --sleep-after, how long a request waits for the service to start. Defaults to 5m.
        wake_timeout: Option<Millis> => flag(NETWORK, "--wake-timeout TIME", value::time_limit)
            .key("service.wake_timeout", Kind::Text, value::time_limit)
            .write_some(|spec| Some(json!(format::duration(spec.remote().service.as_ref()?.wake_timeout?))))
            .apply(|spec, time| spec.remote_mut().service.get_or_insert_default().wake_timeout = Some(time));
        /// With --sleep-after and --array, run one task for every N concurrent requests. Defaults to 4.
        requests_per_task: Option<u32> => flag(NETWORK, "--requests-per-task N", value::count)
            .key("service.requests_per_task", Kind::Count, value::count)
            .write_some(|spec| Some(json!(spec.remote().service.as_ref()?.requests_per_task?)))
            .apply(|spec, count| spec.remote_mut().service.get_or_insert_default().requests_per_task = Some(count));
    }

    struct ProjectDraft in |draft| &mut draft.project => {
        /// Build the environment that the job's files describe, and run the job in it.
        enabled: Option<bool> => named("project")
            .node_key("project", Kind::Bool, Node::boolean)
            .write_some(|spec| spec.project().environment.as_ref().map(|_| json!(true)))
            .help("Upload this directory, and build its Python environment on the worker")
            .flag(PROJECT, "--project", value::switch)
            .help("Do not build an environment, although pyproject.toml has [tool.drigs]")
            .flag(PROJECT, "--no-project", |_| Ok(false))
            .clap(|arg| arg.conflicts_with_all(["--project", "--project-file", "--python", "--extra", "--with"]));
        /// The project's dependency file, such as requirements/gpu.txt, or its directory. Implies a project.
        file: Option<String> => named("project_file")
            .flag(PROJECT, "--project-file FILE", remote::relative_path)
            .key("project_file", Kind::Text, remote::relative_path)
            .write_some(|spec| Some(json!(spec.project().environment.as_ref()?.file.as_ref()?)));
        /// Python version of the environment, such as 3.10. Implies a project.
        python: Option<String> => flag(PROJECT, "--python VERSION", value::text)
            .key("python", Kind::Text, value::text)
            .write_some(|spec| Some(json!(spec.project().environment.as_ref()?.python.as_ref()?)));
        /// Optional feature of the project to install, as in `pip install '.[NAME]'` (repeatable). Implies a project.
        extras: Vec<String> => repeated_flag(PROJECT, "--extra NAME", value::text)
            .list_key("extras", Kind::TextList, value::text)
            .write_some(|spec| remote::text_list(&spec.project().environment.as_ref()?.extras));
        /// Package to install in addition, such as torch or 'numpy<2' (repeatable). Implies a project, which then needs no dependency file.
        with: Vec<String> => repeated_flag(PROJECT, "--with PACKAGE", value::text)
            .list_key("with", Kind::TextList, value::text)
            .write_some(|spec| remote::text_list(&spec.project().environment.as_ref()?.with));
        /// Without a lock file, ignore the packages that were published after this time. Defaults to the submission time.
        resolve_at: Option<Begin> => flag(PROJECT, "--resolve-at TIME", value::begin)
            .key("resolve_at", Kind::Text, value::begin)
            .write_some(|spec| Some(json!(format::timestamp(spec.project().environment.as_ref()?.resolve_at?))));
        /// Hide a sweep's parameters from the project's build, so that all tasks share one.
        build_once: Option<bool> => flag(PROJECT, "--build-once", value::switch)
            .node_key("build_once", Kind::Bool, Node::boolean)
            .write_some(|spec| spec.project().environment.as_ref()?.build_once.then_some(json!(true)));
        /// Download, build and compile afresh, instead of reusing the work of your earlier jobs.
        rebuild: Option<bool> => flag(PROJECT, "--rebuild", value::switch)
            .node_key("rebuild", Kind::Bool, Node::boolean)
            .write_some(|spec| spec.project().environment.as_ref()?.rebuild.then_some(json!(true)));
        /// Shell command to run on each node before the job's command, outside its time limit.
        setup: Option<String> => flag(PROJECT, "--setup COMMAND", value::text)
            .node_key("setup", Kind::Text, Node::text)
            .write_some(|spec| Some(json!(spec.project().setup.as_ref()?)))
            .apply(|spec, command| spec.project_mut().setup = Some(command));
        /// Dataset to read at $DRIGS_DATASET_NAME, and at DIR in the job's own working directory (repeatable).
        datasets: Vec<DatasetUse> => repeated_flag(DATA, "--dataset NAME[@VERSION][=DIR]", project::dataset)
            .list_key("datasets", Kind::TextList, project::dataset)
            .write_some(|spec| remote::text_list(&spec.project().datasets))
            .apply(|spec, dataset| spec.project_mut().datasets.push(dataset));
        /// CUDA version that the driver must support, such as 12.4. A project's packages give the default; `none` ignores them.
        min_cuda: Option<CudaVersion> => flag(RESOURCES, "--min-cuda VERSION", project::cuda)
            .key("resources.min_cuda", Kind::Text, project::cuda)
            .write_some(|spec| Some(json!(project::cuda_text(spec.project().min_cuda?))))
            .apply(project::set_min_cuda);
        /// The Git commit of the uploaded files. `drigs submit` sets it.
        commit: Option<String> => named("git_commit")
            .key("git_commit", Kind::Text, value::text)
            .write_some(|spec| Some(json!(spec.project().git.as_ref()?.commit)));
        /// Whether the uploaded files differed from the Git commit.
        dirty: Option<bool> => node_key("git_dirty", Kind::Bool, Node::boolean)
            .write_some(|spec| Some(json!(spec.project().git.as_ref()?.dirty)));
        /// The tags of the Git commit, as JSON, from which a package computes its version. `drigs submit` sets it.
        history: Option<drigs_core::model::GitHistory> => named("git_history")
            .key("git_history", Kind::Text, project::history)
            .write_some(|spec| Some(json!(json!(spec.project().git.as_ref()?.history.as_ref()?).to_string())));
        /// Paths that the upload left out, which a failure's message names. `drigs submit` sets it.
        left_out: Vec<String> => named("files_left_out")
            .list_key("files_left_out", Kind::TextList, value::text)
            .write_some(|spec| remote::text_list(&spec.project().left_out))
            .apply(|spec, path| spec.project_mut().left_out.push(path));
        /// Paths that were uploaded besides the current directory, which a rerun with new code uploads again. `drigs submit` sets it.
        added_files: Vec<String> => named("files_added")
            .list_key("files_added", Kind::TextList, value::text)
            .write_some(|spec| remote::text_list(&spec.project().added_files))
            .apply(|spec, path| spec.project_mut().added_files.push(path));
    }
}

fn set_dependencies(draft: &mut Draft, all: Dependencies) {
    (draft.dependencies, draft.conditions) = (Some(all.jobs), Some(all.conditions));
}

fn read_dependencies(draft: &mut Draft, node: &Node) -> Result<(), InputError> {
    let mut all = Dependencies::default();
    for item in node.items() {
        let part = item.parse(constraints::dependencies)?;
        all.jobs.extend(part.jobs);
        all.conditions.extend(part.conditions);
    }
    set_dependencies(draft, all);
    Ok(())
}

fn set_conditions(spec: &mut JobSpec, conditions: Vec<Condition>) {
    if !conditions.is_empty() {
        spec.constraints.get_or_insert_default().conditions = conditions;
    }
}

fn set_exclude(spec: &mut JobSpec, workers: BTreeSet<WorkerName>) {
    if !workers.is_empty() {
        spec.constraints.get_or_insert_default().exclude = workers;
    }
}

fn add_parameter(draft: &mut Draft, text: &str, _: Environment<'_>) -> Parsed<()> {
    let (name, values) = constraints::parameter(text)?;
    match draft.sweep.insert(name.clone(), values) {
        Some(_) => Err(format!("`{name}` is given twice; list all its values at once")),
        None => Ok(()),
    }
}

fn read_sweep(draft: &mut Draft, node: &Node) -> Result<(), InputError> {
    for (name, _, values) in node.entries()? {
        draft.sweep.insert(name.clone(), values.texts()?);
    }
    Ok(())
}

fn set_empty_dir(spec: &mut JobSpec, enabled: bool) {
    if enabled {
        spec.env.insert(EMPTY_DIRECTORY.to_owned(), own_directory::ASKED.to_owned());
    }
}

fn set_no_device_filter(spec: &mut JobSpec, enabled: bool) {
    if enabled {
        spec.remote_mut().no_device_filter = true;
    }
}

fn set_discard_output(spec: &mut JobSpec, enabled: bool) {
    if enabled {
        spec.remote_mut().discard_output = true;
    }
}

fn set_resumable(spec: &mut JobSpec, enabled: bool) {
    set_checkpoint_sync(spec, enabled);
    if enabled {
        spec.remote_mut().resumable = true;
    }
}

fn set_checkpoint_sync(spec: &mut JobSpec, enabled: bool) {
    if enabled {
        spec.remote_mut().checkpoint_sync = true;
        spec.checkpoint.get_or_insert_default();
    }
}

fn total_gpus(spec: &JobSpec) -> u32 {
    spec.request.gpus.count.saturating_mul(spec.nodes())
}

fn tuned_container(spec: &JobSpec) -> Option<&Container> {
    spec.container.as_deref().filter(|container| container.is_tuned())
}

fn set_gpus(draft: &mut Draft, gpus: Gpus) {
    draft.gpus = gpus.count.or(draft.gpus);
    draft.gpu_memory = gpus.memory.or(draft.gpu_memory);
    draft.gpu_model = gpus.model.or(draft.gpu_model.take());
}

/// Applies `--gpus-per-node`. A model or VRAM size from `--gpus` takes precedence.
fn set_gpus_per_node(draft: &mut Draft, text: &str, _: Environment<'_>) -> Parsed<()> {
    let gpus = value::gpus(text)?;
    draft.gpus_per_node = gpus.count;
    draft.gpu_memory = draft.gpu_memory.or(gpus.memory);
    draft.gpu_model = draft.gpu_model.take().or(gpus.model);
    Ok(())
}

/// Sets a variable from `NAME=VALUE`, or copies `NAME` from the submitter's environment.
fn set_variable(draft: &mut Draft, text: &str, environment: Environment<'_>) -> Parsed<()> {
    let unset = || format!("`{text}` is not set in your environment; give it a value ({text}=…)");
    let (name, value) = match text.contains('=') {
        true => value::pair(text)?,
        false => (text.to_owned(), environment(text).ok_or_else(unset)?),
    };
    draft.env.insert(name, value);
    Ok(())
}

fn set_export(draft: &mut Draft, list: &str, environment: Environment<'_>) -> Parsed<()> {
    list.split(',').map(str::trim).try_for_each(|word| {
        let mode = match word.to_ascii_uppercase().as_str() {
            "ALL" => Export::All,
            "NONE" => Export::None,
            _ => return set_variable(draft, word, environment),
        };
        match draft.export.replace(mode).is_some_and(|earlier| earlier != mode) {
            true => Err(String::from(
                "ALL (export all environment variables) and NONE conflict; use only one",
            )),
            false => Ok(()),
        }
    })
}

fn read_gpu(draft: &mut Draft, node: &Node) -> Result<(), InputError> {
    node.parse(value::gpus).map(|gpus| set_gpus(draft, gpus))
}

/// Sets the job's command from a job file's `entrypoint` key, which is either an exact argument list or a string that may use shell
/// syntax. Call it after reading the `args` key, because the shell command depends on whether the job has arguments.
fn read_entrypoint(draft: &mut Draft, node: &Node) -> Result<(), InputError> {
    if let Value::List(_) = node.value {
        return node.texts().map(|words| draft.command = Some(words));
    }
    let text = node.text()?.replace("\r\n", "\n");
    let entrypoint = Entrypoint::new(&text);
    draft.name = draft.name.take().or_else(|| entrypoint.job_name());
    let command = entrypoint.command(draft.args.as_ref().is_some_and(|args| !args.is_empty()));
    draft.command = Some(command.ok_or_else(|| node.span.error("unclosed quote"))?);
    Ok(())
}

fn read_ulimits(draft: &mut Draft, node: &Node) -> Result<(), InputError> {
    for (name, limit) in node.pairs()? {
        let limit = value::ulimit(&format!("{name}={limit}"));
        draft.container.ulimits.extend([limit.map_err(|message| node.span.error(message))?]);
    }
    Ok(())
}
