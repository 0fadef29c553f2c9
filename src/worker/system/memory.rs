//! Reads how much memory is in use. Caches that the kernel can drop never count.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use super::process::Process;
use drigs_client::proc;
use drigs_core::model::Bytes;

/// A process with less memory than this adds little by sharing it with others.
const LARGE_PROCESS: u64 = 32 << 20;
const CGROUP_ROOTS: [&str; 2] = ["/sys/fs/cgroup/memory", "/sys/fs/cgroup"];

/// Returns the `oom_score_adj` with which a job starts. It is far above that of a person's process, and highest without a request.
pub fn first_score(request: Bytes) -> i16 {
    if request.0 == 0 { 1000 } else { 900 }
}

/// Returns the machine's memory. `procfs` would reject the `meminfo` of a sandbox that leaves out any field.
pub fn total() -> Option<u64> {
    value(&read("/proc/meminfo"), "MemTotal:")
}

/// Returns how much of `total`, the [machine's memory](super::machine::memory), programs can still get without swapping.
pub fn available(total: u64) -> Option<u64> {
    let [machine, zfs] = ["/proc/meminfo", "/proc/spl/kstat/zfs/arcstats"].map(read);
    let is_limited = total < value(&machine, "MemTotal:")?;
    let used = CGROUP_ROOTS.iter().filter(|_| is_limited).find_map(|it| of_cgroup(Path::new(it)));
    Some(reclaimable(&machine, &zfs)?.min(total.saturating_sub(used.unwrap_or(0))))
}

/// Returns the use of a cgroup and its descendants, if it has the memory controller.
pub fn of_cgroup(dir: &Path) -> Option<u64> {
    let stat = read(dir.join("memory.stat"));
    sum(&stat, ["anon ", "shmem "]).or_else(|| sum(&stat, ["total_rss ", "total_shmem "]))
}

/// Like [`of_cgroup`], but includes the kernel's own memory for it, which its limit counts.
pub fn charged(dir: &Path) -> Option<u64> {
    let usage = ["memory.current", "memory.usage_in_bytes"]
        .iter()
        .find_map(|it| value(&read(dir.join(it)), ""))?;
    let stat = read(dir.join("memory.stat"));
    let caches = sum(&stat, ["total_active_file ", "total_inactive_file "])
        .or_else(|| sum(&stat, ["active_file ", "inactive_file "]))?;
    // The statistics can lag behind the usage.
    Some(usage.saturating_sub(caches).max(of_cgroup(dir)?))
}

pub fn free_swap() -> u64 {
    value(&read("/proc/meminfo"), "SwapFree:").unwrap_or(0)
}

/// Returns how many of a cgroup's processes the OOM killer has killed.
pub fn kills(dir: &Path) -> Option<u64> {
    let files = ["memory.events", "memory.oom_control"];
    files.iter().find_map(|it| value(&read(dir.join(it)), "oom_kill "))
}

pub fn cgroup_of(process: Process) -> Option<PathBuf> {
    let text = read(process.proc_dir().join("cgroup"));
    [":memory:/", "0::/"].iter().zip(CGROUP_ROOTS).find_map(|(marker, root)| {
        Some(Path::new(root).join(text.lines().find_map(|it| it.split_once(marker))?.1))
    })
}

/// Returns the use of several processes. Pages that the large ones share count once, which is slow to find out.
pub fn of_processes(processes: &[Process]) -> u64 {
    let sizes = processes.iter().filter_map(|it| Some((it, of_process(it.pid)?.1)));
    let (large, small): (Vec<_>, Vec<_>) = sizes.partition(|(_, it)| *it > LARGE_PROCESS);
    let share = |(process, size): &(&Process, u64)| {
        let totals = (large.len() > 1).then(|| proc::memory_totals(process.pid)).flatten();
        totals.and_then(|it| Some(it.get("Pss_Anon")? + it.get("Pss_Shmem")?)).unwrap_or(*size)
    };
    large.iter().map(share).chain(small.iter().map(|(_, it)| *it)).sum()
}

/// Returns the uid whose processes use the most, leaving out `ignored`.
pub fn largest_user(ignored: &[Process]) -> Option<u32> {
    let mut totals = BTreeMap::<u32, u64>::new();
    let others = proc::pids().filter(|pid| ignored.iter().all(|it| it.pid != *pid));
    others.filter_map(of_process).for_each(|(uid, size)| *totals.entry(uid).or_default() += size);
    Some(totals.into_iter().max_by_key(|(_, it)| *it)?.0)
}

/// Returns a process's uid and use.
fn of_process(pid: i32) -> Option<(u32, u64)> {
    let status = proc::status(pid)?;
    Some((status.ruid, (status.rssanon? + status.rssshmem?) * 1024))
}

/// The kernel's estimate leaves out the cache of ZFS, which shrinks on demand too.
fn reclaimable(machine: &str, zfs: &str) -> Option<u64> {
    let [size, least] = ["size ", "c_min "].map(|it| value(zfs, it).unwrap_or(0));
    Some(value(machine, "MemAvailable:")? + size.saturating_sub(least))
}

fn read(path: impl AsRef<Path>) -> String {
    proc::read_text(path.as_ref()).unwrap_or_default()
}

fn sum(text: &str, keys: [&str; 2]) -> Option<u64> {
    keys.iter().map(|key| value(text, key)).sum()
}

/// Returns the last number in the line that starts with `key`. Converts kB to bytes.
fn value(text: &str, key: &str) -> Option<u64> {
    let line = text.lines().find_map(|it| it.strip_prefix(key))?;
    let (line, unit) = line.strip_suffix(" kB").map_or((line, 1), |it| (it, 1024));
    line.split_whitespace().next_back()?.parse::<u64>().ok()?.checked_mul(unit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caches_do_not_count_as_use() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(of_cgroup(dir.path()), None);
        for stat in [
            "anon_thp 4\nanon 100\nfile 9000\nshmem 20\nactive_file 8000\n",
            "rss 1\nshmem 2\ntotal_cache 9000\ntotal_rss_huge 4\ntotal_rss 100\ntotal_shmem 20\n",
        ] {
            std::fs::write(dir.path().join("memory.stat"), stat).unwrap();
            assert_eq!(of_cgroup(dir.path()), Some(120));
        }
        let machine = "MemFree:  1 kB\nMemAvailable:   2 kB\n";
        assert_eq!(reclaimable(machine, ""), Some(2048));
        assert_eq!(reclaimable(machine, "c_min  4  1000\nsize   4  9000\n"), Some(10_048));
    }
}
