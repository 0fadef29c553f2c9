//! Chooses an attempt's [`Scratch`] directories.

use std::{
    io,
    path::{Path, PathBuf},
};

use tracing::warn;

use crate::data::attempt_dir::{DataDir, Launch, Scratch};
use crate::system::env::{TMPDIR, TMPDIR_LINKS, TMPDIR_PREFIX};
use crate::system::{other_disk, private_proc, sys};
use drigs_core::model::{JobSpec, submit_context};

/// What this worker can provide.
pub struct ScratchPlanner {
    root: Option<PathBuf>,
    can_mount: bool,
    can_hide_processes: bool,
}

const SHM: &str = "/dev/shm";

impl ScratchPlanner {
    /// Tries each kind of directory. Blocks.
    pub fn probe(data: &DataDir) -> ScratchPlanner {
        let root = std::env::temp_dir();
        let is_writable = rustix::fs::access(&root, rustix::fs::Access::WRITE_OK).inspect_err(
            |error| warn!(path = %root.display(), %error, "jobs get no TMPDIR of their own"),
        );
        let mounted = try_mount(|| sys::mount_tmpfs(c"/dev/shm", 4096));
        let hidden = try_mount(private_proc::mount).inspect_err(
            |error| tracing::info!(%error, "jobs see all processes, because this worker cannot mount a private /proc"),
        );
        let mounted = mounted.inspect_err(|error| tracing::info!(%error, "jobs share the machine's /dev/shm, because this worker cannot mount"));
        ScratchPlanner {
            can_hide_processes: hidden.is_ok(),
            can_mount: mounted.is_ok() && !root.starts_with(SHM) && !data.root().starts_with(SHM),
            root: is_writable.ok().and_then(|()| std::path::absolute(root).ok()),
        }
    }

    /// A `TMPDIR` has the same path on all nodes of the attempt, because a script can pass it to its steps.
    pub fn plan(&self, cluster: &str, spec: &JobSpec, launch: &Launch) -> Scratch {
        // A job that another job submits must not inherit a directory that ends with that one.
        let captured = submit_context::captured(&spec.env).find(|(name, _)| name == TMPDIR);
        let has_own = spec.env.contains_key(TMPDIR)
            || captured.is_some_and(|(_, it)| !it.contains(&format!("/{TMPDIR_PREFIX}")));
        let hash = blake3::hash(format!("{cluster} {}", launch.attempt).as_bytes()).to_hex();
        let root = self.root.as_ref().filter(|_| !has_own && !launch.is_contained());
        let mut dirs = [&launch.working_dir].into_iter().chain(launch.env.get(TMPDIR));
        let needs_host = dirs.any(|it| Path::new(it).starts_with(SHM));
        Scratch {
            tmp: root.map(|it| it.join(format!("{TMPDIR_PREFIX}{:.10}", hash.as_str()))),
            tmp_disk: root
                .filter(|it| *it == Path::new(TMPDIR_LINKS))
                .and_then(|_| other_disk::temp()),
            shared_memory: self.can_mount && launch.container.is_none() && !needs_host,
            // A job in Docker has no account here, and has its own processes anyway.
            private_proc: self.can_hide_processes && launch.account.is_some(),
            ..Scratch::default()
        }
    }
}

/// Calls `mount` in a mount namespace that ends with the call.
fn try_mount(mount: fn() -> io::Result<()>) -> io::Result<()> {
    let thread =
        std::thread::Builder::new().spawn(move || sys::unshare_mounts().and_then(|()| mount()))?;
    thread.join().expect("it makes only system calls")
}
