//! Reads the selected files into the blob store, and keeps their [`StatCache`] in the user's cache directory.

use std::{
    fs,
    io::{self, Write as _},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _},
    },
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use super::links;
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{
    self, Entry, FileTimes, Kind, Limits, Progress, Sink, Stamp, Stamped, StatCache, Summary,
    WalkOptions, Walked, Walker, writers,
};
use drigs_client::spec::files::{Selected, Selection};
use drigs_core::model::{BlobHash, Bytes, Collect as _, Sort as _, TreeRef};

/// An upload below both of these limits is not cached, because reading it takes no noticeable time.
const MIN_CACHED_SIZE: Bytes = Bytes::from_mib(16);
const MIN_CACHED_FILES: usize = 2000;
/// How long an unused cache file is kept.
const MAX_CACHE_AGE: Duration = Duration::from_secs(30 * 24 * 3600);

/// Uploads `selection`, which was made in `directory`, and also returns the tree with its times. A cache that cannot be read or written only costs time.
pub async fn upload(
    selection: Arc<Selection>,
    directory: &Path,
    limit: Bytes,
    store: &Arc<dyn ChunkStore>,
    progress: &Progress,
) -> blob::Result<(Summary, Walked, TreeRef)> {
    let is_large = selection.size() >= MIN_CACHED_SIZE || selection.files.len() >= MIN_CACHED_FILES;
    let path = cache_path(&selection, directory).filter(|_| is_large);
    let (listed, source) = (selection.clone(), path.clone());
    let (files, times, old) = blob::on_thread(move || {
        let mut files: Vec<Stamped> =
            listed.files.iter().map(|(name, it)| stamped(name, it)).collect();
        let times = files.iter().filter(|it| matches!(it.entry.kind, Kind::File { .. }));
        let times =
            times.filter_map(|it| Some((it.entry.path.clone(), it.stamp?.modified))).into_map();
        if source.is_some() {
            let known = files.iter().zip(listed.files.values());
            let known =
                known.filter_map(|(it, file)| Some((it.stamp?.inode, file.path.file_name()?)));
            let written = writers::find(known, None);
            for file in &mut files {
                file.stamp.take_if(|it| written.contains_key(&it.inode));
            }
        }
        let directories = listed.empty_directories.iter().map(|it| Entry::new(it, Kind::Directory));
        files.extend(directories.map(|entry| Stamped { entry, stamp: Some(Stamp::EMPTY) }));
        files.order_by_key(|it| it.entry.path.clone());
        Ok((files, FileTimes(times), source.and_then(|it| StatCache::decode(&fs::read(it).ok()?))))
    })
    .await?;
    let usable = old.unwrap_or_default().usable(&files, store).await?;
    progress.skip(usable.size());
    let fill = move |sink: &mut dyn Sink| {
        let mut walked = Walked::default();
        let cache = usable.add_files(&files, sink, &mut |index, sink| {
            let entry = &files[index].entry;
            read(entry, selection.files.get(&entry.path), limit, sink).map(|it| walked.merge(it))
        })?;
        walked.check()?;
        if let Some(path) = path {
            let _ = save(&cache, &path);
        }
        Ok(walked)
    };
    let ((summary, walked), times) =
        futures::try_join!(blob::upload(store, progress, fill), times.upload(store))?;
    Ok((summary, walked, times))
}

fn stamped(name: &Path, file: &Selected) -> Stamped {
    let mut entry = links::to_entry(name, file);
    if file.link.is_some() {
        return Stamped { entry, stamp: Some(Stamp::EMPTY) };
    }
    // Unlike `stat`, opening a file makes an NFS client fetch its current attributes.
    let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOCTTY;
    let opened = fs::File::options().read(true).custom_flags(flags).open(&file.path);
    let Ok(metadata) = opened.and_then(|it| it.metadata()) else {
        return Stamped { entry, stamp: None };
    };
    entry.kind = Kind::File { size: metadata.len(), executable: metadata.mode() & 0o100 != 0 };
    Stamped { entry, stamp: Stamp::of(&metadata) }
}

/// `file` is `None` for a directory.
fn read(
    entry: &Entry,
    file: Option<&Selected>,
    limit: Bytes,
    sink: &mut dyn Sink,
) -> blob::Result<Walked> {
    let options = WalkOptions { limits: Limits::with_size(limit.0), require_unchanged: false };
    let mut walker = Walker::new(options, sink);
    if let Some(Selected { path, link: None, .. }) = file {
        let parent = blob::open_dir(path.parent().unwrap_or(path))?;
        walker.visit(&parent, Path::new(path.file_name().unwrap_or_default()), &entry.path)?;
    } else {
        walker.add(entry, &mut io::empty())?;
    }
    Ok(walker.finish())
}

/// Returns the cache file for uploads of the same paths from the same directory.
fn cache_path(selection: &Selection, directory: &Path) -> Option<PathBuf> {
    let set = |name| std::env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
    let home = set("XDG_CACHE_HOME").or_else(|| Some(set("HOME")?.join(".cache")))?;
    let paths = selection.roots.iter().map(PathBuf::as_path).chain([directory]);
    let names: Vec<&[u8]> = paths.map(|it| it.as_os_str().as_bytes()).collect();
    Some(home.join("drigs/uploads").join(BlobHash::of(&names.join(&0)).to_string()))
}

/// Replaces a cache file, and deletes those that have expired.
fn save(cache: &StatCache, path: &Path) -> io::Result<()> {
    let dir = path.with_file_name("");
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
    let mut file = tempfile::NamedTempFile::new_in(&dir)?;
    file.write_all(&cache.encode())?;
    file.persist(path)?;
    for other in fs::read_dir(dir)?.flatten() {
        if other.metadata()?.modified()? + MAX_CACHE_AGE < SystemTime::now() {
            fs::remove_file(other.path())?;
        }
    }
    Ok(())
}
