//! Cluster-wide records: queues, rules, tokens, secrets, blobs and notifications.

pub(super) mod blob;
pub(super) mod cluster_event;
pub(super) mod dataset;
pub(super) mod idle_gpus;
pub(super) mod lab;
pub mod lineage;
pub(super) mod notify;
pub(super) mod outbox;
pub(super) mod policy;
pub(super) mod problem;
pub(super) mod queue;
pub(super) mod removal;
pub(super) mod rules;
pub(super) mod secret;
pub(super) mod settings;
pub(super) mod token;
