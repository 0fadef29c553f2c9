//! Answers the leader's [`PathQuery`], with the rights of the job's user.

use std::{
    path::Path,
    sync::{Arc, LazyLock},
    time::Duration,
};

use tokio::{
    sync::{Semaphore, mpsc},
    time::timeout,
};

use super::user;
use crate::agent::config::Config;
use crate::data::{attempt_dir::DataDir, settings::setup::Entry};
use crate::shim::activate::check_usable;
use crate::system::account::{Accounts, RunAs};
use crate::system::private_account::has_regular_account;
use drigs_client::{
    rpc::session::{PathQuery, PathReport, WorkerMessage},
    spawn_blocking,
};
use drigs_core::model::{HostPaths, MissingPaths, UserName};

/// Limits the threads that a hung file system can block.
static THREADS: LazyLock<Arc<Semaphore>> = LazyLock::new(|| Arc::new(Semaphore::new(64)));
/// Time after which an answer is of no use to the leader.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the paths in the background, and sends the answer to `leader`.
pub fn answer(config: &Config, query: PathQuery, leader: mpsc::Sender<WorkerMessage>) {
    let accounts = Accounts::new(config.name.clone(), config.run_as.clone());
    let data = DataDir::at(&config.data_dir);
    let uses_names = config.run_as == RunAs::SameName || config.run_as.is_per_user();
    drigs_client::spawn(timeout(TIMEOUT, async move {
        if query.paths == HostPaths::default() {
            let find =
                move || uses_names && has_regular_account(query.user.as_str()).unwrap_or(false);
            let has_account = spawn_blocking(find).await.unwrap_or(false);
            let report = PathReport { id: query.id, missing: None, has_account };
            return drop(leader.send(WorkerMessage::Paths(report)).await);
        }
        let names = query.paths.cached_datasets.clone();
        let cached_datasets =
            spawn_blocking(move || count_uncached(&data, &names)).await.unwrap_or(0);
        let missing = check(accounts, &query.user, query.paths).await;
        let missing = missing.map(|it| MissingPaths { cached_datasets, ..it });
        let report = PathReport { id: query.id, missing, has_account: false };
        let _ = leader.send(WorkerMessage::Paths(report)).await;
    }));
}

async fn check(mut accounts: Accounts, name: &UserName, paths: HostPaths) -> Option<MissingPaths> {
    let permit = THREADS.clone().try_acquire_owned().ok()?;
    let account = accounts.of(Some(name)).await.ok()?;
    let work = move || {
        let _permit = permit;
        Ok(missing(&paths))
    };
    user::run(account.as_ref(), work).await.ok()
}

fn count_uncached(data: &DataDir, names: &[String]) -> u32 {
    let is_missing = |name: &&String| Entry::of_dataset(data, name).completed_at().is_none();
    names.iter().filter(is_missing).count() as u32
}

fn missing(HostPaths { directory, environments, dataset_paths, .. }: &HostPaths) -> MissingPaths {
    // The final `.` makes the lookup require the permission to enter.
    let is_missing = |it: &String| !Path::new(it).join(".").is_dir();
    let unusable = environments.iter().filter(|root| check_usable(Path::new(root)).is_err());
    MissingPaths {
        dataset_paths: dataset_paths.iter().filter(|it| is_missing(it)).count() as u32,
        cached_datasets: 0,
        directory: directory.as_ref().is_some_and(is_missing),
        environments: unusable.count() as u32,
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn an_environment_without_its_interpreter_is_missing() {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name).to_str().unwrap().to_owned();
        fs::create_dir_all(path("broken/bin")).unwrap();
        symlink(path("none"), path("broken/bin/python")).unwrap();
        let check = |directory: &str, environments: [&str; 2]| {
            let environments = environments.map(path).to_vec();
            let found = missing(&HostPaths {
                directory: Some(path(directory)),
                environments,
                ..Default::default()
            });
            (found.directory, found.environments)
        };
        assert_eq!(check("broken", [".", "broken"]), (false, 1));
        assert_eq!(check("none", ["none", "broken"]), (true, 2));
    }
}
