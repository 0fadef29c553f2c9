//! The `Key=Value` records that `scontrol show` prints.

use std::collections::BTreeMap;

use super::cluster::{Cluster, NodeInfo, gpu_type, gres_entry, is_default};
use super::format::one_line;
use super::job_fields::{self as field, limit, non_empty, or_null};
use super::jobs::{MIN_JOB_AGE, Resources, Row, whole_cpus};
use super::node_fields::{complete_state, cpu_load, free_memory};
use super::units::{Unit, long_duration, time};
use crate::slurm::context::{CLUSTER_NAME, VERSION, now};
use crate::slurm::hostlist;
use drigs_client::api::{GpuView, QueueView};
use drigs_core::model::{AttemptId, JobSpec, TaskId, WorkerId};

/// Joins the lines of a record. With `oneliner`, the record is one line.
pub fn record(lines: Vec<String>, oneliner: bool) -> String {
    let lines: Vec<String> = lines.into_iter().map(one_line).collect();
    if oneliner { lines.join(" ") + "\n" } else { lines.join("\n   ") + "\n\n" }
}

/// With the cluster's `gpus`, adds the lines of `--details`.
pub fn job(row: &Row, gpus: Option<&[GpuView]>) -> Vec<String> {
    let (spec, resources, account) = (row.spec(), row.resources(), row.account());
    let mut first = format!("JobId={}", row.number());
    if let (Some(array), Some(indices)) = (&spec.array, row.array_indices()) {
        first += &format!(" ArrayJobId={} ArrayTaskId={indices}", row.job.job_id);
        first.extend(array.max_running.map(|limit| format!(" ArrayTaskThrottle={limit}")));
    }
    let owner = match account {
        Some(it) => format!("UserId={}({}) GroupId={}({})", row.job.user, it.uid, it.group, it.gid),
        None => format!("UserId={} GroupId=N/A", row.job.user),
    };
    let [account, qos] = ["account", "qos"].map(|key| or_null(row.annotation(key)));
    let [required, excluded] = [&spec.batch().nodes.required, &spec.constraints().exclude]
        .map(|workers| or_null(non_empty(field::names(workers))));
    let [submitted, eligible, start, end] =
        [Some(row.job.submitted_at), row.eligible_at(), row.expected_start(), row.expected_end()]
            .map(|at| time(at, "Unknown"));
    let (state, dependencies) = (row.state().name(), or_null(field::dependencies(row)));
    let (requeue, restarts) = (u8::from(!spec.batch().no_requeue), field::restarts(row));
    let (run_time, time_limit) =
        (long_duration(row.elapsed()), limit(spec.time_limit, long_duration));
    let (Resources { nodes, cpus, .. }, tasks) = (resources, row.ntasks());
    let (cpus_per_node, memory) = (whole_cpus(spec.request.cpus), field::memory_per_node(row));
    let mut lines = vec![
        format!("{first} JobName={}", spec.name),
        format!("{owner} MCS_label=N/A"),
        format!("Priority={} Nice=0 Account={account} QOS={qos}", field::priority(row)),
        format!("JobState={state} Reason={} Dependency={dependencies}", row.reason()),
        format!(
            "Requeue={requeue} Restarts={restarts} BatchFlag=1 Reboot=0 ExitCode={}",
            row.exit_code()
        ),
        format!("RunTime={run_time} TimeLimit={time_limit} TimeMin=N/A"),
        format!("SubmitTime={submitted} EligibleTime={eligible}"),
        format!("StartTime={start} EndTime={end} Deadline=N/A"),
        format!("Partition={}", spec.queue),
        format!("ReqNodeList={required} ExcNodeList={excluded}"),
        format!("NodeList={}", row.node_list()),
    ];
    lines.extend(row.batch_host().map(|host| format!("BatchHost={host}")));
    lines.extend([
        format!(
            "NumNodes={nodes} NumCPUs={cpus} NumTasks={tasks} CPUs/Task={}",
            row.cpus_per_task()
        ),
        format!("TRES={}", field::tres(row)),
    ]);
    lines.extend(gpus.into_iter().flat_map(|gpus| allocation(row, gpus)));
    lines.extend([
        format!(
            "MinCPUsNode={cpus_per_node} MinMemoryNode={memory} MinTmpDiskNode={}",
            row.shared.unit.mebibytes(field::min_tmp_disk(row))
        ),
        format!("Features={}", or_null(field::features(spec))),
        format!(
            "OverSubscribe={} Contiguous=0 Licenses=(null) Network=(null)",
            field::oversubscribe(row)
        ),
        format!("Command={}", field::command(row)),
        format!("WorkDir={}", or_null(spec.working_dir.clone())),
    ]);
    lines.extend(row.annotation("comment").map(|comment| format!("Comment={comment}")));
    lines.extend([
        format!("StdErr={}", field::stderr(row)),
        format!("StdIn={}", field::stdin(row)),
        format!("StdOut={}", field::stdout(row)),
    ]);
    lines.extend(field::gres(row).map(|gres| format!("TresPerNode={gres}")));
    lines
}

/// Describes a running task's share of each node. DRIGS binds no task to particular CPUs, so there are no CPU ids.
fn allocation(row: &Row, gpus: &[GpuView]) -> Vec<String> {
    let Some(allocated) = row.allocated().filter(|_| !row.state().is_final()) else {
        return Vec::new();
    };
    let task = TaskId { job: row.job.job_id, index: row.index() };
    let attempt = AttemptId { task, number: row.task.attempt }.to_string();
    let held: Vec<&GpuView> = gpus.iter().filter(|gpu| gpu.held_by.contains(&attempt)).collect();
    let node = |worker: &WorkerId| {
        let name = row.shared.worker_name(*worker);
        let own = held.iter().copied().filter(|gpu| Some(gpu.worker.as_str()) == name);
        let (host, memory) = (row.shared.host_name(*worker), allocated.memory.0 / allocated.nodes);
        format!("  Nodes={host} CPU_IDs=N/A Mem={} GRES={}", memory >> 20, gres(own, true))
    };
    let total = format!("JOB_GRES={}", or_null(non_empty(gres(held.iter().copied(), false))));
    [total].into_iter().chain(row.workers().iter().map(node)).collect()
}

fn gres<'a>(gpus: impl Iterator<Item = &'a GpuView>, with_indices: bool) -> String {
    let mut types = BTreeMap::<String, Vec<String>>::new();
    for gpu in gpus {
        types.entry(gpu_type(&gpu.model_name)).or_default().push(gpu.device_id.clone());
    }
    Vec::from_iter(types.iter().map(|(name, ids)| gres_entry(name, ids, with_indices))).join(",")
}

/// The lines are in Slurm's order, on which tools rely.
pub fn node(node: &NodeInfo, cluster: &Cluster, details: bool) -> Vec<String> {
    let (name, total, allocated) = (&node.name, node.total(), node.allocated());
    let (cpus, address) = (total.cpus, node.node.host_address());
    let [memory, allocated_memory] = [total, allocated].map(|it| it.memory.0 >> 20);
    let partitions =
        cluster.partitions.iter().filter(|it| node.is_in(it)).map(|it| it.name.as_str());
    let (host, load) = (node.worker.host.as_ref(), cpu_load(node));
    let arch = host.map(|host| format!(" Arch={}", host.arch)).unwrap_or_default();
    let [booted, started, busy] =
        [host.map(|it| it.booted_at), host.map(|it| it.started_at), host.map(|it| it.busy_at)]
            .map(|at| time(at, "None"));
    let mut lines = vec![
        format!("NodeName={name}{arch} CoresPerSocket={cpus}"),
        format!("CPUAlloc={} CPUEfctv={cpus} CPUTot={cpus} CPULoad={load}", allocated.cpus),
        format!("AvailableFeatures={}", node.features()),
        format!("ActiveFeatures={}", node.features()),
        format!("Gres={}", node.gres()),
    ];
    lines.extend(details.then(|| format!("GresUsed={}", node.gres_used(true))));
    lines.push(format!(
        "NodeAddr={address} NodeHostName={} Version={}",
        node.worker.name, node.worker.version
    ));
    lines.extend(host.map(|host| format!("OS={}", host.os)));
    lines.extend([
        format!(
            "RealMemory={memory} AllocMem={allocated_memory} FreeMem={} Sockets=1 Boards=1",
            free_memory(node)
        ),
        format!(
            "State={} ThreadsPerCore=1 TmpDisk={} Weight=1 Owner=N/A MCS_label=N/A",
            complete_state(node),
            node.tmp_disk().0 >> 20
        ),
        format!("Partitions={}", partitions.collect::<Vec<_>>().join(",")),
        format!("BootTime={booted} SlurmdStartTime={started}"),
        format!("LastBusyTime={busy}"),
        format!("CfgTRES={}", total.tres(Unit::Exact, true).join(",")),
        format!("AllocTRES={}", allocated.tres(Unit::Exact, false).join(",")),
        // Slurm's values for a node without power management or measurement.
        String::from("CapWatts=n/a"),
        String::from("CurrentWatts=n/s AveWatts=n/s"),
    ]);
    lines.extend(node.reason().map(|reason| format!("Reason={reason}")));
    lines
}

pub fn partition(partition: &QueueView, cluster: &Cluster) -> Vec<String> {
    let nodes = || cluster.nodes.iter().filter(|node| node.is_in(partition));
    let total =
        nodes().map(|node| node.total()).fold(Resources::default(), |sum, node| Resources {
            nodes: sum.nodes + 1,
            cpus: sum.cpus + node.cpus,
            memory: sum.memory + node.memory,
            gpus: sum.gpus + node.gpus,
        });
    let (queue, limits) = (&partition.queue, partition.queue.limits());
    let default_time = limits.default_time.map_or_else(|| String::from("NONE"), long_duration);
    let max_time = limit(limits.max_time, long_duration);
    let state = if queue.open { "UP" } else { "DRAIN" };
    vec![
        format!("PartitionName={}", partition.name),
        String::from("AllowGroups=ALL AllowAccounts=ALL AllowQos=ALL"),
        format!(
            "AllocNodes=ALL Default={} QoS=N/A",
            if is_default(partition) { "YES" } else { "NO" }
        ),
        format!(
            "DefaultTime={default_time} DisableRootJobs=NO ExclusiveUser=NO GraceTime=0 Hidden=NO"
        ),
        format!("MaxNodes=UNLIMITED MaxTime={max_time} MinNodes=0 LLN=NO MaxCPUsPerNode=UNLIMITED"),
        format!("Nodes={}", or_null(non_empty(hostlist::compress(nodes().map(|node| &node.name))))),
        format!(
            "PriorityJobFactor=1 PriorityTier={} RootOnly=NO ReqResv=NO OverSubscribe=NO",
            queue.priority
        ),
        format!("State={state} TotalCPUs={} TotalNodes={}", total.cpus, total.nodes),
        String::from("DefMemPerNode=UNLIMITED MaxMemPerNode=UNLIMITED"),
        format!("TRES={}", total.tres(Unit::Exact, true).join(",")),
    ]
}

/// Returns the settings of Slurm that have a meaning in DRIGS.
pub fn config(private_jobs: bool) -> String {
    let settings = [
        ("ClusterName", CLUSTER_NAME.to_owned()),
        ("GresTypes", String::from("gpu")),
        ("JobRequeue", String::from("1")),
        ("KillWait", format!("{} sec", JobSpec::DEFAULT_GRACE.0 / 1000)),
        ("MaxArraySize", JobSpec::MAX_NUMBERED_TASKS.to_string()),
        ("MinJobAge", format!("{} sec", MIN_JOB_AGE.0 / 1000)),
        ("MpiDefault", String::from("none")),
        ("PrivateData", String::from(if private_jobs { "jobs" } else { "none" })),
        ("PropagateResourceLimitsExcept", String::from("MEMLOCK")),
        ("SelectType", String::from("select/cons_tres")),
        ("SLURM_VERSION", VERSION.trim_start_matches("slurm ").to_owned()),
    ];
    let lines: String =
        settings.iter().map(|(key, value)| format!("{key:<23} = {value}\n")).collect();
    format!("Configuration data as of {}\n{lines}", time(Some(now()), ""))
}
