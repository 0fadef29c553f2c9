//! Shares the large files of a layer between attempts, on a file system with reflinks (copy-on-write copies).
//!
//! The first attempt that downloads such a file leaves a reflink to it in the [`Cache`]. Later attempts get a reflink to that, also if
//! they belong to another upload with the same file. `io::copy` makes a reflink, and copies the bytes if the file system declines.

use std::{cmp::Reverse, fs::File, io, path::PathBuf, sync::Arc};

use tempfile::TempPath;

use crate::agent::staging::{cache::Cache, capture::copies::LARGE, user::io_error};
use crate::data::checkpoint_dir::listing::open;
use drigs_client::blob::{self, Content, Dir, Entry, Extractor, Layer, Sink as _};
use drigs_client::spawn_blocking;
use drigs_core::model::Sort as _;

/// Maximum number of shared files of one layer. Each needs an open descriptor during the download.
const MAX_FILES: usize = 128;

/// The cache's files for one download. They are opened in advance, because the download runs with the rights of the job's user, and so
/// that eviction does not affect it.
#[derive(Default)]
pub struct LargeFiles {
    pub cached: Vec<(Entry, File)>,
    new: Vec<(Entry, File)>,
}

impl LargeFiles {
    /// Takes the files that the owner's `cache` has out of `layer`. Also returns the temporary and the final path of each that it lacks.
    pub async fn take(
        cache: Option<(&Arc<Cache>, &str)>,
        layer: &mut Layer,
    ) -> blob::Result<(LargeFiles, Vec<(TempPath, PathBuf)>)> {
        let Some((cache, owner)) = cache.filter(|_| layer.size() >= LARGE) else {
            return Ok(Default::default());
        };
        let (probed, cache, owner) = (cache.clone(), cache.clone(), owner.to_owned());
        let (mut large, mut files) = (Vec::new(), Vec::new());
        if spawn_blocking(move || probed.has_reflinks()).await.unwrap_or(false) {
            large.extend(layer.items.iter().filter_map(|(path, it)| match &it.content {
                Content::File(extent) if extent.size() >= LARGE => Some((it.entry(path)?, extent)),
                _ => None,
            }));
        }
        large.order_by_key(|it| Reverse(it.1.size()));
        for (entry, extent) in large.into_iter().take(MAX_FILES) {
            files.push((entry, extent.id().await?));
        }
        let open = move || {
            let (mut all, mut drafts) = (LargeFiles::default(), Vec::new());
            for (entry, id) in files {
                let Ok(path) = cache.file_path(&owner, id) else { continue };
                match Cache::open_entry(&path)
                    .ok()
                    .filter(|it| it.metadata().is_ok_and(|it| it.len() == entry.size()))
                {
                    Some(file) => all.cached.push((entry, file)),
                    // A file that does not fit into the cache is downloaded like a small one.
                    None => {
                        if let Ok((file, draft)) =
                            cache.draft(&owner, entry.size()).map(|it| it.into_parts())
                        {
                            drafts.push((draft, path));
                            all.new.push((entry, file));
                        }
                    }
                }
            }
            (all, drafts)
        };
        let found = spawn_blocking(open).await.map_err(|_| blob::Error::Cancelled)?;
        found.0.cached.iter().for_each(|it| _ = layer.items.remove(&it.0.path));
        Ok(found)
    }

    /// Copies the new files from `dir` into the cache.
    pub fn fill(&self, dir: &Dir) {
        for (entry, draft) in &self.new {
            if open(dir, &entry.path).and_then(|mut it| io::copy(&mut it, &mut &*draft)).is_err() {
                let _ = draft.set_len(0);
            }
        }
    }
}

/// Adds `entry` with the contents of `file`, as a reflink if possible.
pub fn copy(entry: &Entry, mut file: &File, extractor: &mut Extractor) -> blob::Result<()> {
    // A plain copy would fill the holes.
    if entry.attributes.is_some_and(|it| it.holes > 0) {
        return extractor.add(entry, &mut file);
    }
    extractor.add_with(entry, |mut new| {
        let check = |size| (size == entry.size()).then_some(()).ok_or(rustix::io::Errno::IO.into());
        io::copy(&mut file, &mut new).and_then(check).map_err(io_error("write", &entry.path))
    })
}
