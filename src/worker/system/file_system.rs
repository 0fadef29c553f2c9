//! Tells kinds of file systems apart.

use rustix::fs::StatFs;

/// The `f_type` of NFS, SMB2, CIFS, FUSE, Lustre, Ceph, GPFS and BeeGFS (statfs(2), and the sources of the last four).
const NETWORK_TYPES: [u32; 8] = [
    0x6969,
    0xfe53_4d42,
    0xff53_4d42,
    0x6573_5546,
    0x0bd0_0bd0,
    0x00c3_6400,
    0x4750_4653,
    0x1983_0326,
];

/// Whether other machines may see the same files.
pub fn is_on_network(status: &StatFs) -> bool {
    NETWORK_TYPES.contains(&(status.f_type as u32))
}

/// Whether a file's time of change shows every write: on ext4, XFS and Btrfs. On tmpfs, it misses writes through `mmap`.
pub fn dates_all_writes(status: &StatFs) -> bool {
    [0xef53, 0x5846_5342, 0x9123_683e].contains(&(status.f_type as u32))
}
