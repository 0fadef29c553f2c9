//! Saves files of one attempt, and restores them in another with that attempt's paths.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs::{self, File, Metadata},
    io::{self, Read as _},
    os::unix::{ffi::OsStrExt as _, fs::symlink},
    path::{Path, PathBuf},
    time::Duration,
};

use memchr::memmem;
use serde::{Deserialize, Serialize};

use super::sources::list;
use crate::data::settings::setup::ENV_DIR;

/// The two paths of an attempt's directory, each with a final slash.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Location {
    pub real: String,
    pub alias: String,
}

/// The saved files and links that have a path of the attempt that made them. Their own paths are relative to the saved directory.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Located {
    at: Location,
    with_real: BTreeSet<PathBuf>,
    with_alias: BTreeSet<PathBuf>,
}

/// Makes the new directory `to` a copy of `from` whose files are hard links. `is_wanted` gets paths relative to `from`.
pub fn link_tree(from: &Path, to: &Path, is_wanted: &dyn Fn(&Path) -> bool) -> io::Result<()> {
    fs::create_dir_all(to)?;
    let mut pending = vec![PathBuf::new()];
    while let Some(dir) = pending.pop() {
        for entry in from.join(&dir).read_dir()? {
            let entry = entry?;
            let (name, kind) = (dir.join(entry.file_name()), entry.file_type()?);
            let (source, target) = (entry.path(), to.join(&name));
            if !is_wanted(&name) {
                continue;
            }
            if kind.is_dir() {
                fs::create_dir_all(target)?;
                pending.push(name);
            } else if let Err(error) = fs::hard_link(&source, &target) {
                // Copying would write through the link that is there.
                if error.kind() == io::ErrorKind::AlreadyExists {
                    return Err(error);
                }
                copy(&source, &target)?;
                if kind.is_file() {
                    File::open(&target)?.set_modified(entry.metadata()?.modified()?)?;
                }
            }
        }
    }
    Ok(())
}

/// Copies a file or link, or creates a directory. The copy has the current time.
pub fn copy(source: &Path, target: &Path) -> io::Result<()> {
    let kind = source.symlink_metadata()?.file_type();
    if kind.is_dir() {
        return fs::create_dir_all(target);
    }
    fs::create_dir_all(target.with_file_name(""))?;
    let _ = fs::remove_file(target);
    match kind.is_symlink() {
        true => symlink(source.read_link()?, target),
        false => fs::copy(source, target).map(drop),
    }
}

impl Located {
    /// Searches the links below `root`, and the files that `may_have` a path. That function gets relative paths.
    pub fn search(
        root: &Path,
        at: &Location,
        may_have: &dyn Fn(&Path, &Metadata) -> bool,
    ) -> io::Result<Located> {
        let mut found = Located { at: at.clone(), ..Located::default() };
        for (path, metadata) in list(root)? {
            let name = path.strip_prefix(root).map_err(io::Error::other)?;
            // Python corrects the path in bytecode.
            let is_searched = metadata.is_file()
                && name.extension() != Some("pyc".as_ref())
                && may_have(name, &metadata);
            let [has_real, has_alias] = match metadata.is_symlink() {
                true => at.find_in(&mut path.read_link()?.as_os_str().as_bytes())?,
                false if is_searched => at.find_in(&mut File::open(&path)?)?,
                false => continue,
            };
            found.with_real.extend(has_real.then(|| name.to_owned()));
            found.with_alias.extend(has_alias.then(|| name.to_owned()));
        }
        Ok(found)
    }

    pub fn contains(&self, name: &Path) -> bool {
        self.with_real.contains(name) || self.with_alias.contains(name)
    }

    /// Replaces those of the restored files below `root` whose paths are others at `new`.
    pub fn rewrite(&self, root: &Path, new: &Location) -> io::Result<()> {
        let with_alias = self.with_alias.iter().filter(|_| self.at.alias != new.alias);
        for name in BTreeSet::from_iter(with_alias.chain(&self.with_real)) {
            let path = root.join(name);
            let metadata = path.symlink_metadata()?;
            let old = match metadata.is_symlink() {
                true => path.read_link()?.into_os_string().into_encoded_bytes(),
                false => fs::read(&path)?,
            };
            // The file may be a link to the saved one.
            fs::remove_file(&path)?;
            let data = self.at.replace(&old, new);
            if metadata.is_symlink() {
                symlink(OsStr::from_bytes(&data), path)?;
                continue;
            }
            fs::write(&path, data)?;
            let file = File::open(&path)?;
            file.set_permissions(metadata.permissions())?;
            // Build tools compare the times of headers. A module's saved bytecode has the old path, and must become outdated.
            let earlier = Duration::from_secs((path.extension() == Some("py".as_ref())).into());
            file.set_modified(metadata.modified()? - earlier)?;
        }
        Ok(())
    }
}

impl Location {
    /// `env` is the environment's directory, through its alias.
    pub fn of(env: &Path) -> io::Result<Location> {
        let text = |env: &Path| env.with_file_name("").display().to_string();
        Ok(Location { real: text(&env.canonicalize()?), alias: text(env) })
    }

    /// Returns whether the data has the real path, and whether it has the alias.
    fn find_in(&self, data: &mut dyn io::Read) -> io::Result<[bool; 2]> {
        let (mut found, mut window) = ([false; 2], Vec::new());
        while data.take(1 << 20).read_to_end(&mut window)? > 0 {
            for (found, path) in found.iter_mut().zip([&self.real, &self.alias]) {
                *found |= memmem::find(&window, path.as_bytes()).is_some();
            }
            window.drain(..window.len().saturating_sub(self.real.len()));
        }
        Ok(found)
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

pub fn replace(data: &[u8], old: &str, new: &str) -> Vec<u8> {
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
    use super::*;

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
    fn a_path_is_found_at_any_offset_and_the_saved_file_stays() {
        let (old, new) = (at("1.0.1", 0), at("2.0.1", 0));
        for offset in [0].into_iter().chain((1 << 20) - old.real.len()..=1 << 20) {
            let dir = tempfile::tempdir().unwrap();
            let [from, to] = ["from", "to"].map(|it| dir.path().join(it));
            fs::create_dir(&from).unwrap();
            fs::write(from.join("a"), " ".repeat(offset) + &old.real).unwrap();
            let located = Located::search(&from, &old, &|_, _| true).unwrap();
            link_tree(&from, &to, &|_| true).and_then(|()| located.rewrite(&to, &new)).unwrap();
            assert_eq!(fs::read_to_string(to.join("a")).unwrap()[offset..], new.real);
            assert_eq!(fs::read_to_string(from.join("a")).unwrap()[offset..], old.real);
        }
    }
}
