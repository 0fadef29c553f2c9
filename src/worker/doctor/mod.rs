//! The checks of `drigs doctor`. They inspect the machine with the same code as a worker, so they see what a worker would see.

mod accounts;
mod apptainer;
mod check;
mod cluster;
mod daemons;
mod firewall;
mod gpu;
mod isolation_test;
mod local_worker;
mod programs;
mod self_test;
mod service;
mod smi;
mod system;
mod test_jobs;

use futures::future::LocalBoxFuture;

use self::check::{blocking, tool_output};
use self::cluster::Cluster;
use drigs_client::doctor::{Check, Doctor, Scope, Status};

/// The [`Doctor`] of a machine that can run a worker.
#[derive(Debug)]
pub struct MachineDoctor;

impl Doctor for MachineDoctor {
    fn run<'a>(&self, scope: Scope<'a>) -> LocalBoxFuture<'a, Vec<Check>> {
        Box::pin(run(scope))
    }

    fn describe_gpus(&self) -> LocalBoxFuture<'static, Vec<String>> {
        Box::pin(gpu::describe_gpus())
    }
}

async fn run(scope: Scope<'_>) -> Vec<Check> {
    let (mut checks, has_gpus) = gpu::checks().await;
    let name = scope.name.unwrap_or_else(crate::system::machine::host_name);
    if let Some((api, user)) = scope.api.zip(scope.self_test) {
        checks.extend(self_test::run(api, user, name, has_gpus, &scope.image).await);
        return checks;
    }
    let mut cluster = match scope.api {
        Some(api) => Cluster::query(api, name).await,
        None => Cluster::default(),
    };
    if scope.is_unconfigured {
        cluster = cluster.or_local_worker(scope.data_dir);
    }
    checks.extend(firewall::checks(cluster.worker.as_ref(), &cluster.workers).await);
    checks.extend(blocking(move || system::checks(cluster.worker.as_ref(), has_gpus)).await);
    checks.extend(blocking(accounts::checks).await);
    checks.extend(cluster.checks);
    checks
}
