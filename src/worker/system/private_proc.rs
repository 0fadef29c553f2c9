//! A `/proc` that shows each user only their own processes (`hidepid` in proc(5)).

use std::{
    collections::BTreeSet,
    ffi::CString,
    fs::{self, File, Permissions},
    io,
    os::{
        fd::AsRawFd as _,
        unix::fs::{MetadataExt as _, PermissionsExt as _},
    },
    path::{Path, PathBuf},
};

use super::sys;

const PROC: &str = "/proc";
/// A directory that only root can enter on any machine.
const CLOSED: &str = "/proc/tty/driver";
/// An ordinary `/proc` in that directory. Without one that has no mounts over its entries, the kernel would also refuse to give
/// rootless containers a `/proc`.
const COMPLETE: &str = "/proc/tty/driver/proc";

/// Covers `/proc`. Init stays readable, because programs look for containers in `/proc/1/cgroup`. Call it only after
/// [`sys::unshare_mounts`].
pub fn mount() -> io::Result<()> {
    let (proc, original) = (Path::new(PROC), File::open(PROC)?);
    // Container runtimes and lxcfs replace files such as `cpuinfo` with mounts. Using an automount could block.
    let mounts = drigs_client::proc::mounts().into_iter().filter(|it| it.fs_type != "autofs");
    let mounted = mounts.filter_map(|it| Some(it.mount_point.strip_prefix(proc).ok()?.to_owned()));
    let mut kept = BTreeSet::from_iter(mounted.filter(|it| it.file_name().is_some()));
    kept.insert(PathBuf::from("1"));
    // Kernels before 5.8 reject this spelling. They would apply `hidepid=2` to the machine's own `/proc` too.
    sys::mount_proc(proc, "hidepid=invisible")?;
    let original = proc.join(format!("self/fd/{}", original.as_raw_fd()));
    let is_topmost = |it: &&PathBuf| !it.ancestors().skip(1).any(|above| kept.contains(above));
    for name in kept.iter().filter(is_topmost) {
        match sys::bind(&original.join(name), &proc.join(name)) {
            // The entry has gone, or another mount hides it.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => result?,
        }
    }
    sys::mount_tmpfs(&CString::new(CLOSED)?, 4096)?;
    fs::set_permissions(CLOSED, Permissions::from_mode(0o700))?;
    fs::create_dir(COMPLETE)?;
    sys::mount_proc(Path::new(COMPLETE), "")
}

/// Makes a process of the worker readable until it ends, because programs look up their parent. Does nothing unless root calls it
/// after [`mount`].
pub fn show(pid: i32) {
    let [source, target] = [COMPLETE, PROC].map(|it| Path::new(it).join(pid.to_string()));
    let device = |path: &Path| path.metadata().ok().map(|it| it.dev());
    if device(&source).is_some_and(|it| Some(it) != device(&target)) {
        // The job can run without this.
        let _ = sys::bind(&source, &target);
    }
}

/// Gives this process the `/proc` that [`mount`] has covered.
pub fn leave() -> io::Result<()> {
    sys::unshare_mounts()?;
    sys::detach(Path::new(PROC))
}
