//! Closed-loop load generator: each client has one request in flight.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::Context as _;
use drigs_client::rpc::client::Client;
use tokio::task::JoinSet;

use super::{lab::Lab, latency::Latencies};

/// Number of closed-loop clients of [`for_each_concurrent`].
const CLIENTS: usize = 128;
/// Number of connections that those clients share.
const CONNECTIONS: usize = 16;

/// Measured throughput and latency.
#[derive(Clone, Debug)]
pub struct Load {
    pub per_second: f64,
    pub latency: Latencies,
}

/// Runs `clients` request loops for `length`, stopping at the first error. `request` gets the client's number and the request's
/// sequence number.
pub async fn closed_loop<F, A>(clients: usize, length: Duration, request: F) -> anyhow::Result<Load>
where
    F: Fn(usize, u64) -> A + Clone + Send + 'static,
    A: Future<Output = anyhow::Result<()>> + Send,
{
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for client in 0..clients {
        let request = request.clone();
        tasks.spawn(async move {
            let mut latencies = Vec::new();
            while began.elapsed() < length {
                let sent_at = Instant::now();
                request(client, latencies.len() as u64).await?;
                latencies.push(sent_at.elapsed());
            }
            anyhow::Ok(latencies)
        });
    }
    let mut latencies = Vec::new();
    while let Some(client) = tasks.join_next().await {
        latencies.extend(client.context("a client panicked")??);
    }
    let per_second = latencies.len() as f64 / began.elapsed().as_secs_f64();
    Ok(Load { per_second, latency: latencies.into_iter().collect() })
}

/// Runs `work` for each number below `count`, on concurrent clients.
pub async fn for_each_concurrent<F, A>(lab: &Lab, count: u64, work: F) -> anyhow::Result<()>
where
    F: Fn(Client, u64) -> A + Clone + Send + 'static,
    A: Future<Output = anyhow::Result<()>> + Send,
{
    let connections: Vec<Client> =
        (0..CONNECTIONS).map(|_| lab.client()).collect::<anyhow::Result<_>>()?;
    let next = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::new();
    for number in 0..CLIENTS {
        let (client, next) = (connections[number % CONNECTIONS].clone(), next.clone());
        let work = work.clone();
        clients.spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return anyhow::Ok(());
                }
                work(client.clone(), number).await?;
            }
        });
    }
    while let Some(done) = clients.join_next().await {
        done.context("a client panicked")??;
    }
    Ok(())
}
