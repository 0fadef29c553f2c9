//! Reads `/proc`. A `pid` is a number or `"self"`. A process that has exited or is hidden has no values, and neither has any on macOS.
//!
//! These functions allocate, so they must not run in `pre_exec`. They replace what is not UTF-8, which the parsers would reject: the
//! kernel cuts a process's name after 15 bytes, even within a character.

mod memory_files;
mod stat_file;

use std::{
    collections::HashMap,
    fmt::Display,
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use procfs_core::{
    FromRead, ProcessCGroups,
    process::{MMapPath, MemoryMaps},
};
pub use procfs_core::{
    ProcessCGroup,
    process::{Io, LimitValue, Limits, MountInfo, Stat, Status},
};

pub use self::memory_files::{read_memory_file, reading_cpu_time};
use self::stat_file::read_stat;

/// Returns the ids of all visible processes.
pub fn pids() -> impl Iterator<Item = i32> {
    numbered_entries(Path::new("/proc"))
}

pub fn threads(pid: impl Display) -> impl Iterator<Item = i32> {
    numbered_entries(&path(&pid, "task"))
}

pub fn stat(pid: impl Display) -> Option<Stat> {
    read_stat(&path(&pid, "stat"))
}

pub fn thread_stat(pid: impl Display, thread: i32) -> Option<Stat> {
    read_stat(&path(&pid, &format!("task/{thread}/stat")))
}

/// Sizes are in KiB. Prefer [`stat`] where it has the field: it is faster, and a sandbox such as gVisor has an incomplete status.
pub fn status(pid: impl Display) -> Option<Status> {
    parse(&pid, "status").ok()
}

/// Whether a signal mask of a [`Status`] has the signal with this number.
pub fn has_signal(mask: u64, number: i32) -> bool {
    (mask >> (number - 1)) & 1 == 1
}

pub fn io(pid: impl Display) -> Option<Io> {
    parse(&pid, "io").ok()
}

/// # Errors
/// The file cannot be read.
pub fn limits(pid: impl Display) -> io::Result<Limits> {
    parse(&pid, "limits")
}

pub fn cgroups(pid: impl Display) -> Vec<ProcessCGroup> {
    parse(&pid, "cgroup").map(|ProcessCGroups(all)| all).unwrap_or_default()
}

/// Returns the sizes in `smaps_rollup` in bytes, by names such as `Pss`. The kernel is slow to compute them.
pub fn memory_totals(pid: impl Display) -> Option<HashMap<String, u64>> {
    let text = read_memory_file(pid, "smaps_rollup").ok()?;
    Some(MemoryMaps::from_read(&text[..]).ok()?.0.pop()?.extension.map)
}

/// Returns the entries of `cmdline` or `environ`; see [`read_memory_file`].
pub fn strings(pid: impl Display, file: &str) -> Option<Vec<String>> {
    let bytes = read_memory_file(pid, file).ok()?;
    Some(String::from_utf8_lossy(&bytes).split_terminator('\0').map(String::from).collect())
}

/// Returns the file of each mapping of this process. The parser panics on a name such as `/SYSV`, so it must not get a job's mappings.
pub fn mapped_files() -> impl Iterator<Item = PathBuf> {
    let maps = parse::<MemoryMaps>(&"self", "maps").into_iter().flatten();
    maps.filter_map(|it| if let MMapPath::Path(path) = it.pathname { Some(path) } else { None })
}

/// Returns the mounts of this process.
pub fn mounts() -> Vec<MountInfo> {
    parse_mounts(&read_text(&path(&"self", "mountinfo")).unwrap_or_default())
}

/// Parses `proc_pid_mountinfo(5)`, and undoes its escapes in the mount points and roots.
pub fn parse_mounts(text: &str) -> Vec<MountInfo> {
    let unescape = |path: &str| {
        path.replace(r"\040", " ")
            .replace(r"\011", "\t")
            .replace(r"\012", "\n")
            .replace(r"\134", r"\")
    };
    let mounts = text.lines().filter_map(|it| MountInfo::from_line(it).ok());
    Vec::from_iter(mounts.map(|it| MountInfo {
        mount_point: unescape(&it.mount_point.to_string_lossy()).into(),
        root: unescape(&it.root),
        ..it
    }))
}

/// Returns the kernel's boot id. Pids and boot times are comparable only under the same boot id.
///
/// # Errors
/// The system has none.
pub fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

/// Returns the start of `ip_local_port_range`; see `ip(7)`.
pub fn first_ephemeral_port() -> Option<u16> {
    let range = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
    range.split_whitespace().next()?.parse().ok()
}

/// Returns the lowest TCP port on which every user may listen.
pub fn first_unprivileged_port() -> u16 {
    let text = fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start");
    text.ok().and_then(|it| it.trim().parse().ok()).unwrap_or(1024)
}

/// Reads a small text file of `/proc` or `/sys`. Such files report no size, so `fs::read_to_string` would need up to ten reads.
///
/// # Errors
/// The file cannot be read.
pub fn read_text(path: &Path) -> io::Result<String> {
    let mut text = Vec::with_capacity(8 << 10);
    // `take` avoids the system calls with which a `File` determines its size.
    File::open(path)?.take(u64::MAX).read_to_end(&mut text)?;
    Ok(String::from_utf8_lossy(&text).into_owned())
}

fn path(pid: &dyn Display, file: &str) -> PathBuf {
    format!("/proc/{pid}/{file}").into()
}

fn parse<T: FromRead>(pid: &dyn Display, file: &str) -> io::Result<T> {
    T::from_read(read_text(&path(pid, file))?.as_bytes()).map_err(io::Error::other)
}

fn numbered_entries(dir: &Path) -> impl Iterator<Item = i32> + use<> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::{
        io::{BufRead as _, BufReader},
        process::{Command, Stdio},
    };

    use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

    use super::*;

    #[test]
    fn a_process_is_read_whatever_its_name_and_also_as_a_zombie() {
        let script = r"trap : USR1; printf 'a) \n:(\303' >/proc/$$/comm; echo; read line";
        let mut shell = Command::new("sh");
        shell.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = shell.spawn().unwrap();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        let (pid, parent) = (child.id().cast_signed(), std::process::id().cast_signed());
        let check = || {
            let (stat, status) = (stat(pid).unwrap(), status(pid).unwrap());
            assert_eq!((&*stat.comm, stat.ppid, status.ppid), ("a) \n:(\u{fffd}", parent, parent));
            assert!(has_signal(status.sigcgt, libc::SIGUSR1));
            assert!(!has_signal(status.sigcgt, libc::SIGUSR2));
            stat.state
        };
        assert_ne!(check(), 'Z');
        assert!(pids().any(|it| it == pid) && threads(pid).eq([pid]));
        assert_eq!(thread_stat(pid, pid).unwrap().ppid, parent);
        assert_eq!(strings(pid, "cmdline").unwrap(), ["sh", "-c", script]);
        assert!(memory_totals(pid).unwrap()["Pss"] >= 1024 && limits(pid).is_ok());
        drop(child.stdin.take());
        let exited = WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        waitid(WaitId::Pid(Pid::from_child(&child)), exited).unwrap();
        assert_eq!(check(), 'Z');
        child.wait().unwrap();
    }

    #[test]
    fn this_process_has_its_program_and_its_mounts() {
        assert!(mapped_files().any(|it| it == std::env::current_exe().unwrap()));
        assert!(mounts().iter().any(|it| it.mount_point == Path::new("/proc")));
    }

    #[test]
    fn a_mount_point_is_unescaped_and_an_unknown_line_hides_no_other() {
        let mounts = parse_mounts("?\n1 0 0:50 / /a\\040b\\134040 rw shared:1 - tmpfs  rw");
        assert!(mounts.iter().map(|it| &it.mount_point).eq([Path::new(r"/a b\040")]));
    }
}
