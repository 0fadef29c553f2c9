//! The output of `squeue`, `sacct` and `sinfo` with `--json`.
//!
//! Names and types are those of Slurm 22.05 (`openapi/v0.0.38` and `openapi/dbv0.0.38`). Fields for which DRIGS has no value are
//! left out. Times are Unix seconds, or 0 if unknown; time limits are minutes, and memory is mebibytes.

use serde_json::{Value, json};

use super::cluster::{Cluster, NodeInfo, NodeState};
use super::job_fields::{self as fields, accounted_state};
use super::jobs::{Resources, Row, whole_cpus};
use super::node_fields::{NodeGroup, complete_state, free_memory};
use super::state::JobState;
use crate::slurm::context::{CLUSTER_NAME, VERSION};
use drigs_core::model::{Collect as _, Millis, Timestamp};

/// Returns the output of `squeue`.
pub fn queue(rows: &[Row]) -> String {
    document("v0.0.38", json!({"jobs": Value::from_iter(rows.iter().map(queued_job))}))
}

/// Returns the output of `sacct`.
pub fn accounting(rows: &[Row]) -> String {
    document("dbv0.0.38", json!({"jobs": Value::from_iter(rows.iter().map(accounted_job))}))
}

/// Returns the output of `sinfo`. Slurm 22.05 lists `nodes`, and later versions list groups of nodes under `sinfo`. Tools read
/// either without asking for the version, so the output has both.
pub fn nodes(cluster: &Cluster, groups: &[NodeGroup]) -> String {
    let listed =
        groups.iter().flat_map(|group| &group.nodes).map(|it| it.worker.name.as_str()).into_set();
    let nodes = cluster.nodes.iter().filter(|it| listed.contains(it.worker.name.as_str()));
    let nodes = Value::from_iter(nodes.map(|it| node(it, cluster)));
    document(
        "v0.0.38",
        json!({"nodes": nodes, "sinfo": Value::from_iter(groups.iter().map(group))}),
    )
}

fn document(plugin: &str, mut content: Value) -> String {
    let release = VERSION.trim_start_matches("slurm ");
    let number = |index| release.split('.').nth(index).and_then(|it| it.parse::<u32>().ok());
    content["meta"] = json!({
        "plugin": {"type": format!("openapi/{plugin}"), "name": "DRIGS"},
        "Slurm": {
            "version": {"major": number(0), "minor": number(1), "micro": number(2)},
            "release": release,
            "cluster": CLUSTER_NAME,
        },
    });
    content["errors"] = json!([]);
    format!("{content:#}\n")
}

fn queued_job(row: &Row) -> Value {
    let (spec, account, resources) = (row.spec(), row.account(), row.resources());
    // One `json!` with all fields would exceed the compiler's recursion limit.
    let identity = json!({
        "job_id": row.number(),
        "name": spec.name,
        "user_name": row.job.user,
        "user_id": account.as_ref().map(|it| it.uid),
        "group_id": account.as_ref().map(|it| it.gid),
        "account": annotation(row, "account"),
        "comment": annotation(row, "comment"),
        "qos": annotation(row, "qos"),
        "wckey": annotation(row, "wckey"),
        "resv_name": annotation(row, "reservation"),
        "cluster": CLUSTER_NAME,
        "partition": spec.queue,
        "array_job_id": array_job_id(row),
        "array_task_id": array_task_id(row),
        "array_task_string": row.array_indices().filter(|_| row.is_group).unwrap_or_default(),
        "array_max_tasks": max_running(row),
        "command": or_empty(fields::command(row)),
        "current_working_directory": spec.working_dir.as_deref().unwrap_or_default(),
        "standard_input": fields::stdin(row),
        "standard_output": or_empty(fields::stdout(row)),
        "standard_error": or_empty(fields::stderr(row)),
    });
    let progress = json!({
        "job_state": row.state().name(),
        "state_reason": row.reason(),
        "priority": fields::priority(row),
        "dependency": fields::dependencies(row).unwrap_or_default(),
        "submit_time": seconds(Some(row.job.submitted_at)),
        "eligible_time": seconds(row.eligible_at()),
        "start_time": seconds(row.expected_start()),
        "end_time": seconds(row.expected_end()),
        "time_limit": spec.time_limit.map(minutes),
        "exit_code": row.task.signal.unwrap_or(return_code(row) << 8),
        "requeue": !spec.batch().no_requeue,
        "restart_cnt": fields::restarts(row),
    });
    let placement = json!({
        "nodes": row.node_list(),
        "batch_host": row.batch_host().unwrap_or_default(),
        "node_count": resources.nodes,
        "cpus": resources.cpus,
        "tasks": row.ntasks(),
        "minimum_cpus_per_node": whole_cpus(spec.request.cpus),
        "minimum_tmp_disk_per_node": fields::min_tmp_disk(row).0 >> 20,
        "memory_per_node": Some(spec.request.memory.0 >> 20).filter(|size| *size > 0),
        "features": fields::features(spec).unwrap_or_default(),
        "required_nodes": fields::names(&spec.batch().nodes.required),
        "excluded_nodes": fields::names(&spec.constraints().exclude),
        "tres_per_node": fields::gres(row).unwrap_or_default(),
        "tres_req_str": tres_text(row.requested()),
        "tres_alloc_str": tres_text(row.allocated().unwrap_or_default()),
        "job_resources": job_resources(row),
    });
    let parts = [identity, progress, placement];
    Value::from_iter(parts.iter().filter_map(Value::as_object).flat_map(Clone::clone))
}

fn job_resources(row: &Row) -> Value {
    let Some(Resources { nodes, cpus, memory, .. }) = row.allocated() else { return json!({}) };
    let each = row.workers().iter().map(|worker| {
        json!({
            "nodename": row.shared.host_name(*worker),
            "cpus_used": cpus.div_ceil(nodes),
            "memory_allocated": (memory.0 / nodes) >> 20,
        })
    });
    json!({
        "nodes": row.node_list(),
        "allocated_cpus": cpus,
        "allocated_hosts": nodes,
        "allocated_nodes": Value::from_iter(each),
    })
}

fn accounted_job(row: &Row) -> Value {
    let (spec, state, requested) = (row.spec(), accounted_state(row), row.requested());
    let array = json!({
        "job_id": array_job_id(row),
        "task_id": array_task_id(row),
        "task": row.array_indices().filter(|_| row.is_group),
        "limits": {"max": {"running": {"tasks": max_running(row)}}},
    });
    let time = json!({
        "submission": seconds(Some(row.job.submitted_at)),
        "eligible": seconds(row.eligible_at()),
        "start": seconds(row.started_at()),
        "end": seconds(row.task.ended_at),
        "elapsed": row.elapsed().0 / 1000,
        "limit": spec.time_limit.map(minutes),
    });
    json!({
        "job_id": row.first_number(),
        "name": spec.name,
        "user": row.job.user,
        "group": row.account().map(|it| it.group),
        "account": annotation(row, "account"),
        "comment": {"job": row.annotation("comment")},
        "qos": annotation(row, "qos"),
        "cluster": CLUSTER_NAME,
        "partition": spec.queue,
        "priority": fields::priority(row),
        "array": array,
        "state": {"current": state.name(), "reason": if state.is_final() { "None" } else { row.reason() }},
        "exit_code": exit_code(row),
        "time": time,
        "nodes": fields::non_empty(row.node_list()).unwrap_or_else(|| String::from("None assigned")),
        "allocation_nodes": row.workers().len(),
        "constraints": fields::features(spec).unwrap_or_default(),
        "required": {"CPUs": requested.cpus, "memory": spec.request.memory.0 >> 20},
        "tres": {"requested": tres(requested), "allocated": tres(row.allocated().unwrap_or_default())},
        "working_directory": spec.working_dir.as_deref().unwrap_or_default(),
        "steps": [],
    })
}

fn exit_code(row: &Row) -> Value {
    match (row.task.signal, return_code(row)) {
        (Some(signal), _) => {
            json!({"status": "SIGNALED", "return_code": 0, "signal": {"signal_id": signal}})
        }
        (None, 0) => json!({"status": "SUCCESS", "return_code": 0}),
        (None, code) => json!({"status": "ERROR", "return_code": code}),
    }
}

fn return_code(row: &Row) -> i32 {
    row.task.exit_code.unwrap_or(i32::from(row.state() == JobState::Failed))
}

fn node(node: &NodeInfo, cluster: &Cluster) -> Value {
    let (total, allocated) = (node.total(), node.allocated());
    let mut states = complete_state(node).split('+');
    let partitions = cluster.partitions.iter().filter(|it| node.is_in(it));
    json!({
        "name": node.name,
        "hostname": node.name,
        "address": node.node.host_address(),
        "state": states.next().map(str::to_ascii_lowercase),
        "state_flags": Value::from_iter(states),
        "reason": node.reason().unwrap_or_default(),
        "partitions": Value::from_iter(partitions.map(|it| it.name.as_str())),
        "cpus": total.cpus,
        "alloc_cpus": allocated.cpus,
        "idle_cpus": total.cpus.saturating_sub(allocated.cpus),
        "real_memory": total.memory.0 >> 20,
        "alloc_memory": allocated.memory.0 >> 20,
        "free_memory": free_memory(node),
        "temporary_disk": node.tmp_disk().0 >> 20,
        "features": or_empty(node.features()),
        "active_features": or_empty(node.features()),
        "gres": or_empty(node.gres()),
        "gres_used": or_empty(node.gres_used(false)),
        "tres": tres_text(total),
        "tres_used": tres_text(allocated),
    })
}

/// Describes nodes of one partition that have the same state and GPUs.
fn group(NodeGroup { partition, nodes }: &NodeGroup) -> Value {
    let limit = partition.queue.limits().max_time.map(minutes);
    let time =
        json!({"set": limit.is_some(), "infinite": limit.is_none(), "number": limit.unwrap_or(0)});
    let states = nodes.first().into_iter().flat_map(|node| complete_state(node).split('+'));
    let gres = |text: fn(&NodeInfo) -> String| nodes.first().map(|node| or_empty(text(node)));
    let idle = nodes.iter().filter(|node| node.state() == NodeState::Idle).count();
    json!({
        "partition": {"name": partition.name, "groups": {"allowed": ""}, "maximums": {"time": time}},
        "node": {"state": Value::from_iter(states)},
        "nodes": {
            "nodes": Value::from_iter(nodes.iter().map(|node| node.name.as_str())),
            "idle": idle,
            "total": nodes.len(),
        },
        "gres": {"total": gres(NodeInfo::gres).unwrap_or_default()},
    })
}

fn tres(Resources { nodes, cpus, memory, gpus }: Resources) -> Value {
    let amounts = [
        ("cpu", "", cpus),
        ("mem", "", memory.0 >> 20),
        ("node", "", nodes),
        ("gres", "gpu", gpus),
    ];
    let amounts = amounts.into_iter().filter(|(.., count)| *count > 0);
    amounts.map(|(kind, name, count)| json!({"type": kind, "name": name, "count": count})).collect()
}

fn tres_text(resources: Resources) -> String {
    resources.tres(Default::default(), true).join(",")
}

fn array_job_id(row: &Row) -> u64 {
    if row.spec().array.is_some() { row.job.job_id.0 } else { 0 }
}

fn array_task_id(row: &Row) -> Option<u32> {
    (row.spec().array.is_some() && !row.is_group).then(|| row.index())
}

fn max_running(row: &Row) -> u32 {
    row.spec().array.as_ref().and_then(|array| array.max_running).unwrap_or(0)
}

fn annotation(row: &Row, key: &str) -> String {
    row.annotation(key).unwrap_or_default()
}

/// Replaces the placeholder of Slurm's text output for a missing value.
fn or_empty(text: String) -> String {
    if text == "(null)" { String::new() } else { text }
}

fn seconds(time: Option<Timestamp>) -> u64 {
    time.map_or(0, |time| time.0 / 1000)
}

fn minutes(length: Millis) -> u64 {
    length.0.div_ceil(60_000)
}
