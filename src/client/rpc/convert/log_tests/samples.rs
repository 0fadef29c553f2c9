//! At least one sample of every command.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::specs::{container_spec, full_spec, more_vram, with_files, with_launcher, with_notice};
use drigs_core::model::revocations::{Revocation, Revocations};
use drigs_core::model::{
    AttemptId, AttemptStage, Backend, Barrier, BlobChange, BlobCommit, BlobHash, BlobKind, Bytes,
    Capabilities, ComputeCapability, EndReason, Ending, Epoch, Gpu, GpuGrant, GpuHealth, GpuUuid,
    Grant, IdempotencyKey, Input, JobId, JobSpec, Launcher, Layout, MilliCpus, Millis, Placement,
    Policy, Progress, Queue, QueueName, Remote, Reservation, Role, RuleChange, SecretChange,
    SecretId, Service, Setting, Slice, Tail, TaskId, Tenancy, Timestamp, TokenChange, TokenHash,
    TreeRef, UserName, UserRule, WorkerId, WorkerName,
};
use drigs_core::state::{Command, RegisterWorker, SubmitJob, Target};

/// Returns every kind of command, with every field set in at least one sample.
pub(super) fn samples() -> Vec<(&'static str, Command)> {
    let task = TaskId { job: JobId(12), index: 3 };
    let attempt = AttemptId { task, number: 2 };
    let (worker, epoch) = (WorkerId(7), Epoch(4));
    let ada = || UserName::from("ada");
    let mut samples = vec![
        ("submit_job", submission(full_spec())),
        ("submit_job_minimal", submission(JobSpec::default())),
        ("submit_job_torchrun", submission(with_launcher(Launcher::Torchrun))),
        ("submit_job_launcher", submission(with_launcher(Launcher::Command))),
        ("submit_job_more_vram", submission(JobSpec { retry: more_vram(), ..JobSpec::default() })),
        ("submit_job_with_notice", submission(with_notice())),
        ("submit_job_with_files", submission(with_files())),
        ("submit_job_in_container", submission(container_spec())),
        ("submit_job_preemptible", submission(JobSpec { preemptible: true, ..JobSpec::default() })),
        ("cancel_tasks", Command::CancelTasks { target: Target::Task(task), by: ada() }),
        (
            "cancel_tasks_of_a_job",
            Command::CancelTasks { target: Target::Job(JobId(1)), by: ada() },
        ),
        ("hold_job", Command::HoldJob { job: JobId(12), by: ada() }),
        ("release_job", Command::ReleaseJob { job: JobId(12) }),
        (
            "cancel_in_states",
            Command::CancelInStates {
                target: Target::Task(task),
                states: "waiting".parse().unwrap(),
                by: UserName::from("ada"),
            },
        ),
        ("requeue_tasks", Command::RequeueTasks { target: Target::Task(task) }),
        ("set_priority", Command::SetPriority { job: JobId(12), priority: 500 }),
        ("once", once(Command::RequeueTasks { target: Target::Task(task) })),
        ("register_worker", Command::RegisterWorker(registration())),
        (
            "register_worker_with_lease",
            Command::RegisterWorker(RegisterWorker {
                lease: Some(Millis::from_secs(20)),
                ..registration()
            }),
        ),
        (
            "register_worker_with_topology",
            Command::RegisterWorker(RegisterWorker {
                topology: "NV2".parse().ok(),
                leaves_at: Some(Timestamp(1_700_000_000_000)),
                ..registration()
            }),
        ),
        ("register_worker_owned", personal(Tenancy::Owned("ada".into()))),
        ("register_worker_unclaimed", personal(Tenancy::Unclaimed)),
        ("start_part", Command::StartPart { attempt, worker, epoch }),
        (
            "end_part_with_run_time",
            Command::EndPart {
                attempt,
                worker,
                epoch,
                ending: Ending { ran_for: Some(Millis(3_000)), ..outcome() },
            },
        ),
        ("end_part", Command::EndPart { attempt, worker, epoch, ending: outcome() }),
        (
            "end_part_with_cuda_code",
            Command::EndPart { attempt, worker, epoch, ending: mismatch() },
        ),
        (
            "end_part_blameless",
            Command::EndPart {
                attempt,
                worker,
                epoch,
                ending: Ending { blameless: true, ..outcome() },
            },
        ),
        (
            "end_part_with_tail",
            Command::EndPart {
                attempt,
                worker,
                epoch,
                ending: Ending { tail: Some(Box::new(tail())), ..outcome() },
            },
        ),
        ("update_gpus", Command::UpdateGpus { worker, epoch, gpus: gpus() }),
        ("place_task", Command::PlaceTask(placement(task))),
        ("silence_worker", Command::SilenceWorker { worker, epoch }),
        ("reconnect_worker", Command::ReconnectWorker { worker, epoch }),
        ("give_up_attempt", Command::GiveUpAttempt { attempt, worker }),
        ("release_part", Command::ReleasePart { attempt, worker, epoch }),
        ("set_stage", Command::SetStage { attempt, worker, stage: AttemptStage::Setup }),
        ("record_packages", {
            let (key, lines) = ("k".into(), vec!["a==1".into()]);
            let list = drigs_core::model::PackageList { key, lines, is_fallback: true };
            Command::RecordPackages { attempt, list }
        }),
        ("set_progress", {
            let progress = Progress { barrier: Barrier::Silent, paused_for: Millis(7000) };
            Command::SetProgress { attempt, worker, progress }
        }),
        (
            "keyed",
            Command::Keyed {
                key: format!("{0} {0} 7", uuid::Uuid::max()).parse().unwrap(),
                commands: vec![Command::ResumeWorker { worker }],
            },
        ),
        ("set_time_back", Command::SetTimeBack { to: Timestamp(1_700_000_000_123) }),
        ("record_expiry", Command::RecordExpiry { attempt, worker }),
        ("record_deletion", Command::RecordDeletion { attempt, worker }),
        ("drop_run_lease", Command::DropRunLease { attempt, worker }),
        ("record_warning", Command::RecordWarning { attempt, worker, text: "no venv".into() }),
        (
            "submit_job_with_preference",
            Command::SubmitJob(Box::new(SubmitJob {
                spec: JobSpec::default(),
                user: "ada".into(),
                key: "key".into(),
                preferred: [1, 2, 7].into_iter().collect(),
                fallback: None,
            })),
        ),
        ("reinstate_attempt", Command::ReinstateAttempt { attempt, worker, epoch }),
        ("recall_attempt", Command::RecallAttempt { attempt }),
        ("vacate_worker", Command::VacateWorker { worker, epoch }),
        ("preempt_attempt", Command::PreemptAttempt { attempt }),
        ("retire_jobs", Command::RetireJobs { jobs: [JobId(1), JobId(300)].into() }),
        ("drain_worker", Command::DrainWorker { worker, reason: "new disk".to_owned() }),
        ("resume_worker", Command::ResumeWorker { worker }),
        ("forget_worker", Command::ForgetWorker { worker }),
        ("put_queue", Command::PutQueue { name: QueueName::from("night"), queue: queue() }),
        (
            "put_queue_for_some",
            Command::PutQueue {
                name: QueueName::from("night"),
                queue: Queue { users: [ada(), UserName::from("bob")].into(), ..queue() },
            },
        ),
        ("change_rules_policy", Command::ChangeRules(RuleChange::Policy(policy()))),
        ("change_rules_user", Command::ChangeRules(RuleChange::User { name: ada(), rule: rule() })),
        ("change_rules_book", Command::ChangeRules(reservation())),
        (
            "change_rules_role",
            Command::ChangeRules(RuleChange::Role { name: "ada".into(), role: Role::Viewer }),
        ),
        ("change_rules_unbook", Command::ChangeRules(RuleChange::Unbook { name: "demo".into() })),
        ("change_tokens_create", tokens_change(user_token())),
        ("change_tokens_create_join", tokens_change(join_token(None))),
        ("change_tokens_create_join_owned", tokens_change(join_token(Some("ada".into())))),
        ("change_tokens_revoke", tokens_change(TokenChange::Revoke { name: "ada".into() })),
        ("change_tokens_enrol", tokens_change(enrolled())),
        ("begin_generation", Command::BeginGeneration { adopted: None }),
        (
            "begin_generation_adopting",
            Command::BeginGeneration { adopted: Some("6f0c".to_owned()) },
        ),
        ("settle_worker", Command::SettleWorker { worker, epoch }),
        ("raise_feature_level", Command::RaiseFeatureLevel { level: 2 }),
    ];
    samples.extend(remote_samples(attempt, worker, epoch));
    samples.extend(update_samples(task));
    samples.extend(notify_samples());
    samples.extend(project_samples(attempt, worker, epoch));
    samples.extend(lab_samples().map(|(name, change)| (name, Command::ChangeLab(change))));
    samples.push(("submit_job_batch", submission(batch_job())));
    samples
}

/// Returns the commands for blobs, secrets, settings and worker capabilities.
fn remote_samples(
    attempt: AttemptId,
    worker: WorkerId,
    epoch: Epoch,
) -> Vec<(&'static str, Command)> {
    let (job, kind, capabilities) = (attempt.task.job, BlobKind::Log, Capabilities(7));
    let tree = TreeRef { root: BlobHash([7; 32]), size: Bytes(8) };
    let commit =
        BlobCommit { attempt, worker, epoch, kind, tree, sequence: 5, complete: true, gc_epoch: 6 };
    let submission = Box::new(SubmitJob {
        preferred: Default::default(),
        fallback: None,
        spec: remote_spec(tree),
        user: "ada".into(),
        key: "key".into(),
    });
    let id = SecretId { user: "ada".into(), name: "HF_TOKEN".into() };
    let put =
        SecretChange::Put { id: id.clone(), key_id: "new".into(), ciphertext: "c2VhbGVk".into() };
    let key = SecretChange::SetKey { id: "new".into(), replaces: Some("old".into()) };
    let quota = Setting::StorageQuota { user: Some("ada".into()), quota: Some(Bytes(9)) };
    let set = |setting| Command::ChangeRules(RuleChange::Set(setting));
    let (owner, reader) = ("ann".into(), "bob".into());
    vec![
        ("submit_stored_files", Command::SubmitJobWithFiles { submission, gc_epoch: 6 }),
        (
            "register_worker_with_capabilities",
            Command::RegisterWorker(RegisterWorker { capabilities, ..registration() }),
        ),
        ("set_capabilities", Command::SetCapabilities { worker, epoch, capabilities }),
        ("record_silence", {
            let fenced = vec![(1, Millis(4)), (3, Millis(6))];
            let silence = drigs_core::model::Silence { length: Millis(7), version: 5, fenced };
            Command::RecordSilence { worker, connection: 2, silence }
        }),
        ("set_renewers", Command::SetRenewers { worker, controllers: [1, 3].into(), confirmed: 5 }),
        (
            "change_rules_failover",
            Command::ChangeRules(RuleChange::Set(Setting::Failover { timeout: Some(Millis(9)) })),
        ),
        ("change_blobs_part", Command::ChangeBlobs(BlobChange::CommitPart(commit.clone()))),
        ("change_blobs_gang", {
            use drigs_core::model::{GangCommit, NodeTree};
            let BlobCommit { attempt, worker, epoch, kind, tree, sequence, gc_epoch, .. } = commit;
            let trees = vec![NodeTree { node: 1, tree }];
            let commit = GangCommit {
                attempt,
                worker,
                epoch,
                kind,
                trees,
                sequence,
                gc_epoch,
                is_final: true,
            };
            Command::ChangeBlobs(BlobChange::CommitGang(commit))
        }),
        ("change_blobs_gang_interim", {
            let BlobCommit { attempt, worker, epoch, kind, sequence, gc_epoch, .. } = commit;
            let (trees, is_final) = (Vec::new(), false);
            let commit = drigs_core::model::GangCommit {
                attempt,
                worker,
                epoch,
                kind,
                trees,
                sequence,
                gc_epoch,
                is_final,
            };
            Command::ChangeBlobs(BlobChange::CommitGang(commit))
        }),
        (
            "change_blobs_no_room",
            Command::ChangeBlobs(BlobChange::NoRoom {
                attempt: commit.attempt,
                cause: "quota".into(),
            }),
        ),
        ("change_blobs_start_early", {
            let BlobCommit { attempt, worker, .. } = commit;
            Command::ChangeBlobs(BlobChange::StartEarly { job, attempt, worker })
        }),
        ("change_blobs_attach", {
            let BlobCommit { attempt, tree, complete, gc_epoch, .. } = commit;
            let (key, owner) =
                (drigs_core::model::BlobKey::new(BlobKind::Output, attempt, 1), "ann".into());
            let upload =
                drigs_core::model::LateUpload { key, owner, tree, complete, array: true, gc_epoch };
            Command::ChangeBlobs(BlobChange::Attach(upload))
        }),
        (
            "change_blobs_await",
            Command::ChangeBlobs(BlobChange::Await { job, reason: "away".into() }),
        ),
        ("change_blobs_provide", {
            let copy = drigs_core::model::BlobCopy {
                from: drigs_core::model::BlobKey::files(job),
                task: 2,
                node: 3,
            };
            Command::ChangeBlobs(BlobChange::Provide {
                job,
                copies: vec![copy],
                warning: Some("w".into()),
                output_inputs: Vec::new(),
            })
        }),
        (
            "change_blobs_refuse",
            Command::ChangeBlobs(BlobChange::Refuse { job, reason: "gone".into() }),
        ),
        ("change_blobs_commit", Command::ChangeBlobs(BlobChange::Commit(commit))),
        ("change_blobs_delete", Command::ChangeBlobs(BlobChange::Delete { job, kind: Some(kind) })),
        ("change_blobs_expire", Command::ChangeBlobs(BlobChange::Expire { job })),
        ("change_blobs_gc", Command::ChangeBlobs(BlobChange::AdvanceGcEpoch { from: 6 })),
        ("change_secrets_key", Command::ChangeSecrets(key)),
        ("change_secrets_put", Command::ChangeSecrets(put)),
        ("change_secrets_delete", Command::ChangeSecrets(SecretChange::Delete { id })),
        ("change_rules_storage_quota", set(quota)),
        ("change_rules_retention", set(Setting::Retention(Millis(10)))),
        ("change_rules_max_files_size", set(Setting::MaxFilesSize(Bytes(11)))),
        ("change_rules_private_jobs", set(Setting::PrivateJobs(true))),
        ("change_rules_protection", set(Setting::Protection(true))),
        ("change_rules_release_model", set(Setting::ReleaseModel("smol".into()))),
        ("change_rules_cuda_check", set(Setting::CudaCheck(false))),
        ("change_rules_withhold", set(Setting::WithholdGpu { gpu: "a".into(), reason: None })),
        ("remove_user", Command::RemoveUser { user: "ann".into() }),
        ("set_reader", Command::SetReader { job: JobId(12), owner, reader, allow: true }),
    ]
}

/// Returns the commands for job updates, queue limits, constraints and sweeps.
fn update_samples(task: TaskId) -> Vec<(&'static str, Command)> {
    use drigs_core::model::{
        Constraints, Dependencies, JobUpdate, QueueLimits, ResourceUpdate, Sweep,
    };
    let texts = ["after:1", "after:2.0", "afterany:3.0", "aftercorr:4", "singleton"];
    let conditions = || texts.iter().map(|text| text.parse().unwrap()).collect();
    let workers = || [WorkerName::from("gpu-1")].into();
    let spec = JobSpec {
        constraints: Some(Box::new(Constraints { conditions: conditions(), exclude: workers() })),
        sweep: Some(Box::new(Sweep([("lr".into(), vec!["0.1".into()])].into()))),
        ..JobSpec::default()
    };
    let resources = ResourceUpdate {
        cpus: Some(MilliCpus(1)),
        memory: Some(Bytes(2)),
        gpus: Some(4),
        gpus_per_node: Some(2),
        gpu_model: Some("A100".into()),
        gpu_memory: Some(Bytes(0)),
        gpu_sharing: Some(false),
        min_compute_capability: "8.0".parse().ok(),
        layout: Some(Layout::Nodes(2)),
    };
    let (path, patterns) = (Some("log.txt".into()), vec!["(?P<loss>.+)".into()]);
    let results = Some(drigs_core::model::ResultsSource { path, patterns });
    let named = Box::new(JobUpdate { results, ..JobUpdate::default() });
    let update = Box::new(JobUpdate {
        priority: Some(0),
        time_limit: Some(Millis(5)),
        max_running: Some(6),
        exclude: Some(workers()),
        queue: Some("night".into()),
        begin: Some(Timestamp(7)),
        dependencies: Some(Dependencies {
            jobs: full_spec().dependencies,
            conditions: conditions(),
        }),
        resources,
        ..JobUpdate::default()
    });
    let limits = Some(QueueLimits {
        default_time: Some(Millis(1)),
        max_time: Some(Millis(2)),
        max_priority: Some(3),
        workers: workers(),
    });
    vec![
        ("submit_job_with_constraints", submission(spec)),
        (
            "update_job_results",
            Command::UpdateJob { job: task.job, update: named, by: "ada".into() },
        ),
        ("update_job", Command::UpdateJob { job: task.job, update, by: "ada".into() }),
        (
            "place_task_of_updated_job",
            Command::PlaceTask(Placement { revision: 3, ..placement(task) }),
        ),
        (
            "place_task_on_pinned_worker",
            Command::PlaceTask(Placement { pinned: [WorkerId(2)].into(), ..placement(task) }),
        ),
        (
            "place_task_loan",
            Command::PlaceTask(Placement { lender: Some(JobId(2)), ..placement(task) }),
        ),
        (
            "requeue_in_states",
            Command::RequeueInStates {
                target: Target::Task(task),
                states: "failed".parse().unwrap(),
            },
        ),
        (
            "put_queue_with_limits",
            Command::PutQueue { name: "night".into(), queue: Queue { limits, ..queue() } },
        ),
        ("delete_queue", Command::DeleteQueue { name: "night".into() }),
    ]
}

/// Returns a job with every setting for batch scripts.
fn batch_job() -> JobSpec {
    use drigs_core::model::{Batch, Features, NodeRequirements, StdioFiles, Steps};
    let batch = Batch {
        steps: Some(Steps { wrapper: vec!["wrap".into()], signal_steps: true }),
        stdio: StdioFiles {
            stdin: Some("in".into()),
            stdout: Some("{job}.out".into()),
            stderr: Some("{job}.err".into()),
            append: true,
            optional: true,
        },
        nodes: NodeRequirements {
            exclusive: true,
            all_memory: true,
            required: ["a".into()].into(),
            features: vec![Features { all: ["a100".into()].into() }],
        },
        no_requeue: true,
        numbered_tasks: true,
        needs_owner_token: false,
        annotations: [("account".into(), "lab".into())].into(),
    };
    JobSpec { batch: Some(Box::new(batch)), ..JobSpec::default() }
}

/// Returns a submission with notifications, and the commands for destinations and the outbox.
fn notify_samples() -> Vec<(&'static str, Command)> {
    use drigs_core::model::{
        DeliveryResults, DestinationSettings, EncryptedUrl, Notify, NotifyChange, NotifyEvent,
    };
    let notify = Notify { on: NotifyEvent::ALL.into(), to: ["mail".into()].into(), optional: true };
    let settings = DestinationSettings {
        all_users: true,
        users: ["ada".into()].into(),
        alerts: true,
        from: Some("drigs@example.org".into()),
        domains: vec!["example.org".into()],
        admins: ["root@example.org".into()].into(),
        format: None,
    };
    let url = EncryptedUrl {
        server: "smtp://mail".into(),
        key_id: "new".into(),
        ciphertext: "c2VhbGVk".into(),
    };
    let results = DeliveryResults {
        delivered: [1, 2].into(),
        dropped: [3].into(),
        error: Some("refused".into()),
    };
    let (name, change) = (|| String::from("mail"), Command::ChangeNotifications);
    vec![
        (
            "submit_job_notifying",
            submission(JobSpec { notify: Some(Box::new(notify)), ..JobSpec::default() }),
        ),
        ("change_notifications_put", change(NotifyChange::Put { name: name(), settings, url })),
        ("change_notifications_delete", change(NotifyChange::Delete { name: name() })),
        (
            "change_notifications_acknowledge",
            change(NotifyChange::Acknowledge { name: name(), results }),
        ),
        ("change_notifications_warn", change(NotifyChange::WarnTimeLimit { job: JobId(12) })),
    ]
}

fn remote_spec(files: TreeRef) -> JobSpec {
    let input =
        Input { job: JobId(1), task: Some(2), path: Some("out".into()), dest: Some("data".into()) };
    let service = Service {
        name: "chat".into(),
        ready_path: Some("/health".into()),
        shared: true,
        ..Service::default()
    };
    let remote = Remote {
        files: Some(files),
        artifacts: vec!["out".into()],
        inputs: vec![input],
        checkpoint_sync: true,
        secrets: vec!["HF_TOKEN".into()],
        ports: vec![8000, 6006],
        service: Some(service),
        interactive: true,
        ..Remote::default()
    };
    JobSpec { remote: Some(Box::new(remote)), ..JobSpec::default() }
}

fn patterns_spec() -> JobSpec {
    let mut spec = JobSpec::default();
    spec.remote_mut().results_patterns = vec!["(?P<loss>.+)".into()];
    spec
}

fn unfiltered_spec() -> JobSpec {
    let mut spec = JobSpec::default();
    spec.remote_mut().no_device_filter = true;
    spec
}

fn open_port_spec() -> JobSpec {
    let mut spec = JobSpec::default();
    spec.remote_mut().service =
        Some(Service { name: "chat".into(), open_port: true, ..Service::default() });
    spec
}

fn model_spec() -> JobSpec {
    let mut spec = JobSpec::default();
    spec.remote_mut().service = Some(Service {
        name: "chat".into(),
        model: Some("org/chat".into()),
        sleep_after: Some(Millis::from_secs(600)),
        wake_timeout: Some(Millis::from_secs(60)),
        requests_per_task: Some(8),
        ..Service::default()
    });
    spec
}

fn project_samples(
    attempt: AttemptId,
    worker: WorkerId,
    epoch: Epoch,
) -> Vec<(&'static str, Command)> {
    use drigs_core::model::{
        DatasetChange, DatasetSource, DatasetUse, Environment, GitState, NewDataset, Project,
        Results,
    };
    let tree = TreeRef { root: BlobHash([7; 32]), size: Bytes(9) };
    let create = |source, gc_epoch| {
        let dataset = NewDataset {
            name: "d".into(),
            source,
            shared: true,
            key: "key".into(),
            contents: String::new(),
        };
        Command::ChangeDatasets(DatasetChange::Create { owner: "ada".into(), dataset, gc_epoch })
    };
    let delete = DatasetChange::Delete { owner: "ada".into(), name: "d".into(), version: Some(2) };
    let (reference, dir) = ("bob/d@2".parse().unwrap(), Some("data".into()));
    let (file, resolve_at) = (Some("uv.lock".into()), Some(Timestamp(1_700_000_000_000)));
    let mut spec = JobSpec::default();
    spec.remote_mut().files = Some(tree);
    *spec.project_mut() = Project {
        environment: Some(Environment { file, resolve_at, ..Environment::default() }),
        setup: Some("make".into()),
        datasets: vec![DatasetUse { reference, dir, resolved: None }],
        min_cuda: "12.4".parse().ok(),
        git: Some(GitState { commit: "a".repeat(40), dirty: true, history: None }),
        left_out: Vec::new(),
        added_files: Vec::new(),
    };
    let mut detailed = spec.clone();
    *detailed.project_mut() = serde_json::from_str(
        r#"{"environment": {"file": "pdm.lock", "python": "3.9", "extras": ["gpu"], "with": ["six"]}, "left_out": ["data"],
            "git": {"commit": "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa", "dirty": true, "history": {"commits": 3, "time": 4, "abbrev": 7,
            "branch": "main", "modified": true, "tags": [{"name": "v1", "distance": 2, "annotated": true}]}}}"#,
    ).unwrap();
    let mut resumed = spec.clone();
    resumed.remote_mut().optional_artifacts = true;
    resumed.remote_mut().resume = Some(drigs_core::model::Resume { job: JobId(3), task: Some(4) });
    let mut logged = JobSpec::default();
    logged.remote_mut().results = Some("logs/*.csv".into());
    let mut built = spec.clone();
    built.remote_mut().file_times = Some(tree);
    built.project_mut().environment = Some(Environment {
        build_once: true,
        rebuild: true,
        rerun_of: Some(JobId(3)),
        ..Environment::default()
    });
    let mut nested = detailed.clone();
    let history = nested.project_mut().git.as_mut().unwrap().history.as_mut().unwrap();
    history.submodules.insert("lib".into(), detailed.project().git.clone().unwrap());
    let (preferred, fallback) = ("2".parse().unwrap(), "2-3".parse().ok());
    let submission =
        Box::new(SubmitJob { spec, user: "ada".into(), key: "key".into(), preferred, fallback });
    let results =
        Results { values: [("loss".into(), "0.1".into())].into(), error: Some("e".into()) };
    let ending = Ending { results: Some(results.into()), ..outcome() };
    vec![
        (
            "change_datasets_stored",
            create(DatasetSource::Stored { tree, path: "out".into() }, Some(3)),
        ),
        ("change_datasets_command", create(DatasetSource::Command("make".into()), None)),
        ("change_datasets_path", create(DatasetSource::Path("/data".into()), None)),
        ("change_datasets_delete", Command::ChangeDatasets(delete)),
        ("end_data_wait", Command::EndDataWait { job: JobId(12) }),
        (
            "add_directory_workers",
            Command::AddDirectoryWorkers { job: JobId(12), workers: "2-3".parse().unwrap() },
        ),
        (
            "set_asleep",
            Command::SetAsleep { job: JobId(12), tasks: "1-3".parse().unwrap(), asleep: true },
        ),
        (
            "submit_stored_files_environment",
            Command::SubmitJobWithFiles {
                submission: Box::new(SubmitJob { spec: detailed, ..*submission.clone() }),
                gc_epoch: 3,
            },
        ),
        (
            "submit_stored_files_resume",
            Command::SubmitJobWithFiles {
                submission: Box::new(SubmitJob { spec: resumed, ..*submission.clone() }),
                gc_epoch: 3,
            },
        ),
        (
            "submit_stored_files_submodules",
            Command::SubmitJobWithFiles {
                submission: Box::new(SubmitJob { spec: nested, ..*submission.clone() }),
                gc_epoch: 3,
            },
        ),
        (
            "submit_stored_files_builds",
            Command::SubmitJobWithFiles {
                submission: Box::new(SubmitJob { spec: built, ..*submission.clone() }),
                gc_epoch: 3,
            },
        ),
        ("submit_job_results", self::submission(logged)),
        ("submit_job_model", self::submission(model_spec())),
        ("submit_job_open_port", self::submission(open_port_spec())),
        ("submit_job_patterns", self::submission(patterns_spec())),
        ("submit_job_unfiltered", self::submission(unfiltered_spec())),
        ("stop_asleep", Command::StopAsleep { attempt: "12.1.2".parse().unwrap() }),
        ("end_part_with_results", Command::EndPart { attempt, worker, epoch, ending }),
        ("submit_stored_files_project", Command::SubmitJobWithFiles { submission, gc_epoch: 3 }),
    ]
}

fn lab_samples() -> [(&'static str, drigs_core::model::LabChange); 8] {
    use drigs_core::model::{LabChange, LabProgram, Lineage, MachineRecord};
    let (machine, since) = (Uuid::from_u128(7), Timestamp(1_700_000_000_000));
    let [hash, version, architecture] = ["ab", "0.5.0", "x86_64"].map(String::from);
    let record = Some(MachineRecord {
        name: "gpu1".into(),
        address: Some("gpu1:7070".into()),
        version: version.clone(),
        architecture: architecture.clone(),
        program: hash.clone(),
        upgraded_to: Some(since),
        backup_at: Some(Timestamp(5)),
    });
    let lineage =
        Lineage { cluster_id: "6f0c".into(), rebuilt_at: since, rebuilds: 2, is_unconfirmed: true };
    let problems = vec![crate::rpc::samples::problem()];
    [
        ("change_lab_put_machine", LabChange::PutMachine { machine, record }),
        (
            "change_lab_supersede",
            LabChange::Supersede {
                earlier: [("a".into(), 3)].into(),
                replaces: [("b".into(), 5)].into(),
            },
        ),
        ("change_lab_distrust_times", LabChange::DistrustTimes),
        (
            "change_lab_revoke",
            LabChange::Revoke(Revocations {
                list: vec![Revocation {
                    at: since,
                    token: 7,
                    user: Some("ada".into()),
                    removal: Some(drigs_core::model::Removal {
                        at: since,
                        last_worker: WorkerId(2),
                        retires_uid: false,
                    }),
                }],
            }),
        ),
        ("change_lab_delete_machine", LabChange::PutMachine { machine, record: None }),
        (
            "change_lab_program",
            LabChange::SetProgram(LabProgram { hash, version, architecture, since }),
        ),
        ("change_lab_lineage", LabChange::SetLineage(lineage)),
        ("change_lab_problems", LabChange::SetProblems { problems }),
    ]
}

fn tokens_change(change: TokenChange) -> Command {
    Command::ChangeTokens(change)
}

fn user_token() -> TokenChange {
    let grant = Grant::Person { user: UserName::from("ada"), role: Role::Admin };
    let lifetime = Some(Millis::from_hours(1));
    TokenChange::Create { name: "ada".into(), hash: TokenHash::of("secret"), grant, lifetime }
}

fn personal(tenancy: Tenancy) -> Command {
    Command::RegisterWorker(RegisterWorker { tenancy, ..registration() })
}

fn join_token(owner: Option<UserName>) -> TokenChange {
    let (hash, grant) = (TokenHash::of("secret"), Grant::Join { uses: Some(3), owner });
    TokenChange::Create { name: "rack".into(), hash, grant, lifetime: None }
}

fn enrolled() -> TokenChange {
    let (worker, hash) = (Uuid::from_u128(7), TokenHash::of("secret"));
    TokenChange::Enrol { by: "rack".into(), worker, hash }
}

fn policy() -> Policy {
    let policy =
        Policy { ageing: Some(Millis::from_hours(1)), preemptions: 5, ..Policy::default() };
    policy.with("drf, topology-aware").unwrap()
}

fn rule() -> UserRule {
    UserRule { max_gpus: Some(8), weight: 2 }
}

fn reservation() -> RuleChange {
    let reservation = Reservation {
        workers: [WorkerId(7)].into(),
        users: [UserName::from("ada")].into(),
        from: Timestamp(1_700_000_000_000),
        until: Timestamp(1_700_000_360_000),
    };
    RuleChange::Book { name: "demo".to_owned(), booking: reservation }
}

fn submission(spec: JobSpec) -> Command {
    let key = IdempotencyKey::from("a key of the client's");
    Command::SubmitJob(Box::new(SubmitJob {
        spec,
        user: UserName::from("ada"),
        key,
        preferred: Default::default(),
        fallback: None,
    }))
}

fn once(command: Command) -> Command {
    let key = IdempotencyKey::from("a key of the client's");
    Command::Once { key, job: JobId(12), command: Box::new(command) }
}

fn registration() -> RegisterWorker {
    RegisterWorker {
        uuid: Uuid::from_u128(0x1234_5678_9abc),
        name: WorkerName::from("gpu-1"),
        epoch: Epoch(4),
        address: "10.0.0.9".to_owned(),
        version: "0.2.0".to_owned(),
        cpus: MilliCpus(64_000),
        memory: Bytes::from_gib(512),
        gpus: gpus(),
        labels: BTreeMap::from([("zone".to_owned(), "a".to_owned())]),
        backends: [Backend::Native, Backend::Docker].into(),
        ephemeral: true,
        lease: None,
        topology: None,
        leaves_at: None,
        capabilities: Capabilities::NONE,
        tenancy: Default::default(),
    }
}

fn gpus() -> Vec<Gpu> {
    let gpu = |index, health, compute_capability| Gpu {
        uuid: GpuUuid::new(format!("GPU-{index}")),
        index,
        model: "NVIDIA A100".to_owned(),
        memory: Bytes::from_gib(80),
        compute_capability,
        health,
    };
    vec![
        gpu(0, GpuHealth::Healthy, Some(ComputeCapability { major: 8, minor: 0 })),
        gpu(1, GpuHealth::Quarantined { reason: "XID 79".to_owned() }, None),
    ]
}

fn placement(task: TaskId) -> Placement {
    let whole = GpuGrant { gpu: GpuUuid::from("GPU-0"), share: None };
    let shared = GpuGrant { gpu: GpuUuid::from("GPU-1"), share: Some(Bytes::from_gib(16)) };
    let slice = |worker, first_rank, gpus| Slice {
        worker: WorkerId(worker),
        epoch: Epoch(4),
        cpus: MilliCpus(1500),
        memory: Bytes::from_gib(8),
        gpus,
        first_rank,
        ranks: 1,
    };
    let slices = vec![slice(7, 0, vec![whole]), slice(8, 1, vec![shared])];
    Placement { task, slices, prefetch: true, revision: 0, pinned: [].into(), lender: None }
}

fn mismatch() -> Ending {
    let (package, ptx) = (String::from("torch 2"), "12.0".parse().ok());
    let binaries = ["7.5".parse().unwrap()].into();
    let code = drigs_core::model::CudaCode { package, cuda: 13, binaries, ptx };
    Ending { cuda_code: Some(code.into()), ..outcome() }
}

fn outcome() -> Ending {
    Ending {
        reason: EndReason::OutOfMemoryGpu,
        exit_code: Some(-1),
        signal: Some(9),
        message: Some("CUDA out of memory".to_owned()),
        at: Timestamp(1_700_000_000_123),
        blameless: false,
        tail: None,
        ran_for: None,
        is_final: false,
        lacks_room: false,
        needed_room: None,
        has_output: false,
        has_newer_files: false,
        blames_peer: false,
        lacks_directory: false,
        grace_ended: None,
        failed_before_stop: false,
        cuda_code: None,
        metrics: None,
        results: None,
    }
}

fn tail() -> Tail {
    Tail { text: "epoch 9\n".to_owned(), of: Bytes(72), rank: Some(3) }
}

fn queue() -> Queue {
    Queue { priority: 5, weight: 3, max_gpus: Some(16), ..Queue::default() }
}
