//! Deprecated methods that keep programs written against a release compiling. New code must not use them.
#![allow(deprecated, reason = "some old names call others")]

use std::{collections::BTreeMap, io, path::Path, sync::Arc};

use tokio_util::sync::CancellationToken;

use crate::blocking::{Actor, BlockingExecutor, Mailbox};
use crate::workers::lease::{Lease, Leases};
use crate::{ControllerServices, History, raft, store};
use drigs_client::rpc::connector::Connector;
use drigs_core::model::{GpuUsage, GpuUuid, Isolation, Timestamp, WorkerId};
use drigs_core::scheduler::MeasuredVram;

drigs_core::deprecated_methods! {
    impl ControllerServices {
        fn take(raft: raft::Raft, clock: raft::Clock, lease: Lease,
            token: Option<String>, calls: u32, connector: Connector, stopping: &CancellationToken) -> Self = start;
    }
    impl Leases {
        fn note_gone(self: &mut Self, worker: WorkerId) = record_disconnect;
        fn note_health(self: &mut Self, worker: WorkerId, unhealthy: Option<String>) = record_health;
        fn unwell(self: &Self) -> &BTreeMap<WorkerId, String> = unhealthy;
        fn note_confinement(self: &mut Self, worker: WorkerId, isolation: Option<&Isolation>) = record_isolation;
        fn confinement(self: &Self, worker: WorkerId) -> Option<&Isolation> = isolation;
        fn note_gpus(self: &mut Self, worker: WorkerId, usage: &[GpuUsage], trouble: Option<&String>) = record_gpus;
        fn silent_since(self: &Self, worker: WorkerId) -> Timestamp = last_contact;
    }
    impl raft::Raft {
        fn unfounded(self: &Self) -> Option<String> = bootstrap_blocker;
        fn hands(self: &Self) -> &BlockingExecutor = executor;
        fn chronicle(self: &Self) -> &store::EventBuffer = events;
    }
    impl store::Snapshot { fn check_room(self: &Self, dir: &Path, copies: u64) -> Result<(), store::Error> = check_free_space; }
    impl store::chunk::ChunkReader { fn cut(self: &mut Self) -> io::Result<Option<bytes::Bytes>> = next_chunk; }
}

impl Leases {
    #[deprecated = "use `readings.record_health`"]
    pub fn record_health(&mut self, worker: WorkerId, unhealthy: Option<String>) {
        self.readings.record_health(worker, unhealthy)
    }

    #[deprecated = "use `readings.unhealthy`"]
    pub fn unhealthy(&self) -> &BTreeMap<WorkerId, String> {
        self.readings.unhealthy()
    }

    #[deprecated = "use `readings.record_isolation`"]
    pub fn record_isolation(&mut self, worker: WorkerId, isolation: Option<&Isolation>) {
        self.readings.record_isolation(worker, isolation)
    }

    #[deprecated = "use `readings.isolation`"]
    pub fn isolation(&self, worker: WorkerId) -> Option<&Isolation> {
        self.readings.isolation(worker)
    }

    #[deprecated = "use `readings.record_gpus`"]
    pub fn record_gpus(&mut self, worker: WorkerId, usage: &[GpuUsage], trouble: Option<&String>) {
        self.readings.record_gpus(worker, usage, trouble)
    }

    #[deprecated = "use `readings.usage`"]
    pub fn usage(&self, worker: WorkerId) -> &[GpuUsage] {
        self.readings.usage(worker)
    }

    #[deprecated = "use `readings.gpu_trouble`"]
    pub fn gpu_trouble(&self, worker: WorkerId) -> Option<&str> {
        self.readings.gpu_trouble(worker)
    }

    #[deprecated = "use `readings.vram`"]
    pub fn vram(&self) -> &Arc<BTreeMap<GpuUuid, MeasuredVram>> {
        self.readings.vram()
    }
}

impl raft::Raft {
    #[deprecated = "use `controller::History::new`"]
    pub fn history(&self) -> History {
        History::new(self)
    }
}

impl BlockingExecutor {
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
    #[deprecated = "use `send`"]
    pub fn hand_in(&self, request: R) -> Result<(), R> {
        self.send(request)
    }
}
