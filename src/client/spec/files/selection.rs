//! Selects the files of an upload. `python/drigs/selection.py` has the same rules, and `python/tests/test_selection.py` compares
//! both with Git.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use serde::Serialize;

use super::git::{Rules, is_ignored_directory};
use super::patterns::{DRIGSIGNORE, Patterns};
use drigs_core::model::Bytes;

/// Maximum number of files to list for an upload. It is also the most that the blob store takes in one upload.
const MAX_FILES: usize = 1_000_000;

/// What an upload contains and omits. Both maps are keyed by *name*: the path in the job's working directory.
#[derive(Clone, Debug, Default)]
pub struct Selection {
    pub files: BTreeMap<PathBuf, Selected>,
    /// An entry for a directory stands for all of its files that are not in `files`.
    pub left_out: BTreeMap<PathBuf, LeftOut>,
    /// The directories in which no file or directory is uploaded.
    pub empty_directories: BTreeSet<PathBuf>,
    /// The name of the submitter's directory. It is empty unless a path above that is uploaded.
    pub here: PathBuf,
    /// The names of the paths that the user gave.
    pub roots: Vec<PathBuf>,
    pub warnings: Vec<String>,
}

/// A file or symbolic link to upload.
#[derive(Clone, Debug)]
pub struct Selected {
    /// The path on this machine, with a canonical parent.
    pub path: PathBuf,
    pub size: Bytes,
    /// The target that a symbolic link gets in the job's working directory.
    pub link: Option<PathBuf>,
}

/// A file or directory that is not uploaded.
#[derive(Clone, Debug)]
pub struct LeftOut {
    pub path: PathBuf,
    pub reason: Reason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
pub enum Reason {
    #[display("ignored by Git's rules")]
    Gitignore,
    #[display("ignored by .drigsignore")]
    Drigsignore,
    #[display("a FIFO, socket or device")]
    SpecialFile,
    #[display("a virtual environment")]
    VirtualEnvironment,
}

impl Selection {
    /// Selects the files at and below absolute `paths`. The top of the upload is the highest of them that contains `directory`, or
    /// else `directory`. A path under the top is named relative to it, and any other by its last component. The paths themselves are never ignored, and links in them are followed.
    ///
    /// # Errors
    /// A path does not exist or cannot be listed, or two files would get one name.
    pub fn new(paths: &[PathBuf], directory: &Path) -> Result<Selection, String> {
        let top =
            paths.iter().filter(|it| directory.starts_with(it)).min().map_or(directory, |it| it);
        let here = directory.strip_prefix(top).unwrap_or(directory).to_owned();
        let (mut all, directory) = (Selection { here, ..Selection::default() }, top);
        for path in paths {
            let name = path.strip_prefix(directory).ok().or(path.file_name().map(Path::new));
            let name = name.unwrap_or(Path::new(""));
            let found = Selection::of_path(path, name, directory)?;
            for (name, file) in found.files {
                all.merge(name, file)?;
            }
            all.left_out.extend(found.left_out);
            all.empty_directories.extend(found.empty_directories);
            all.warnings.extend(found.warnings);
            all.roots.push(name.to_owned());
        }
        all.resolve_overlaps();
        // The walk has listed all directories. The job needs its own even if that is ignored.
        let mut directories = std::mem::take(&mut all.empty_directories);
        directories.insert(all.here.clone());
        let names = directories.iter().chain(all.files.keys());
        if let Some(name) = names
            .flat_map(|it| it.ancestors().skip(1))
            .chain(directories.iter().map(|it| &**it))
            .find(|it| all.files.contains_key(*it))
        {
            return Err(format!(
                "a file and a directory would both get the name `{}` in the job's working directory; upload a directory that contains both",
                name.display()
            ));
        }
        let is_empty = |it: &&PathBuf| {
            let has_inner =
                directories.range((*it).clone()..).nth(1).is_some_and(|next| next.starts_with(it));
            !it.as_os_str().is_empty() && !has_inner && !all.contains(it)
        };
        all.empty_directories = directories.iter().filter(is_empty).cloned().collect();
        Ok(all)
    }

    /// Whether the upload has a file at or below `name`.
    pub fn contains(&self, name: &Path) -> bool {
        self.files.range(name.to_owned()..).next().is_some_and(|(it, _)| it.starts_with(name))
    }

    pub fn size(&self) -> Bytes {
        Bytes(self.files.values().fold(0, |sum, file| file.size.0.saturating_add(sum)))
    }

    fn merge(&mut self, name: PathBuf, file: Selected) -> Result<(), String> {
        // A link that the user also named is replaced by its target.
        let leads_to = |link: &Selected, target: &Selected| {
            fs::canonicalize(&link.path).is_ok_and(|it| it == target.path)
        };
        match self.files.get(&name) {
            Some(earlier) if earlier.path == file.path || leads_to(&file, earlier) => return Ok(()),
            Some(earlier) if !leads_to(earlier, &file) => {
                return Err(format!(
                    "`{}` and `{}` would get the same name in the job's working directory; upload a directory that contains both",
                    file.path.display(),
                    earlier.path.display()
                ));
            }
            Some(_) | None => {}
        }
        self.files.insert(name, file);
        Ok(())
    }

    fn of_path(path: &Path, name: &Path, directory: &Path) -> Result<Selection, String> {
        let real = fs::canonicalize(path).map_err(|error| read_error(path, &error))?;
        let metadata = fs::metadata(&real).map_err(|error| read_error(path, &error))?;
        let mut found = Selection::default();
        if !metadata.is_dir() {
            found.add_file(real, name.to_owned(), &metadata)?;
            return Ok(found);
        }
        let mut own = Patterns::default();
        if path.starts_with(directory) {
            for above in name.ancestors().skip(1).collect::<Vec<_>>().into_iter().rev() {
                own.add(&directory.join(above).join(DRIGSIGNORE), above, &mut found.warnings)?;
            }
        }
        let here = fs::canonicalize(directory).unwrap_or_else(|_| directory.to_owned());
        let top = if real.starts_with(&here) { &here } else { &real };
        let rules = Rules::new(&real, top, &mut found.warnings)?;
        found.walk(&real, name, rules, &own)?;
        // Naming a directory overrides the rules that ignore all of it: first those from above, and then its own.
        // Where the same goes for the whole project, the exceptions are its list of files.
        let is_ignored = !here.starts_with(&real)
            && is_ignored_directory(&real, top)
            && !(real.starts_with(&here) && is_ignored_directory(&here, top));
        let mut ignores_itself = false;
        if is_ignored || found.is_all_ignored() {
            if here.starts_with(&real) {
                found.warnings.push(format!(
                    "Git ignores everything in `{}`, so ignored files are uploaded; list those to leave out in .drigsignore",
                    path.display()
                ));
            }
            let rules = Rules::read(Patterns::default(), &real, &real, &mut found.warnings)?;
            ignores_itself = is_ignored && rules.ignores_new_files(&real);
            found.walk(&real, name, rules, &own)?;
        }
        if ignores_itself || found.is_all_ignored() {
            found.walk(&real, name, Rules::Disabled, &own)?;
        }
        if found.files.is_empty() && !found.left_out.is_empty() {
            let path = path.display();
            found.warnings.push(format!("all files in `{path}` are left out; --dry-run shows why"));
        }
        Ok(found)
    }

    fn is_all_ignored(&self) -> bool {
        let has = |reason| self.left_out.values().any(|it| it.reason == reason);
        self.files.is_empty() && has(Reason::Gitignore) && !has(Reason::Drigsignore)
    }

    /// Sorts the entries below `root` into `files` and `left_out`. `own` has the `.drigsignore` files above it, which match names.
    fn walk(
        &mut self,
        root: &Path,
        name: &Path,
        rules: Rules,
        own: &Patterns,
    ) -> Result<(), String> {
        self.left_out.clear();
        let mut pending = vec![(root.to_owned(), name.to_owned(), rules, own.clone())];
        while let Some((directory, name, rules, mut own)) = pending.pop() {
            own.add(&directory.join(DRIGSIGNORE), &name, &mut self.warnings)?;
            self.empty_directories.insert(name.clone());
            let mut paths = rules.listed(&directory);
            paths.extend(entries(&directory).map_err(|error| read_error(&directory, &error))?);
            for path in paths {
                let name = name.join(path.file_name().unwrap_or_default());
                let metadata = match fs::symlink_metadata(&path) {
                    // Git also lists deleted files.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    other => other.map_err(|error| read_error(&path, &error))?,
                };
                let is_directory = metadata.is_dir();
                if !is_special(&metadata) && rules.ignores(&path, is_directory) {
                    // Git does not list an empty directory either.
                    let is_wanted = is_directory && !own.excludes(&name, true);
                    if !is_directory || has_files(&path) {
                        // Rules for names may have left out all of its files.
                        let is_kept = is_wanted && !is_ignored_directory(&path, root);
                        self.empty_directories.extend(is_kept.then(|| name.clone()));
                        self.left_out.insert(name, LeftOut { path, reason: Reason::Gitignore });
                    } else if is_wanted {
                        pending.push((path, name, Rules::Disabled, own.clone()));
                    }
                } else if own.excludes(&name, is_directory) {
                    self.left_out.insert(name, LeftOut { path, reason: Reason::Drigsignore });
                } else if is_directory {
                    let rules = rules.enter(&path, &mut self.warnings)?;
                    pending.push((path, name, rules, own.clone()));
                } else {
                    self.add_file(path, name, &metadata)?;
                }
            }
            if self.files.len() + pending.len() > MAX_FILES {
                return Err(format!(
                    "`{}` has more than the limit of {MAX_FILES} files; list data directories in .drigsignore",
                    root.display()
                ));
            }
        }
        Ok(())
    }

    fn add_file(
        &mut self,
        path: PathBuf,
        name: PathBuf,
        metadata: &fs::Metadata,
    ) -> Result<(), String> {
        if is_special(metadata) {
            self.left_out.insert(name, LeftOut { path, reason: Reason::SpecialFile });
        } else {
            let link = metadata.is_symlink().then(|| fs::read_link(&path)).transpose();
            let link = link.map_err(|error| read_error(&path, &error))?;
            self.files.insert(name, Selected { path, size: Bytes(metadata.len()), link });
        }
        Ok(())
    }

    /// Where one path that the user gave lies inside another, lets the inner one decide.
    fn resolve_overlaps(&mut self) {
        for root in &self.roots {
            for name in root.ancestors() {
                let is_link = self.files.get(name).is_some_and(|it| it.link.is_some());
                if is_link
                    && self.files.remove(name).is_some()
                    && !self.roots.iter().any(|it| it == name)
                {
                    let name = name.display();
                    self.warnings.push(format!(
                        "the symbolic link `{name}` becomes a directory with only the paths that you named in it; to upload all of it, add --files {name}"
                    ));
                }
            }
        }
        let mut left_out = std::mem::take(&mut self.left_out);
        left_out.retain(|name, _| {
            let is_named = self.roots.iter().any(|root| name == root);
            !(self.files.contains_key(name) || is_named && self.contains(name))
        });
        self.left_out = left_out;
        let mut seen = BTreeSet::new();
        self.warnings.retain(|warning| seen.insert(warning.clone()));
    }
}

pub fn read_error(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => format!("`{}` does not exist", path.display()),
        _ => format!("cannot read `{}`: {error}", path.display()),
    }
}

/// Lists a directory, without `.git`.
fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    #[cfg(target_os = "macos")]
    let paths = paths.map(|path| path.map(precomposed));
    paths.filter(|path| !path.as_ref().is_ok_and(|it: &PathBuf| it.ends_with(".git"))).collect()
}

/// Returns `path` with its file name in Unicode's form NFC, as Git does. macOS finds a file by either form, but Linux does not, and
/// programs and ignore files have the form that keyboards produce.
#[cfg(target_os = "macos")]
fn precomposed(path: PathBuf) -> PathBuf {
    use std::os::unix::fs::MetadataExt as _;
    use unicode_normalization::UnicodeNormalization as _;

    let Some(name) = path.file_name().and_then(|it| it.to_str()) else { return path };
    let composed = path.with_file_name(String::from_iter(name.nfc()));
    let inode = |it: &Path| it.symlink_metadata().map(|it| it.ino()).ok();
    if composed != path && inode(&composed) == inode(&path) { composed } else { path }
}

/// Whether a directory holds more than empty directories, or cannot be read.
fn has_files(directory: &Path) -> bool {
    !crate::walk_dir(directory).all(|it| it.is_ok_and(|(_, it)| it.is_dir()))
}

fn is_special(metadata: &fs::Metadata) -> bool {
    !(metadata.is_dir() || metadata.is_file() || metadata.is_symlink())
}
