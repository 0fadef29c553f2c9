//! Gives the environments of successive jobs the same path, because compilers put the paths of packages into their cache keys.
//!
//! An *alias* is a link `at/NAME` in the data directory to an attempt's directory. Its name has a hash of the user and the dependencies,
//! and the lowest free number. A shim that can mount has that directory to itself, so concurrent attempts get the same alias too.
//! An alias is never longer than its target, so it can replace that in a binary file.

use std::{
    ffi::CString,
    fs, io,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::{Path, PathBuf},
};

use crate::{data::cache, system::sys};

/// Creates the directory of aliases. With `is_shared`, jobs have other accounts than the worker.
pub fn prepare(env: &Path, can_mount: bool, is_shared: bool) -> io::Result<()> {
    let dir = directory(env);
    fs::create_dir_all(&dir)?;
    match can_mount {
        true => sys::mount_tmpfs(&CString::new(dir.as_os_str().as_encoded_bytes())?, 4096),
        false if is_shared => fs::set_permissions(dir, fs::Permissions::from_mode(0o1777)),
        false => Ok(()),
    }
}

/// Creates an alias, and returns the path of `env` through it.
pub fn create(env: &Path, cache: &Path, key: &str) -> io::Result<PathBuf> {
    let hash = blake3::hash(format!("{} {key}", cache.display()).as_bytes()).to_hex();
    let dir = directory(env).canonicalize()?;
    let _lock = cache::lock(&cache.join("drigs-aliases.lock"), || ())?;
    for number in 0..0x1000 {
        let alias = dir.join(format!("{hash:.8}{number:03x}"));
        // A shim that was killed leaves its alias, whose target is then archived.
        if alias.try_exists().is_ok_and(|it| !it) {
            let _ = fs::remove_file(&alias);
        }
        match symlink(env.with_file_name(""), &alias) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            result => return result.map(|()| alias.join(env.file_name().unwrap_or_default())),
        }
    }
    Err(io::Error::other("4096 attempts with these packages are running"))
}

pub fn remove(env: &Path) {
    for entry in fs::read_dir(directory(env)).into_iter().flatten().flatten() {
        if entry.path().read_link().is_ok_and(|it| Some(&*it) == env.parent()) {
            let _ = fs::remove_file(entry.path());
        }
    }
}

fn directory(env: &Path) -> PathBuf {
    env.ancestors().nth(3).expect("it is in `attempts/ID`").join("at")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alias_is_reused_only_after_its_attempt() {
        let data = tempfile::tempdir().unwrap();
        let data = data.path().canonicalize().unwrap();
        let env = |job: u32| data.join(format!("attempts/{job}.0.1/env"));
        let start = |job, key| {
            fs::create_dir_all(env(job)).and_then(|()| prepare(&env(job), false, false)).unwrap();
            let alias = create(&env(job), &data, key).unwrap();
            assert_eq!(alias.canonicalize().unwrap(), env(job));
            assert!(alias.as_os_str().len() <= env(job).as_os_str().len());
            alias
        };
        let (first, second) = (start(1, "a"), start(2, "a"));
        assert_ne!(first, second);
        remove(&env(1));
        assert_ne!(start(3, "b"), first);
        assert_eq!(start(4, "a"), first);
        fs::remove_dir_all(env(2).with_file_name("")).unwrap();
        assert_eq!(start(5, "a"), second);
    }
}
