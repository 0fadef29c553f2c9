//! Looks at a job's paths with the rights of the job's user, and answers the leader's [`PathQuery`].

use std::path::Path;

use tokio::{sync::mpsc, time::timeout};

use super::{
    mount_lookups::{self, TIMEOUT},
    user,
};
use crate::agent::config::Config;
use crate::data::{attempt_dir::DataDir, settings::setup::Entry};
use crate::shim::activate::check_usable;
use crate::system::account::{Account, Accounts, RunAs};
use crate::system::private_account::has_regular_account;
use drigs_client::{
    rpc::session::{PathQuery, PathReport, WorkerMessage},
    spawn_blocking,
    spec::directory_identity,
};
use drigs_core::model::{DirectoryId, DirectoryMatch, HostPaths, MissingPaths};

/// Checks the paths in the background, and sends the answer to `leader`.
pub fn answer(config: &Config, query: PathQuery, leader: mpsc::Sender<WorkerMessage>) {
    let mut accounts = Accounts::new(config.name.clone(), config.run_as.clone());
    let data = DataDir::at(&config.data_dir);
    let uses_names = matches!(config.run_as, RunAs::SameName | RunAs::PerUser);
    drigs_client::spawn(timeout(2 * TIMEOUT, async move {
        let PathQuery { id, user, paths, directory_id } = query;
        let expected: Option<DirectoryId> =
            directory_id.and_then(|it| serde_json::from_str(&it).ok());
        let directory = expected.is_some().then_some(DirectoryMatch::Missing);
        let mut report = PathReport { id, missing: None, directory, has_account: false };
        if paths == HostPaths::default() && expected.is_none() {
            let find = move || uses_names && has_regular_account(user.as_str()).unwrap_or(false);
            report.has_account = spawn_blocking(find).await.unwrap_or(false);
        } else if let Ok(account) = accounts.of(Some(&user)).await {
            let names = paths.cached_datasets.clone();
            let cached_datasets =
                spawn_blocking(move || count_uncached(&data, &names)).await.unwrap_or(0);
            let named =
                paths.directory.iter().chain(&paths.environments).chain(&paths.dataset_paths);
            let read = named.cloned().chain(expected.iter().flat_map(paths_of)).collect();
            let work = move || {
                let mut missing = missing(&paths);
                missing.environments +=
                    expected.as_ref().map_or(0, |it| missing_code(it).len() as u32);
                (missing, expected.as_ref().map(compare))
            };
            if let Some((missing, directory)) = look_up(account.as_ref(), read, work).await {
                let missing = Some(MissingPaths { cached_datasets, ..missing });
                report = PathReport { missing, directory, ..report };
            }
        }
        let _ = leader.send(WorkerMessage::Paths(report)).await;
    }));
}

/// Runs `work`, which reads `paths`, as `account`. Returns `None` if the file system of one does not answer.
pub async fn look_up<T: Send + 'static>(
    account: Option<&Account>,
    paths: Vec<String>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let work = move || Ok(mount_lookups::probe(&paths).map(|()| work()));
    timeout(TIMEOUT, user::run(account, work)).await.ok()?.ok()?
}

/// Returns the directories from which the submitter's Python imports, and which this worker lacks or has only a copy of. Blocks.
pub fn missing_code(expected: &DirectoryId) -> Vec<&str> {
    let is_own = |it: &&DirectoryId| {
        matches!(
            compare(it),
            DirectoryMatch::Same | DirectoryMatch::SameMachine | DirectoryMatch::ReadOnly
        )
    };
    expected.code.iter().filter(|it| !is_own(it)).map(|it| it.path.as_str()).collect()
}

/// Returns the paths that a comparison with `id` reads.
pub fn paths_of(id: &DirectoryId) -> Vec<String> {
    id.code.iter().chain([id]).map(|it| it.path.clone()).collect()
}

fn compare(expected: &DirectoryId) -> DirectoryMatch {
    directory_identity::read(&expected.path)
        .map_or(DirectoryMatch::Missing, |it| expected.compare(&it))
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
