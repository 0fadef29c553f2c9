//! Slurm's job states and reason codes, and how the states of tasks map to them.

use drigs_client::api::records::TaskRecord;
use drigs_core::model::{EndReason, TaskState, WaitReason};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobState {
    Pending,
    Running,
    Completing,
    Completed,
    Cancelled,
    Failed,
    Timeout,
    NodeFail,
    Preempted,
    OutOfMemory,
}

/// Each state with its name and its code, in the order of declaration.
const STATES: [(JobState, &str, &str); 10] = [
    (JobState::Pending, "PENDING", "PD"),
    (JobState::Running, "RUNNING", "R"),
    (JobState::Completing, "COMPLETING", "CG"),
    (JobState::Completed, "COMPLETED", "CD"),
    (JobState::Cancelled, "CANCELLED", "CA"),
    (JobState::Failed, "FAILED", "F"),
    (JobState::Timeout, "TIMEOUT", "TO"),
    (JobState::NodeFail, "NODE_FAIL", "NF"),
    (JobState::Preempted, "PREEMPTED", "PR"),
    (JobState::OutOfMemory, "OUT_OF_MEMORY", "OOM"),
];
/// The names and codes of the states that no job has in DRIGS. A filter can name them.
const UNUSED_STATES: &str = "SUSPENDED S BOOT_FAIL BF DEADLINE DL CONFIGURING CF RESIZING RS RESV_DEL_HOLD RD REQUEUED RQ \
    REQUEUE_FED RF REQUEUE_HOLD RH REVOKED RV SIGNALING SI SPECIAL_EXIT SE STAGE_OUT SO STOPPED ST";

impl JobState {
    /// Returns the Slurm job state of a task. As in Slurm, a task counts as running as soon as it has its resources. A script that
    /// queries its own job therefore sees it running, even if the worker has not reported the start yet.
    pub fn of(task: &TaskRecord) -> JobState {
        match (task.status, task.end_reason) {
            (TaskState::Completed, _) => JobState::Completed,
            (TaskState::Cancelled, _) | (_, Some(EndReason::DependencyFailed)) => {
                JobState::Cancelled
            }
            (_, Some(EndReason::Timeout)) => JobState::Timeout,
            (_, Some(EndReason::OutOfMemoryHost)) => JobState::OutOfMemory,
            (_, Some(EndReason::Preempted)) => JobState::Preempted,
            (_, Some(EndReason::NodeLost | EndReason::SupervisorLost | EndReason::GpuFault)) => {
                JobState::NodeFail
            }
            (TaskState::Failed, _) => JobState::Failed,
            _ if task.placed_at.or(task.started_at).is_none() => JobState::Pending,
            _ if task.stopping => JobState::Completing,
            _ => JobState::Running,
        }
    }

    /// Parses names and codes, or `all`.
    pub fn parse_list(names: &[String]) -> Result<Vec<JobState>, String> {
        let mut states = Vec::new();
        for given in names {
            let is_given = |name: &str| name.eq_ignore_ascii_case(given);
            let named = STATES.iter().filter(|it| [it.1, it.2, "all"].into_iter().any(is_given));
            let count = states.len();
            states.extend(named.map(|(state, ..)| *state));
            if states.len() == count && !UNUSED_STATES.split_whitespace().any(is_given) {
                let valid = STATES.map(|(_, name, _)| name).join(",");
                return Err(format!(
                    "Invalid job state specified: {given}\nValid job states include: {valid}"
                ));
            }
        }
        Ok(states)
    }

    pub fn name(self) -> &'static str {
        STATES[self as usize].1
    }

    pub fn code(self) -> &'static str {
        STATES[self as usize].2
    }

    pub fn is_final(self) -> bool {
        !matches!(self, JobState::Pending | JobState::Running | JobState::Completing)
    }
}

/// Returns Slurm's reason code, such as `TimeLimit`, for why a task is waiting or has failed. `job_reason` is the DRIGS scheduler's
/// reason for not starting the task's job.
pub fn reason_code(task: &TaskRecord, job_reason: Option<WaitReason>) -> &'static str {
    match (JobState::of(task), task.end_reason) {
        (JobState::Pending, _) => wait_code(task.status, job_reason),
        (_, Some(EndReason::DependencyFailed)) => "DependencyNeverSatisfied",
        (
            JobState::Failed,
            Some(EndReason::StartFailed | EndReason::Signal | EndReason::DiskFull),
        ) => "JobLaunchFailure",
        (JobState::Failed, _) => "NonZeroExitCode",
        (JobState::Timeout, _) => "TimeLimit",
        (JobState::NodeFail, _) => "NodeDown",
        (JobState::OutOfMemory, _) => "OutOfMemory",
        _ => "None",
    }
}

fn wait_code(status: TaskState, reason: Option<WaitReason>) -> &'static str {
    match reason {
        Some(WaitReason::Held) => "JobHeldUser",
        Some(WaitReason::BeginTime | WaitReason::Backoff) => "BeginTime",
        Some(WaitReason::Dependency) => "Dependency",
        // With `aftercorr`, some tasks wait for a dependency while the others wait for something else.
        _ if status == TaskState::Pending => "Dependency",
        Some(WaitReason::Quota) => "AssocGrpGRES",
        Some(WaitReason::MaxRunning) => "JobArrayTaskLimit",
        Some(WaitReason::Resources) => "Resources",
        Some(WaitReason::Priority | WaitReason::Reserved) => "Priority",
        Some(WaitReason::Infeasible) => "BadConstraints",
        Some(WaitReason::NoWorkers) => "ReqNodeNotAvail",
        Some(WaitReason::Recovering | WaitReason::Starting) | None => "None",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_are_parsed_by_name_and_code() {
        let parse =
            |list: &str| JobState::parse_list(&Vec::from_iter(list.split(',').map(String::from)));
        assert_eq!(parse("pd,Running,CF"), Ok(vec![JobState::Pending, JobState::Running]));
        for state in parse("all").unwrap() {
            assert_eq!(parse(&format!("{},{}", state.name(), state.code())), Ok(vec![state; 2]));
        }
        assert!(parse("queued").is_err());
    }
}
