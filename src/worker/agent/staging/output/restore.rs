//! Writes the stored output files of an earlier attempt into a new working directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::Permissions,
    io::{self, ErrorKind, Read},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use futures::TryStreamExt as _;

use crate::agent::staging::user::{self, io_error};
use crate::data::checkpoint_dir::open;
use drigs_client::blob::{
    self, Dir, Entry, Extractor, Kind, Limits, Sink, Tree,
    output::{Attributes, Manifest},
};

/// The stored output files of one node.
pub struct Stored {
    pub tree: Tree,
    /// `None` for a tree of artifacts.
    pub manifest: Option<Manifest>,
}

/// Which node's version each path gets.
struct Choice(BTreeMap<PathBuf, (usize, Option<Attributes>)>);

/// Passes on the entries that are chosen of one node.
struct Filter<'a> {
    choice: &'a Choice,
    node: usize,
    /// Whether the links come from the tree instead of a manifest.
    passes_links: bool,
    sink: &'a mut dyn Sink,
}

/// Returns the paths that any of `nodes` has deleted.
pub fn deleted(nodes: &[Stored]) -> BTreeSet<PathBuf> {
    nodes.iter().flat_map(|it| &it.manifest).flat_map(|it| it.origin.deleted_paths()).collect()
}

/// Deletes `paths` from `dir`. A directory stays if it has other files.
pub fn delete(dir: &Dir, paths: &BTreeSet<PathBuf>) -> blob::Result<()> {
    for path in paths.iter().rev() {
        match dir.remove_file(path).or_else(|_| dir.remove_dir(path)) {
            Err(error)
                if !matches!(
                    error.kind(),
                    ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::DirectoryNotEmpty
                ) =>
            {
                return Err(io_error("delete", path)(error));
            }
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// Restores `nodes` as if they had shared a directory, except for what is at or below `skipped`. What a node has written wins over
/// what another had only been given, and otherwise the first of `nodes` wins. `enter` opens the directory as the job's user.
pub async fn restore(
    nodes: &[Stored],
    skipped: &BTreeSet<PathBuf>,
    enter: Arc<dyn Fn() -> blob::Result<Dir> + Send + Sync>,
) -> blob::Result<()> {
    let choice = Arc::new(Choice::new(nodes, skipped).await?);
    for (node, Stored { tree, manifest }) in nodes.iter().enumerate() {
        let (choice, enter, passes_links) = (choice.clone(), enter.clone(), manifest.is_none());
        let write = move |download: blob::Download| {
            let mut extractor = Extractor::new(&enter()?, Limits::default())?;
            download.copy_to(&mut Filter {
                choice: &choice,
                node,
                passes_links,
                sink: &mut extractor,
            })?;
            extractor.finish()
        };
        tree.download(Path::new(""), write).await?;
    }
    let links = nodes.iter().rev().flat_map(|it| &it.manifest).flat_map(|it| &it.links);
    let links = links.map(|(path, to)| (PathBuf::from(path), PathBuf::from(to)));
    let links = BTreeMap::from_iter(
        links.filter(|it| !is_below(&it.0, skipped) && !choice.0.contains_key(&it.0)),
    );
    blob::on_thread(move || {
        let dir = enter()?;
        for (path, target) in links {
            user::create_below(&dir, &path.with_file_name(""))?;
            let _ = dir.remove_file(&path);
            dir.symlink_contents(target, &path).map_err(io_error("create", &path))?;
        }
        // The permissions of a directory may forbid access to what is in it.
        for (path, (_, attributes)) in choice.0.iter().rev() {
            let Some(Attributes(modified, mode, _)) = *attributes else { continue };
            let set = || -> io::Result<()> {
                let file = open(&dir, path)?;
                file.set_modified(modified)
                    .and_then(|()| file.set_permissions(Permissions::from_mode(mode & 0o777)))
            };
            set().map_err(io_error("set the time of", path))?;
        }
        Ok(())
    })
    .await
}

impl Choice {
    async fn new(nodes: &[Stored], skipped: &BTreeSet<PathBuf>) -> blob::Result<Choice> {
        let (deleted, mut chosen) =
            (deleted(nodes), BTreeMap::<PathBuf, (usize, Option<Attributes>)>::new());
        let is_copy = |attributes: &Option<Attributes>| attributes.is_some_and(|it| it.2);
        for (node, Stored { tree, manifest }) in nodes.iter().enumerate() {
            let (mut entries, mut all) =
                (tree.entries(), manifest.iter().flat_map(|it| &it.attributes));
            let is_own_deletion = |path: &Path| {
                manifest.as_ref().is_some_and(|it| it.origin.deleted.iter().any(|it| it == path))
            };
            while let Some(Entry { path, kind }) = entries.try_next().await?.map(|it| it.entry) {
                let is_link = matches!(kind, Kind::Symlink { .. });
                if manifest.is_some() && (is_link || path.as_os_str() == blob::OUTPUT_MANIFEST) {
                    continue;
                }
                let attributes = all.next().copied();
                let is_outdated =
                    is_copy(&attributes) && deleted.contains(&path) && !is_own_deletion(&path);
                let is_better =
                    chosen.get(&path).is_none_or(|old| is_copy(&old.1) && !is_copy(&attributes));
                if is_better && !is_outdated && !is_below(&path, skipped) {
                    chosen.insert(path, (node, attributes));
                }
            }
        }
        Ok(Choice(chosen))
    }
}

impl Sink for Filter<'_> {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> blob::Result<()> {
        let is_wanted = self.passes_links || !matches!(entry.kind, Kind::Symlink { .. });
        match is_wanted && self.choice.0.get(&entry.path).is_some_and(|it| it.0 == self.node) {
            true => self.sink.add(entry, contents),
            false => Ok(()),
        }
    }
}

fn is_below(path: &Path, any: &BTreeSet<PathBuf>) -> bool {
    path.ancestors().any(|it| any.contains(it))
}
