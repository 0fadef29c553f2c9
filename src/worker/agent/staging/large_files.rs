//! Shares the large files of an upload between attempts, on a file system with reflinks (copy-on-write copies).
//!
//! The first attempt that downloads such a file leaves a reflink to it in the [cache](super::cache). Later attempts get a reflink to
//! that, also if they belong to another upload with the same file.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read, Seek as _, Write as _},
    path::PathBuf,
    sync::Arc,
};

use rustix::io::Errno;
use tempfile::TempPath;

use super::{cache::Cache, user::io_error};
use drigs_client::blob::{self, Entry, Extractor, Sink, StoredFile, Tree, copy_contents};
use drigs_client::spawn_blocking;

/// A smaller file is faster to write than to share.
const MIN_SIZE: u64 = 1 << 20;
/// Maximum number of shared files of one upload. Each needs an open descriptor during the download.
const MAX_FILES: usize = 128;

/// The cache's files for one download. They are opened in advance, because the download runs with the rights of the job's user, and
/// so that eviction does not affect it.
#[derive(Default)]
struct LargeFiles {
    /// The files by their offset in the tree's contents.
    slots: BTreeMap<u64, Slot>,
    /// The temporary and the final path of each file that is not cached yet.
    drafts: Vec<(TempPath, PathBuf)>,
}

struct Slot {
    file: File,
    size: u64,
    is_cached: bool,
}

struct Sharing {
    slots: BTreeMap<u64, Slot>,
    extractor: Extractor,
    offset: u64,
}

/// Extracts `tree`. `cache` is the cache and the name of the job's owner. `open` runs on the thread that writes the files.
pub async fn extract(
    tree: &Tree,
    cache: Option<(&Arc<Cache>, &str)>,
    open: impl FnOnce() -> blob::Result<Extractor> + Send + 'static,
) -> blob::Result<()> {
    let files = match cache {
        Some((cache, owner)) => LargeFiles::open(cache, owner, tree).await?,
        None => LargeFiles::default(),
    };
    // The drafts can be renamed or removed only with the worker's rights, so the thread does not own them.
    let LargeFiles { slots, drafts } = files;
    let range = |(offset, slot): (&u64, &Slot)| slot.is_cached.then(|| *offset..offset + slot.size);
    let cached = slots.iter().filter_map(range).collect();
    let write = move |download: blob::Download| {
        let mut sharing = Sharing { slots, extractor: open()?, offset: 0 };
        download.copy_to(&mut sharing)?;
        sharing.extractor.finish()
    };
    let result = tree.download_except(cached, write).await;
    if let Some(cache) = cache.filter(|_| !drafts.is_empty()).map(|(cache, _)| cache.clone()) {
        // A file that is shorter than its entry counts as missing, so an incomplete draft is harmless.
        let _ = spawn_blocking(move || cache.keep(drafts)).await;
    }
    result
}

impl LargeFiles {
    /// Looks up the large files of `tree` in the cache of `owner`. Finds none on a file system without reflinks.
    async fn open(cache: &Arc<Cache>, owner: &str, tree: &Tree) -> blob::Result<LargeFiles> {
        let (probed, is_large) = (cache.clone(), tree.summary().size >= MIN_SIZE);
        if !is_large || !spawn_blocking(move || probed.has_reflinks()).await.unwrap_or(false) {
            return Ok(LargeFiles::default());
        }
        let files = tree.largest_files(MIN_SIZE, MAX_FILES).await?;
        let (cache, owner) = (cache.clone(), owner.to_owned());
        let open = move || {
            let mut opened = LargeFiles::default();
            // A file that does not fit into the cache is downloaded like a small one.
            files.iter().for_each(|file| _ = opened.add(&cache, &owner, file));
            opened
        };
        spawn_blocking(open).await.map_err(|_| blob::Error::Cancelled)
    }

    fn add(&mut self, cache: &Cache, owner: &str, stored: &StoredFile) -> io::Result<()> {
        let StoredFile { range, id } = stored;
        let (path, size) = (cache.file_path(owner, *id)?, range.end - range.start);
        let slot = match Cache::open_entry(&path) {
            Ok(file) if file.metadata()?.len() == size => Slot { file, size, is_cached: true },
            Ok(_) | Err(_) => {
                let (file, draft) = cache.draft(owner, size)?.into_parts();
                self.drafts.push((draft, path));
                Slot { file, size, is_cached: false }
            }
        };
        self.slots.insert(range.start, slot);
        Ok(())
    }
}

impl Sink for Sharing {
    /// `io::copy` uses `copy_file_range`. That makes a reflink, and copies the bytes if the file system declines, as ZFS does for new
    /// data.
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> blob::Result<()> {
        let (size, failed) = (entry.size(), |error| io_error("write", &entry.path)(error));
        let slot = self.slots.get_mut(&self.offset).filter(|_| size > 0);
        self.offset += size;
        let Some(slot) = slot else { return self.extractor.add(entry, contents) };
        let mut new = self.extractor.create_file(entry)?;
        if slot.is_cached {
            let copied = io::copy(&mut slot.file, &mut new).map_err(failed)?;
            return if copied == size { Ok(()) } else { Err(failed(Errno::IO.into())) };
        }
        copy_contents(entry, contents, &mut |data| new.write_all(data).map_err(failed))?;
        if new.rewind().and_then(|()| io::copy(&mut new, &mut slot.file)).is_err() {
            let _ = slot.file.set_len(0);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;
    use drigs_client::api::blob::{ChunkStore, MemoryStore};
    use drigs_client::blob::{Kind, Limits, Progress};

    const LARGE: usize = 2 * MIN_SIZE as usize;

    fn contents(seed: &str, size: usize) -> Vec<u8> {
        let mut bytes = vec![0; size];
        blake3::Hasher::new().update(seed.as_bytes()).finalize_xof().fill(&mut bytes);
        bytes
    }

    /// Uploads and extracts `files`, checks the result, and returns how many of them came from the cache.
    async fn run(root: &Path, cache: &Arc<Cache>, owner: &str, files: &[(&str, Vec<u8>)]) -> usize {
        let store: Arc<dyn ChunkStore> = Arc::new(MemoryStore::default());
        let entries = Vec::from_iter(files.iter().map(|(name, bytes)| {
            let kind = Kind::File { size: bytes.len() as u64, executable: false };
            (Entry { path: name.into(), kind }, bytes.clone())
        }));
        let fill = move |sink: &mut dyn Sink| {
            let mut add = |(entry, bytes): &(Entry, Vec<u8>)| {
                sink.add(entry, &mut &bytes[..]).and_then(|()| sink.end_chunk()).map(drop)
            };
            entries.iter().try_for_each(&mut add)
        };
        let (summary, ()) = blob::upload(&store, &Progress::default(), fill).await.unwrap();
        let tree = Tree::open(&store, summary.root).await.unwrap();
        let found = LargeFiles::open(cache, owner, &tree).await.unwrap();
        let dir = tempfile::tempdir_in(root).unwrap();
        let opened = blob::open_dir(dir.path()).unwrap();
        let open = move || Extractor::new(&opened, Limits::default());
        extract(&tree, Some((cache, owner)), open).await.unwrap();
        for (name, bytes) in files {
            assert!(fs::read(dir.path().join(name)).unwrap() == *bytes, "{name}");
            // The job overwrites its copy in place.
            File::options()
                .write(true)
                .open(dir.path().join(name))
                .unwrap()
                .write_all(b"job")
                .unwrap();
        }
        found.slots.values().filter(|slot| slot.is_cached).count()
    }

    /// The file system is declared to have reflinks but usually declines each one, as reported for ZFS (treeverse/dvc#10743,
    /// openzfs/zfs#15172 and #16837, folbricht/desync#353). A partial copy was taken for a whole one in openzfs/zfs#15728.
    #[tokio::test]
    async fn an_unchanged_large_file_comes_from_its_owners_cache() {
        let root = tempfile::tempdir().unwrap();
        let (root, cache) = (root.path(), Cache::new(root.path(), 64 << 20));
        cache.has_reflinks.set(true).unwrap();
        let mut files = vec![
            ("a", contents("a", LARGE + 1)),
            ("b-empty", Vec::new()),
            ("c", contents("c", LARGE)),
            ("d-script", contents("d", 100)),
            ("e", contents("e", LARGE - 1)),
        ];
        assert_eq!(run(root, &cache, "ann", &files).await, 0);
        assert_eq!(run(root, &cache, "ann", &files).await, 3);
        assert_eq!(run(root, &cache, "bob", &files).await, 0);
        files[3].1 = contents("edited", 333);
        files[2].1[LARGE / 2] ^= 1;
        assert_eq!(run(root, &cache, "ann", &files).await, 2);

        for owner in fs::read_dir(root.join("cache")).unwrap() {
            for file in fs::read_dir(owner.unwrap().path()).unwrap() {
                File::options()
                    .write(true)
                    .open(file.unwrap().path())
                    .unwrap()
                    .set_len(4096)
                    .unwrap();
            }
        }
        assert_eq!(run(root, &cache, "ann", &files).await, 0);
        assert_eq!(run(root, &cache, "ann", &files).await, 3);
    }

    #[tokio::test]
    async fn an_upload_that_exceeds_the_cache_leaves_it_within_its_limit() {
        let root = tempfile::tempdir().unwrap();
        let cache = Cache::new(root.path(), 5 * MIN_SIZE);
        cache.has_reflinks.set(true).unwrap();
        let files = ["a", "b", "c", "d", "e"].map(|name| (name, contents(name, LARGE)));
        run(root.path(), &cache, "ann", &files).await;
        assert!(run(root.path(), &cache, "ann", &files).await <= 2);
    }

    #[tokio::test]
    async fn a_file_is_not_kept_without_reflinks_or_space() {
        for (has_reflinks, limit) in [(false, 64 << 20), (true, MIN_SIZE)] {
            let root = tempfile::tempdir().unwrap();
            let cache = Cache::new(root.path(), limit);
            cache.has_reflinks.set(has_reflinks).unwrap();
            for _ in 0..2 {
                assert_eq!(
                    run(root.path(), &cache, "ann", &[("a", contents("a", LARGE))]).await,
                    0
                );
            }
        }
    }
}
