//! Uploads a snapshot whose files are [captured](super::capture).

use std::{
    collections::BTreeSet,
    fs::File,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::SystemTime,
};

use futures::TryStreamExt as _;

use super::{capture::Captured, manifest::Manifest, outputs::Output};
use crate::agent::staging::{client::Client, user};
use crate::data::checkpoint_dir::{Entry, LATEST, Listing, Role, read_pointer};
use crate::system::account::Account;
use drigs_client::blob::{
    self, ChunkRef, Dir, Kind, Progress, Sink, StatCache, Summary, Tree, snapshot_path,
};
use drigs_core::model::{Collect as _, Sort as _};

pub struct Snapshot {
    /// The checkpoint directory, and then the outputs.
    pub parts: Vec<Captured>,
    pub spool: Option<File>,
    pub manifest: Manifest,
    /// The chunks of the last committed snapshot.
    pub known: Arc<StatCache>,
    /// Whether the attempt has only one node.
    pub is_alone: bool,
}

/// An uploaded snapshot, and its chunks.
pub type Sent = (Summary, StatCache);

/// A [held](super::select::Choice::held) file, which is carried over from the stored snapshot to the next.
pub struct Held {
    pub entry: blob::Entry,
    pub chunks: Vec<ChunkRef>,
    pub attributes: (SystemTime, u32),
}

impl Snapshot {
    pub async fn upload(mut self, client: Client, account: Option<Account>) -> blob::Result<Sent> {
        let held_in = |part: &Captured| {
            Vec::from_iter(
                part.choice.held.union(&part.failed).map(|it| snapshot_path(&part.prefix, it)),
            )
        };
        let (mut paths, store, mut held) =
            (self.parts.iter().flat_map(held_in).into_set(), client.store(), Vec::<Held>::new());
        let stored =
            if paths.is_empty() { Vec::new() } else { client.downloads().await?.checkpoints };
        for last in stored {
            let found = async {
                find_held(&Tree::open(&store, last.root).await?, &paths, &mut self.manifest).await
            };
            held.extend(match found.await {
                Err(error) if error.is_transient() => return Err(error),
                // A snapshot that the store has lost must not prevent the next.
                found => found.unwrap_or_default(),
            });
            // The other trees of a gang keep their own files. A task that is now on one node has taken them over.
            if !self.is_alone {
                break;
            }
            let files = held.iter().filter(|it| it.entry.kind != Kind::Directory);
            files.for_each(|it| _ = paths.remove(&it.entry.path));
        }
        let fill = move |sink: &mut dyn Sink| {
            user::switch_thread(account.as_ref()).and_then(|()| self.send(&held, sink))
        };
        blob::upload(&store, &Progress::default(), fill).await
    }

    pub fn send(mut self, held: &[Held], sink: &mut dyn Sink) -> blob::Result<StatCache> {
        let mut chunks = StatCache::default();
        let prefix_of = |path: &Path| {
            Output::ALL
                .map(Output::prefix)
                .into_iter()
                .find(|it| path.starts_with(it))
                .unwrap_or(Path::new(""))
        };
        for part in &self.parts {
            let attributes = match part.prefix.as_os_str().is_empty() {
                true => &mut self.manifest.attributes,
                false => &mut self.manifest.output_attributes,
            };
            chunks.merge(part.send(&self.known, self.spool.as_ref(), attributes, sink)?);
            for file in held.iter().filter(|it| prefix_of(&it.entry.path) == part.prefix) {
                sink.add_stored(&[&file.entry], &file.chunks)?;
                attributes.push(file.attributes);
            }
            // The links of the checkpoint directory are here for `drigs cp`. A restore takes all of those from the manifest.
            for (path, target) in &part.choice.listing.links {
                let link = blob::Entry {
                    path: path.clone(),
                    kind: Kind::Symlink { target: target.clone() },
                };
                if link.link_destination().is_ok() {
                    sink.add(
                        &blob::Entry { path: snapshot_path(&part.prefix, path), ..link },
                        &mut io::empty(),
                    )?;
                }
            }
        }
        self.manifest.write(sink).map(|()| chunks)
    }
}

/// Records the entries and links of the checkpoint directory in `manifest`.
pub fn describe(dir: &Dir, snapshot: &Listing, manifest: &mut Manifest) {
    let is_listed =
        |it: &&Entry| matches!(it.role, Role::Checkpoint | Role::Side) && dir.exists(&it.name);
    let entries = snapshot.entries.iter().filter(is_listed);
    manifest.entries = entries.map(|it| (it.name.clone(), it.modified)).collect();
    for (path, target) in &snapshot.links {
        manifest.add_link(&snapshot_path(Path::new(""), path), target);
    }
    let text = snapshot.entries.iter().find(|it| it.name == LATEST);
    if let Some((text, name)) = text.zip(read_pointer(dir, Path::new(LATEST)))
        && snapshot.pointers.get(LATEST) == Some(&name)
        && text.size() <= name.len() as u64 + 1
    {
        manifest.latest_has_newline = text.size() > name.len() as u64;
        manifest.latest = Some(name);
    }
}

/// Returns what `tree` has at and below `paths`, and adds its checkpoints among those to `manifest`.
pub async fn find_held(
    tree: &Tree,
    paths: &BTreeSet<PathBuf>,
    manifest: &mut Manifest,
) -> blob::Result<Vec<Held>> {
    let (old, mut entries, mut found) = (Manifest::read(tree).await?, tree.entries(), Vec::new());
    let mut attributes = old.attributes.iter().chain(&old.output_attributes).copied();
    while let Some(listed) = entries.try_next().await? {
        let (entry, offset) = (listed.entry, listed.offset);
        if matches!(entry.kind, Kind::Symlink { .. }) {
            continue;
        }
        // Snapshots of older workers have no attributes.
        let attributes = attributes.next().unwrap_or((SystemTime::UNIX_EPOCH, 0o600));
        if entry.path.ancestors().any(|it| paths.contains(it)) {
            let chunks = tree.reuse(offset..offset + entry.size()).await?;
            found.push(Held { entry, chunks, attributes });
        }
    }
    let stored_path = |name: &str| snapshot_path(Path::new(""), Path::new(name));
    manifest
        .entries
        .extend(old.entries.into_iter().filter(|it| paths.contains(&stored_path(&it.0))));
    manifest.entries.order_by_key(|it| it.1);
    manifest.links.extend(old.links.into_iter().filter(|it| paths.contains(Path::new(&it.0))));
    Ok(found)
}
