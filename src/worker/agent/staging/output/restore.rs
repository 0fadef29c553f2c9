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

/// Which node's version each path gets, and which paths are directories.
struct Choice(BTreeMap<PathBuf, (usize, Option<Attributes>)>, BTreeSet<PathBuf>);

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
/// Returns the node that wrote each file and link, as far as manifests say.
pub async fn restore(
    nodes: &[Stored],
    skipped: &BTreeSet<PathBuf>,
    enter: Arc<dyn Fn() -> blob::Result<Dir> + Send + Sync>,
) -> blob::Result<BTreeMap<PathBuf, u32>> {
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
    let mut links = BTreeMap::new();
    for (node, stored) in nodes.iter().enumerate().rev() {
        let all = stored.manifest.iter().flat_map(|it| &it.links);
        links.extend(all.map(|(path, to)| (PathBuf::from(path), (node, PathBuf::from(to)))));
    }
    links.retain(|path, _| !is_below(path, skipped) && !choice.0.contains_key(path));
    let files =
        choice.0.iter().filter(|it| !choice.1.contains(it.0)).map(|(path, it)| (path, it.0));
    let writers = writers(nodes, files.chain(links.iter().map(|(path, it)| (path, it.0))));
    let mut hard_links = Vec::new();
    for (node, stored) in nodes.iter().enumerate() {
        let is_chosen = |path: &PathBuf| choice.0.get(path).is_some_and(|it| it.0 == node);
        let all = stored.manifest.iter().flat_map(|it| &it.hard_links);
        let all = all.map(|(path, first)| (PathBuf::from(path), PathBuf::from(first)));
        hard_links.extend(all.filter(|it| is_chosen(&it.0) && is_chosen(&it.1)));
    }
    blob::on_thread(move || {
        let dir = enter()?;
        for (path, first) in hard_links {
            let linked = dir.remove_file(&path).and_then(|()| dir.hard_link(first, &dir, &path));
            linked.map_err(io_error("link", &path))?;
        }
        for (path, (_, target)) in links {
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
        Ok(writers)
    })
    .await
}

/// `chosen` has paths, each with the position of its tree in `nodes`.
fn writers<'a>(
    nodes: &[Stored],
    chosen: impl Iterator<Item = (&'a PathBuf, usize)>,
) -> BTreeMap<PathBuf, u32> {
    let absent = |it: &'_ Manifest| BTreeMap::from_iter(it.writers.iter().cloned());
    let known =
        Vec::from_iter(nodes.iter().map(|it| it.manifest.as_ref().map(|it| (it.node, absent(it)))));
    let writer = |(path, position): (&PathBuf, usize)| {
        let (node, absent) = known[position].as_ref()?;
        Some((path.clone(), *absent.get(path.as_os_str()).unwrap_or(node)))
    };
    chosen.filter_map(writer).collect()
}

impl Choice {
    async fn new(nodes: &[Stored], skipped: &BTreeSet<PathBuf>) -> blob::Result<Choice> {
        let (deleted, mut chosen) =
            (deleted(nodes), BTreeMap::<PathBuf, (usize, Option<Attributes>)>::new());
        let mut directories = BTreeSet::new();
        let is_copy = |attributes: &Option<Attributes>| attributes.is_some_and(|it| it.2);
        for (node, Stored { tree, manifest }) in nodes.iter().enumerate() {
            let (mut entries, mut all) =
                (tree.entries(), manifest.iter().flat_map(|it| &it.attributes));
            let is_own_deletion = |path: &Path| {
                manifest.as_ref().is_some_and(|it| it.origin.deleted.iter().any(|it| it == path))
            };
            while let Some(Entry { path, kind }) = entries.try_next().await?.map(|it| it.entry) {
                let is_link = matches!(kind, Kind::Symlink { .. });
                if manifest.is_some() && is_link {
                    continue;
                }
                let attributes = all.next().copied();
                let is_outdated =
                    is_copy(&attributes) && deleted.contains(&path) && !is_own_deletion(&path);
                let is_better =
                    chosen.get(&path).is_none_or(|old| is_copy(&old.1) && !is_copy(&attributes));
                if is_better && !is_outdated && !is_below(&path, skipped) {
                    directories.extend((kind == Kind::Directory).then(|| path.clone()));
                    chosen.insert(path, (node, attributes));
                }
            }
        }
        Ok(Choice(chosen, directories))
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
