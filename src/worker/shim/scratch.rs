//! Gives an attempt its [`Scratch`] directories.

use std::{
    ffi::CStr,
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, lchown, symlink},
    },
    path::{Path, PathBuf},
    sync::LazyLock,
};

use rustix::{
    fs::{AtFlags, CWD, Mode, OFlags, linkat, statvfs, symlinkat},
    process::{fchdir, geteuid},
    thread::{LinkNameSpaceType, move_into_link_name_space},
};

use super::script::Script;
use crate::data::attempt_dir::{AttemptDir, DataDir, Launch, Scratch, TMP_LINK, create_owned_dir};
use crate::data::compile_caches::{self, Slot};
use crate::data::{project_dir::Method, settings::setup::Entry};
use crate::system::{
    env::{DEFAULT_MPS_SOCKET, MPS, TMPDIR},
    private_proc, sys,
};
use drigs_client::api::step::is_compile_cache;

/// A mount namespace with its own `/dev/shm` or `/proc`. The shim itself is in it, so that all ranks, steps and sessions share it, and the
/// kernel frees the memory even if the shim is killed.
#[derive(Debug, Default)]
pub struct Mounts {
    /// The machine's namespace and the working directory there, while the shim is in its own.
    host: Option<(File, File)>,
    has_shm: bool,
    has_proc: bool,
}

const SHM: &CStr = c"/dev/shm";
/// The name of the worker's account.
static OWN_NAME: LazyLock<Option<String>> =
    LazyLock::new(|| Some(nix::unistd::User::from_uid(nix::unistd::geteuid()).ok()??.name));

impl Mounts {
    /// Moves this process into a namespace with the mounts that are `wanted`, unless it is in one.
    pub fn enter(&mut self, wanted: &Scratch) -> io::Result<()> {
        let kinds = (wanted.shared_memory, wanted.private_proc);
        let needs_own = kinds != (false, false)
            || wanted.project.as_ref().is_some_and(|it| it.method == Method::Mount);
        if kinds == (self.has_shm, self.has_proc) && needs_own == self.host.is_some() {
            return Ok(());
        }
        self.leave()?;
        if !needs_own {
            return Ok(());
        }
        let host = (File::open("/proc/self/ns/mnt")?, File::open(".")?);
        sys::unshare_mounts()?;
        (self.host, (self.has_shm, self.has_proc)) = (Some(host), kinds);
        if self.has_shm {
            let disk = statvfs(SHM)?;
            sys::mount_tmpfs(SHM, disk.f_blocks * disk.f_frsize)?;
        }
        if self.has_proc { private_proc::mount() } else { Ok(()) }
    }

    /// Moves this process back to the machine's namespace.
    pub fn leave(&mut self) -> io::Result<()> {
        if let Some((namespace, dir)) = &self.host {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?;
            fchdir(dir)?;
        }
        *self = Mounts::default();
        Ok(())
    }

    /// Frees what an attempt has left, and lets its epilog see the machine's mounts. Otherwise the namespace stays for the array's next
    /// task, because deleting it takes milliseconds.
    pub fn finish(&mut self, launch: &Launch) -> io::Result<()> {
        let is_empty = || statvfs(SHM).is_ok_and(|it| it.f_files - it.f_ffree == 1);
        let may_stay = launch.hooks.epilog.is_none() && (!self.has_shm || is_empty());
        if may_stay { Ok(()) } else { self.leave() }
    }
}

/// Whether a job needs the machine's `/dev/shm`: to communicate with MPS, or because it names something that is there.
pub fn needs_host_shm(launch: &Launch) -> bool {
    let finds_mps = !launch.held.gpus.is_empty() && Path::new(DEFAULT_MPS_SOCKET).exists();
    // A reused shim is still in its own namespace, but its watchdog is not.
    let host = format!("/proc/{}/root/dev/shm", std::os::unix::process::parent_id());
    let entries = || fs::read_dir(&host).into_iter().flatten().flatten();
    // This covers the command, its script, variables, volumes and standard streams.
    let text = serde_json::to_string(launch).unwrap_or_default();
    let exists =
        |rest| entries().any(|it| begins_with_name(rest, &it.file_name().to_string_lossy()));
    finds_mps || launch.env.contains_key(MPS) || text.split("/dev/shm/").skip(1).any(exists)
}

/// Whether `text` begins with the whole file name `name`, or with its start and a wildcard.
fn begins_with_name(text: &str, name: &str) -> bool {
    let continues = |it: char| it.is_alphanumeric() || "._-".contains(it);
    let stem = text.split_once(['*', '?', '[', '{']).map_or("", |it| it.0);
    text.strip_prefix(name).is_some_and(|rest| !rest.starts_with(continues))
        || (!stem.is_empty() && name.starts_with(stem))
}

/// Takes a shared `flock` on those directories of a job that exist by now. `systemd-tmpfiles` deletes nothing in a locked directory.
pub fn hold(data: &DataDir, launch: &Launch) -> Vec<File> {
    let open =
        |path: &Path| File::options().read(true).custom_flags(libc::O_DIRECTORY).open(path).ok();
    let ours = launch.steps.iter().map(|it| &*it.dir.path).chain([data.root()]).filter_map(open);
    // The user can choose these paths, so they could lead to a hung mount, or to another program's lock.
    let mut paths = Vec::from_iter(launch.env.get(TMPDIR).map(PathBuf::from));
    paths.extend(Script::of(launch).iter().flat_map(Script::temporary_dirs));
    let own_root = launch.scratch.tmp.as_deref().and_then(Path::parent);
    let roots = ["/tmp", "/var/tmp"].map(Path::new).into_iter().chain(own_root);
    paths.retain(|it| roots.clone().any(|root| it.starts_with(root) && it != root));
    let uid = launch.account.as_ref().map_or(geteuid().as_raw(), |it| it.uid);
    let is_users = |dir: &File| dir.metadata().is_ok_and(|it| it.uid() == uid);
    let users = paths.iter().filter_map(|it| open(it)).filter(is_users);
    ours.chain(users).filter(|it| it.try_lock_shared().is_ok()).collect()
}

/// Creates the attempt's `TMPDIR`, and sets that variable. The agent deletes the directory after the uploads.
pub fn create_tmp(dir: &AttemptDir, launch: &mut Launch) -> io::Result<()> {
    let Some(mut path) = launch.scratch.tmp.clone() else { return Ok(()) };
    let disk = launch.scratch.tmp_disk.as_deref();
    let real = match create_tmp_at(&path, disk) {
        // Another node of the job is on this machine, or someone else has taken the name.
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            path.as_mut_os_string().push(format!("-{:.6}", launch.nonce));
            create_tmp_at(&path, disk)?
        }
        created => created?,
    };
    symlink(&real, dir.path().join(TMP_LINK))
        .inspect_err(|_| _ = (fs::remove_dir(&real), fs::remove_file(&path)))?;
    launch.env.insert(TMPDIR.to_owned(), path.to_string_lossy().into_owned());
    launch.account.as_ref().map_or(Ok(()), |it| lchown(&real, Some(it.uid), Some(it.gid)))
}

/// Creates a directory at `path`, or in `disk` with a link at `path`, and returns it.
fn create_tmp_at(path: &Path, disk: Option<&Path>) -> io::Result<PathBuf> {
    let real =
        disk.zip(path.file_name()).map_or_else(|| path.to_owned(), |(disk, name)| disk.join(name));
    DirBuilder::new().mode(0o700).create(&real)?;
    if real != path {
        symlink(&real, path).inspect_err(|_| _ = fs::remove_dir(&real))?;
    }
    Ok(real)
}

/// Takes a slot of the [`compile_caches`], and sets their variables. If that fails, as on a full disk, the job still starts, and later
/// jobs get nothing that it compiles.
pub fn open_compile_caches(
    dir: &AttemptDir,
    launch: &mut Launch,
    boot_id: &str,
) -> io::Result<Option<Slot>> {
    let (fresh_for, is_contained) = (launch.fresh_for(), launch.is_contained());
    let Some(dirs) = launch.dirs.as_mut() else { return Ok(None) };
    let Some((base, variables)) = dirs.compiled.take() else { return Ok(None) };
    let slot = Slot::take(&base, dirs.account.as_ref(), boot_id, fresh_for.as_deref());
    if is_contained {
        let link = dir.path().join(compile_caches::LINK);
        return match slot {
            Ok(slot) => symlink(slot.entry.path(), link).map(|()| Some(slot)),
            Err(_) => create_owned_dir(&link, dirs.account.as_ref()).map(|()| None),
        };
    }
    launch.env.retain(|_, value| !is_compile_cache(value));
    let Ok(slot) = slot else { return Ok(None) };
    let entry = &slot.entry;
    dirs.compiled = Some((entry.clone(), Default::default()));
    for (name, value) in variables {
        let path = compile_caches::in_slot(&value, &base, entry)
            .map_or(value, |it| it.display().to_string());
        launch.env.entry(name).or_insert(path);
    }
    // Inductor keeps its precompiled headers at its default path, whatever its variable says.
    let user = ["LOGNAME", "USER"].iter().find_map(|it| launch.env.get(*it).cloned());
    let user = user.or_else(|| OWN_NAME.clone());
    let tmp = launch.scratch.tmp.as_ref().and_then(|_| dir.path().join(TMP_LINK).read_link().ok());
    if let (Some(tmp), Some(user)) = (tmp, user) {
        let name = user.replace(['\\', '/', ':', '*', '?', '"', '<', '>', '|'], "_");
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        // The user owns this directory, and could have replaced it with a link.
        let _ = rustix::fs::open(&tmp, flags, Mode::empty())
            .and_then(|tmp| link_to(entry, &tmp, &format!("torchinductor_{name}")));
    }
    Ok(Some(slot))
}

/// Creates a symbolic link to `entry` in `dir`. On the same disk, all attempts share one inode for it, because short tasks spend much
/// of their time on new inodes.
fn link_to(entry: &Entry, dir: &OwnedFd, name: &str) -> rustix::io::Result<()> {
    let shared = entry.sibling(".link");
    if !shared.read_link().is_ok_and(|it| it == entry.path()) {
        let _ = fs::remove_file(&shared);
        let _ = symlink(entry.path(), &shared);
    }
    linkat(CWD, &shared, dir, name, AtFlags::empty())
        .or_else(|_| symlinkat(entry.path(), dir, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_matches_itself_in_any_context_and_no_other_name() {
        let names = ["data", "data2", "data.tar", "data-1", "dat", "my files", "données"];
        for written in names {
            for after in ["", "/train", "/*.tar", "')", "\",\"", ":/data", " --epochs 3", "\\n"] {
                for name in names {
                    let text = format!("{written}{after}");
                    assert_eq!(begins_with_name(&text, name), written == name, "{text} {name}");
                }
            }
        }
    }

    #[test]
    fn a_wildcard_needs_the_start_of_a_name() {
        assert!(
            ["shard-*", "shard-{0..9}.tar"].iter().all(|it| begins_with_name(it, "shard-1.tar"))
        );
        assert!(!["*", "", "$USER", "part-*"].iter().any(|it| begins_with_name(it, "shard-1.tar")));
    }
}
