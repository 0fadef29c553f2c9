//! The space and inodes that a file system has left for jobs.

use std::{io, ops::AddAssign, os::fd::AsFd, path::Path};

use rustix::{
    fs::{fstatvfs, statvfs},
    io::Errno,
};

use drigs_core::model::{Bytes, counted};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    pub bytes: u64,
    pub inodes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    Bytes,
    Inodes,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Space {
    pub used: Amount,
    /// What ordinary users can still take. Root may have more.
    pub free: Amount,
    /// With less free than this, the file system is *low*. Zero where it reports no size, as Btrfs does for inodes.
    pub minimum: Amount,
}

/// The bytes that root may write for a job before it checks the free space again.
///
/// Such writes must not take the blocks that ext4 keeps for root. Until those are free again, they get all that a controller
/// releases from its reserve.
#[derive(Debug, Default)]
pub struct Allowance(pub u64);

const MAX_ALLOWANCE: u64 = 256 << 10;
/// The minimum is 1/N of the file system, and at most [`MAX_MINIMUM`].
const MINIMUM_DIVISOR: u64 = 20;
const MAX_MINIMUM: Amount = Amount { bytes: 2 << 30, inodes: 100_000 };
const MAX_WARNING: Amount = Amount { bytes: 100 << 30, inodes: 1_000_000 };

impl Space {
    pub fn of(path: &Path) -> io::Result<Space> {
        let disk = statvfs(path)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.f_frsize);
        let size = Amount { bytes: bytes(disk.f_blocks), inodes: disk.f_files };
        Ok(Space {
            used: size.less(Amount { bytes: bytes(disk.f_bfree), inodes: disk.f_ffree }),
            free: Amount { bytes: bytes(disk.f_bavail), inodes: disk.f_favail },
            minimum: size.zip(MAX_MINIMUM, |size, max| max.min(size / MINIMUM_DIVISOR)),
        })
    }

    /// Returns the bytes that can be written at `path` before its file system is low, or 0 if that is unknown.
    pub fn spare_bytes(path: &Path) -> u64 {
        Space::of(path).map_or(0, |it| it.free.less(it.minimum).bytes)
    }

    pub fn is_low(self) -> bool {
        !self.minimum.less(self.free).is_zero()
    }

    /// Returns the free amount below which the file system is listed as filling up.
    pub(crate) fn warning(self) -> Amount {
        let tenth = self.used.zip(self.free, |used, free| used.saturating_add(free) / 10);
        tenth.zip(MAX_WARNING, u64::min).zip(self.minimum, u64::max)
    }

    /// Returns how much to evict. Eviction begins a quarter above the minimum, so that caches alone never make a disk low.
    pub fn shortfall(self) -> Amount {
        self.minimum.zip(self.free, |minimum, free| (minimum + minimum / 4).saturating_sub(free))
    }
}

impl Resource {
    pub fn of(self, amount: Amount) -> u64 {
        match self {
            Resource::Bytes => amount.bytes,
            Resource::Inodes => amount.inodes,
        }
    }

    /// Rounds bytes down to MiB.
    pub fn show(self, amount: u64) -> String {
        match self {
            Resource::Bytes if amount >= 1 << 20 => Bytes::from_mib(amount >> 20).to_string(),
            Resource::Bytes => Bytes(amount).to_string(),
            Resource::Inodes => counted(amount, "inode"),
        }
    }
}

impl Allowance {
    /// Fails with `ENOSPC` if an ordinary user could not write `bytes` to the file system of `file`.
    pub fn take(&mut self, file: impl AsFd, bytes: u64) -> io::Result<()> {
        if bytes > self.0 {
            // Some file systems report no size at all.
            let disk = fstatvfs(file).ok().filter(|it| it.f_blocks > 0);
            let free = disk.map_or(u64::MAX, |it| it.f_bavail.saturating_mul(it.f_frsize));
            self.0 = self.0.max(free.min(bytes + MAX_ALLOWANCE));
        }
        self.0 = self.0.checked_sub(bytes).ok_or(Errno::NOSPC)?;
        Ok(())
    }
}

impl Amount {
    /// `blocks` have 512 bytes each.
    pub fn of_file(blocks: u64) -> Amount {
        Amount { bytes: blocks * 512, inodes: 1 }
    }

    pub fn is_zero(self) -> bool {
        self == Amount::default()
    }

    pub fn less(self, other: Amount) -> Amount {
        self.zip(other, u64::saturating_sub)
    }

    fn zip(self, other: Amount, combine: fn(u64, u64) -> u64) -> Amount {
        Amount {
            bytes: combine(self.bytes, other.bytes),
            inodes: combine(self.inodes, other.inodes),
        }
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Amount) {
        *self = self.zip(other, u64::saturating_add);
    }
}
