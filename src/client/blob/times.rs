//! The modification times of an upload's files. They are stored as a tree with one file:
//!
//! ```text
//! times = (unix_nanoseconds:u64le path 0:u8)*
//! ```

use std::{
    collections::BTreeMap,
    ffi::{CStr, OsStr},
    os::unix::ffi::OsStrExt as _,
    path::PathBuf,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures::TryStreamExt as _;

use super::entry::{Entry, Kind};
use super::error::{Error, Result};
use super::tree::{Store, Tree};
use super::upload::{Progress, upload};
use drigs_core::model::{Bytes, Collect as _, TreeRef};

/// The largest distance that [`FileTimes::limit_to`] keeps between two times. Some tools compare only whole seconds.
const MAX_GAP: Duration = Duration::from_secs(2);

/// The time of each regular file, by its path in the upload.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FileTimes(pub BTreeMap<PathBuf, SystemTime>);

impl FileTimes {
    /// Maximum size of the stored form.
    pub const MAX_SIZE: Bytes = Bytes::from_mib(512);

    /// # Errors
    /// The store refuses a chunk.
    pub async fn upload(&self, store: &Store) -> Result<TreeRef> {
        let bytes = self.encode();
        let kind = Kind::File { size: bytes.len() as u64, executable: false };
        let entry = Entry::new("times", kind);
        let progress = Progress::default();
        let (summary, ()) =
            upload(store, &progress, move |it| it.add(&entry, &mut &bytes[..])).await?;
        Ok(summary.tree())
    }

    /// # Errors
    /// The tree cannot be read, or holds something else.
    pub async fn read(store: &Store, tree: TreeRef) -> Result<FileTimes> {
        let opened = Tree::open(store, tree.root).await?;
        let pieces: Vec<_> = opened.read(0..tree.size.0).try_collect().await?;
        FileTimes::decode(&pieces.concat()).ok_or_else(|| {
            Error::Refused(
                "the job's `files_times` is not the `times` of an upload; submit it again".into(),
            )
        })
    }

    /// Moves the times after `latest` back, together with as few earlier ones as keep the order of all.
    ///
    /// A file from a machine whose clock is ahead would otherwise look newer than what the job makes of it.
    pub fn limit_to(&mut self, latest: SystemTime) {
        let (mut moved, mut later) = (BTreeMap::new(), None::<(SystemTime, SystemTime)>);
        for time in self.0.values().copied().into_set().into_iter().rev() {
            let limit = later.map_or(latest, |(old, new)| {
                new - old.duration_since(time).unwrap_or_default().min(MAX_GAP)
            });
            if time <= limit {
                break;
            }
            moved.insert(time, limit);
            later = Some((time, limit));
        }
        self.0.values_mut().for_each(|it| *it = moved.get(it).copied().unwrap_or(*it));
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (path, time) in &self.0 {
            let nanos = time.duration_since(UNIX_EPOCH).unwrap_or_default().as_nanos();
            bytes.extend(u64::try_from(nanos).unwrap_or(u64::MAX).to_le_bytes());
            bytes.extend(path.as_os_str().as_bytes());
            bytes.push(0);
        }
        bytes
    }

    fn decode(mut bytes: &[u8]) -> Option<FileTimes> {
        let mut times = FileTimes::default();
        while !bytes.is_empty() {
            let (nanos, rest) = bytes.split_first_chunk()?;
            let path = CStr::from_bytes_until_nul(rest).ok()?.to_bytes();
            let time = UNIX_EPOCH + Duration::from_nanos(u64::from_le_bytes(*nanos));
            times.0.insert(OsStr::from_bytes(path).into(), time);
            bytes = &rest[path.len() + 1..];
        }
        Some(times)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn at(millis: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(1000) + Duration::from_millis(millis)
    }

    #[test]
    fn the_stored_form_is_stable() {
        let bytes = b"\x01\x02\0\0\0\0\0\0a/b\0";
        let times = FileTimes([("a/b".into(), UNIX_EPOCH + Duration::from_nanos(513))].into());
        assert_eq!((FileTimes::decode(bytes), &times.encode()[..]), (Some(times), &bytes[..]));
        (1..bytes.len()).for_each(|end| assert_eq!(FileTimes::decode(&bytes[..end]), None));
    }

    proptest! {
        /// snakemake/snakemake#3097, adda-team/adda#115: times in the future made tools repeat or skip work.
        #[test]
        fn a_limit_keeps_the_order(millis in prop::collection::vec(0..20_000u64, 0..8), latest in 0..25_000u64) {
            let old = FileTimes(millis.iter().enumerate().map(|(n, it)| (n.to_string().into(), at(*it))).collect());
            let mut new = old.clone();
            new.limit_to(at(latest));
            prop_assert!(new.0.values().all(|it| *it <= at(latest)));
            prop_assert_eq!(new == old, millis.iter().all(|it| *it <= latest));
            for a in old.0.keys() {
                for b in old.0.keys() {
                    prop_assert_eq!(new.0[a].cmp(&new.0[b]), old.0[a].cmp(&old.0[b]));
                }
            }
        }
    }
}
