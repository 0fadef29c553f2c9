//! Reads a [`DirectoryId`] with the effective rights of the calling thread. That blocks on a file system that does not answer.

use std::{
    ffi::CString,
    fs, io,
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _, process::CommandExt as _},
    path::Path,
    process::Command,
    sync::LazyLock,
};

use data_encoding::HEXLOWER;
use rustix::{
    event::epoll,
    fs::{AtFlags, CWD, accessat, major, minor, statfs},
    io::Errno,
    process::{getegid, geteuid},
    thread::{set_thread_res_gid, set_thread_res_uid},
};

use crate::proc::{self, MountInfo};
use drigs_core::model::{DirectoryId, Storage};

/// The magic numbers of ext2 to ext4, XFS, Btrfs, ZFS, F2FS, bcachefs, OverlayFS and SquashFS. See `statfs(2)`.
const DISKS: [u32; 8] = [
    0xef53,
    0x5846_5342,
    0x9123_683e,
    0x2fc1_2fc1,
    0xf2f5_2010,
    0xca45_1a4e,
    0x794c_7630,
    0x7371_7368,
];
/// Those of tmpfs, ramfs and autofs.
const MEMORY: [u32; 3] = [0x0102_1994, 0x8584_58f6, 0x0187];
/// The handles of a FUSE file system are numbers that each mount assigns.
const FUSE: u32 = 0x6573_5546;
const MAX_HANDLE_BYTES: usize = 128;
/// A shorter handle cannot have both an inode number and its generation.
const MIN_HANDLE_BYTES: usize = 8;

/// The values of [`DirectoryId::machine`] and [`DirectoryId::boot`].
static MACHINE: LazyLock<(String, String)> = LazyLock::new(|| {
    let id = fs::read_to_string("/etc/machine-id").unwrap_or_default();
    // machine-id(5) asks that the id itself is not sent anywhere.
    let keyed = format!("drigs {}", id.trim());
    let hash = ring::digest::digest(&ring::digest::SHA256, keyed.as_bytes());
    (HEXLOWER.encode(&hash.as_ref()[..8]), proc::boot_id().unwrap_or_default())
});

/// # Errors
/// The directory cannot be entered.
pub fn read(path: &str) -> io::Result<DirectoryId> {
    // The final `.` requires the permission to enter, and triggers an automounter.
    let inside = Path::new(path).join(".");
    let (status, magic) = (fs::metadata(&inside)?, statfs(&inside)?.f_type as u32);
    let storage = match magic {
        _ if DISKS.contains(&magic) => Storage::Disk,
        _ if MEMORY.contains(&magic) => Storage::Memory,
        _ => Storage::Network,
    };
    let source = (storage == Storage::Network).then(|| source(&proc::mounts(), status.dev()));
    let (machine, boot) = MACHINE.clone();
    Ok(DirectoryId {
        path: path.to_owned(),
        host: rustix::system::uname().nodename().to_string_lossy().into_owned(),
        machine,
        boot,
        kernel: kernel_start().unwrap_or(0),
        storage,
        device: status.dev(),
        inode: status.ino(),
        handle: handle(&inside).filter(|_| magic != FUSE).unwrap_or_default(),
        source: source.flatten().unwrap_or_default(),
        changed: change_time(&status),
        is_writable: is_writable(&inside),
        ..DirectoryId::default()
    })
}

fn change_time(status: &fs::Metadata) -> u64 {
    let time = status.ctime().saturating_mul(1_000_000_000).saturating_add(status.ctime_nsec());
    u64::try_from(time).unwrap_or(0)
}

/// All epoll descriptors share one inode, which the kernel creates as it boots.
fn kernel_start() -> io::Result<u64> {
    let file = fs::File::from(epoll::create(epoll::CreateFlags::CLOEXEC)?);
    // A time in whole milliseconds could be another machine's too.
    Ok(Some(change_time(&file.metadata()?)).filter(|it| it % 1_000_000 != 0).unwrap_or(0))
}

/// Whether the calling thread may write to `path`.
#[expect(unsafe_code)]
pub fn is_writable(path: &Path) -> bool {
    match accessat(CWD, path, rustix::fs::Access::WRITE_OK, AtFlags::EACCESS) {
        // Before Linux 5.8, the kernel checks only the real ids. A thread that took them could be signalled by that user.
        Err(Errno::NOSYS) => {
            let (user, group, mut test) = (geteuid(), getegid(), Command::new("/bin/sh"));
            let switch = move || {
                set_thread_res_gid(group, group, group)?;
                Ok(set_thread_res_uid(user, user, user)?)
            };
            // SAFETY: the closure makes only two system calls.
            unsafe { test.pre_exec(switch) };
            test.args(["-c", r#"test -w "$0""#]).arg(path).env_clear();
            test.status().is_ok_and(|it| it.success())
        }
        result => result.is_ok(),
    }
}

#[expect(unsafe_code)]
fn handle(path: &Path) -> Option<String> {
    /// `struct file_handle`, with room for any handle.
    #[repr(C)]
    struct Handle {
        length: u32,
        kind: i32,
        bytes: [u8; MAX_HANDLE_BYTES],
    }
    let path = CString::new(path.as_os_str().as_bytes()).ok()?;
    let mut found =
        Handle { length: MAX_HANDLE_BYTES as u32, kind: 0, bytes: [0; MAX_HANDLE_BYTES] };
    let mut mount: libc::c_int = 0;
    // SAFETY: the path ends in NUL, and the kernel writes at most `length` bytes of the handle.
    let result = unsafe {
        let (call, flags) = (libc::SYS_name_to_handle_at, libc::AT_SYMLINK_FOLLOW);
        libc::syscall(call, libc::AT_FDCWD, path.as_ptr(), &raw mut found, &raw mut mount, flags)
    };
    let bytes = found.bytes.get(..found.length as usize).filter(|_| result == 0)?;
    (bytes.len() >= MIN_HANDLE_BYTES).then(|| HEXLOWER.encode(bytes))
}

/// Returns the source of the mount of `device`, if it names another machine.
fn source(mounts: &[MountInfo], device: u64) -> Option<String> {
    let device = format!("{}:{}", major(device), minor(device));
    let source = mounts.iter().find(|it| it.majmin == device)?.mount_source.as_deref()?;
    let host = source.strip_prefix("//").or(source.contains(':').then_some(source))?;
    let is_local = ["localhost", "127.", "[::1]"].iter().any(|it| host.starts_with(it));
    (!is_local).then(|| source.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use drigs_core::model::DirectoryMatch;

    #[test]
    fn a_directory_stays_itself_while_its_files_change() {
        let [dir, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let read = |path: &Path| read(path.to_str().unwrap()).unwrap();
        let before = read(dir.path());
        fs::write(dir.path().join("new"), "").unwrap();
        std::os::unix::fs::symlink(dir.path(), copy.path().join("link")).unwrap();
        assert_eq!(before.compare(&read(&copy.path().join("link"))), DirectoryMatch::Same);
        assert_eq!(before.compare(&read(copy.path())), DirectoryMatch::Copy);
    }

    #[test]
    fn only_a_source_on_another_machine_counts() {
        let mounts = "1 0 0:50 / /a\\040b rw shared:1 - nfs4 nas:/home rw\n2 0 0:51 / /c rw - fuse ceph-fuse rw\n\
                      3 0 0:52 / /d rw - nfs localhost:/home rw\n4 0 0:53 / /e rw - cifs //nas/home rw";
        let mounts = &proc::parse_mounts(mounts);
        let found = [50, 51, 52, 53, 54].map(|it| source(mounts, rustix::fs::makedev(0, it)));
        assert_eq!(found.map(Option::unwrap_or_default), ["nas:/home", "", "", "//nas/home", ""]);
    }
}
