//! Closed-loop load generator: each client has one request in flight.

use std::{
    future::Future,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use tokio::task::JoinSet;

use super::latency::Latencies;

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
