//! Lets a resumed job copy its files from the earlier attempt's directory on this worker, instead of downloading them.

use std::{collections::VecDeque, io::Read, sync::Arc, time::SystemTime};

use parking_lot::Mutex;
use rustix::fs::{AtFlags, fstat, statat};

use crate::agent::staging::{files_stream::Location, output::send::send, user::io_error};
use crate::data::attempt_dir::DataDir;
use crate::data::checkpoint_dir::listing::{Version, open};
use crate::system::account::Account;
use drigs_client::api::{ApiError, ErrorKind, blob::ChunkStore};
use drigs_client::blob::{
    self, Content, Description, Dir, Entry, Item, Kind, Layer, LocalFile, Sink, unix_nanos,
};
use drigs_core::model::{AttemptId, BlobHash, Downloads};

const MAX_UPLOADS: usize = 1024;

/// The latest layers of output files that this agent has stored, each with its attempt and the time before which it was not read.
#[derive(Default)]
pub struct StoredOutputs(Mutex<VecDeque<(BlobHash, AttemptId, SystemTime)>>);

/// Who resumes on this worker.
#[derive(Clone)]
pub struct Reader {
    pub data: DataDir,
    pub owner: Option<String>,
    pub account: Option<Account>,
}

/// Collects the entries of a directory into a layer, without reading its files.
struct Lister {
    dir: Arc<Dir>,
    layer: Layer,
}

impl StoredOutputs {
    pub fn add(&self, root: BlobHash, attempt: AttemptId, began: SystemTime) {
        let mut all = self.0.lock();
        all.truncate(MAX_UPLOADS - 1);
        all.push_front((root, attempt, began));
    }

    /// Returns the layers of the output files in `stored`.
    pub async fn read(
        &self,
        stored: &Downloads,
        store: &Arc<dyn ChunkStore>,
        reader: Reader,
    ) -> blob::Result<Vec<Layer>> {
        if let Some(attempt) = stored.local_output {
            // A file that is lent during the listing would count as deleted.
            let _held = super::reclaim::hold(&reader.data, attempt, None).await?;
            return Ok(vec![blob::on_thread(move || reader.list(attempt).map_err(lost)).await?]);
        }
        let mut layers = Vec::new();
        for tree in &stored.outputs {
            let mut layer = Layer::read(store, tree.root).await?;
            let own = self.0.lock().iter().find(|it| it.0 == tree.root).copied();
            if let Some((_, attempt, began)) = own {
                let reader = reader.clone();
                layer = blob::on_thread(move || Ok(reader.localize(layer, attempt, began))).await?;
            }
            layers.push(layer);
        }
        Ok(layers)
    }
}

impl Reader {
    /// Opens the working directory of the finished `attempt`. Blocks.
    fn open(&self, attempt: AttemptId) -> blob::Result<(Location, Arc<Dir>)> {
        let location = Location::find(&self.data, (attempt, 0), self.owner.as_deref())?;
        let is_usable = location.dir.exit().is_some() && location.account == self.account;
        let unusable = || blob::Error::Refused("their directory cannot be used".into());
        let top = location.own_dir().ok().filter(|_| is_usable).ok_or_else(unusable)?;
        let dir = top.dir.try_clone().map_err(io_error("open", "."))?;
        Ok((location, Arc::new(dir)))
    }

    /// Returns the layer that an upload of the output files would store. Gives the calling thread the rights of the job's user.
    fn list(&self, attempt: AttemptId) -> blob::Result<Layer> {
        let (location, dir) = self.open(attempt)?;
        let mut lister = Lister { dir, layer: Layer::default() };
        send(location, Vec::new(), &mut lister).map(|()| lister.layer)
    }

    /// Makes the files of the stored `layer` local that have not changed since its upload `began`. Blocks.
    fn localize(&self, mut layer: Layer, attempt: AttemptId, began: SystemTime) -> Layer {
        let Ok((_, dir)) = self.open(attempt) else { return layer };
        for (path, item) in &mut layer.items {
            let Some(entry) = item.entry(path) else { continue };
            let now = statat(&*dir, path, AtFlags::SYMLINK_NOFOLLOW).map(|it| Version::of(&it));
            if now.is_ok_and(|it| is_same(&entry, &it) && it.changed < unix_nanos(began)) {
                item.content = content(&dir, &entry);
            }
        }
        layer
    }
}

impl Sink for Lister {
    fn add(&mut self, entry: &Entry, _: &mut dyn Read) -> blob::Result<()> {
        let item = Item { content: content(&self.dir, entry), attributes: entry.attributes };
        self.layer.items.insert(entry.path.clone(), item);
        Ok(())
    }

    fn describe(&mut self, description: Description) {
        self.layer = std::mem::take(&mut self.layer).described(description);
    }
}

fn content(dir: &Arc<Dir>, entry: &Entry) -> Content {
    match entry.kind {
        Kind::Directory => Content::Directory,
        Kind::Symlink { ref target } => Content::Symlink(target.clone()),
        Kind::File { size, executable } => {
            let (dir, entry) = (dir.clone(), entry.clone());
            let open = move || {
                let is_unchanged =
                    |file: &_| fstat(file).is_ok_and(|it| is_same(&entry, &Version::of(&it)));
                let changed = || lost(blob::Error::Changed(entry.path.display().to_string()));
                open(&dir, &entry.path).ok().filter(is_unchanged).ok_or_else(changed)
            };
            Content::Local(LocalFile { size, executable, open: Arc::new(open) })
        }
    }
}

fn is_same(entry: &Entry, now: &Version) -> bool {
    now.is_file()
        && matches!(entry.kind, Kind::File { size, .. } if size == now.size)
        && entry.attributes.is_some_and(|it| it.modified == now.modified)
}

/// The job is not at fault, and its next attempt gets the stored files.
fn lost(error: blob::Error) -> blob::Error {
    ApiError::new(ErrorKind::NotFound, format!("cannot copy the output files: {error}")).into()
}
