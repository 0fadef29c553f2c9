//! Lets a resumed job copy its large files from the earlier attempt's directory on this worker, instead of downloading them.

use std::{cmp::Reverse, collections::VecDeque, fs::File, sync::Arc, time::SystemTime};

use parking_lot::Mutex;

use super::large_files::MAX_FILES;
use crate::agent::staging::{capture::copies::LARGE, user};
use crate::data::attempt_dir::DataDir;
use crate::data::checkpoint_dir::listing::{Version, open};
use drigs_client::blob::{Dir, Entry, Layer, unix_nanos};
use drigs_core::model::{AttemptId, BlobHash, Sort as _};

const MAX_UPLOADS: usize = 1024;

/// The latest layers of output files that this agent has stored, each with its attempt and the time before which it was not read.
#[derive(Default)]
pub struct StoredOutputs(Mutex<VecDeque<(BlobHash, AttemptId, SystemTime)>>);

/// The directory from which a layer was made.
pub struct LocalOutput(Dir, SystemTime);

impl StoredOutputs {
    pub fn add(&self, root: BlobHash, attempt: AttemptId, began: SystemTime) {
        let mut all = self.0.lock();
        all.truncate(MAX_UPLOADS - 1);
        all.push_front((root, attempt, began));
    }

    /// Blocks.
    pub fn find(&self, data: &DataDir, root: BlobHash) -> Option<Arc<LocalOutput>> {
        let (_, attempt, began) = *self.0.lock().iter().find(|it| it.0 == root)?;
        let dir = data.find(attempt).filter(|it| it.exit().is_some())?;
        Some(Arc::new(LocalOutput(user::open_dir(&dir.files()).ok()?, began)))
    }
}

impl LocalOutput {
    /// Takes the largest files that have not changed since out of `layer`, and opens them. Blocks.
    pub fn take(&self, layer: &mut Layer) -> Vec<(Entry, File)> {
        let all = layer.items.iter().filter_map(|(path, it)| it.entry(path));
        let mut large = Vec::from_iter(all.filter(|it| it.size() >= LARGE));
        large.order_by_key(|it| Reverse(it.size()));
        let find = |entry: Entry| {
            // A copy would fill the holes.
            let stored = entry.attributes.filter(|it| it.holes == 0 && it.inode == 0)?;
            let file = open(&self.0, &entry.path).ok()?;
            let now = Version::of(&rustix::fs::fstat(&file).ok()?);
            let is_same = (now.size, now.modified) == (entry.size(), stored.modified);
            (is_same && now.changed < unix_nanos(self.1)).then_some((entry, file))
        };
        let found = Vec::from_iter(large.into_iter().filter_map(find).take(MAX_FILES));
        found.iter().for_each(|it| _ = layer.items.remove(&it.0.path));
        found
    }
}
