//! Finds out where the symbolic links of an upload lead. `python/drigs/links.py` has the same rules.

use std::{
    fs,
    path::{Path, PathBuf},
};

use drigs_client::blob::{self, Entry, Kind};
use drigs_client::spec::files::{Selected, Selection};

pub fn to_entry(name: &Path, file: &Selected) -> Entry {
    let kind = match file.link.clone() {
        Some(target) => Kind::Symlink { target },
        None => Kind::File { size: file.size.0, executable: false },
    };
    Entry::new(name, kind)
}

/// Returns the links that the blob store would refuse: those that are absolute or may leave the job's directory.
pub fn external(selection: &Selection) -> impl Iterator<Item = (&PathBuf, &Selected)> {
    let links = selection.files.iter().filter(|(_, file)| file.link.is_some());
    links.filter(|(name, file)| to_entry(name, file).link_destination().is_err())
}

/// Makes each [`external`] link lead to the job's copy of its target, if all of that is uploaded. `paths` are those from which
/// `selection` was made.
pub fn redirect(selection: &mut Selection, paths: &[PathBuf]) {
    let origins = paths.iter().zip(&selection.roots);
    let origins =
        Vec::from_iter(origins.filter_map(|(it, root)| Some((it.canonicalize().ok()?, root))));
    let is_whole = |name: &PathBuf| {
        let left_out = selection.left_out.range(name.clone()..).next();
        selection.contains(name) && !left_out.is_some_and(|(it, _)| it.starts_with(name))
    };
    let redirected = Vec::from_iter(external(selection).filter_map(|(name, file)| {
        let real = fs::canonicalize(&file.path).ok()?;
        let mut copies =
            origins.iter().filter_map(|(it, root)| Some(root.join(real.strip_prefix(it).ok()?)));
        let copy = copies.find(is_whole)?;
        let link = Some(blob::link_target(name.parent()?, &copy));
        Some((name.clone(), Selected { link, ..file.clone() }))
    }));
    selection.files.extend(redirected);
}

/// Returns a warning for each relative link whose target exists on this machine but is not part of the upload.
pub fn broken(selection: &Selection) -> impl Iterator<Item = String> {
    let links = selection.files.iter().filter(|(_, file)| file.link.is_some());
    links.filter_map(|(name, file)| {
        let target = to_entry(name, file).link_destination().ok()??;
        let is_uploaded = target.ancestors().any(|path| selection.files.contains_key(path))
            || selection.contains(&target)
            || selection.empty_directories.iter().any(|it| it.starts_with(&target));
        (!is_uploaded && file.path.exists()).then(|| {
            let (name, target) = (name.display(), target.display());
            format!(
                "`{name}` is a symbolic link to `{target}`, which is not uploaded; add it to --files"
            )
        })
    })
}
