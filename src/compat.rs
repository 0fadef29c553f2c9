//! Deprecated names that keep programs written against a release compiling. New code must not use these names.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::{
    api::ApiError,
    blocking::{Actor, BlockingExecutor, Mailbox},
    controller,
    model::{
        self, AttemptId, Bytes, Ending, Gpu, GpuUsage, Isolation, Job, JobId, Millis, Reservation,
        Timestamp, UserName, Worker, WorkerId,
    },
    raft,
    rpc::{self, client::ClientConfig, connector::Connector},
    spec, state, store, telemetry,
    worker::{
        self,
        clock::BootTime,
        gpu::guard::{Reading, Tenant, Verdict},
    },
};

/// Re-exports items under their released names: `deprecated_aliases! { NewName as OldName, crate::other::Item as Item }`.
macro_rules! deprecated_aliases {
    ($($new:path as $old:ident),* $(,)?) => {$(
        #[doc(hidden)]
        #[deprecated = concat!("use `", stringify!($new), "`")]
        pub use $new as $old;
    )*};
}

impl raft::Raft {
    #[doc(hidden)]
    #[deprecated = "use `controller::History::new`"]
    pub fn history(&self) -> controller::History {
        controller::History::new(self)
    }
}

/// Keeps the old name of a renamed method working, as a deprecated method that calls the new one.
macro_rules! deprecated_methods {
    ($(impl $type:ty { $(fn $old:ident($($arg:ident: $arg_type:ty),*) $(-> $result:ty)? = $new:ident;)* })*) => {$(
        impl $type {$(
            #[doc(hidden)]
            #[deprecated = concat!("use `", stringify!($new), "`")]
            pub fn $old($($arg: $arg_type),*) $(-> $result)? {
                Self::$new($($arg),*)
            }
        )*}
    )*};
}

/// Keeps the old name of a renamed associated constant working, as a deprecated constant with the same value.
macro_rules! deprecated_constants {
    ($(impl $type:ty { const $old:ident: $value_type:ty = $new:ident; })*) => {$(
        impl $type {
            #[doc(hidden)]
            #[deprecated = concat!("use `", stringify!($new), "`")]
            pub const $old: $value_type = Self::$new;
        }
    )*};
}

pub use crate::controller::audit as rpc_audit;

/// Keeps imports from the former `rpc::access` module compiling. Its items are now in `rpc::admit` and `controller::access`.
pub mod rpc_access {
    pub use crate::controller::access::{Access, Caller, CredentialCheck as Pass};
    pub use crate::rpc::admit::{Admit, AdmitWorker, WorkerPrincipal as Voice};
}

deprecated_constants! {
    impl model::Files { const MOST: Bytes = MAX_SIZE; }
    impl model::GpuSet { const MOST: usize = CAPACITY; }
    impl model::Tail { const MOST: usize = MAX_LEN; }
}

deprecated_methods! {
    impl controller::ControllerServices {
        fn take(raft: raft::Raft, clock: raft::Clock, lease: controller::lease::Lease,
            token: Option<String>, calls: u32, connector: Connector, stopping: &CancellationToken) -> Self = start;
    }
    impl controller::lease::Leases {
        fn note_gone(self: &mut Self, worker: WorkerId) = record_disconnect;
        fn note_health(self: &mut Self, worker: WorkerId, unhealthy: Option<String>) = record_health;
        fn unwell(self: &Self) -> &BTreeMap<WorkerId, String> = unhealthy;
        fn note_confinement(self: &mut Self, worker: WorkerId, isolation: Option<&Isolation>) = record_isolation;
        fn confinement(self: &Self, worker: WorkerId) -> Option<&Isolation> = isolation;
        fn note_gpus(self: &mut Self, worker: WorkerId, usage: &[GpuUsage], trouble: Option<&String>) = record_gpus;
        fn silent_since(self: &Self, worker: WorkerId) -> Timestamp = last_contact;
    }
    impl Ending { fn remark(self: &mut Self, text: &str) = append_message; }
    impl model::IdempotencyKey { fn of(self: &Self, user: &UserName) -> Self = scoped_to; }
    impl model::JobSpec {
        fn time_to_leave(self: &Self) -> Millis = max_stop_time;
        fn described(self: &Self) -> Self = without_file_contents;
        fn is_contained(self: &Self) -> bool = uses_container;
    }
    impl model::Rules {
        fn in_the_way(self: &Self, name: &str, booking: &Reservation) -> Option<(&str, &Reservation, UserName)> = find_conflict;
        fn booked_from(self: &Self, worker: WorkerId, user: &UserName, now: Timestamp) -> Option<(&str, Timestamp)> = reserved_from;
    }
    impl model::Token { fn is_over(self: &Self, now: Timestamp) -> bool = is_expired; }
    impl raft::Raft {
        fn unfounded(self: &Self) -> Option<String> = bootstrap_blocker;
        fn hands(self: &Self) -> &BlockingExecutor = executor;
        fn chronicle(self: &Self) -> &store::EventBuffer = events;
    }
    impl rpc::admit::WorkerPrincipal { fn speaks_for(self: &Self, worker: Uuid) -> bool = can_act_for; }
    impl rpc::client::Client {
        fn passing_on(connector: Connector, config: ClientConfig) -> Result<Self, ApiError> = forwarding;
        fn when_it_takes_long(self: &Self, callback: impl FnOnce(Duration) + Send + 'static) = on_slow_call;
    }
    impl rpc::connector::Connector { fn connects_within(self: &Self, plain: Duration) -> Duration = connect_timeout; }
    impl rpc::tls::Tls {
        fn watch_over_own(self: Self) -> impl Future<Output = ()> = monitor_expiry;
        fn towards(ca: PathBuf) -> anyhow::Result<Self> = for_client;
        fn of_controller(ca: PathBuf, cert: PathBuf, key: PathBuf) -> anyhow::Result<Self> = for_controller;
    }
    impl spec::Span { fn fault(self: &Self, message: impl Into<String>) -> spec::InputError = error; }
    impl state::State {
        fn estranged(self: &Self) -> impl Iterator<Item = (WorkerId, &Worker)> = unreconciled;
        fn is_of_before(self: &Self, id: AttemptId) -> bool = predates_recovery;
        fn is_of_this_history(self: &Self, job: JobId) -> bool = is_after_recovery;
        fn orders_version(self: &Self, worker: WorkerId) -> u64 = assignment_version;
        fn yielding(self: &Self) -> impl Iterator<Item = &Job> + '_ = preemptible_jobs;
    }
    impl store::Snapshot { fn check_room(self: &Self, dir: &Path, copies: u64) -> Result<(), store::Error> = check_free_space; }
    impl store::chunk::ChunkReader { fn cut(self: &mut Self) -> io::Result<Option<bytes::Bytes>> = next_chunk; }
    impl telemetry::traces::Traces { fn note(self: &Self, span: telemetry::traces::Span) = record; }
    impl worker::attempt_dir::AttemptDir { fn remark(self: &Self, text: &str) -> io::Result<()> = append_notice; }
    impl worker::attempt_dir::Intent { fn patience(self: &Self) -> Millis = timeout; }
    impl worker::cgroup::Kind { fn finds(self: Self) -> bool = can_kill; }
    impl worker::cgroup::ParentCgroup { fn finds(self: &Self) -> bool = can_kill; }
    impl worker::gpu::Gpus { fn judged(self: &mut Self) -> Vec<(AttemptId, Ending)> = take_outcomes; }
    impl worker::gpu::ReportedGpus { fn news(self: &mut Self, gpus: &[Gpu]) -> Option<Vec<Gpu>> = update; }
    impl worker::gpu::guard::Guard {
        fn gap(self: &Self, reading: &Reading) -> Option<&'static str> = unenforced_reason;
        fn look(self: &mut Self, tenants: &[Tenant], readings: &[Reading]) -> Vec<(AttemptId, Verdict)> = check;
    }
    impl worker::gpu::guard::Tenant { fn is_robbed(self: &Self, reading: &Reading) -> bool = is_starved; }
    impl worker::shim::times::Times { fn look(self: &mut Self, now: BootTime, end: u64, grown_at: BootTime) = record; }
}

impl BlockingExecutor {
    #[doc(hidden)]
    #[deprecated = "use `spawn_actor`"]
    pub fn employ<R: Send + 'static>(
        &self,
        name: &str,
        backlog: usize,
        actor: impl Actor<R>,
    ) -> io::Result<Mailbox<R>> {
        self.spawn_actor(name, backlog, actor)
    }
}

impl<R: 'static> Mailbox<R> {
    #[doc(hidden)]
    #[deprecated = "use `send`"]
    pub fn hand_in(&self, request: R) -> Result<(), R> {
        self.send(request)
    }
}
