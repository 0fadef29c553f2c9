//! Replaces a file so that a crash or a power cut leaves either its old or its new contents. Keys, tokens and records are written
//! with it. Caches need no sync, and files that must be writable on a full disk reserve their own space.

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
};

/// Creates or replaces a file. It gets exactly the permissions `mode`, and is on the disk when this returns.
///
/// # Errors
/// The file cannot be written, or its directory cannot be synced.
pub fn replace(path: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    replace_with(path, mode, |file| file.write_all(contents))
}

/// Like [`replace`], with the contents that `write` produces. Until then, only the caller's account can open the new file.
///
/// # Errors
/// As [`replace`], or `write` fails.
pub fn replace_with(
    path: &Path,
    mode: u32,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let dir = path.parent().filter(|it| !it.as_os_str().is_empty()).unwrap_or(Path::new("."));
    // The simulated disks would not see the system calls of `tempfile`.
    let mut draft = path.as_os_str().to_owned();
    draft.push(format!(".{:08x}.new", rand::random::<u32>()));
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&draft)?;
    let replaced = write(&mut file).and_then(|()| {
        // Some file systems have fixed permissions, and refuse a change.
        if mode != 0o600 {
            file.set_permissions(Permissions::from_mode(mode))?;
        }
        file.sync_all()?;
        fs::rename(&draft, path)
    });
    replaced.inspect_err(|_| _ = fs::remove_file(&draft))?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_whole_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("ca.key");
        let state = || {
            let mode = path.metadata().unwrap().permissions().mode() & 0o777;
            (fs::read_to_string(&path).unwrap(), mode, fs::read_dir(&dir).unwrap().count())
        };
        replace(&path, b"the old key", 0o666).unwrap();
        let full = replace_with(&path, 0o644, |file| {
            assert_eq!(file.metadata()?.permissions().mode() & 0o077, 0);
            file.write_all(b"half").and(Err(io::ErrorKind::StorageFull.into()))
        });
        assert_eq!(full.unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(state(), ("the old key".into(), 0o666, 1));
        replace(&path, b"new", 0o600).unwrap();
        assert_eq!(state(), ("new".into(), 0o600, 1));
    }
}
