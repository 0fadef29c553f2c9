//! Drivers turn an order into what runs.

pub mod checkpoints;
pub mod docker;
pub mod gang;
pub mod gpu_env;
pub mod native;

use std::collections::BTreeMap;

use self::{checkpoints::Checkpoints, gang::Gang};
use crate::{
    model::{AttemptId, Bytes, Epoch, Files, MilliCpus, Millis},
    worker::account::Account,
};

/// What one worker is to run of one attempt, whatever runs it.
#[derive(Clone, Debug)]
pub struct Work {
    pub attempt: AttemptId,
    /// The life of the worker in which it was ordered.
    pub epoch: Epoch,
    pub worker: String,
    /// Who submitted it, where that is known.
    pub user: Option<String>,
    /// Whom it runs as; `None` for the agent's own user.
    pub account: Option<Account>,
    pub argv: Vec<String>,
    /// The user's own; what DRIGS sets wins.
    pub env: BTreeMap<String, String>,
    /// When not given: where the job was submitted, if that exists here, or else the user's home.
    pub working_dir: Option<String>,
    /// UUIDs, in the order in which the job shall number them.
    pub gpus: Vec<String>,
    /// The CUDA index of each GPU inside the job, or `None` if the job gets UUIDs.
    pub gpu_indices: Option<Vec<u32>>,
    /// What it has of each, where others use them too.
    pub vram: Option<Bytes>,
    pub cpus: MilliCpus,
    pub memory: Bytes,
    pub limits: Limits,
    pub checkpoints: Option<Checkpoints>,
    /// What the job has brought with it; it runs there.
    pub files: Option<Files>,
    /// Set for a part of a gang.
    pub gang: Option<Gang>,
}

#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub time: Option<Millis>,
    /// How long it may run on without word from a leader; `None` for ever.
    pub lost_after: Option<Millis>,
    pub stop_signal: i32,
    /// From the stop signal to SIGKILL.
    pub grace: Millis,
    /// The same when no leader was heard of for too long.
    pub lost_grace: Millis,
    /// How much of the output is kept.
    pub log: Bytes,
    /// The same when no process of it has printed anything for so long.
    pub stall: Option<Millis>,
}

impl Limits {
    pub const DEFAULT_LOG: Bytes = Bytes::from_mib(64);
}

fn named((name, value): (&str, String)) -> (String, String) {
    (name.to_owned(), value)
}
