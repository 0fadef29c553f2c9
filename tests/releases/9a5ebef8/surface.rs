//! Names the public modules, items, variants, fields, non-generic methods and derives of this release that the `surface.rs` of the
//! earlier releases lack, so that removing one fails the build.
//! The list comes from the release's `tests/it/surface.txt` and its API calls. It leaves out hidden items.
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
    drigs { long_version }
    drigs::api { ActRequest Acted Answer Api ApiError BackupStream ClusterView Consistency EndingView ErrorKind ErrorReason
        EventCursor EventFilter EventPage EventView GpuView JobAction JobDetail JobFilter JobPage JobView LogChunk LogRequest
        LogStream MemberAction MemberView Position Printed QueueView StatusView SubmitRequest Submitted TargetRef TaskCountsView
        TaskFilter TaskPage TaskView TokenView UsageFilter UsageReport UsageRow WaitAnswer WorkerAction WorkerView new_key }
    drigs::api::Call { CreateDataset DeleteDataset ListDatasets ReportTraffic SubmitBatch }
    drigs::api::Consistency { Linearizable Stale }
    drigs::api::ErrorKind { Conflict Denied Internal Invalid NotFound Overloaded Unavailable }
    drigs::api::ErrorReason { Infeasible KeyReused OverQuota StillCopying StorageFull UpgradeNeeded UploadIncomplete
        WorkerUnreachable }
    drigs::api::JobAction { Cancel Hold Release Requeue SetPriority }
    drigs::api::MemberAction { Add Move Promote Remove Replace TransferLeader }
    drigs::api::Method { CreateDataset DeleteDataset ListDatasets ReportTraffic SubmitBatch }
    drigs::api::TargetRef { Job Task }
    drigs::api::WorkerAction { Drain Forget Resume }
    drigs::api::blob::Scope { Dataset }
    drigs::api::json { rfc3339 }
    drigs::api::offline { BackupView LostMember Offline RecoveredView RestoreRequest RestoredView SurvivorView }
    drigs::api::records { TaskStart }
    drigs::api::stamps { Stamps }
    drigs::model { Connection HostPaths HostStatus MissingPaths Refusals Silence StartBasis WebhookFormat }
    drigs::model::EventKind { Ended Finished Led Other Started Submitted }
    drigs::model::Phase { Uploading }
    drigs::model::lineage::Relation { Newer Older Rival Same Stranger }
    drigs::rpc::connector { Simulated }
    drigs::rpc::connector::Connector { Encrypted Simulated Tcp }
    drigs::rpc::connector::TransportError { Simulated Tcp }
}

methods! {
    drigs::api::ApiError { at }
    drigs::api::ClusterView { successor }
    drigs::api::ErrorReason { as_str }
    drigs::api::LogRequest { from }
    drigs::api::MemberView { has_caught_up }
    drigs::api::Printed { from }
    drigs::api::SubmitRequest { MAX_BATCH }
    drigs::api::TargetRef { job }
    drigs::api::secret::SecretValue { MAX_LEN check }
    drigs::api::stamps::Stamps { new put }
    drigs::model::EventKind { by event job workers }
    drigs::model::JobSpec { project }
    drigs::model::Reservation { from }
    drigs::rpc::connector::Connector { connect is_refused open }
    drigs::rpc::secret::Secret { read }
    dyn drigs::api::Api { create_dataset datasets delete_dataset report_traffic submit_batch }
    dyn drigs::api::Handler { check_and_audit }
    dyn drigs::api::blob::ChunkStore { put_bytes }
    dyn drigs::api::offline::Offline { backup_before }
}

fields! {
    drigs::api::ActRequest { action by key target }
    drigs::api::Acted { at }
    drigs::api::ApiError { at kind message reason }
    drigs::api::ClusterView { answered_by cluster_id feature_level generation last_log last_log_term leader members term waits_for }
    drigs::api::EndingView { exit_code message reason signal }
    drigs::api::EventCursor { log own }
    drigs::api::EventFilter { after job limit no_jobs own patience since user worker }
    drigs::api::EventPage { answered_by events known_since_at next }
    drigs::api::EventView { by event happened_at job_id text user workers }
    drigs::api::GpuView { available_memory_bytes compute_capability device_id foreign_memory_bytes held_by model_name power_watts
        reason state temperature_celsius total_memory_bytes used_memory_bytes utilization_percent uuid vram_guard worker }
    drigs::api::JobDetail { at held_by job spec task_list waits_for }
    drigs::api::JobFilter { before finished ids limit name queue states user }
    drigs::api::JobPage { jobs next }
    drigs::api::JobView { asleep completed_at cpus ended gpus gpus_per_node is_array job_id memory name nodes priority queue reason
        started_at status submitted_at tasks time_limit_ms user warnings workers }
    drigs::api::LogChunk { attempt bytes dropped offset times }
    drigs::api::LogRequest { attempt follow from node rank tail task times }
    drigs::api::MemberView { address applied feature_level id lag matched reachable role state_hash version }
    drigs::api::Position { index node term }
    drigs::api::Printed { at from }
    drigs::api::QueueView { active_tasks name queue waiting_jobs }
    drigs::api::StatusView { cluster_id controllers controllers_reachable cpus cpus_used gpus gpus_used jobs_submitted leader memory
        memory_used tasks version workers workers_ready }
    drigs::api::SubmitRequest { dry_run key spec strict user user_is_meant }
    drigs::api::Submitted { at job_id tasks warnings }
    drigs::api::TaskCountsView { cancelled completed failed pending queued recovering running scheduled }
    drigs::api::TaskFilter { after index job limit states }
    drigs::api::TaskPage { next tasks }
    drigs::api::TaskView { attempt ended ended_at failures gpus index parameters placed_at results started_at status stopping
        task_id worker_names }
    drigs::api::TokenView { created_at expires_at grant name }
    drigs::api::UsageFilter { by limit since until user }
    drigs::api::UsageReport { answered_by by known_since_at more rows since_at total unheard until_at }
    drigs::api::UsageRow { name usage }
    drigs::api::WaitAnswer { done jobs }
    drigs::api::WorkerView { address confinement cpus cpus_used ephemeral gpus gpus_used heard_ms_ago host labels memory memory_used
        name reason registered_at running status version worker_id }
    drigs::api::offline::BackupView { active_tasks applied_index applied_term cluster_id controller entries_beyond feature_level
        file file_bytes generation jobs_submitted members state_hash taken_at version workers }
    drigs::api::offline::LostMember { address id }
    drigs::api::offline::RecoveredView { cluster_id generation survivor }
    drigs::api::offline::RestoreRequest { address adopt_workers data_dir file id }
    drigs::api::offline::RestoredView { address backup cluster_id controller data_dir }
    drigs::api::offline::SurvivorView { address begun cluster_id controller known_committed last_index last_term last_written_at
        others }
    drigs::api::records::JobRecord { starts }
    drigs::api::records::RecordFilter { brief estimates }
    drigs::api::records::TaskStart { at basis index }
    drigs::api::secret::SecretOwner { explicit user }
    drigs::api::secret::SecretView { name updated_at user }
    drigs::api::services::ServiceView { asleep models }
    drigs::model::Assignment { attempt begun lost_after master node nodes prefetched slice spec stop user world_size }
    drigs::model::AssignmentStamp { index term }
    drigs::model::Assignments { lease orders stamp }
    drigs::model::Attempt { reinstated sleeps }
    drigs::model::ClusterEvent { at user what }
    drigs::model::Connection { number silence since }
    drigs::model::DestinationSettings { format }
    drigs::model::Ending { results }
    drigs::model::Explanation { start_basis }
    drigs::model::HostStatus { arch booted_at busy_at load_percent os started_at }
    drigs::model::Isolation { cpus how memory }
    drigs::model::Job { fallback preferred refusals warning }
    drigs::model::JobSpec { project }
    drigs::model::JobUpdate { comment name }
    drigs::model::Placement { pinned }
    drigs::model::Reservation { from until users workers }
    drigs::model::Service { keep_prefix model requests_per_task sleep_after wake_timeout }
    drigs::model::Silence { fenced length version }
    drigs::model::Task { given_up }
    drigs::model::Worker { connection }
    drigs::spec::InputError { message place }
    drigs::spec::SubmitContext { directory now time_zone }
}

traits! {
    [Clone + Copy + Default + PartialEq + Eq] { drigs::api::Acted, drigs::api::Consistency, drigs::api::TaskCountsView }
    [Clone + Copy + Default + PartialEq + Eq + Ord] { drigs::model::MissingPaths }
    [Clone + Copy + PartialEq + Eq] { drigs::api::ErrorKind, drigs::api::ErrorReason, drigs::api::JobAction, drigs::api::Position,
        drigs::api::Printed, drigs::api::TargetRef, drigs::api::records::TaskStart }
    [Clone + Copy + PartialEq + Eq + Ord] { drigs::model::StartBasis, drigs::model::WebhookFormat }
    [Clone + Default + PartialEq] { drigs::api::JobPage, drigs::api::StatusView, drigs::api::UsageReport }
    [Clone + Default + PartialEq + Eq] { drigs::api::ClusterView, drigs::api::EventCursor, drigs::api::EventFilter,
        drigs::api::EventPage, drigs::api::EventView, drigs::api::JobFilter, drigs::api::MemberView, drigs::api::TaskPage,
        drigs::api::UsageFilter, drigs::api::offline::BackupView, drigs::api::offline::LostMember,
        drigs::api::offline::RecoveredView, drigs::api::offline::RestoredView, drigs::api::offline::SurvivorView,
        drigs::model::Connection, drigs::model::HostStatus, drigs::model::Refusals, drigs::model::Silence }
    [Clone + Default + PartialEq + Eq + Ord] { drigs::model::HostPaths }
    [Clone + PartialEq] { drigs::api::GpuView, drigs::api::JobDetail, drigs::api::JobView, drigs::api::UsageRow,
        drigs::api::WaitAnswer, drigs::api::WorkerView }
    [Clone + PartialEq + Eq] { drigs::api::ActRequest, drigs::api::ApiError, drigs::api::EndingView, drigs::api::LogChunk,
        drigs::api::LogRequest, drigs::api::MemberAction, drigs::api::QueueView, drigs::api::SubmitRequest, drigs::api::Submitted,
        drigs::api::TaskFilter, drigs::api::TaskView, drigs::api::TokenView, drigs::api::WorkerAction,
        drigs::api::offline::RestoreRequest }
}
