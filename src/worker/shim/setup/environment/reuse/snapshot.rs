//! Saves files of one attempt, and restores them in another with that attempt's paths.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::{self, Read as _},
    os::unix::{
        ffi::OsStrExt as _,
        fs::{MetadataExt as _, symlink},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use memchr::memmem;
use serde::{Deserialize, Serialize};

use super::sources::Listing;
use crate::data::settings::setup::ENV_DIR;

/// The two paths of an attempt's directory, each with a final slash.
#[derive(Clone, Serialize, Deserialize)]
pub struct Location {
    pub real: String,
    pub alias: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Content {
    /// Files of the working directory. No overlay protects them, so they are copied.
    Outputs,
    /// Packages that were built from the working directory.
    LocalPackages,
    /// A conda environment. Its files with several links come unchanged from the package cache.
    Prefix,
}

#[derive(Serialize, Deserialize)]
enum Entry {
    Dir,
    Link(PathBuf),
    /// The contents are in a file that is named by the entry's index.
    File {
        size: u64,
        has_location: bool,
    },
}

const INDEX: &str = "index.json";

/// Saves `files`, which are below `root`, in the new directory `dir`.
pub fn save(
    dir: &Path,
    root: &Path,
    files: &Listing,
    content: Content,
    at: &Location,
) -> io::Result<()> {
    fs::create_dir(dir)?;
    let mut entries = Vec::new();
    for (path, metadata) in files {
        let entry = if metadata.is_file() {
            // Python corrects the path in bytecode.
            let is_exempt = path.extension() == Some("pyc".as_ref())
                || content == Content::Prefix && metadata.nlink() > 1;
            put(path, &dir.join(entries.len().to_string()), content)?;
            Entry::File { size: metadata.len(), has_location: !is_exempt && at.is_in(path)? }
        } else if metadata.is_dir() {
            Entry::Dir
        } else {
            Entry::Link(path.read_link()?)
        };
        entries.push((path.strip_prefix(root).map_err(io::Error::other)?, entry));
    }
    fs::write(dir.join(INDEX), serde_json::to_vec(&(at, entries))?)
}

pub fn restore(dir: &Path, root: &Path, content: Content, at: &Location) -> io::Result<()> {
    let (old, entries): (Location, Vec<(PathBuf, Entry)>) =
        serde_json::from_slice(&fs::read(dir.join(INDEX))?)?;
    for (index, (name, entry)) in entries.into_iter().enumerate() {
        let (source, target) = (dir.join(index.to_string()), root.join(name));
        if content != Content::Prefix {
            fs::create_dir_all(target.with_file_name(""))?;
            let _ = fs::remove_file(&target);
        }
        match entry {
            Entry::Dir => fs::create_dir_all(target)?,
            Entry::Link(to) => {
                symlink(OsStr::from_bytes(&old.replace(to.as_os_str().as_bytes(), at)), target)?
            }
            // Nothing is synced, so a power cut can truncate a file.
            Entry::File { size, .. } if source.metadata()?.len() != size => {
                return Err(io::Error::other(format!("{} is incomplete", source.display())));
            }
            Entry::File { has_location: false, .. } => put(&source, &target, content)?,
            Entry::File { .. } => {
                fs::write(&target, old.replace(&fs::read(&source)?, at))?;
                let (file, metadata) = (File::open(&target)?, source.metadata()?);
                file.set_permissions(metadata.permissions())?;
                // Build tools compare the times of headers. A module's saved bytecode has the old path, and must become outdated.
                let later = Duration::from_secs((target.extension() == Some("py".as_ref())).into());
                file.set_modified(metadata.modified()? + later)?;
            }
        }
    }
    Ok(())
}

fn put(source: &Path, target: &Path, content: Content) -> io::Result<()> {
    if content == Content::Outputs || fs::hard_link(source, target).is_err() {
        fs::copy(source, target)?;
    }
    Ok(())
}

impl Location {
    fn is_in(&self, file: &Path) -> io::Result<bool> {
        let (mut file, mut window) = (File::open(file)?, Vec::new());
        while file.by_ref().take(1 << 20).read_to_end(&mut window)? > 0 {
            if [&self.real, &self.alias]
                .iter()
                .any(|it| memmem::find(&window, it.as_bytes()).is_some())
            {
                return Ok(true);
            }
            window.drain(..window.len().saturating_sub(self.real.len()));
        }
        Ok(false)
    }

    /// In binary data, a path must keep its length, so it becomes the alias with more slashes.
    fn replace(&self, data: &[u8], new: &Location) -> Vec<u8> {
        let data = replace(data, &self.alias, &new.alias);
        if data.contains(&0) {
            let padding = "/".repeat(self.real.len().saturating_sub(new.alias.len()));
            return replace(&data, &self.real, &format!("{}{padding}", new.alias));
        }
        let [old_env, new_env] = [&self.real, &new.alias].map(|it| format!("{it}{ENV_DIR}"));
        replace(&replace(&data, &old_env, &new_env), &self.real, &new.real)
    }
}

fn replace(data: &[u8], old: &str, new: &str) -> Vec<u8> {
    let (mut result, mut done) = (Vec::with_capacity(data.len()), 0);
    for start in memmem::find_iter(data, old) {
        result.extend_from_slice(&data[done..start]);
        result.extend_from_slice(new.as_bytes());
        done = start + old.len();
    }
    result.extend_from_slice(&data[done..]);
    result
}

#[cfg(test)]
mod tests {
    use super::{super::sources::list, *};

    fn at(attempt: &str, number: u32) -> Location {
        Location {
            real: format!("/d/attempts/{attempt}/"),
            alias: format!("/d/at/abcdefgh00{number}/"),
        }
    }

    #[test]
    fn paths_move_and_binary_files_keep_their_offsets() {
        let moved = |text: &str| {
            String::from_utf8(at("10.0.1", 0).replace(text.as_bytes(), &at("999.10.1", 1))).unwrap()
        };
        assert_eq!(
            moved(
                "/d/attempts/10.0.1/files /d/attempts/10.0.1/env/a /d/at/abcdefgh000/env /d/attempts/10.0.12/"
            ),
            "/d/attempts/999.10.1/files /d/at/abcdefgh001/env/a /d/at/abcdefgh001/env /d/attempts/10.0.12/"
        );
        assert_eq!(moved("/d/attempts/10.0.1/files\0"), "/d/at/abcdefgh001//files\0");
    }

    #[test]
    fn a_path_is_found_at_any_offset_and_a_truncated_file_is_refused() {
        let (old, new) = (at("1.0.1", 0), at("2.0.1", 0));
        for offset in [0].into_iter().chain((1 << 20) - old.real.len()..=1 << 20) {
            let dir = tempfile::tempdir().unwrap();
            let [from, saved, to] = ["from", "saved", "to"].map(|it| dir.path().join(it));
            fs::create_dir(&from).unwrap();
            fs::write(from.join("a"), " ".repeat(offset) + &old.real).unwrap();
            save(&saved, &from, &list(&from).unwrap(), Content::Outputs, &old).unwrap();
            restore(&saved, &to, Content::Outputs, &new).unwrap();
            assert_eq!(fs::read_to_string(to.join("a")).unwrap()[offset..], new.real);
            fs::write(saved.join("1"), "").unwrap();
            restore(&saved, &to, Content::Outputs, &new).unwrap_err();
        }
    }
}
