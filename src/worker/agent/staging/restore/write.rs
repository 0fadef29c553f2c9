//! Writes a layer into a directory.

use std::{io::ErrorKind, path::PathBuf, sync::Arc};

use super::large_files::{LargeFiles, copy};
use crate::agent::staging::{cache::Cache, space::Shortfall, user::io_error};
use drigs_client::blob::{self, Content, Dir, Extractor, Layer, Limits};
use drigs_core::model::Bytes;

/// Where a layer is written.
#[derive(Clone)]
pub struct Target {
    /// Switches the calling thread to the job's user, and opens the directory.
    pub enter: Arc<dyn Fn() -> blob::Result<Dir> + Send + Sync>,
    /// Whether DRIGS made the directory, so that whatever is in the way may be replaced.
    pub is_own: bool,
    pub shortfall: Arc<Shortfall>,
    /// The subdirectory that gets what is replaced or deleted.
    pub originals: Option<PathBuf>,
}

/// Applies the deletions of `layer`, and writes the rest. With the `cache` of the job's owner, large files share their blocks with that.
pub async fn restore(
    layer: Layer,
    target: &Target,
    cache: Option<(&Arc<Cache>, &str)>,
) -> blob::Result<()> {
    let again = cache.is_none().then(|| layer.clone());
    match (write(layer, target.clone(), cache).await, again) {
        // Another task or node has just created the same directory. That cannot happen to an upload.
        (Err(blob::Error::Io { source, .. }), Some(layer))
            if source.kind() == ErrorKind::DirectoryNotEmpty =>
        {
            write(layer, target.clone(), cache).await
        }
        (result, _) => result,
    }
}

async fn write(
    mut layer: Layer,
    target: Target,
    cache: Option<(&Arc<Cache>, &str)>,
) -> blob::Result<()> {
    if layer.items.is_empty() {
        return Ok(());
    }
    let size = Bytes(layer.size());
    let deleted = layer.items.iter().rev().filter(|it| matches!(it.1.content, Content::Deleted));
    let deleted: Vec<PathBuf> = deleted.map(|it| it.0.clone()).collect();
    let kept = layer.items.iter().filter(|_| target.originals.is_some());
    let kept = Vec::from_iter(
        kept.map(|(path, it)| (path.clone(), matches!(it.content, Content::Directory))),
    );
    // The drafts can be renamed or removed only with the worker's rights, so the thread does not own them.
    let (large, drafts) = LargeFiles::take(cache, &mut layer).await?;
    let local = Vec::from_iter(layer.items.iter().filter_map(|(path, it)| match &it.content {
        Content::Local(file) => Some((it.entry(path)?, file.open.clone())),
        _ => None,
    }));
    let write = move |download: blob::Download| {
        let dir = (target.enter)()?;
        for (path, stays_dir) in kept {
            let to = target.originals.clone().unwrap_or_default().join(&path);
            let moved = match dir.symlink_metadata(&path).map(|it| it.is_dir()) {
                Ok(true) if !stays_dir => dir.create_dir_all(to),
                Ok(false) => dir
                    .create_dir_all(to.with_file_name(""))
                    .and_then(|()| dir.rename(&path, &dir, to)),
                Ok(true) | Err(_) => Ok(()),
            };
            moved.map_err(io_error("move", path))?;
        }
        for path in deleted {
            // A directory stays if it has other files.
            match dir
                .remove_file(&path)
                .or_else(|_| dir.remove_dir(&path))
                .map_err(|it| (it.kind(), it))
            {
                Ok(())
                | Err((
                    ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::DirectoryNotEmpty,
                    _,
                )) => {}
                Err((_, error)) => return Err(io_error("delete", path)(error)),
            }
        }
        target.shortfall.ensure_space(&dir, size)?;
        let mut extractor = Extractor::new(&dir, Limits::default())?.allow_external_links();
        if target.is_own {
            extractor = extractor.replacing();
        }
        download.copy_to(&mut extractor)?;
        large.cached.iter().try_for_each(|(entry, file)| copy(entry, file, &mut extractor))?;
        for (entry, open) in &local {
            copy(entry, &open()?, &mut extractor)?;
            // A retry of the earlier job can take over its directory, and write to the file.
            open()?;
        }
        extractor.finish().map(|()| large.fill(&dir))
    };
    let result = layer.download(write).await;
    if let Some(cache) = cache.filter(|_| !drafts.is_empty()).map(|(cache, _)| cache.clone()) {
        // A file that is shorter than its entry counts as missing, so an incomplete draft is harmless.
        let _ = drigs_client::spawn_blocking(move || cache.keep(drafts)).await;
    }
    result
}
