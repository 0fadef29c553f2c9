//! Decides at which path an attempt sees the working directory that the worker makes for it.

use std::{
    fs::File,
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
};

use super::{path_check::look_up, user};
use crate::data::attempt_dir::AttemptDir;
use crate::data::project_dir::{self, CAN_MOUNT, Method, PARENT, ProjectDir};
use crate::system::account::Account;
use drigs_client::{spawn_blocking, spec::directory_identity::is_writable};
use drigs_core::model::JobSpec;

const DOCKER_SOCKET: &str = "/var/run/docker.sock";

/// Returns `None` if the job sees the directory where it is. Also returns the lock of a [link](project_dir::link).
pub async fn choose(
    spec: &JobSpec,
    account: Option<&Account>,
    dir: &AttemptDir,
) -> (Option<ProjectDir>, Option<File>) {
    let Some(path) = spec.project_path().map(Path::to_owned) else { return (None, None) };
    let (has_parent, in_container) = (!spec.remote().resumable, spec.uses_container());
    let (mut is_possible, mut lock) = (in_container || *CAN_MOUNT, None);
    // The Docker daemon looks for `-v $PWD` on the host.
    if is_possible && reaches_docker(spec, account).await {
        let (path, attempt) = (path.clone(), dir.path().to_owned());
        lock = spawn_blocking(move || project_dir::link(&path, &attempt).ok()).await.ok().flatten();
        is_possible = lock.is_some();
    }
    let project = if is_possible {
        Some(ProjectDir {
            path,
            method: if in_container { Method::Volume } else { Method::Mount },
            has_parent,
        })
    } else {
        let path = dir.path().join(PARENT).join(path.file_name().unwrap_or_default());
        (has_parent && !in_container && account.is_none()).then_some(ProjectDir {
            path,
            method: Method::Move,
            has_parent,
        })
    };
    (project, lock)
}

async fn reaches_docker(spec: &JobSpec, account: Option<&Account>) -> bool {
    if let Some(container) = spec.container.as_ref().filter(|_| spec.uses_container()) {
        let volumes = Vec::from_iter(container.volumes.keys().cloned());
        let is_socket =
            |it: &String| Path::new(it).metadata().is_ok_and(|it| it.file_type().is_socket());
        let paths = volumes.clone();
        return !paths.is_empty()
            && look_up(None, paths, move || volumes.iter().any(is_socket)).await == Some(true);
    }
    let uid = account.map_or(rustix::process::geteuid().as_raw(), |it| it.uid);
    let mut sockets =
        vec![PathBuf::from(DOCKER_SOCKET), format!("/run/user/{uid}/docker.sock").into()];
    sockets.retain(|it| it.exists());
    spec.env.contains_key("DOCKER_HOST")
        || !sockets.is_empty()
            && user::run(account, move || Ok(sockets.iter().any(|it| is_writable(it))))
                .await
                .unwrap_or(false)
}
