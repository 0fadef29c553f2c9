//! The clients of a lab. They can be stopped and started again, because a restore needs a time without calls.

use std::{
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use anyhow::Context as _;
use tokio::{
    task::{JoinHandle, JoinSet},
    time::timeout,
};

use super::{machine::SCRATCH, options::LabArgs};
use crate::{
    harness::{
        blobs::BlobClient,
        clients::{ClientTask, Workload},
        target::Target,
    },
    history::BlobRecord,
};

pub struct Load {
    target: Arc<dyn Target>,
    seed: u64,
    workload: Workload,
    count: u32,
    /// The number of clients so far. Each start uses new numbers, and so new keys.
    started: u32,
    clients: JoinSet<()>,
    idle_blobs: Option<BlobClient>,
    running_blobs: Option<JoinHandle<anyhow::Result<BlobClient>>>,
}

/// Longest pause between two jobs of the blob client.
const BLOB_PAUSE: Duration = Duration::from_secs(20);
const STOP_TIMEOUT: Duration = Duration::from_secs(120);

impl Load {
    pub fn new(target: Arc<dyn Target>, args: &LabArgs, seed: u64) -> Load {
        let pause = Duration::from_millis(args.pause);
        Load {
            idle_blobs: Some(BlobClient::new(target.clone(), Path::new(SCRATCH), seed, BLOB_PAUSE)),
            running_blobs: None,
            workload: Workload {
                pause,
                submissions: None,
                heavy_fraction: 0.8,
                long_fraction: 0.5,
                submit_percent: 30,
            },
            count: args.clients,
            started: 0,
            clients: JoinSet::new(),
            target,
            seed,
        }
    }

    pub fn is_running(&self) -> bool {
        self.running_blobs.is_some()
    }

    pub fn start(&mut self) {
        self.target.progress().finished.store(false, Ordering::Relaxed);
        for _ in 0..self.count {
            self.started += 1;
            let client =
                ClientTask::new(self.target.clone(), self.started, self.seed, self.workload);
            self.clients.spawn(client.run());
        }
        self.running_blobs = self.idle_blobs.take().map(|client| tokio::spawn(client.run()));
    }

    /// Waits until the clients have an answer to each submission, and have released the jobs that they hold.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        self.target.progress().finished.store(true, Ordering::Relaxed);
        let blobs = self.running_blobs.take().context("the clients do not run")?;
        let all = async {
            while let Some(client) = self.clients.join_next().await {
                client?;
            }
            blobs.await?
        };
        let blobs =
            timeout(STOP_TIMEOUT, all).await.context("the clients did not finish in time")?;
        self.idle_blobs = Some(blobs?);
        Ok(())
    }

    /// Reads the artifacts that were kept. Call this after [`Load::stop`], once all jobs have finished.
    pub async fn finish(&mut self) -> anyhow::Result<BlobRecord> {
        Ok(self.idle_blobs.take().context("the clients still run")?.finish().await)
    }
}
