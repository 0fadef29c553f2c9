//! Names the release's public modules, items, variants, fields, non-generic methods and derives, so that removing one fails the build.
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

items! {
    drigs { cli controller hands model raft replay rest role rpc scheduler spec state store telemetry worker }
    drigs::cli { lab main parse run_lab }
    drigs::cli::lab { LabAction LabArgs run }
    drigs::cli::lab::LabAction { Start Status Stop }
    drigs::controller { CALLS_PER_SECOND Config ControllerArgs OfflineTools Seat lease reconcile run }
    drigs::controller::lease { Lease Leases }
    drigs::controller::reconcile { Limits commands_for orders reconcile settlement vacancy view }
    drigs::hands { Clerk Desk Hands Repeated }
    drigs::hands::Hands { Threads Turns }
    drigs::model { Account Array Attempt AttemptId AttemptReport Backend Booking Bytes Checkpoint ComputeCapability Confinement
        Container Dependency DependencyKind Distribution EndReason Ending Epoch Explanation Files FirstFailure Gpu GpuGrant
        GpuHealth GpuRequest GpuSet GpuUsage GpuUuid Grant Happening Hold IdempotencyKey IndexSet Job JobId JobSpec Launcher
        Layout Link LostAfter Master MilliCpus Millis Mode Note Notice Order OrderStamp Orders ParseIdError ParseIndexSetError
        ParsePolicyError ParseUnitError Part PartStatus Phase Placement PlacementRule Policy Pull Queue QueueName QueueOrder
        Request Retry RetryCause Role RuleChange Rules Slice SpecError Stop StopReason Tail Task TaskId TaskState TaskStatus
        Timestamp Token TokenChange TokenHash TokenName Usage UsageBy UserName UserRule VramGuard WaitReason What Worker WorkerId
        WorkerName check_queue check_token check_user counted lineage quarter_from quarter_of quarters topology }
    drigs::model::Backend { Distributed Docker Native }
    drigs::model::DependencyKind { AfterAny AfterNotOk AfterOk }
    drigs::model::EndReason { DependencyFailed Exit GangFailed GpuFault NodeLost OutOfMemoryGpu OutOfMemoryHost Preempted
        Rendezvous Signal StartFailed Success SupervisorLost Timeout User VramLimit }
    drigs::model::GpuHealth { Healthy Quarantined }
    drigs::model::Grant { Join Person Worker }
    drigs::model::Launcher { Drigs Torchrun }
    drigs::model::Layout { Anywhere Nodes Single }
    drigs::model::Link { Connected Silent }
    drigs::model::LostAfter { After Keep }
    drigs::model::Mode { Active Draining }
    drigs::model::PartStatus { Assigned Ended Running }
    drigs::model::Phase { Ended Running }
    drigs::model::PlacementRule { BestFit BinPack FirstFit Fragmentation MemoryAware Spread TopologyAware }
    drigs::model::Pull { Always Missing Never }
    drigs::model::QueueOrder { Drf Fifo Las Priority Srsf }
    drigs::model::RetryCause { ExitCode Failure OutOfMemory OutOfMemoryGpu OutOfMemoryHost Signal StartFailed Timeout VramLimit }
    drigs::model::Role { Admin User Viewer }
    drigs::model::RuleChange { Book Policy Unbook User }
    drigs::model::StopReason { GangFailed Preempted Requeue User }
    drigs::model::TaskState { Cancelled Completed Failed Pending Queued Recovering Running Scheduled }
    drigs::model::TaskStatus { Active Ended Queued }
    drigs::model::TokenChange { Create Enrol Revoke }
    drigs::model::UsageBy { Name Queue User }
    drigs::model::VramGuard { Enforced Unenforced }
    drigs::model::WaitReason { Backoff BeginTime Dependency Held Infeasible MaxRunning NoWorkers Priority Quota Recovering
        Reserved Resources Starting }
    drigs::model::What { Ended Finished Led Other Started Submitted }
    drigs::model::lineage { Kinship first_term_after generation kinship next_generation }
    drigs::model::lineage::Kinship { Newer Older Rival Same Stranger }
    drigs::model::topology { Link ParseTopologyError Topology }
    drigs::model::topology::Link { Node Nv Phb Pix Pxb Sys }
    drigs::raft { Chronicle Clock Config Fatal Fence History Leadership Member MemberError NodeId NotLeader OpenError ProposeError
        Raft Role Status Steady Written offline }
    drigs::raft::MemberError { Busy NotLeader Refused Shutdown TimedOut }
    drigs::raft::OpenError { Config Start Store }
    drigs::raft::ProposeError { NotLeader Overloaded Shutdown Unknown }
    drigs::raft::Role { Candidate Follower Leader Learner Stopped }
    drigs::raft::offline { LogEntry backup draft_of inspect keep_backup read_log recover restore survey }
    drigs::replay { Dice Filled Format Job Machine Model ParseClusterError Point ReadError Replay Report Run Sample Spread Trace
        WaitBySize fill plot read replay report }
    drigs::replay::Format { Lines Muri OpenbNodes OpenbPods Swf }
    drigs::rest { Entrance Origin Problem Pulse Site router }
    drigs::role { ServerArgs controller server worker }
    drigs::rpc { access account api audit client hub_client json offline secret server session stamps tls ways }
    drigs::rpc::access { Access Admit AdmitWorker Caller Pass Voice }
    drigs::rpc::access::Caller { Cluster Person }
    drigs::rpc::access::Voice { Any Joining Worker }
    drigs::rpc::account { present_user }
    drigs::rpc::api { ActRequest Acted Answer Api ApiError BackupStream ClusterView Consistency EndingView ErrorKind EventCursor
        EventFilter EventPage EventView GpuView JobAction JobDetail JobFilter JobPage JobView LogChunk LogRequest LogStream
        MemberAction MemberView Position Printed QueueView StatusView SubmitRequest Submitted TargetRef TaskCountsView TaskFilter
        TaskPage TaskView TokenView UsageFilter UsageReport UsageRow WaitAnswer WorkerAction WorkerView new_key }
    drigs::rpc::api::Consistency { Linearizable Stale }
    drigs::rpc::api::ErrorKind { Conflict Denied Internal Invalid NotFound Overloaded Unavailable }
    drigs::rpc::api::JobAction { Cancel Hold Release Requeue SetPriority }
    drigs::rpc::api::MemberAction { Add Move Promote Remove Replace TransferLeader }
    drigs::rpc::api::TargetRef { Job Task }
    drigs::rpc::api::WorkerAction { Drain Forget Resume }
    drigs::rpc::audit { AuditBook Audited CANCEL HOLD SUBMIT audit }
    drigs::rpc::client { Client ClientConfig }
    drigs::rpc::hub_client { HubClient Session }
    drigs::rpc::json { rfc3339 shown }
    drigs::rpc::offline { BackupView LostMember Offline RecoveredView RestoreRequest RestoredView SurvivorView }
    drigs::rpc::secret { Secret read_file }
    drigs::rpc::server { Hub Inbound LogUpload Outbound Services serve }
    drigs::rpc::session { ControllerMessage Hello RegisterWorker Report Welcome WorkerMessage }
    drigs::rpc::session::ControllerMessage { OpenLog Orders Redirect Refused Welcome }
    drigs::rpc::session::WorkerMessage { Hello Report }
    drigs::rpc::stamps { Stamps }
    drigs::rpc::tls { CONTROLLER Tls TlsArgs address from_environment passing }
    drigs::rpc::ways { NoAnswer Simulated Way Ways }
    drigs::rpc::ways::NoAnswer { Simulated Tcp }
    drigs::rpc::ways::Ways { Encrypted Simulated Tcp }
    drigs::scheduler { MeasuredVram Plan Planner Reasons Reserved View beyond_quota explain infeasible }
    drigs::spec { Begin Draft Fault MAX_TEXT Place SpecFlags Surroundings begin condensed known_keys moment pack_texts parse_error
        priority read_file read_request read_script seconds some_seconds unmarked written }
    drigs::spec::Begin { At In Local Next }
    drigs::state { Batch Bookmark Change Changes Command Counters Digest Event FEATURE_LEVEL Free KeyUse MOST_PREFETCHED Outcome
        RegisterWorker Rejection State SubmitJob Table Target TaskCounts Touched }
    drigs::state::Change { Archive Delete Put }
    drigs::state::Command { BeginGeneration CancelTasks ChangeRules ChangeTokens DrainWorker EndPart ForgetWorker GiveUpAttempt
        HoldJob Once PlaceTask PreemptAttempt PutQueue RaiseFeatureLevel RecallAttempt ReconnectWorker RegisterWorker ReleaseJob
        RequeueTasks ResumeWorker RetireJobs SetPriority SettleWorker SilenceWorker StartPart SubmitJob UpdateGpus VacateWorker }
    drigs::state::Event { AttemptEnded AttemptPlaced AttemptPromoted AttemptStarted AttemptStopping FeatureLevelRaised
        GenerationBegun GpusUpdated JobFinished JobHeld JobReleased JobRetired JobSubmitted JobUnblocked PriorityChanged
        QueueChanged RulesChanged TaskEnded TaskRequeued TasksQueuedAgain TokensChanged WorkerBack WorkerDraining WorkerForgotten
        WorkerRegistered WorkerResumed WorkerSettled WorkerSilent }
    drigs::state::Rejection { AtMaxRunning BeingCancelled BookingInThePast FilesGone GpuClaimed InDoubt JobFinished KeyReused
        NameTaken NoRoom NoRoomForFiles NoSuchPart NotPreemptible NothingToRequeue QueueClosed QueueOfOthers StaleAttempt
        StaleEpoch StaleFeatureLevel TaskNotQueued TokenNameTaken TokenSpent TooManyTokens UnknownBooking UnknownDependency
        UnknownJob UnknownQueue UnknownTask UnknownToken UnknownWorker WorkerConnected WorkerEstranged WorkerNotReady
        WorkerNotSilent }
    drigs::state::Target { Job Task }
    drigs::state::Touched { Job Room Worker }
    drigs::store { Applied Check DataDir Done Error History JobQuery Loaded LogContents LogDb LogHead LogSize Position Progress
        Record Recovery Rows Snapshot Snapshots StateDb TaskQuery UsageQuery UsageSums Vote add_to_own backup piece sums_of_own }
    drigs::store::Error { Backup Closed Copied Corrupt Dismissed Io Locked Newer NewerEntry NewerState NoFile NoRoom NotEmpty
        OtherCluster OtherNode Recovering Sqlite Workers }
    drigs::store::backup { Contents Header Origin draft_of inspect keep keep_newest rename_cluster save unpack write }
    drigs::store::piece { Cutter Joiner PIECE }
    drigs::telemetry { LogFormat init say tame traces }
    drigs::telemetry::LogFormat { Json Text }
    drigs::telemetry::tame { tame tame_but_colours }
    drigs::telemetry::traces { Span Traces tell traces }
    drigs::worker { Config WorkerAction WorkerArgs account act attempt_dir cgroup clock contact driver gpu identity launcher
        outer_address process reconcile run run_if_asked shim supervisor symptom }
    drigs::worker::WorkerAction { StopAll Sweep }
    drigs::worker::account { Account Accounts Refusal RunAs }
    drigs::worker::account::Refusal { Never NotNow }
    drigs::worker::account::RunAs { Agent SameName User }
    drigs::worker::attempt_dir { AttemptDir Brought Claim DataDir Ended Exit Found FoundState Held Hooks Intent Launch Portion
        Prepared Rank RankEnd Retention SocketPath Status StopCause Stopped Tree Unsynced create_private is_full prune scan
        write_line }
    drigs::worker::attempt_dir::Ended { Exit NeverStarted Rebooted Signal StartFailed Stuck SupervisorLost WorkerFailed }
    drigs::worker::attempt_dir::FoundState { Ended NeverStarted Running SupervisorLost }
    drigs::worker::attempt_dir::Status { Ended Rebooted Running SupervisorLost Unclaimed Void }
    drigs::worker::attempt_dir::StopCause { Intent LostContact Shutdown Stall Timeout }
    drigs::worker::attempt_dir::Tree { Draining Empty Unkillable }
    drigs::worker::cgroup { Door Group Groups Kind Place clear places }
    drigs::worker::cgroup::Door { Other Unified }
    drigs::worker::cgroup::Kind { Freezer Limits Unified }
    drigs::worker::clock { BootTime boot_id wall_clock }
    drigs::worker::contact { Contact last_contact }
    drigs::worker::driver { Limits Work checkpoints docker gang native }
    drigs::worker::driver::checkpoints { Checkpoints RESTORE }
    drigs::worker::driver::docker { Complaint Contained Docker REFUSED complaint }
    drigs::worker::driver::gang { Gang Start obstacle }
    drigs::worker::driver::gang::Start { Once Ranks Torchrun }
    drigs::worker::driver::native { is_inherited launch }
    drigs::worker::gpu { Gpus Inventory Sight Told guard nvml }
    drigs::worker::gpu::Inventory { Auto Fake None Simulated }
    drigs::worker::gpu::guard { Guard Mode Reading Tenant User Verdict limit }
    drigs::worker::gpu::guard::Mode { Enforce Off Warn }
    drigs::worker::gpu::guard::Verdict { End Warn }
    drigs::worker::gpu::nvml { Holder Owner SILENT Stranger Trace Watcher has_failed run_if_asked strangers }
    drigs::worker::gpu::nvml::Owner { Job Nobody Stranger Unknown }
    drigs::worker::gpu::nvml::Trace { Nonce Shim }
    drigs::worker::identity { Identity Unclear }
    drigs::worker::identity::Unclear { Copied Orphans }
    drigs::worker::launcher { run_if_asked }
    drigs::worker::process { Process Stat descendants }
    drigs::worker::reconcile { Action Capacity Local StopCause reconcile }
    drigs::worker::reconcile::Action { Account Decline Forget Start Stop }
    drigs::worker::reconcile::Local { Ended Live }
    drigs::worker::reconcile::StopCause { NotOurs Ordered }
    drigs::worker::shim { NAME output run times }
    drigs::worker::shim::output { Chunk Output read read_of }
    drigs::worker::shim::times { Times of }
    drigs::worker::supervisor { Error Event Events Supervisor }
    drigs::worker::supervisor::Error { InUse Io NoSignal NotFound NotRunning }
    drigs::worker::supervisor::Event { Ended ShimLost Started }
    drigs::worker::symptom { Finding Symptom find }
    drigs::worker::symptom::Symptom { ContainerGpu Killed MaybeVram Memory SharedMemory Vram }
}

methods! {
    drigs::controller::ControllerArgs { check }
    drigs::controller::Seat { take }
    drigs::controller::lease::Lease { effective quorum_part worker_part }
    drigs::controller::lease::Leases { begin_to_join confinement end_to_join given_up_at gpu_trouble is_expired is_in_touch
        is_joining is_reached leading_since lease left may_act new note_confinement note_gone note_gpus note_health
        quorum_acknowledged renew silent_since unwell usage vram }
    drigs::model::Attempt { part_on }
    drigs::model::Bytes { from_gib from_mib parse }
    drigs::model::Container { is_tuned }
    drigs::model::DependencyKind { as_str }
    drigs::model::EndReason { as_str final_state is_clusters_fault }
    drigs::model::Ending { is_clusters_fault new remark }
    drigs::model::Files { MOST new }
    drigs::model::Gpu { is_healthy }
    drigs::model::GpuRequest { suits }
    drigs::model::GpuSet { MOST contains is_empty iter len }
    drigs::model::GpuUuid { as_str }
    drigs::model::IdempotencyKey { of }
    drigs::model::IndexSet { contains extend first from_range insert insert_range intersection is_empty iter iter_from last len
        new ranges remove remove_range }
    drigs::model::Job { ended is_finished }
    drigs::model::JobSpec { DEFAULT_GRACE MAX_CPUS MAX_DEPENDENCIES MAX_GPUS MAX_GRACE MAX_MEMORY MAX_NAME MAX_NODES MAX_PRIORITY
        MAX_RANGES MAX_RANKS MAX_RETRIES MAX_SIZE MAX_TASKS MAX_WORD SIGTERM check described indices is_contained launcher nodes
        tasks time_to_leave world_size }
    drigs::model::Launcher { as_str }
    drigs::model::LostAfter { GRACE }
    drigs::model::MilliCpus { from_cores }
    drigs::model::Millis { from_hours from_secs parse to_duration }
    drigs::model::Part { ending is_live }
    drigs::model::PlacementRule { ALL as_str }
    drigs::model::Policy { with }
    drigs::model::Pull { as_str }
    drigs::model::Queue { check is_for }
    drigs::model::QueueName { as_str }
    drigs::model::QueueOrder { ALL as_str }
    drigs::model::Role { as_str }
    drigs::model::RuleChange { check }
    drigs::model::Rules { booked_from in_the_way of_user }
    drigs::model::Tail { MOST is_whole }
    drigs::model::Task { attempt }
    drigs::model::TaskState { as_str is_final }
    drigs::model::Timestamp { since }
    drigs::model::Token { is_over }
    drigs::model::TokenHash { as_bytes from_bytes of }
    drigs::model::TokenName { as_str of of_worker token }
    drigs::model::UserName { as_str }
    drigs::model::WaitReason { as_str }
    drigs::model::What { by event job workers }
    drigs::model::Worker { EPHEMERAL_LOST_AFTER STANDING_LOST_AFTER default_lost_after gpu is_connected is_ready }
    drigs::model::WorkerName { as_str }
    drigs::model::topology::Topology { MAX_GPUS from_nvidia_smi gpus link links }
    drigs::raft::Chronicle { add new note_leader skip watch }
    drigs::raft::Clock { catch_up now of start steady }
    drigs::raft::Config { new }
    drigs::raft::Fatal { CORE IDENTITY STORAGE }
    drigs::raft::History { job jobs task tasks usage }
    drigs::raft::Raft { add_learner adopts applied backup chronicle cluster_id cluster_view dir give_up hands history id
        keep_backup lacks_quorum leadership leave left_behind linearize living_leader members move_member next_feature_level open
        peer_service promote propose propose_fenced quorum_age remove_member replace_member settle shutdown status
        transfer_leadership unfounded }
    drigs::raft::Role { name }
    drigs::raft::Steady { now }
    drigs::replay::Dice { below new }
    drigs::replay::Filled { allocation }
    drigs::replay::Format { of }
    drigs::replay::Job { gpus line run_time }
    drigs::replay::Machine { line }
    drigs::replay::Trace { capacity cluster gpus has_times prepare size }
    drigs::rest::Site { new }
    drigs::rpc::access::Access { new }
    drigs::rpc::access::Voice { speaks_for }
    drigs::rpc::api::ApiError { at }
    drigs::rpc::api::ClusterView { successor }
    drigs::rpc::api::MemberView { has_caught_up }
    drigs::rpc::api::TargetRef { job }
    drigs::rpc::audit::AuditBook { latest watch }
    drigs::rpc::audit::Audited { job }
    drigs::rpc::client::Client { new over passing_on }
    drigs::rpc::client::ClientConfig { DEFAULT_DEADLINE }
    drigs::rpc::hub_client::HubClient { address dial dial_by enrol over session }
    drigs::rpc::server::Services { api hub into_routes merge }
    drigs::rpc::session::RegisterWorker { for_level }
    drigs::rpc::stamps::Stamps { new put }
    drigs::rpc::tls::Tls { http of_controller towards watch_over_own }
    drigs::rpc::tls::TlsArgs { read }
    drigs::rpc::ways::Ways { connect connects_within is_refused open }
    drigs::scheduler::MeasuredVram { left }
    drigs::scheduler::Planner { plan reasons }
    drigs::scheduler::Reasons { now of }
    drigs::spec::Begin { at }
    drigs::spec::Draft { finish over }
    drigs::spec::SpecFlags { from_directive }
    drigs::state::Command { level }
    drigs::state::Counters { jobs_taken }
    drigs::state::Free { has_room_for take }
    drigs::state::RegisterWorker { for_level }
    drigs::state::State { active_of active_tasks advance apply apply_batch attempts_on bookmark check_invariants check_job counts
        empty estranged finished finished_count free held holders_of is_eligible is_in_doubt is_of_before is_of_this_history
        live_attempt measured orders_version pending policy prefetched prefetched_on rebuild requeued_of rules state_of stopping
        take_changes task_state tasks_of touched_since with_prefetched worker_named worker_of yielding }
    drigs::state::Target { job }
    drigs::state::TaskCounts { summary total }
    drigs::store::Check { run }
    drigs::store::DataDir { begin_recovery begin_restoration close cluster_id dismiss end_recovery end_restoration
        give_up_restoration join log node_id open open_for_recovery open_to_read path recovering state was_closed }
    drigs::store::History { job jobs new task tasks usage }
    drigs::store::LogDb { append close hint_committed is_in_place open purge read save_vote truncate_after }
    drigs::store::LogSize { bytes bytes_after followed_by purge push truncate_from }
    drigs::store::Progress { in_memory new stored watch_stored }
    drigs::store::Rows { extend hash_into of }
    drigs::store::Snapshot { applied check_room received write_to }
    drigs::store::Snapshots { take take_durable }
    drigs::store::StateDb { close install open open_and_check_later snapshots write }
    drigs::store::piece::Cutter { cut end open }
    drigs::store::piece::Joiner { add create finish }
    drigs::telemetry::traces::Traces { finish note }
    drigs::worker::WorkerArgs { check }
    drigs::worker::account::Account { env find }
    drigs::worker::account::Accounts { new of }
    drigs::worker::account::RunAs { parse }
    drigs::worker::attempt_dir::AttemptDir { claim claimed conclude create exit files intent output output_of outputs path
        prepared publish_exit remark status void write_exit write_intent }
    drigs::worker::attempt_dir::DataDir { attempt attempts create exists find finished must_exist probe root settle socket }
    drigs::worker::attempt_dir::Exit { at_once is_final shows to_ending }
    drigs::worker::attempt_dir::Hooks { is_empty }
    drigs::worker::attempt_dir::Intent { patience }
    drigs::worker::attempt_dir::Launch { runs_in_its_files }
    drigs::worker::attempt_dir::Portion { has }
    drigs::worker::attempt_dir::Unsynced { sync }
    drigs::worker::cgroup::Door { directory enter }
    drigs::worker::cgroup::Group { create kill members open }
    drigs::worker::cgroup::Groups { confine confinement find remove sweep }
    drigs::worker::cgroup::Kind { finds }
    drigs::worker::cgroup::Place { bare enable finds group }
    drigs::worker::clock::BootTime { now since to_ticks }
    drigs::worker::contact::Contact { last open record }
    drigs::worker::driver::Limits { DEFAULT_LOG }
    drigs::worker::driver::checkpoints::Checkpoints { env make_dir of restore within }
    drigs::worker::driver::docker::Contained { remove was_oom_killed }
    drigs::worker::driver::docker::Docker { find launch }
    drigs::worker::driver::gang::Gang { command defaults env is_port_taken of portion ranks }
    drigs::worker::gpu::Gpus { changed guard has_leftovers judged open release removed usage }
    drigs::worker::gpu::Inventory { is_real }
    drigs::worker::gpu::Told { first is_outdated new news }
    drigs::worker::gpu::guard::Guard { gap look new }
    drigs::worker::gpu::guard::Tenant { has is_on is_robbed uses }
    drigs::worker::gpu::nvml::Watcher { new run }
    drigs::worker::identity::Identity { exists load save }
    drigs::worker::process::Process { current has_in_environment is_alive is_stopped is_there listens_to proc_dir signal with_pid
        }
    drigs::worker::process::Stat { read read_all }
    drigs::worker::shim::output::Output { create file keep_to_limit }
    drigs::worker::shim::times::Times { look new }
    drigs::worker::supervisor::Events { next }
    drigs::worker::supervisor::Supervisor { close dir forget open open_with probe signal start stop }
    drigs::worker::symptom::Finding { explain }
}

fields! {
    drigs::cli::lab::LabArgs { action controllers cpus demo detach dir fake_nvml gpus lease workers }
    drigs::controller::Config { calls_per_second data_dir election_max election_min heartbeat http id keep_log keep_snapshots
        lease listen max_feature_level otlp peers snapshot_every tls token }
    drigs::controller::ControllerArgs { calls_per_second data_dir election_max election_min heartbeat http id insecure keep_log
        keep_snapshots lease listen log_format max_feature_level otlp peers secret snapshot_every tls }
    drigs::controller::Seat { leading services upgrading }
    drigs::controller::lease::Lease { length }
    drigs::controller::reconcile::Limits { finished_jobs placements }
    drigs::model::Account { name quarter queue user }
    drigs::model::Array { indices max_running }
    drigs::model::Attempt { number parts placed_at prefetched started_at stop }
    drigs::model::AttemptId { number task }
    drigs::model::AttemptReport { attempt epoch phase }
    drigs::model::Booking { from until users workers }
    drigs::model::Bytes { 0 }
    drigs::model::Checkpoint { dir interval notice }
    drigs::model::ComputeCapability { major minor }
    drigs::model::Confinement { cpus how memory }
    drigs::model::Container { image pull shm_size ulimits volumes }
    drigs::model::Dependency { job kind }
    drigs::model::Distribution { launcher master_addr master_port mode stall_after world_size }
    drigs::model::Ending { at blameless exit_code message reason signal tail }
    drigs::model::Epoch { 0 }
    drigs::model::Explanation { ahead earliest_start ended lines reason state target }
    drigs::model::Files { hash packed size }
    drigs::model::FirstFailure { ending index }
    drigs::model::Gpu { compute_capability health index memory model uuid }
    drigs::model::GpuGrant { gpu share }
    drigs::model::GpuRequest { count memory min_compute_capability model sharing topology_aware }
    drigs::model::GpuSet { 0 }
    drigs::model::GpuUsage { foreign gpu guard power temperature used utilization }
    drigs::model::Happening { at user what }
    drigs::model::Hold { at by }
    drigs::model::Job { attempt_base cancelled completed failed finished_at first_failure highest_attempt hold queued served spec
        started_at submitted_at user waits_for }
    drigs::model::JobId { 0 }
    drigs::model::JobSpec { array backend begin checkpoint command container dependencies distribution env files held labels
        layout lost_after name preemptible priority queue request retry stop time_limit working_dir }
    drigs::model::Master { address port }
    drigs::model::MilliCpus { 0 }
    drigs::model::Millis { 0 }
    drigs::model::Note { by event job text worker }
    drigs::model::Notice { before signal }
    drigs::model::Order { attempt begun lost_after master node nodes prefetched slice spec stop user world_size }
    drigs::model::OrderStamp { index term }
    drigs::model::Orders { lease orders stamp }
    drigs::model::ParseIdError { expected text }
    drigs::model::ParseIndexSetError { text }
    drigs::model::ParsePolicyError { expected text }
    drigs::model::ParseUnitError { expected text }
    drigs::model::Part { slice status }
    drigs::model::Placement { prefetch slices task }
    drigs::model::Policy { ageing order placement preemptions }
    drigs::model::Queue { guaranteed_gpus max_gpus open priority users weight }
    drigs::model::Request { cpus gpus memory }
    drigs::model::Retry { max on vram_percent }
    drigs::model::Rules { bookings policy users }
    drigs::model::Slice { cpus epoch first_rank gpus memory ranks worker }
    drigs::model::SpecError { field message }
    drigs::model::Stop { grace signal }
    drigs::model::Tail { of rank text }
    drigs::model::Task { attempts avoid cluster_failures failures preemptions served status }
    drigs::model::TaskId { index job }
    drigs::model::Timestamp { 0 }
    drigs::model::Token { created_at expires_at grant hash }
    drigs::model::Usage { attempts cpu_hours gpu_hours_asked gpu_hours_measured gpu_hours_used gpu_hours_waited gpu_hours_wasted }
    drigs::model::UserRule { max_gpus weight }
    drigs::model::Worker { address backends cpus ephemeral epoch estranged gpus labels lease leaves_at link memory mode name
        registered_at topology uuid version }
    drigs::model::WorkerId { 0 }
    drigs::model::topology::ParseTopologyError { line problem }
    drigs::raft::Config { applies_within check_after checkpoint_bytes checkpoint_every clock data_dir election_max election_min
        feature_level hands heartbeat keep_bytes keep_entries keep_log largest_log longest_log most_checked node_id on_fatal
        patience peers purge_batch reader_patience recent_bytes stuck_after token ways }
    drigs::raft::Fatal { exit_code message }
    drigs::raft::Leadership { fence is_me leader leader_address term }
    drigs::raft::Member { address id lag matched reachable voter }
    drigs::raft::NotLeader { leader }
    drigs::raft::Status { applied cluster_id feature_levels id last_log last_log_term leader log_bytes members purged role
        snapshot state_hash term }
    drigs::raft::Written { index outcomes term }
    drigs::raft::offline::LogEntry { batch index term }
    drigs::replay::Filled { dropped gpus gpus_used jobs seed }
    drigs::replay::Job { divides run_times spec submitted_at user }
    drigs::replay::Machine { cpus gpus labels memory name }
    drigs::replay::Model { compute_capability memory name }
    drigs::replay::Point { after_ms used waiting }
    drigs::replay::ReadError { line message }
    drigs::replay::Replay { capacity left preemptions runs samples }
    drigs::replay::Report { fairness jct_ms left longest_queue makespan_ms preemptions tasks timeline used used_while_waiting
        wait_ms waits }
    drigs::replay::Run { ended_at job run_time started_at submitted_at }
    drigs::replay::Sample { at used waiting }
    drigs::replay::Spread { mean p50 p95 p99 }
    drigs::replay::Trace { jobs machines }
    drigs::replay::WaitBySize { at_most mean_ms tasks }
    drigs::rest::Origin { 0 }
    drigs::rest::Pulse { answered_by applied leader term }
    drigs::rest::Site { entrance }
    drigs::role::ServerArgs { cpus data_dir gpus host http insecure listen log_format memory port run_as secret tls }
    drigs::rpc::api::ActRequest { action by key target }
    drigs::rpc::api::Acted { at }
    drigs::rpc::api::ApiError { at kind message }
    drigs::rpc::api::ClusterView { answered_by cluster_id feature_level generation last_log last_log_term leader members term
        waits_for }
    drigs::rpc::api::EndingView { exit_code message reason signal }
    drigs::rpc::api::EventCursor { log own }
    drigs::rpc::api::EventFilter { after job limit no_jobs own patience since user worker }
    drigs::rpc::api::EventPage { answered_by events known_since_at next }
    drigs::rpc::api::EventView { by event happened_at job_id text user workers }
    drigs::rpc::api::GpuView { available_memory_bytes compute_capability device_id foreign_memory_bytes held_by model_name
        power_watts reason state temperature_celsius total_memory_bytes used_memory_bytes utilization_percent uuid vram_guard
        worker }
    drigs::rpc::api::JobDetail { at held_by job spec task_list waits_for }
    drigs::rpc::api::JobFilter { before finished ids limit name queue states user }
    drigs::rpc::api::JobPage { jobs next }
    drigs::rpc::api::JobView { completed_at cpus ended gpus gpus_per_node is_array job_id memory name nodes priority queue reason
        started_at status submitted_at tasks time_limit_ms user workers }
    drigs::rpc::api::LogChunk { attempt bytes dropped offset times }
    drigs::rpc::api::LogRequest { attempt follow from node rank tail task times }
    drigs::rpc::api::MemberView { address applied feature_level id lag matched reachable role state_hash version }
    drigs::rpc::api::Position { index node term }
    drigs::rpc::api::Printed { at from }
    drigs::rpc::api::QueueView { active_tasks name queue waiting_jobs }
    drigs::rpc::api::StatusView { cluster_id controllers controllers_reachable cpus cpus_used gpus gpus_used jobs_submitted leader
        memory memory_used tasks version workers workers_ready }
    drigs::rpc::api::SubmitRequest { dry_run key spec strict user user_is_meant }
    drigs::rpc::api::Submitted { at job_id tasks warnings }
    drigs::rpc::api::TaskCountsView { cancelled completed failed pending queued recovering running scheduled }
    drigs::rpc::api::TaskFilter { after index job limit states }
    drigs::rpc::api::TaskPage { next tasks }
    drigs::rpc::api::TaskView { attempt ended ended_at failures gpus index placed_at started_at status stopping task_id
        worker_names }
    drigs::rpc::api::TokenView { created_at expires_at grant name }
    drigs::rpc::api::UsageFilter { by limit since until user }
    drigs::rpc::api::UsageReport { answered_by by known_since_at more rows since_at total unheard until_at }
    drigs::rpc::api::UsageRow { name usage }
    drigs::rpc::api::WaitAnswer { done jobs }
    drigs::rpc::api::WorkerView { address confinement cpus cpus_used ephemeral gpus gpus_used heard_ms_ago labels memory
        memory_used name reason registered_at running status version worker_id }
    drigs::rpc::audit::Audited { at denied from number on user what who }
    drigs::rpc::client::ClientConfig { controllers deadline token }
    drigs::rpc::hub_client::Session { inbound outbound }
    drigs::rpc::offline::BackupView { active_tasks applied_index applied_term cluster_id controller entries_beyond feature_level
        file file_bytes generation jobs_submitted members state_hash taken_at version workers }
    drigs::rpc::offline::LostMember { address id }
    drigs::rpc::offline::RecoveredView { cluster_id generation survivor }
    drigs::rpc::offline::RestoreRequest { address adopt_workers data_dir file id }
    drigs::rpc::offline::RestoredView { address backup cluster_id controller data_dir }
    drigs::rpc::offline::SurvivorView { address begun cluster_id controller known_committed last_index last_term last_written_at
        others }
    drigs::rpc::session::Hello { clock cluster_id incarnation owed registration }
    drigs::rpc::session::RegisterWorker { address backends cpus ephemeral epoch gpus labels lease leaves_at memory name topology
        uuid version }
    drigs::rpc::session::Report { attempts confinement gpu_trouble gpus leaving number settled unwell usage }
    drigs::rpc::session::Welcome { cluster_id controllers epoch lease lost_after term worker }
    drigs::rpc::tls::TlsArgs { tls_ca tls_cert tls_key }
    drigs::scheduler::MeasuredVram { others ours }
    drigs::scheduler::Plan { next_change placements preemptions recalls reserved waiting }
    drigs::scheduler::Reserved { at job workers }
    drigs::scheduler::View { in_touch leading_since lease now unwell vram }
    drigs::spec::Draft { args array backend begin checkpoint command container cpus dependencies distribution env files gpu_memory
        gpu_model gpu_sharing gpus gpus_per_node grace held labels lost_after memory min_compute_capability name nodes places
        preemptible priority queue retry_max retry_on retry_vram signal slurm time_limit topology_aware working_dir }
    drigs::spec::Fault { message place }
    drigs::spec::Surroundings { directory now time_zone }
    drigs::state::Batch { at commands }
    drigs::state::Changes { jobs keys queues tasks tokens told usage workers }
    drigs::state::Counters { adopted_cluster doubtful_attempts doubtful_jobs feature_level jobs_submitted now retired_ok rules
        skipped_jobs tasks_cancelled tasks_completed tasks_failed workers_registered }
    drigs::state::Free { cpus gpus memory }
    drigs::state::KeyUse { at digest job }
    drigs::state::RegisterWorker { address backends cpus ephemeral epoch gpus labels lease leaves_at memory name topology uuid
        version }
    drigs::state::State { counters jobs keys queues tasks tokens workers }
    drigs::state::SubmitJob { key spec user }
    drigs::state::TaskCounts { cancelled completed failed pending queued recovering running scheduled }
    drigs::store::Applied { addresses_ever cluster_id hash members_ever membership position }
    drigs::store::JobQuery { before ids limit name queue states user }
    drigs::store::Loaded { applied state }
    drigs::store::LogContents { head last size tail }
    drigs::store::LogHead { committed purged vote }
    drigs::store::Position { index term }
    drigs::store::Record { body index term }
    drigs::store::Recovery { cluster_id term }
    drigs::store::TaskQuery { after index job limit states }
    drigs::store::UsageQuery { by limit since until user }
    drigs::store::UsageSums { count groups known_since total }
    drigs::store::Vote { committed node term }
    drigs::store::backup::Contents { active_tasks applied_index applied_term cluster_id feature_level jobs_submitted state_hash
        workers }
    drigs::store::backup::Header { contents members node_id taken_at version }
    drigs::store::backup::Origin { node_id taken_at version }
    drigs::telemetry::traces::Span { fields from id name parent to trace }
    drigs::worker::Config { address cpus data_dir ephemeral gpus hooks join labels leaves_at limits log_limit memory name notice
        notice_file retention run_as token topology vram_guard ways }
    drigs::worker::WorkerArgs { action address cpus data_dir ephemeral epilog gpus hook_timeout join keep_output keep_output_size
        labels lifetime limits log_format log_limit memory name notice notice_file prolog run_as secret tls_ca topology vram_guard
        }
    drigs::worker::account::Account { gid groups home name shell uid }
    drigs::worker::attempt_dir::Brought { files owner }
    drigs::worker::attempt_dir::Claim { boot_id shim }
    drigs::worker::attempt_dir::Exit { cpu_time ended ended_at epilog finding max_rss_bytes oom_killed port_taken ran_for ranks
        started_at stopped tail tree }
    drigs::worker::attempt_dir::Found { attempt launch state }
    drigs::worker::attempt_dir::Held { cpus epoch gpus memory }
    drigs::worker::attempt_dir::Hooks { epilog patience prolog }
    drigs::worker::attempt_dir::Intent { by grace notice reason }
    drigs::worker::attempt_dir::Launch { account argv attempt checkpoints container env files grace groups held hooks log_limit
        lost_after lost_grace nonce portion preferred_dir ranks stall_after stop_signal time_limit umask working_dir }
    drigs::worker::attempt_dir::Portion { first_rank node ranks }
    drigs::worker::attempt_dir::Prepared { boot_id launch prepared_at }
    drigs::worker::attempt_dir::Rank { env rank }
    drigs::worker::attempt_dir::RankEnd { ended rank }
    drigs::worker::attempt_dir::Retention { age bytes count }
    drigs::worker::attempt_dir::Stopped { by cause }
    drigs::worker::cgroup::Group { kind path settings }
    drigs::worker::cgroup::Place { cpus dir is_ours kind memory }
    drigs::worker::clock::BootTime { 0 }
    drigs::worker::driver::Limits { grace log lost_after lost_grace stall stop_signal time }
    drigs::worker::driver::Work { account argv attempt checkpoints cpus env epoch files gang gpus limits memory user vram worker
        working_dir }
    drigs::worker::driver::checkpoints::Checkpoints { dir interval notice outside }
    drigs::worker::driver::docker::Complaint { is_daemons message }
    drigs::worker::driver::gang::Gang { attempt first_rank interface master node nodes own_address ranks retries start world_size
        }
    drigs::worker::gpu::Sight { cards gpus looked_at readings topology trouble usage }
    drigs::worker::gpu::guard::Reading { blind free gpu total unclaimed used users }
    drigs::worker::gpu::guard::Tenant { attempt gpus nonce shim }
    drigs::worker::gpu::guard::User { memory owner }
    drigs::worker::gpu::nvml::Holder { memory pid }
    drigs::worker::gpu::nvml::Stranger { gpu holder }
    drigs::worker::identity::Identity { boot_id cluster_id controllers epoch stamp uuid }
    drigs::worker::process::Process { pid start }
    drigs::worker::process::Stat { group parent process stopped zombie }
    drigs::worker::reconcile::Capacity { cpus memory }
    drigs::worker::shim::output::Chunk { bytes complete dropped_before end offset }
    drigs::worker::shim::output::Output { grown_at }
    drigs::worker::symptom::Finding { line symptom }
}

macro_rules! traits {
    ($([$($bounds:tt)*] { $($type:ty),* })*) => {$(const _: fn() = || { fn check<T: $($bounds)*>() {} $(check::<$type>();)* };)*};
}

traits! {
    [Clone] { drigs::cli::lab::LabAction, drigs::cli::lab::LabArgs, drigs::controller::Config, drigs::controller::ControllerArgs,
        drigs::controller::lease::Leases, drigs::raft::Clock, drigs::raft::Config, drigs::raft::History, drigs::raft::Raft,
        drigs::raft::Steady, drigs::replay::Dice, drigs::rest::Site, drigs::role::ServerArgs, drigs::rpc::access::Access,
        drigs::rpc::audit::AuditBook, drigs::rpc::client::Client, drigs::rpc::client::ClientConfig,
        drigs::rpc::hub_client::HubClient, drigs::rpc::tls::Tls, drigs::spec::Surroundings, drigs::state::Bookmark,
        drigs::store::History, drigs::store::LogDb, drigs::store::Progress, drigs::store::Snapshots, drigs::store::backup::Origin,
        drigs::telemetry::traces::Span, drigs::worker::Config, drigs::worker::WorkerAction, drigs::worker::WorkerArgs,
        drigs::worker::attempt_dir::AttemptDir, drigs::worker::attempt_dir::Claim, drigs::worker::attempt_dir::DataDir,
        drigs::worker::attempt_dir::Found, drigs::worker::attempt_dir::Prepared, drigs::worker::attempt_dir::Status,
        drigs::worker::driver::Work, drigs::worker::driver::gang::Gang, drigs::worker::gpu::nvml::Stranger }
    [Clone + Copy] { drigs::controller::OfflineTools, drigs::rest::Origin, drigs::worker::driver::Limits,
        drigs::worker::process::Stat }
    [Clone + Copy + Default] { drigs::controller::reconcile::Limits, drigs::worker::attempt_dir::Retention }
    [Clone + Copy + Default + PartialEq + Eq] { drigs::model::Launcher, drigs::model::Policy, drigs::model::Pull,
        drigs::model::Usage, drigs::model::UsageBy, drigs::replay::Spread, drigs::rpc::api::Acted, drigs::rpc::api::Consistency,
        drigs::rpc::api::TaskCountsView, drigs::scheduler::MeasuredVram, drigs::state::TaskCounts, drigs::store::LogHead,
        drigs::telemetry::LogFormat, drigs::worker::gpu::guard::Mode }
    [Clone + Copy + Default + PartialEq + Eq + Ord] { drigs::model::Bytes, drigs::model::Epoch, drigs::model::GpuSet,
        drigs::model::JobId, drigs::model::MilliCpus, drigs::model::Millis, drigs::model::OrderStamp, drigs::model::PlacementRule,
        drigs::model::QueueOrder, drigs::model::Timestamp, drigs::model::WorkerId, drigs::worker::clock::BootTime }
    [Clone + Copy + PartialEq] { drigs::replay::Point }
    [Clone + Copy + PartialEq + Eq] { drigs::controller::lease::Lease, drigs::model::Notice, drigs::model::TokenHash,
        drigs::model::lineage::Kinship, drigs::raft::Role, drigs::replay::Filled, drigs::replay::Format, drigs::replay::Run,
        drigs::replay::Sample, drigs::replay::WaitBySize, drigs::rest::Pulse, drigs::rpc::api::ErrorKind,
        drigs::rpc::api::JobAction, drigs::rpc::api::Position, drigs::rpc::api::Printed, drigs::rpc::api::TargetRef,
        drigs::spec::Begin, drigs::state::Digest, drigs::store::Position, drigs::store::Vote, drigs::worker::attempt_dir::Portion,
        drigs::worker::attempt_dir::StopCause, drigs::worker::cgroup::Kind, drigs::worker::driver::gang::Start,
        drigs::worker::gpu::nvml::Holder, drigs::worker::reconcile::Action, drigs::worker::reconcile::Capacity,
        drigs::worker::reconcile::Local, drigs::worker::reconcile::StopCause }
    [Clone + Copy + PartialEq + Eq + Ord] { drigs::model::AttemptId, drigs::model::Backend, drigs::model::ComputeCapability,
        drigs::model::DependencyKind, drigs::model::EndReason, drigs::model::Layout, drigs::model::LostAfter,
        drigs::model::RetryCause, drigs::model::Role, drigs::model::StopReason, drigs::model::TaskId, drigs::model::TaskState,
        drigs::model::WaitReason, drigs::model::topology::Link, drigs::state::Target, drigs::state::Touched,
        drigs::worker::process::Process, drigs::worker::symptom::Symptom }
    [Clone + Default] { drigs::hands::Hands, drigs::replay::Replay, drigs::rpc::server::Services, drigs::rpc::tls::TlsArgs,
        drigs::rpc::ways::Ways, drigs::spec::Draft, drigs::spec::SpecFlags, drigs::store::LogSize }
    [Clone + Default + PartialEq] { drigs::rpc::api::JobPage, drigs::rpc::api::StatusView, drigs::rpc::api::UsageReport,
        drigs::state::State }
    [Clone + Default + PartialEq + Eq] { drigs::model::Confinement, drigs::model::Container, drigs::model::IndexSet,
        drigs::model::JobSpec, drigs::model::Note, drigs::model::Queue, drigs::model::Retry, drigs::model::Rules,
        drigs::model::Stop, drigs::model::UserRule, drigs::raft::Leadership, drigs::replay::Trace, drigs::rpc::api::ClusterView,
        drigs::rpc::api::EventCursor, drigs::rpc::api::EventFilter, drigs::rpc::api::EventPage, drigs::rpc::api::EventView,
        drigs::rpc::api::JobFilter, drigs::rpc::api::MemberView, drigs::rpc::api::TaskPage, drigs::rpc::api::UsageFilter,
        drigs::rpc::offline::BackupView, drigs::rpc::offline::LostMember, drigs::rpc::offline::RecoveredView,
        drigs::rpc::offline::RestoredView, drigs::rpc::offline::SurvivorView, drigs::scheduler::Plan, drigs::scheduler::View,
        drigs::state::Counters, drigs::store::Applied, drigs::store::JobQuery, drigs::store::UsageSums,
        drigs::worker::attempt_dir::Held, drigs::worker::attempt_dir::Hooks, drigs::worker::cgroup::Groups,
        drigs::worker::gpu::Sight, drigs::worker::shim::output::Chunk }
    [Clone + Default + PartialEq + Eq + Ord] { drigs::model::GpuRequest, drigs::model::QueueName, drigs::model::Request }
    [Clone + PartialEq] { drigs::replay::Report, drigs::rpc::api::GpuView, drigs::rpc::api::JobDetail, drigs::rpc::api::JobView,
        drigs::rpc::api::UsageRow, drigs::rpc::api::WaitAnswer, drigs::rpc::api::WorkerView }
    [Clone + PartialEq + Eq] { drigs::model::Array, drigs::model::Attempt, drigs::model::AttemptReport, drigs::model::Booking,
        drigs::model::Checkpoint, drigs::model::Dependency, drigs::model::Distribution, drigs::model::Ending,
        drigs::model::Explanation, drigs::model::Files, drigs::model::FirstFailure, drigs::model::Gpu, drigs::model::GpuGrant,
        drigs::model::GpuHealth, drigs::model::GpuUsage, drigs::model::Grant, drigs::model::Happening, drigs::model::Hold,
        drigs::model::Job, drigs::model::Link, drigs::model::Master, drigs::model::Mode, drigs::model::Order,
        drigs::model::Orders, drigs::model::ParseIdError, drigs::model::ParseIndexSetError, drigs::model::ParsePolicyError,
        drigs::model::ParseUnitError, drigs::model::Part, drigs::model::PartStatus, drigs::model::Phase, drigs::model::Placement,
        drigs::model::RuleChange, drigs::model::Slice, drigs::model::SpecError, drigs::model::Tail, drigs::model::Task,
        drigs::model::TaskStatus, drigs::model::Token, drigs::model::TokenChange, drigs::model::VramGuard, drigs::model::What,
        drigs::model::Worker, drigs::model::topology::ParseTopologyError, drigs::raft::Fatal, drigs::raft::Fence,
        drigs::raft::Member, drigs::raft::MemberError, drigs::raft::NotLeader, drigs::raft::ProposeError, drigs::raft::Status,
        drigs::raft::offline::LogEntry, drigs::replay::Job, drigs::replay::Machine, drigs::replay::Model,
        drigs::replay::ParseClusterError, drigs::replay::ReadError, drigs::rest::Problem, drigs::rpc::access::Caller,
        drigs::rpc::access::Voice, drigs::rpc::api::ActRequest, drigs::rpc::api::ApiError, drigs::rpc::api::EndingView,
        drigs::rpc::api::LogChunk, drigs::rpc::api::LogRequest, drigs::rpc::api::MemberAction, drigs::rpc::api::QueueView,
        drigs::rpc::api::SubmitRequest, drigs::rpc::api::Submitted, drigs::rpc::api::TaskFilter, drigs::rpc::api::TaskView,
        drigs::rpc::api::TokenView, drigs::rpc::api::WorkerAction, drigs::rpc::audit::Audited,
        drigs::rpc::offline::RestoreRequest, drigs::rpc::session::ControllerMessage, drigs::rpc::session::Hello,
        drigs::rpc::session::RegisterWorker, drigs::rpc::session::Report, drigs::rpc::session::Welcome,
        drigs::rpc::session::WorkerMessage, drigs::scheduler::Reserved, drigs::spec::Fault, drigs::state::Batch,
        drigs::state::Command, drigs::state::Event, drigs::state::Free, drigs::state::KeyUse, drigs::state::RegisterWorker,
        drigs::state::Rejection, drigs::state::SubmitJob, drigs::store::Record, drigs::store::Recovery, drigs::store::TaskQuery,
        drigs::store::UsageQuery, drigs::store::backup::Contents, drigs::store::backup::Header, drigs::worker::account::Account,
        drigs::worker::account::Refusal, drigs::worker::account::RunAs, drigs::worker::attempt_dir::Brought,
        drigs::worker::attempt_dir::Ended, drigs::worker::attempt_dir::Exit, drigs::worker::attempt_dir::FoundState,
        drigs::worker::attempt_dir::Intent, drigs::worker::attempt_dir::Launch, drigs::worker::attempt_dir::Rank,
        drigs::worker::attempt_dir::RankEnd, drigs::worker::attempt_dir::Stopped, drigs::worker::attempt_dir::Tree,
        drigs::worker::cgroup::Group, drigs::worker::cgroup::Place, drigs::worker::driver::checkpoints::Checkpoints,
        drigs::worker::driver::docker::Complaint, drigs::worker::driver::docker::Contained, drigs::worker::driver::docker::Docker,
        drigs::worker::gpu::Inventory, drigs::worker::gpu::guard::Reading, drigs::worker::gpu::guard::Tenant,
        drigs::worker::gpu::guard::User, drigs::worker::gpu::guard::Verdict, drigs::worker::gpu::nvml::Owner,
        drigs::worker::gpu::nvml::Trace, drigs::worker::identity::Identity, drigs::worker::supervisor::Event,
        drigs::worker::symptom::Finding }
    [Clone + PartialEq + Eq + Ord] { drigs::model::Account, drigs::model::GpuUuid, drigs::model::IdempotencyKey,
        drigs::model::TokenName, drigs::model::UserName, drigs::model::WorkerName, drigs::model::topology::Topology,
        drigs::spec::Place }
    [Default] { drigs::scheduler::Planner, drigs::state::Changes, drigs::store::Rows, drigs::worker::gpu::guard::Guard }
    [PartialEq] { drigs::raft::Written }
}
