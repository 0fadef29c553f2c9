//! Maps each API call to its protobuf request and response messages in `controller.proto`.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, stream, stream::BoxStream};
use prost::Message;

use super::checks::{Checked, is_set, valid_name, valid_weight, within};
use super::wire::{Malformed, Wire, invalid};
use crate::api::records::{JobRecord, RecordFilter, RecordPage, TaskRecord, TaskStart};
use crate::api::results::Numbers;
use crate::api::services::{AttemptTraffic, JobTraffic, ServiceList, ServiceView, TrafficReport};
use crate::api::{
    ActRequest, Acted, ApiError, BlobFilter, BlobPage, BlobView, Call, ClusterView, Consistency,
    EndingView, ErrorKind, ErrorReason, EventCursor, EventFilter, EventPage, EventView, GpuView,
    JobAction, JobDetail, JobFilter, JobPage, JobView, LogChunk, LogRequest, MAX_LONG_POLL,
    MAX_PAGE_SIZE, MemberAction, MemberView, Method, Position, Printed, QueueView, Reply,
    StatusView, StorageUsage, SubmitRequest, Submitted, TargetRef, TaskCountsView, TaskFilter,
    TaskPage, TaskView, TokenView, UsageFilter, UsageReport, UsageRow, WaitAnswer, WorkerAction,
    WorkerView,
};
use crate::rpc::proto;

use drigs_core::model::{
    BlobKind, EndReason, Explanation, IdempotencyKey, Isolation, JobId, JobSpec, Queue, StartBasis,
    TaskId, Usage, UsageBy, UserName, WaitReason,
};
use drigs_core::state::Target;

/// The body of a gRPC response, as a stream of encoded protobuf messages. A unary call has exactly one message.
type Frames = BoxStream<'static, Result<Bytes, ApiError>>;

macro_rules! bind {
    ($($name:ident($($arg:ident),*): $request:ident -> $body:ident $response:ident;)+) => {
        pub(crate) fn encode_call(call: Call) -> Bytes {
            match call {
                $(Call::$name { $($arg),* } => encode::<proto::$request>(&($($arg),*)),)+
            }
        }

        #[allow(unused_parens, reason = "a single argument is not a tuple")]
        pub(crate) fn decode_call(method: Method, bytes: Bytes) -> Checked<Call> {
            match method {
                $(Method::$name => {
                    decode::<proto::$request, _>(bytes).map(|($($arg),*)| Call::$name { $($arg),* })
                })+
            }
        }

        pub(crate) fn encode_reply(reply: Reply) -> Frames {
            match reply {
                $(Reply::$name(value) => bind!(@encode $body $response, value),)+
            }
        }

        /// Decodes a controller's response to the API call `method`. `address` identifies the controller in error messages.
        pub(crate) async fn decode_reply(method: Method, mut frames: Frames, address: String) -> Result<Reply, ApiError> {
            let malformed = move |error| malformed_response(&address, &error);
            Ok(match method {
                $(Method::$name => Reply::$name(bind!(@decode $body $response, frames, malformed)),)+
            })
        }
    };
    (@encode one $proto:ident, $value:ident) => {
        stream::iter([Ok(encode::<proto::$proto>(&$value))]).boxed()
    };
    (@encode stream $proto:ident, $items:ident) => {
        $items.map(|item| Ok(encode::<proto::$proto>(&item?))).boxed()
    };
    (@decode one $proto:ident, $frames:ident, $malformed:ident) => {{
        let frame = $frames.next().await.transpose()?.ok_or(Malformed::Missing("response"));
        frame.and_then(decode::<proto::$proto, _>).map_err($malformed)?
    }};
    (@decode stream $proto:ident, $frames:ident, $malformed:ident) => {
        $frames.map(move |frame| decode::<proto::$proto, _>(frame?).map_err(&$malformed)).boxed()
    };
}

fn encode<P: Message>(value: &impl Wire<P>) -> Bytes {
    value.to_proto().encode_to_vec().into()
}

pub(crate) fn malformed_response(address: &str, error: &Malformed) -> ApiError {
    ApiError::new(ErrorKind::Internal, format!("malformed response from {address}: {error}"))
}

pub fn decode<P: Message + Default, M: Wire<P>>(bytes: Bytes) -> Checked<M> {
    M::from_proto(P::decode(bytes)?, "message")
}

bind! {
    Submit(request): SubmitRequest -> one Submitted;
    SubmitBatch(requests): SubmitBatchRequest -> one SubmitOutcomes;
    ListJobs(filter, consistency): ListJobsRequest -> one JobPage;
    GetJob(id, consistency): GetJobRequest -> one JobDetail;
    ListTasks(filter, consistency): ListTasksRequest -> one TaskPage;
    ListRecords(filter, consistency): ListRecordsRequest -> one RecordPage;
    Explain(target, consistency): ExplainRequest -> one Explanation;
    ActOnJob(request): ActOnJobRequest -> one Acted;
    UpdateJob(request): UpdateJobRequest -> one Updated;
    Wait(jobs, timeout): WaitRequest -> one WaitAnswer;
    ReadLog(request): LogRequest -> stream LogChunk;
    ListWorkers(consistency): ListRequest -> one WorkerList;
    ActOnWorker(worker, action): ActOnWorkerRequest -> one Nothing;
    ListGpus(consistency): ListRequest -> one GpuList;
    ListServices(consistency): ListRequest -> one ServiceList;
    ReportTraffic(report): TrafficReport -> one Nothing;
    ListQueues(consistency): ListRequest -> one QueueList;
    PutQueue(name, queue): PutQueueRequest -> one Nothing;
    DeleteQueue(name): DeleteQueueRequest -> one Nothing;
    GetRules(consistency): ListRequest -> one Rules;
    ChangeRules(change): RuleChange -> one Nothing;
    ListTokens(consistency): ListRequest -> one TokenList;
    ChangeTokens(change): TokenChange -> one Nothing;
    ListBlobs(filter, consistency): ListBlobsRequest -> one BlobPage;
    DeleteBlobs(job, kind): DeleteBlobsRequest -> one Nothing;
    ListStorageUsage(consistency): ListRequest -> one StorageUsageList;
    PreviewRetention(retention): RetentionRequest -> one RetentionPreview;
    ListOutput(filter): ListOutputRequest -> one OutputReport;
    StoreOutput(request): StoreOutputRequest -> one StoreProgress;
    ListSecrets(owner, consistency): ListSecretsRequest -> one SecretList;
    SetSecret(owner, name, value): SetSecretRequest -> one Nothing;
    DeleteSecret(owner, name): DeleteSecretRequest -> one Nothing;
    ResetTime(): Nothing -> one Nothing;
    ResetSecretKey(): Nothing -> one Nothing;
    ListDatasets(owner, consistency): ListDatasetsRequest -> one DatasetList;
    CreateDataset(owner, dataset): CreateDatasetRequest -> one Dataset;
    DeleteDataset(owner, name, version): DeleteDatasetRequest -> one Nothing;
    CancelJobs(owner, jobs, by): CancelJobsRequest -> one JobIds;
    SetReader(job, reader, allow): SetReaderRequest -> one Nothing;
    RemoveUser(user): UserRequest -> one Nothing;
    FindAccounts(user): UserRequest -> one AccountWorkers;
    GetMetrics(filter, consistency): MetricsRequest -> one MetricsReport;
    GetCurves(filter): CurvesRequest -> one TaskCurvesList;
    GetJobUsage(filter, consistency): JobUsageRequest -> one JobUsageReport;
    GetShares(consistency): ListRequest -> one Standings;
    ListDestinations(consistency): ListRequest -> one DestinationList;
    SetDestination(name, settings, url): SetDestinationRequest -> one Nothing;
    DeleteDestination(name): DeleteDestinationRequest -> one Nothing;
    TestDestination(name, to): TestDestinationRequest -> one Nothing;
    GetUsage(filter, consistency): UsageRequest -> one UsageReport;
    GetEvents(filter, consistency): EventsRequest -> one EventPage;
    GetUtilization(filter, consistency): UtilizationRequest -> one UtilizationReport;
    GetStatus(consistency): ListRequest -> one StatusView;
    GetCluster(): Nothing -> one ClusterView;
    ActOnMembers(action): ActOnMembersRequest -> one Nothing;
    Backup(): Nothing -> stream BackupChunk;
}

convert!((), proto::Nothing, |_| proto::Nothing {}, |_, _| Ok(()));
message!(Position <=> Position { index, term, node });
wrapper!(Consistency => ListRequest.stale);
convert!(Consistency, bool, |level| (*level).into(), |stale, _| Ok(stale.into()));
convert!(TargetRef, proto::Target, |target| Target::from(*target).to_proto(), |target, _| {
    let job = is_set(JobId(target.job), "target.job")?;
    Ok(target.index.map_or(Self::Job(job), |index| Self::Task(TaskId { job, index })))
});

// Jobs and tasks.
convert!(
    SubmitRequest,
    proto::SubmitRequest,
    |SubmitRequest { spec, user, key, strict, dry_run, user_is_meant }| proto::SubmitRequest {
        spec: Some(spec.to_proto()),
        user: user.to_proto(),
        key: key.to_proto(),
        strict: *strict,
        dry_run: *dry_run,
        user_is_meant: *user_is_meant,
        ..Default::default()
    },
    |request, _| Ok(SubmitRequest {
        // Clients that do not state their level show it by their choice of field.
        spec: Wire::from_proto(
            request
                .environment_spec
                .or(request.serving_spec)
                .or(request.project_spec)
                .or(request.exact_spec)
                .or(request.batch_spec)
                .or(request.remote_spec)
                .or(request.spec),
            "spec"
        )?,
        user: UserName::new(valid_name(request.user, "user")?),
        key: IdempotencyKey::new(valid_name(request.key, "key")?),
        strict: request.strict,
        dry_run: request.dry_run,
        user_is_meant: request.user_is_meant,
    })
);
convert!(
    Submitted,
    proto::Submitted,
    |Submitted { job_id, tasks, warnings, at }| proto::Submitted {
        job_id: job_id.to_proto(),
        tasks: *tasks,
        warnings: warnings.clone(),
        at: at.to_proto(),
    },
    |message, _| Ok(Submitted {
        job_id: Wire::from_proto(message.job_id, "job_id")?,
        tasks: message.tasks,
        warnings: message.warnings,
        at: Wire::from_proto(message.at, "at")?,
    })
);
wrapper!(Vec<SubmitRequest> => SubmitBatchRequest.requests);
wrapper!(Vec<Result<Submitted, ApiError>> => SubmitOutcomes.outcomes);
convert!(
    Result<Submitted, ApiError>,
    proto::SubmitOutcome,
    |outcome| match outcome {
        Ok(submitted) => proto::SubmitOutcome { submitted: submitted.to_proto(), ..Default::default() },
        Err(error) => proto::SubmitOutcome {
            submitted: None,
            error_kind: error.kind.to_proto(),
            error_message: error.message.clone(),
            error_reason: error.reason.map_or("", ErrorReason::as_str).to_owned(),
        },
    },
    |outcome, _| Ok(match outcome.submitted {
        Some(submitted) => Ok(Submitted::from_proto(submitted, "submitted")?),
        None => Err(ApiError {
            reason: ErrorReason::ALL.into_iter().find(|it| it.as_str() == outcome.error_reason),
            ..ApiError::new(Wire::from_proto(outcome.error_kind, "error_kind")?, outcome.error_message)
        }),
    })
);
message!(JobFilter + Consistency <=> ListJobsRequest {
    ids where job_ids,
    states, user, queue, name, finished, before,
    since: since_ms,
    limit where page_size,
} + stale);
message!(JobPage <=> JobPage { jobs, next });
message!(JobView <=> JobView in "job." {
    job_id, name, user, queue, status, reason, priority, tasks, nodes, is_array, workers, ended,
    time_limit_ms, warnings, asleep, has_unstored_snapshot, command, project, readers, sweep_values,
    submitted_at: submitted_at_ms,
    started_at: started_at_ms,
    completed_at: completed_at_ms,
    cpus: milli_cpus,
    memory: memory_bytes,
    gpus_per_node: gpus,
} with gpus = gpus_per_node.saturating_mul(nodes.max(1)));
message!(TaskCountsView <=> TaskCounts {
    pending, queued, scheduled, running, recovering, completed, failed, cancelled,
});
message!(EndingView <=> EndingView { reason, exit_code, signal, message });
enumeration!(WaitReason {
    Held,
    Dependency,
    BeginTime,
    Quota,
    MaxRunning,
    Backoff,
    Resources,
    Priority,
    Reserved,
    Infeasible,
    NoWorkers,
    Recovering,
    Starting,
});
message!((JobId, Consistency) <=> GetJobRequest { job where is_set, stale });
message!(JobDetail <=> JobDetail {
    job, spec, waits_for, held_by, task_list, packages, at,
    expires_at: expires_at_ms,
});
message!(TaskFilter + Consistency <=> ListTasksRequest {
    job where is_set,
    index, states, after,
    limit where page_size,
} + stale);
message!(TaskPage <=> TaskPage { tasks, next });
convert!(
    TaskView,
    proto::TaskView,
    |task| (task.clone(), task.numbers()).to_proto(),
    |task, field| <(TaskView, Numbers)>::from_proto(task, field).map(|(task, _)| task)
);
message!(TaskView + Numbers <=> TaskView {
    task_id, index, status, attempt, failures, worker_names, gpus, stopping, ended, parameters, results, stage,
    latest_end: latest_end_ms,
    earlier_run,
    placed_at: placed_at_ms,
    started_at: started_at_ms,
    ended_at: ended_at_ms,
} + numbers);
message!(RecordFilter + Consistency <=> ListRecordsRequest {
    ids where job_ids,
    user, own, name, archived, from, estimates, brief,
    finished_since: finished_since_ms,
    limit where page_size,
} + stale);
message!(RecordPage <=> RecordPage { jobs, next, now: now_ms });
message!(JobRecord <=> JobRecord {
    job_id, user, spec, reason, waits_for, tasks, starts,
    submitted_at: submitted_at_ms,
});
message!(TaskStart <=> TaskStart { index, basis, at: at_ms });
enumeration!(StartBasis { TimeLimits, EarlierRunTimes, NotBefore });
message!(TaskRecord <=> TaskRecord {
    indices, status, attempt, workers, gpus, stopping, end_reason, exit_code, signal,
    cpus: milli_cpus,
    memory: memory_bytes,
    placed_at: placed_at_ms,
    started_at: started_at_ms,
    ended_at: ended_at_ms,
});
message!((TargetRef, Consistency) <=> ExplainRequest { target, stale });
convert!(
    Explanation,
    proto::Explanation,
    |Explanation { target, state, reason, ended, lines, ahead, earliest_start, start_basis }| {
        proto::Explanation {
            target: target.clone(),
            state: state.to_proto(),
            reason: reason.to_proto(),
            ended: ended.to_proto(),
            disk_full: false,
            lines: lines.clone(),
            ahead: *ahead,
            earliest_start_ms: earliest_start.to_proto(),
            start_basis: start_basis.to_proto(),
        }
    },
    |it, _| Ok(Explanation {
        target: it.target,
        state: Wire::from_proto(it.state, "state")?,
        reason: Wire::from_proto(it.reason, "reason")?,
        ended: if it.disk_full {
            Some(EndReason::DiskFull)
        } else {
            Wire::from_proto(it.ended, "ended")?
        },
        lines: it.lines,
        ahead: it.ahead,
        earliest_start: Wire::from_proto(it.earliest_start_ms, "earliest_start_ms")?,
        start_basis: Wire::from_proto(it.start_basis, "start_basis")?,
    })
);
message!((UserName, Vec<JobId>, UserName) <=> CancelJobsRequest { owner, jobs where some_job_ids, by });
message!((JobId, UserName, bool) <=> SetReaderRequest { job, reader, allow });
wrapper!(UserName => UserRequest.user);
wrapper!(Vec<String> => AccountWorkers.names);
wrapper!(Vec<JobId> => JobIds.jobs);
message!((Vec<JobId>, Duration) <=> WaitRequest {
    jobs where some_job_ids,
    patience_ms where within(..=MAX_LONG_POLL, "above a minute"),
});
message!(WaitAnswer <=> WaitAnswer { jobs, done });

// A job action with a key sends its target in another field, so that controllers without key support reject it.
convert!(
    ActRequest,
    proto::ActOnJobRequest,
    |ActRequest { target, action, by, key }| proto::ActOnJobRequest {
        target: key.is_none().then(|| target.to_proto()),
        keyed_target: key.is_some().then(|| target.to_proto()),
        key: key.as_ref().map(ToString::to_string).unwrap_or_default(),
        action: action.to_proto(),
        by: by.to_proto(),
    },
    |request, _| {
        let key = request.keyed_target.is_some().then(|| valid_name(request.key, "key"));
        Ok(ActRequest {
            action: Wire::from_proto(request.action, "action")?,
            target: Wire::from_proto(request.keyed_target.or(request.target), "target")?,
            key: key.transpose()?.map(IdempotencyKey::new),
            by: UserName::new(valid_name(request.by, "by")?),
        })
    }
);
oneof!(JobAction <=> act_on_job_request::Action {
    Cancel(), Hold(), Release(), Requeue(),
    CancelInStates(states),
    RequeueInStates(states),
    SetPriority(set_priority where within(..=JobSpec::MAX_PRIORITY, "above 1,000,000")),
});
message!(Acted <=> Acted { at });

// Output.
message!(LogRequest <=> LogRequest {
    task where has_job,
    attempt, node, rank, follow, tail, from, times,
});
message!(LogChunk <=> LogChunk in "chunk." {
    bytes,
    offset where within(..=u64::MAX - Vec::<u8>::len(&bytes) as u64, "too large"),
    attempt, dropped, times,
});
message!(Printed <=> Printed { from, at: at_ms });

// Workers, GPUs, queues and tokens.

/// Translates the two states that controllers of 0.7.0 name differently.
fn worker_status(status: String, _: &'static str) -> Checked<String> {
    Ok(match status.as_str() {
        "SILENT" => String::from("UNREACHABLE"),
        "UNWELL" => String::from("UNHEALTHY"),
        _ => status,
    })
}

wrapper!(Vec<WorkerView> => WorkerList.workers);
message!(WorkerView <=> WorkerView {
    worker_id, name, address, status where worker_status, reason, version, gpus, gpus_used, running, labels, ephemeral,
    heard_ms_ago, confinement, capabilities, node_address, host, owner,
    cpus: milli_cpus,
    cpus_used: milli_cpus_used,
    memory: memory_bytes,
    memory_used: memory_used_bytes,
    registered_at: registered_at_ms,
});
message!(Isolation <=> Confinement { memory, cpus, how });
message!((String, WorkerAction) <=> ActOnWorkerRequest { worker where is_set, action });
oneof!(WorkerAction <=> act_on_worker_request::Action { Drain { reason }, Resume(), Forget() });
wrapper!(Vec<GpuView> => GpuList.gpus);
message!(ServiceList <=> ServiceList { gateways, services });
message!(ServiceView <=> ServiceView {
    name, user, jobs, shared, ready, running, problem, models, asleep,
});
message!(TrafficReport <=> TrafficReport { controller, jobs });
message!(JobTraffic <=> JobTraffic { job, version, waiting, idle_for: idle_for_ms, attempts });
message!(AttemptTraffic <=> AttemptTraffic { attempt, requests, idle_for: idle_for_ms });
message!(GpuView <=> GpuView {
    worker, device_id, uuid, model_name, compute_capability, state, reason, held_by, vram_guard,
    total_memory_bytes, available_memory_bytes, used_memory_bytes, foreign_memory_bytes,
    utilization_percent, temperature_celsius, power_watts, foreign_programs,
});
wrapper!(Vec<QueueView> => QueueList.queues);
message!(QueueView <=> QueueView { name, queue, waiting_jobs, active_tasks });
convert!(
    (String, Queue),
    proto::PutQueueRequest,
    |(name, queue)| proto::PutQueueRequest {
        name: name.clone(),
        queue: Some(queue.to_proto()),
        limited_queue: None,
    },
    |request, _| Ok((
        is_set(request.name, "name")?,
        valid_queue(Wire::from_proto(request.limited_queue.or(request.queue), "queue")?, "queue")?,
    ))
);
wrapper!(String => DeleteQueueRequest.name);
wrapper!(Vec<TokenView> => TokenList.tokens);
message!(TokenView <=> TokenView in "token." {
    name, grant,
    created_at: created_at_ms,
    expires_at: expires_at_ms,
});

// Stored job data.
message!(BlobFilter + Consistency <=> ListBlobsRequest {
    job where is_set,
    kind, task, after,
    limit where page_size,
} + stale);
message!(BlobPage <=> BlobPage { blobs, next });
message!(BlobView <=> BlobView { key, blob });
message!((JobId, Option<BlobKind>) <=> DeleteBlobsRequest { job where is_set, kind });
wrapper!(Duration => RetentionRequest.retention_ms);
message!((u64, u64) <=> RetentionPreview { jobs, size_bytes });
wrapper!(Vec<StorageUsage> => StorageUsageList.users);
message!(StorageUsage <=> StorageUsage { user, used: used_bytes, quota: quota_bytes });

// Usage and events.
enumeration!(UsageBy { User, Queue, Name });
message!(UsageFilter + Consistency <=> UsageRequest {
    by, user,
    since: since_ms,
    until: until_ms,
    limit where page_size,
} + stale);
message!(UsageReport <=> UsageReport {
    by, rows, total, more, answered_by, unheard,
    since_at: since_ms,
    until_at: until_ms,
    known_since_at: known_since_ms,
});
message!(UsageRow <=> UsageRow in "row." { name, usage });
message!(Usage <=> Usage {
    attempts, phases,
    gpu_hours_asked: gpu_ms_asked,
    gpu_hours_measured: gpu_ms_measured,
    gpu_hours_used: gpu_ms_used,
    gpu_hours_wasted: gpu_ms_wasted,
    gpu_hours_waited: gpu_ms_waited,
    cpu_hours: cpu_ms,
});
message!(EventFilter + Consistency <=> EventsRequest {
    job, worker, user, after, own, no_jobs,
    since: since_ms,
    limit where page_size,
    patience: patience_ms where clamped,
} + stale);
convert!(EventCursor, String, |cursor| cursor.to_string(), |text, field| {
    text.parse().or(invalid(field, "not an event cursor"))
});
message!(EventPage <=> EventPage { events, next, answered_by, known_since_at: known_since_ms });
message!(EventView <=> EventView {
    event, job_id, workers, user, by, text,
    happened_at: happened_at_ms,
});

// The cluster and its members.
message!(StatusView <=> StatusView in "status." {
    cluster_id, leader, version, controllers, controllers_reachable, workers, workers_ready, gpus,
    gpus_used, jobs_submitted, tasks, problems,
    cpus: milli_cpus,
    cpus_used: milli_cpus_used,
    memory: memory_bytes,
    memory_used: memory_used_bytes,
});
message!(ClusterView <=> ClusterView {
    cluster_id, answered_by, leader, term, generation, last_log, last_log_term, feature_level,
    members, waits_for, spares,
});
message!(MemberView <=> MemberView {
    id, address, role, reachable, matched, lag, applied, state_hash, version, feature_level,
});
wrapper!(MemberAction => ActOnMembersRequest.action);
oneof!(MemberAction <=> act_on_members_request::Action {
    Add { id, address where is_set },
    Promote[id],
    Move { id, address where is_set },
    Remove[id],
    Replace { old, new },
    TransferLeader { to },
});
wrapper!(Bytes => BackupChunk.data);

fn page_size(limit: u32, field: &'static str) -> Checked<u32> {
    within(1..=MAX_PAGE_SIZE, "not within 1 to 10,000")(limit, field)
}

/// Validates a list of job IDs. Rejects a list longer than `MAX_PAGE_SIZE`. Also rejects the ID 0 as unset, because IDs start at
/// 1.
fn job_ids(ids: Vec<JobId>, field: &'static str) -> Checked<Vec<JobId>> {
    within(..=MAX_PAGE_SIZE as usize, "longer than 10,000 jobs")(ids.len(), field)?;
    ids.into_iter().map(|id| is_set(id, field)).collect()
}

fn some_job_ids(ids: Vec<JobId>, field: &'static str) -> Checked<Vec<JobId>> {
    job_ids(is_set(ids, field)?, field)
}

fn has_job(task: TaskId, _: &'static str) -> Checked<TaskId> {
    is_set(task.job, "task.job").map(|_| task)
}

fn valid_queue(queue: Queue, _: &'static str) -> Checked<Queue> {
    valid_weight(queue.weight, "queue.weight").map(|_| queue)
}

fn clamped(timeout: Duration, _: &'static str) -> Checked<Duration> {
    Ok(timeout.min(MAX_LONG_POLL))
}
