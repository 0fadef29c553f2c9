//! Names the public modules, items, variants, fields, non-generic methods and derives that this release added to those in
//! `../3716d08/surface.rs`, so that removing one fails the build.
//! The list comes from the release's rustdoc output. It leaves out the generated protobuf types.
#![allow(unused_imports)]

macro_rules! items {
    ($($parent:path { $($name:ident)* })*) => {$(const _: () = { use $parent as parent; $(use parent::$name as _;)* };)*};
}
macro_rules! methods {
    ($($type:ty { $($name:ident)* })*) => {$(const _: fn() = || { $(let _ = <$type>::$name;)* };)*};
}
macro_rules! fields {
    ($($type:ty { $($name:tt)* })*) => {$(const _: fn(&$type) = |value| { $(let _ = &value.$name;)* };)*};
}
macro_rules! traits {
    ($([$($bounds:tt)*] { $($type:ty),* })*) => {$(const _: fn() = || { fn check<T: $($bounds)*>() {} $(check::<$type>();)* };)*};
}

items! {
    drigs { api blob blocking }
    drigs::api { BlobFilter BlobPage BlobView Call CallInfo CallKind Handler MAX_LONG_POLL MAX_PAGE_SIZE Method Reply Routing
        SecretOwner SecretValue SecretView StorageUsage UpdateRequest Updated UtilizationFilter UtilizationReport blob exec json
        metrics notify offline output records secret services stamps stream }
    drigs::api::Call { ActOnJob ActOnMembers ActOnWorker Backup ChangeRules ChangeTokens DeleteBlobs DeleteDestination DeleteQueue
        DeleteSecret Explain GetCluster GetEvents GetJob GetJobUsage GetMetrics GetRules GetShares GetStatus GetUsage GetUtilization
        ListBlobs ListDestinations ListGpus ListJobs ListQueues ListRecords ListSecrets ListServices ListStorageUsage ListTasks
        ListTokens ListWorkers PutQueue ReadLog ResetSecretKey SetDestination SetSecret Submit TestDestination UpdateJob Wait }
    drigs::api::CallKind { LongPoll Slow Stream Unary }
    drigs::api::JobAction { CancelInStates RequeueInStates }
    drigs::api::Method { ActOnJob ActOnMembers ActOnWorker Backup ChangeRules ChangeTokens DeleteBlobs DeleteDestination DeleteQueue
        DeleteSecret Explain GetCluster GetEvents GetJob GetJobUsage GetMetrics GetRules GetShares GetStatus GetUsage GetUtilization
        ListBlobs ListDestinations ListGpus ListJobs ListQueues ListRecords ListSecrets ListServices ListStorageUsage ListTasks
        ListTokens ListWorkers PutQueue ReadLog ResetSecretKey SetDestination SetSecret Submit TestDestination UpdateJob Wait }
    drigs::api::Reply { ActOnJob ActOnMembers ActOnWorker Backup ChangeRules ChangeTokens DeleteBlobs DeleteDestination DeleteQueue
        DeleteSecret Explain GetCluster GetEvents GetJob GetJobUsage GetMetrics GetRules GetShares GetStatus GetUsage GetUtilization
        ListBlobs ListDestinations ListGpus ListJobs ListQueues ListRecords ListSecrets ListServices ListStorageUsage ListTasks
        ListTokens ListWorkers PutQueue ReadLog ResetSecretKey SetDestination SetSecret Submit TestDestination UpdateJob Wait }
    drigs::api::Routing { Leader Local PreferLeader }
    drigs::api::blob { Blobs ChunkStore Commit MAX_BATCH_BYTES MAX_BATCH_CHUNKS MAX_CHUNK_SIZE Scope StorageStatus is_full
        is_incomplete }
    drigs::api::blob::Scope { Attempt Job User }
    drigs::api::json { to_released_value to_value }
    drigs::api::metrics { JobUsageFilter JobUsageReport MAX_ATTEMPTS MetricsFilter MetricsReport }
    drigs::api::notify { DestinationView MAX_URL_LEN printable_name }
    drigs::api::offline { ChunkSource JobDataView }
    drigs::api::offline::ChunkSource { Cluster DataDir }
    drigs::api::output { MAX_PARTS Merger Part Piece Redraws all_parts open parts pieces }
    drigs::api::output::Part { Node Rank }
    drigs::api::output::Redraws { AsLines InPlace Verbatim }
    drigs::api::records { JobRecord RecordFilter RecordPage TaskRecord }
    drigs::api::secret { SecretOwner SecretValue SecretView check_name }
    drigs::api::services { ServiceList ServiceView }
    drigs::api::stream { Duplex StreamRequest StreamTarget api_error }
    drigs::api::stream::StreamTarget { Exec Files Port }
    drigs::blocking { Actor BlockingExecutor Mailbox PeriodicTask }
    drigs::cli { run_slurm_command }
    drigs::controller { ControllerServices GatewayArgs History HistoryArgs StorageArgs StorageConfig access audit failover }
    drigs::controller::access { Access Caller CredentialCheck }
    drigs::controller::access::Caller { Job LocalUser }
    drigs::controller::audit { AuditLog AuditRecord }
    drigs::controller::failover { Fences Observations Renewals }
    drigs::controller::reconcile { pending_fences renewal_grant settle_command vacate_command }
    drigs::model { AllocatedNode Assignment AssignmentStamp Assignments AttemptUsage Batch BlobChange BlobCommit BlobHash BlobKey
        BlobKind BlobRef Blocker Blockers Capabilities ClusterEvent Condition Constraints DEFAULT_FAILOVER DeliveryResults
        DeliveryStatus Dependencies Destination DestinationSettings Downloads EncryptedUrl EventKind FailureSummary Features
        FenceReply GpuFaults HalfLife IdleGpuRule Input InputTree Isolation JobSummary JobUpdate JobUsage MAX_FAILOVER MIN_FAILOVER
        Metrics MetricsSummary NodeRequirements Notification NotificationEvent Notified Notify NotifyChange NotifyEvent OutboxKey
        PastUsage QueueLimits Recipient Remote RenewalGrant RenewalReport Renewers Reservation ResourceTime ResourceUpdate RunLease
        Sample Secret SecretChange SecretId Series Service Setting Settings ShareKey Standing Standings StateSet StdioFiles Steps
        Sweep TreeRef UsageTotal UtilizationPoint check_address check_secret_name mail_domain run_lease submit_context text }
    drigs::model::BlobChange { AdvanceGcEpoch Commit Delete Expire }
    drigs::model::BlobKind { Artifacts Checkpoint Files Log }
    drigs::model::Condition { Corresponding Singleton Started Task }
    drigs::model::GpuFaults { LimitReached One }
    drigs::model::NotificationEvent { GpuQuarantined JobFinished JobStarted Test TimeLimitNear WorkerLost }
    drigs::model::NotifyChange { Acknowledge Delete Put WarnTimeLimit }
    drigs::model::NotifyEvent { End Fail Start TimeLimit }
    drigs::model::QueueOrder { FairShare }
    drigs::model::RuleChange { Set }
    drigs::model::SecretChange { Delete Put SetKey }
    drigs::model::Setting { Failover MaxFilesSize PrivateJobs Retention StorageQuota }
    drigs::model::lineage { Relation relation }
    drigs::model::submit_context { CONDA_PREFIX Export REDACTED RESOLVED_AT_START SCRIPT STDIN_SCRIPT SUBMIT_DIR UMASK VIRTUAL_ENV
        Variables capture captured display_command explicit master_port override_warnings redact script umask variable_names }
    drigs::model::submit_context::Export { ActiveEnvironment All None }
    drigs::model::submit_context::script { ScriptCommand normalize }
    drigs::model::text { DecodeError decode has_thousands_separators normalize whole_number }
    drigs::raft::ProposeError { Invalid }
    drigs::replay { Rng UserReport replay_with_progress report_by_user }
    drigs::replay::Format { Sacct }
    drigs::rest { AppState Backend RaftStatus }
    drigs::role { Allocator }
    drigs::rpc { admit connector output peer proxy }
    drigs::rpc::account { current_user }
    drigs::rpc::admit { Admit AdmitWorker WorkerPrincipal }
    drigs::rpc::connector { Connector GrpcChannel TransportError }
    drigs::rpc::connector::Connector { Proxied }
    drigs::rpc::peer { Peer }
    drigs::rpc::proxy { Proxy }
    drigs::rpc::tls { ephemeral_acceptor }
    drigs::scheduler { standings }
    drigs::spec { InputError Span SubmitContext nonzero_seconds one_line_error past_time shell_entrypoint strip_bom to_job_file }
    drigs::state { BATCH_LEVEL Conflict InvalidValue MAX_KEYS_IN_MEMORY MAX_PREFETCHED REMOTE_LEVEL SHARED_CLUSTER_LEVEL
        }
    drigs::state::Command { CancelInStates ChangeBlobs ChangeNotifications ChangeSecrets DeleteQueue RequeueInStates SetCapabilities
        SetRenewers SubmitJobWithFiles UpdateJob }
    drigs::state::Conflict { ConditionFailed DefaultQueue DependencyFailed FixedTimeLimit JobStarted NoTasksInState QueueDeleted
        QueueInUse ReservationAhead StalePlacement TimeElapsed TimedOut }
    drigs::state::Event { JobUpdated }
    drigs::state::InvalidValue { DependencyCycle LeadTimeAboveDefault NoSuchTask OutcomeArchived PriorityAboveMax Spec TimeAboveMax
        }
    drigs::state::Rejection { ArtifactsGone ArtifactsInUse Conflict DependencyNotSatisfied DestinationKindChanged FilesExpired
        FilesFromWorker FilesTooLarge InputOfOthers InvalidValue JobUnfinished NoArtifacts OverQuota SecretNotSet SecretsFull
        ServiceNameTaken StaleGcEpoch StaleSecretKey TooManyBlobs TooManyDestinations TooManyInputs TooManySecrets UnknownSecret }
    drigs::store { AttemptQuery EventBuffer EventCursor EventQuery EventStream HistoryDb StoredEvent UsageRows add_local_usage chunk
        end_of_entry read_local_usage }
    drigs::store::EventStream { Audit Cluster Gaps Jobs }
    drigs::store::chunk { CHUNK_BYTES ChunkReader ChunkWriter }
    drigs::telemetry { print_stderr sanitize }
    drigs::telemetry::sanitize { sanitize sanitize_with_colours tame tame_but_colours }
    drigs::telemetry::traces { init }
    drigs::worker { credential link }
    drigs::worker::attempt_dir { JobFiles JobStdio }
    drigs::worker::cgroup { CgroupHandle NVIDIA_MAJOR ParentCgroup Support candidate_parents drop_ambient_capabilities probe }
    drigs::worker::contact { last_renewal }
    drigs::worker::credential { Credential }
    drigs::worker::driver { gpu_env steps }
    drigs::worker::driver::docker { Cause Monitor RunFailure }
    drigs::worker::driver::docker::Cause { DaemonLost DaemonUnreachable Rejected }
    drigs::worker::driver::gang { split_launcher }
    drigs::worker::driver::gpu_env { GpuIds Visibility uuid_list variables }
    drigs::worker::driver::gpu_env::GpuIds { Index Uuid }
    drigs::worker::driver::gpu_env::Visibility { AllGpus OwnGpus }
    drigs::worker::driver::native { DEFAULT_UMASK launch_in_container }
    drigs::worker::driver::steps { CA CLIENT CONNECTION CONTROLLERS PROGRAM PROXY ProgramFile RuntimeDir StepSettings StepSetup
        TLS_CA TMP TOKEN }
    drigs::worker::driver::steps::ProgramFile { Copy Script Unneeded }
    drigs::worker::gpu { GpuSnapshot ReportedGpus }
    drigs::worker::gpu::nvml { DRIVER_TIMEOUT ForeignProcess foreign_processes }
    drigs::worker::identity { IdentityConflict }
    drigs::worker::link { ControllerPicker Joined Link SessionEnd }
    drigs::worker::link::SessionEnd { Failed Outdated Redirect Refused Shutdown }
    drigs::worker::shim::output { read_with_head }
}

methods! {
    dyn drigs::api::Api { act act_on_members act_on_worker act_once allows backup blobs change_rules change_tokens cluster
        delete_blobs delete_destination delete_queue delete_secret destinations dispatch events explain gpus job job_usage jobs
        list_blobs logs members metrics open_stream put_queue queues records reset_secret_key rules secrets services set_destination
        set_secret shares status storage_usage submit tasks test_destination tokens update_job usage utilization wait workers }
    drigs::api::Call { info method }
    dyn drigs::api::Handler { blob_service check_role handle handle_stream member_addresses }
    drigs::api::JobAction { description }
    drigs::api::JobView { matches_state }
    drigs::api::LogRequest { new }
    drigs::api::Method { ALL kind name }
    drigs::api::SecretValue { MAX_LEN check }
    drigs::api::SubmitRequest { ACTION }
    drigs::api::TaskFilter { for_task }
    drigs::api::UtilizationFilter { default_step empty_report }
    drigs::api::WorkerView { state }
    drigs::api::blob::Blobs { chunks collect commit downloads status }
    dyn drigs::api::blob::ChunkStore { get missing put }
    dyn drigs::api::offline::Offline { add_job_data backup draft_of inspect job_data keep recover restore survey }
    drigs::api::output::Merger { new push unfinished }
    drigs::api::output::Part { name of }
    drigs::api::services::ServiceList { urls }
    drigs::api::stream::Duplex { abort closed finish pair recv send }
    drigs::controller::ControllerServices { start }
    drigs::controller::History { new }
    drigs::controller::StorageArgs { check }
    drigs::controller::failover::Fences { refuse_all }
    drigs::controller::failover::Observations { fenced_at last_renewal record_fence record_machine record_report renewers_command
        set_voters }
    drigs::controller::failover::Renewals { fence fences new renew }
    drigs::controller::lease::Leases { frozen_at isolation last_contact record_disconnect record_gpus record_health record_isolation
        unhealthy }
    drigs::model::BlobHash { of }
    drigs::model::BlobKey { attempt_id files new }
    drigs::model::BlobKind { ALL as_str from_name }
    drigs::model::Capabilities { ALL BATCH BLOBS FREEZE JOB_UPDATES NONE SECRETS STREAMS contains without }
    drigs::model::Condition { index job }
    drigs::model::DependencyKind { ALL from_name }
    drigs::model::Destination { MAX_BACKLOG MAX_COUNT is_name }
    drigs::model::DestinationSettings { address_of check is_mail is_open_to may_mail }
    drigs::model::EndReason { ALL from_name }
    drigs::model::Ending { append_message display_message }
    drigs::model::Files { MAX_SIZE }
    drigs::model::Gpu { advertised_size idle_allowance }
    drigs::model::GpuRequest { largest_on }
    drigs::model::GpuSet { CAPACITY }
    drigs::model::HalfLife { DEFAULT RANGE decay decayed_length has_expired }
    drigs::model::IdempotencyKey { scoped_to }
    drigs::model::IdleGpuRule { warn_after }
    drigs::model::IndexSet { without }
    drigs::model::Input { MAX_TREES directory }
    drigs::model::Job { blocked_tasks blocking_jobs is_blocked new notifies ready_tasks unwarned_time_limit }
    drigs::model::JobSpec { MAX_NUMBERED_TASKS batch batch_mut constraints dependency_texts has_files max_stop_time remote
        remote_mut required_capabilities reserved_ids task_number task_of_number uses_container without_file_contents }
    drigs::model::JobUpdate { apply_to setting_of_waiting_jobs }
    drigs::model::Launcher { ALL from_name }
    drigs::model::NodeRequirements { features_text has_features }
    drigs::model::Notification { id }
    drigs::model::Notify { MAX_TARGETS }
    drigs::model::NotifyEvent { ALL as_str from_name }
    drigs::model::PlacementRule { from_name }
    drigs::model::Policy { half_life has_fair_share_settings }
    drigs::model::Pull { ALL from_name }
    drigs::model::Queue { limits }
    drigs::model::QueueLimits { allows_worker none }
    drigs::model::QueueOrder { from_name }
    drigs::model::Remote { service_port }
    drigs::model::Renewers { all }
    drigs::model::ResourceTime { times }
    drigs::model::Role { ALL from_name }
    drigs::model::Rules { find_conflict reserved_from }
    drigs::model::Secret { MAX_PER_USER MAX_VALUE_LEN }
    drigs::model::Series { MAX_SAMPLES }
    drigs::model::Settings { quota_of }
    drigs::model::StateSet { ALL contains iter }
    drigs::model::Sweep { combinations command ignored_placeholder values }
    drigs::model::Tail { MAX_LEN }
    drigs::model::TaskState { ALL from_name }
    drigs::model::Token { is_expired }
    drigs::model::UsageTotal { with_gpu_utilization }
    drigs::model::UtilizationPoint { RESOLUTION RETENTION average utilization_percent }
    drigs::model::WaitReason { ALL from_name }
    drigs::model::Worker { could_run }
    drigs::model::submit_context::script::ScriptCommand { decode encode interpreter interpreter_name is_shell }
    drigs::raft::Raft { bootstrap_blocker events executor raise_level_of_new_cluster }
    dyn drigs::rest::Backend { default_user pulse }
    dyn drigs::rpc::admit::Admit { admit admit_peer }
    dyn drigs::rpc::admit::AdmitWorker { admit_worker admit_worker_peer }
    drigs::rpc::admit::WorkerPrincipal { can_act_for }
    drigs::rpc::client::Client { forwarding }
    drigs::rpc::connector::Connector { connect_timeout new }
    dyn drigs::rpc::connector::Simulated { is_refused open }
    drigs::rpc::proxy::Proxy { parse }
    dyn drigs::rpc::server::Hub { enrol log_upload session }
    drigs::rpc::server::Services { new }
    drigs::rpc::tls::Tls { for_client for_controller monitor_expiry }
    drigs::state::State { archived_keys_needed assigned_node assignment_version attempt_usage backlog blob_roots blobs_of
        decayed_usage downloads due_time_limit_warnings expired_jobs is_after_recovery is_new_cluster latest_blobs notify_problem
        predates_recovery preemptible_jobs queue_limits recall_keys secrets_of service_jobs service_names settings storage_totals
        stored_by task_blobs time_limit_in_queue unreconciled unstarted_state usage_rate }
    drigs::store::EventBuffer { complete_after }
    drigs::store::History { attempt_usage job_usage tasks_of_jobs }
    drigs::store::HistoryDb { add_utilization append discard events open position utilization }
    drigs::store::Snapshot { check_free_space }
    drigs::store::StoredEvent { GAP gap }
    drigs::store::chunk::ChunkReader { next_chunk }
    drigs::telemetry::traces::Traces { record }
    drigs::worker::attempt_dir::AttemptDir { append_notice }
    drigs::worker::attempt_dir::Ended { is_termination }
    drigs::worker::attempt_dir::Exit { blame_shutdown }
    drigs::worker::attempt_dir::Found { is_live }
    drigs::worker::attempt_dir::Intent { timeout }
    drigs::worker::attempt_dir::Launch { is_standby }
    drigs::worker::cgroup::Group { apply_settings }
    drigs::worker::cgroup::Groups { restrict_gpus support }
    drigs::worker::cgroup::Kind { can_kill }
    drigs::worker::cgroup::ParentCgroup { can_kill }
    drigs::worker::contact::Contact { open_renewals }
    drigs::worker::credential::Credential { connector dialer load open token }
    drigs::worker::driver::docker::Contained { failure }
    drigs::worker::driver::docker::Monitor { changed current recheck start }
    drigs::worker::driver::gpu_env::GpuIds { indices }
    drigs::worker::driver::steps::RuntimeDir { create remove }
    drigs::worker::gpu::GpuSnapshot { minors_of }
    drigs::worker::gpu::Gpus { now take_outcomes }
    drigs::worker::gpu::ReportedGpus { update }
    drigs::worker::gpu::guard::Guard { check unenforced_reason }
    drigs::worker::gpu::guard::Tenant { is_starved }
    drigs::worker::link::ControllerPicker { backoff connected failed new next redirect }
    drigs::worker::link::Link { dial }
    drigs::worker::process::Process { catches }
    drigs::worker::shim::output::Output { copy_from_pipe pipe }
    drigs::worker::shim::times::Times { record }
}

fields! {
    drigs::api::BlobFilter { after job kind limit task }
    drigs::api::BlobPage { blobs next }
    drigs::api::BlobView { blob key }
    drigs::api::CallInfo { action audit_target idempotent owned_job poll_timeout read_barrier role routing }
    drigs::api::JobFilter { since }
    drigs::api::SecretOwner { explicit user }
    drigs::api::SecretValue { 0 }
    drigs::api::SecretView { name updated_at user }
    drigs::api::StorageUsage { quota used user }
    drigs::api::UpdateRequest { by job key update }
    drigs::api::Updated { warnings }
    drigs::api::UtilizationFilter { since step until }
    drigs::api::UtilizationReport { points since_at step_seconds unreachable until_at }
    drigs::api::WorkerView { capabilities node_address }
    drigs::api::blob::Commit { attempt complete kind root sequence worker }
    drigs::api::blob::StorageStatus { available_bytes chunks controller damaged_jobs error location missing_chunks used_bytes }
    drigs::api::metrics::JobUsageFilter { limit since until user }
    drigs::api::metrics::JobUsageReport { more rows since_at total until_at }
    drigs::api::metrics::MetricsFilter { attempt index job limit series }
    drigs::api::metrics::MetricsReport { attempts more total }
    drigs::api::notify::DestinationView { name server settings status updated_at }
    drigs::api::offline::JobDataView { bytes chunks incomplete_uploads }
    drigs::api::records::JobRecord { job_id reason spec submitted_at tasks user waits_for }
    drigs::api::records::RecordFilter { archived finished_since from ids limit name own user }
    drigs::api::records::RecordPage { jobs next now }
    drigs::api::records::TaskRecord { attempt cpus end_reason ended_at exit_code gpus indices memory placed_at signal started_at
        status stopping workers }
    drigs::api::services::ServiceList { gateways services }
    drigs::api::services::ServiceView { jobs name problem ready running shared user }
    drigs::api::stream::StreamRequest { attempt node target }
    drigs::controller::Config { gateway history local_user_role storage }
    drigs::controller::ControllerArgs { gateway history storage }
    drigs::controller::HistoryArgs { history_max_size }
    drigs::controller::lease::Leases { failover }
    drigs::model::AllocatedNode { address cpus gpus memory name worker }
    drigs::model::Assignment { idle_gpus node_list run_lease }
    drigs::model::Assignments { renewal }
    drigs::model::Attempt { adjustable }
    drigs::model::AttemptUsage { attempt cpu_hours ended_at gpu_hours_asked node series started_at summary worker }
    drigs::model::Batch { annotations needs_owner_token no_requeue nodes numbered_tasks stdio steps }
    drigs::model::BlobCommit { attempt complete epoch gc_epoch kind sequence tree worker }
    drigs::model::BlobHash { 0 }
    drigs::model::BlobKey { attempt job kind node task }
    drigs::model::BlobRef { array at complete owner sequence tree }
    drigs::model::Blocker { job tasks }
    drigs::model::Capabilities { 0 }
    drigs::model::Constraints { conditions exclude }
    drigs::model::DeliveryResults { delivered dropped error }
    drigs::model::DeliveryStatus { backlog delivered dropped last_delivered_at last_error last_error_at }
    drigs::model::Dependencies { conditions jobs }
    drigs::model::Destination { settings status updated_at url }
    drigs::model::DestinationSettings { admins alerts all_users domains from users }
    drigs::model::Downloads { checkpoints inputs }
    drigs::model::EncryptedUrl { ciphertext key_id server }
    drigs::model::Ending { metrics ran_for }
    drigs::model::FailureSummary { exit_code reason signal task }
    drigs::model::Features { all }
    drigs::model::FenceReply { ages machine }
    drigs::model::GpuUsage { desktop reserved }
    drigs::model::HalfLife { 0 }
    drigs::model::IdleGpuRule { timeout warning }
    drigs::model::Input { dest job path task }
    drigs::model::InputTree { directory job path tree }
    drigs::model::Job { blockers gpu_faults latest_end notified revision }
    drigs::model::JobSpec { batch constraints notify remote sweep }
    drigs::model::JobSummary { id name queue tasks user }
    drigs::model::JobUpdate { begin dependencies exclude max_running priority queue resources time_limit }
    drigs::model::JobUsage { job_id name queue total user }
    drigs::model::Metrics { series summary }
    drigs::model::MetricsSummary { cpu_time gpu_utilization peak_memory peak_vram }
    drigs::model::NodeRequirements { all_memory exclusive features required }
    drigs::model::Notification { at event recipient }
    drigs::model::Notified { start time_limit }
    drigs::model::Notify { on optional to }
    drigs::model::OutboxKey { destination number }
    drigs::model::Part { run_lease }
    drigs::model::PastUsage { at usage }
    drigs::model::Placement { revision }
    drigs::model::Policy { half_life }
    drigs::model::Queue { idle_gpus limits }
    drigs::model::QueueLimits { default_time max_priority max_time workers }
    drigs::model::Recipient { cluster_id controller }
    drigs::model::Remote { artifacts checkpoint_sync files inputs interactive ports secrets service }
    drigs::model::RenewalGrant { controllers version }
    drigs::model::RenewalReport { machine version }
    drigs::model::Renewers { controllers former version }
    drigs::model::ResourceTime { memory_mib milli_cpus milli_gpus }
    drigs::model::ResourceUpdate { cpus gpu_memory gpu_model gpu_sharing gpus gpus_per_node layout memory min_compute_capability }
    drigs::model::Rules { settings }
    drigs::model::RunLease { version worker }
    drigs::model::Sample { gpu_percent memory_mib milli_cpus vram_mib }
    drigs::model::Secret { ciphertext key_id updated_at }
    drigs::model::SecretId { name user }
    drigs::model::Series { samples step }
    drigs::model::Service { name ready_path shared }
    drigs::model::Settings { failover max_files_size private_jobs retention storage_quota user_storage_quotas }
    drigs::model::ShareKey { queue user }
    drigs::model::Standing { cpu_hours gpu_hours memory_gib_hours queue rank target usage user waiting_jobs weight }
    drigs::model::Standings { active half_life queues users }
    drigs::model::StdioFiles { append optional stderr stdin stdout }
    drigs::model::Steps { signal_steps wrapper }
    drigs::model::Sweep { 0 }
    drigs::model::TreeRef { root size }
    drigs::model::UsageTotal { attempts cpu_hours gpu_hours_asked gpu_hours_measured gpu_hours_used summary }
    drigs::model::UtilizationPoint { allocated at busy gpus measured samples waiting }
    drigs::model::Worker { capabilities renewers }
    drigs::model::submit_context::script::ScriptCommand { args name text }
    drigs::model::text::DecodeError { line }
    drigs::replay::Trace { queue_weights user_weights }
    drigs::replay::UserReport { jct_ms tasks user wait_ms }
    drigs::role::ServerArgs { gateway gpu_ids history storage vram_guard }
    drigs::rpc::peer::Peer { address cross_origin uid }
    drigs::rpc::session::Report { metrics renewal }
    drigs::scheduler::MeasuredVram { desktop reserved }
    drigs::spec::Draft { conditions exclude export max_running notify notify_optional notify_to remote sweep }
    drigs::state::Changes { attempt_usage blobs destinations outbox retained_jobs secrets shares }
    drigs::state::Counters { gc_epoch keys_archived_before notifications renewal_version retention_restarted_at secret_key
        task_numbers }
    drigs::state::RegisterWorker { capabilities }
    drigs::state::State { blobs destinations outbox retained_jobs secrets shares }
    drigs::store::AttemptQuery { attempt index job limit period running user }
    drigs::store::EventQuery { after job kind limit no_jobs since until user worker }
    drigs::store::JobQuery { since }
    drigs::store::StoredEvent { actor at caller cursor job kind owner stream text workers }
    drigs::worker::Config { cache_size gpu_ids }
    drigs::worker::WorkerArgs { cache_size gpu_ids proxy }
    drigs::worker::attempt_dir::JobStdio { account dirs files is_shared }
    drigs::worker::attempt_dir::Launch { run_lease stdio steps }
    drigs::worker::cgroup::Group { has_device_filter }
    drigs::worker::cgroup::ParentCgroup { devices }
    drigs::worker::cgroup::Support { confinement device_filter problems }
    drigs::worker::driver::Work { gpu_indices steps }
    drigs::worker::driver::docker::RunFailure { cause message }
    drigs::worker::driver::steps::RuntimeDir { ca owner path private_parents program }
    drigs::worker::driver::steps::StepSettings { dir is_standby signal_steps wrapper_len }
    drigs::worker::driver::steps::StepSetup { env settings volumes wrapper }
    drigs::worker::gpu::GpuSnapshot { minors order_is_certain suspected }
    drigs::worker::gpu::guard::Reading { desktop }
    drigs::worker::gpu::nvml::Holder { graphics }
    drigs::worker::identity::Identity { renewal }
    drigs::worker::link::Joined { hub own_address stream welcome }
    drigs::worker::link::Link { address credential hello members own_address }
}

traits! {
    [Clone] { drigs::api::offline::ChunkSource, drigs::controller::HistoryArgs, drigs::controller::StorageArgs,
        drigs::controller::StorageConfig, drigs::controller::failover::Renewals, drigs::rpc::proxy::Proxy,
        drigs::worker::cgroup::Support, drigs::worker::credential::Credential, drigs::worker::driver::steps::StepSetup,
        drigs::worker::link::ControllerPicker }
    [Clone + Copy] { drigs::api::output::Part }
    [Clone + Copy + Default + PartialEq + Eq] { drigs::api::offline::JobDataView, drigs::model::Capabilities,
        drigs::model::IdleGpuRule, drigs::model::MetricsSummary, drigs::model::ResourceTime, drigs::model::Sample,
        drigs::model::UsageTotal, drigs::model::UtilizationPoint, drigs::model::submit_context::Export, drigs::rpc::peer::Peer,
        drigs::store::EventStream, drigs::worker::driver::gpu_env::GpuIds }
    [Clone + Copy + Default + PartialEq + Eq + Ord] { drigs::model::Backend, drigs::model::Launcher, drigs::model::Layout,
        drigs::model::Pull }
    [Clone + Copy + PartialEq + Eq] { drigs::api::CallKind, drigs::api::Method, drigs::api::Routing, drigs::api::UtilizationFilter,
        drigs::api::output::Redraws, drigs::model::HalfLife, drigs::model::PastUsage, drigs::model::RunLease,
        drigs::model::StateSet, drigs::model::submit_context::script::ScriptCommand, drigs::model::text::DecodeError,
        drigs::worker::driver::docker::Cause, drigs::worker::driver::gpu_env::Visibility }
    [Clone + Copy + PartialEq + Eq + Ord] { drigs::model::BlobHash, drigs::model::BlobKey, drigs::model::BlobKind,
        drigs::model::Condition, drigs::model::NotifyEvent, drigs::model::TreeRef }
    [Clone + Default] { drigs::api::blob::Blobs, drigs::controller::GatewayArgs, drigs::controller::failover::Observations,
        drigs::store::EventQuery }
    [Clone + Default + PartialEq + Eq] { drigs::api::BlobPage, drigs::api::Updated, drigs::api::UtilizationReport,
        drigs::api::blob::StorageStatus, drigs::api::metrics::JobUsageFilter, drigs::api::metrics::JobUsageReport,
        drigs::api::metrics::MetricsReport, drigs::api::records::RecordFilter, drigs::api::records::RecordPage,
        drigs::api::services::ServiceList, drigs::controller::failover::Fences, drigs::model::Batch, drigs::model::Checkpoint,
        drigs::model::Constraints, drigs::model::DeliveryResults, drigs::model::DeliveryStatus, drigs::model::Dependencies,
        drigs::model::Destination, drigs::model::DestinationSettings, drigs::model::Distribution, drigs::model::Downloads,
        drigs::model::EncryptedUrl, drigs::model::JobUpdate, drigs::model::Metrics, drigs::model::Notified, drigs::model::Notify,
        drigs::model::QueueLimits, drigs::model::Remote, drigs::model::RenewalGrant, drigs::model::Renewers,
        drigs::model::ResourceUpdate, drigs::model::Series, drigs::model::Service, drigs::model::Settings, drigs::model::Standing,
        drigs::model::Standings, drigs::model::StdioFiles, drigs::model::Steps, drigs::model::Sweep, drigs::store::AttemptQuery,
        drigs::store::StoredEvent }
    [Clone + Default + PartialEq + Eq + Ord] { drigs::model::Features, drigs::model::NodeRequirements }
    [Clone + PartialEq] { drigs::api::Call, drigs::replay::UserReport }
    [Clone + PartialEq + Eq] { drigs::api::BlobFilter, drigs::api::BlobView, drigs::api::CallInfo, drigs::api::SecretOwner,
        drigs::api::SecretValue, drigs::api::SecretView, drigs::api::StorageUsage, drigs::api::UpdateRequest,
        drigs::api::blob::Commit, drigs::api::blob::Scope, drigs::api::metrics::MetricsFilter, drigs::api::notify::DestinationView,
        drigs::api::records::JobRecord, drigs::api::records::TaskRecord, drigs::api::services::ServiceView,
        drigs::api::stream::StreamRequest, drigs::api::stream::StreamTarget, drigs::model::AllocatedNode,
        drigs::model::AttemptUsage, drigs::model::BlobChange, drigs::model::BlobCommit, drigs::model::BlobRef,
        drigs::model::Blocker, drigs::model::FailureSummary, drigs::model::FenceReply, drigs::model::GpuFaults, drigs::model::Input,
        drigs::model::InputTree, drigs::model::JobSummary, drigs::model::JobUsage, drigs::model::Notification,
        drigs::model::NotificationEvent, drigs::model::NotifyChange, drigs::model::Recipient, drigs::model::RenewalReport,
        drigs::model::Secret, drigs::model::SecretChange, drigs::model::Setting, drigs::state::Conflict, drigs::state::InvalidValue,
        drigs::worker::attempt_dir::JobStdio, drigs::worker::driver::docker::RunFailure, drigs::worker::driver::steps::ProgramFile,
        drigs::worker::driver::steps::RuntimeDir, drigs::worker::driver::steps::StepSettings }
    [Clone + PartialEq + Eq + Ord] { drigs::model::OutboxKey, drigs::model::SecretId, drigs::model::ShareKey }
}
