//! Downloads the datasets that are in the blob store, and links datasets into a job's working directory.

use std::{
    fs::{self, File, TryLockError},
    io::{self, Read, Write as _},
    os::unix::fs::chown,
    path::Path,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::sync::watch;

use super::{
    client::Client,
    fills::{Fill, Fills},
    space::Shortfall,
    user::{self, io_error},
};
use crate::data::attempt_dir::{create_owned_dir, remove_tree};
use crate::data::cache;
use crate::data::datasets::{self, FILL_LOCK};
use crate::data::settings::setup::Entry;
use crate::system::{account::Account, space::Allowance};
use drigs_client::{
    blob::{self, Dir, Extractor, Kind, Limits, Sink as _, Tree},
    spawn_blocking,
};
use drigs_core::model::{Bytes, TreeRef};

const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A download into the worker's cache of datasets.
pub struct DatasetDownload {
    pub entry: Entry,
    pub name: String,
    pub fills: Arc<Fills>,
    pub tree: TreeRef,
    pub part: String,
    pub shared: bool,
    /// The job's account. It is the dataset's owner, unless the dataset is shared.
    pub account: Option<Account>,
    pub shortfall: Arc<Shortfall>,
}

impl DatasetDownload {
    /// Downloads the dataset, unless the worker has it. `held` [holds](Entry::hold) the entry.
    ///
    /// If the caller is cancelled, the download continues with the client of a `preparation`, for as long as the controllers permit.
    pub async fn run(self, held: File, client: Client, preparation: Client) -> anyhow::Result<()> {
        let Some(lock) = self.lock(&client).await? else { return Ok(()) };
        let (_caller, waits) = watch::channel(());
        let client = Client { fallback: Some((waits, Arc::new(preparation))), ..client };
        drigs_client::spawn(self.fill([held, lock], client)).await?
    }

    async fn fill(self, lock: [File; 2], client: Client) -> anyhow::Result<()> {
        let tree = Tree::open(&client.store(), self.tree.root).await?;
        let selection = tree.select(Path::new(&self.part)).await?;
        let part = selection.path.clone();
        // The thread owns the lock, because it can outlive a cancelled task.
        let write = move |download| {
            let _lock = lock;
            let size = Bytes(selection.range.end - selection.range.start);
            let written = self.write(download, &selection.path, size);
            written.inspect_err(|_| _ = remove_tree(self.entry.path()))
        };
        Ok(tree.download(&part, write).await?)
    }

    /// Returns the lock for filling the entry, or `None` once it is complete. Polls, so that the wait can be cancelled.
    async fn lock(&self, client: &Client) -> io::Result<Option<File>> {
        loop {
            // The download that holds the lock is this one's progress.
            client.transferred.fetch_max(self.fills.written(&self.name), Relaxed);
            let entry = self.entry.clone();
            let check = move || {
                let file = cache::open(&entry.sibling(FILL_LOCK))?;
                let locked = file.try_lock().map(|()| file);
                io::Result::Ok(entry.completed_at().is_none().then_some(locked))
            };
            match spawn_blocking(check).await?? {
                None => return Ok(None),
                Some(Ok(lock)) => return Ok(Some(lock)),
                Some(Err(TryLockError::WouldBlock)) => tokio::time::sleep(LOCK_POLL_INTERVAL).await,
                Some(Err(TryLockError::Error(error))) => return Err(error),
            }
        }
    }

    fn write(&self, download: blob::Download, part: &Path, size: Bytes) -> blob::Result<()> {
        let failed = || io_error("write to", self.entry.path());
        let (partial, data) = (self.entry.path().join("partial"), datasets::contents(&self.entry));
        let created = datasets::reset(&self.entry).and_then(|()| create_owned_dir(&partial, None));
        created.map_err(failed())?;
        let dir = user::open_dir(&partial)?;
        self.shortfall.ensure_space(&dir, size)?;
        let mut extractor = Extractor::new(&dir, Limits::with_size(self.tree.size.0))?;
        extract(download, &mut extractor, &self.fills.add(&self.name, size.0))?;
        extractor.finish()?;
        let publish = || {
            let selected = partial.join(part);
            match part.file_name().filter(|_| selected.is_file()) {
                Some(name) => create_owned_dir(&data, None)
                    .and_then(|()| fs::rename(&selected, data.join(name)))?,
                None => fs::rename(selected.components().as_path(), &data)?,
            }
            remove_tree(&partial)?;
            datasets::seal(&data, self.shared)?;
            if let Some(account) = self.account.as_ref().filter(|_| !self.shared) {
                chown(&data, Some(account.uid), None)?;
            }
            self.entry.mark_complete()
        };
        publish().map_err(failed())
    }
}

/// Creates the link `name` to `target` in the job's working directory. Like a mount, it replaces what the job's files have there.
pub fn link(working_dir: &Dir, name: &str, target: &Path) -> blob::Result<()> {
    let path = Path::new(name);
    let parent = user::create_below(working_dir, path.parent().unwrap_or(Path::new("")))?;
    let last = path.file_name().unwrap_or_default();
    let removed = match parent.symlink_metadata(last) {
        Ok(found) if found.is_dir() => parent.remove_dir_all(last),
        Ok(_) => parent.remove_file(last),
        Err(_) => Ok(()),
    };
    removed.and_then(|()| parent.symlink_contents(target, last)).map_err(io_error("create", name))
}

/// Extracts with the worker's own rights, within an [`Allowance`]. Records its progress in `fill`.
fn extract(download: blob::Download, extractor: &mut Extractor, fill: &Fill) -> blob::Result<()> {
    download.copy_to(&mut |entry: &blob::Entry, contents: &mut dyn Read| {
        let Kind::File { .. } = entry.kind else { return extractor.add(entry, contents) };
        let (mut file, mut allowance) = (extractor.create_file(entry)?, Allowance::default());
        blob::copy_contents(entry, contents, &mut |data| {
            fill.advance(data.len() as u64);
            let written =
                allowance.take(&file, data.len() as u64).and_then(|()| file.write_all(data));
            written.map_err(|error| blob::Error::writing(&entry.path, error))
        })
    })
}
