//! Packs the files that are uploaded with a job.

use std::{
    ffi::OsStr,
    fs, io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::model::{Bytes, Files};

/// Maximum uncompressed size of an upload.
const MAX_INPUT_SIZE: Bytes = Bytes::from_mib(256);
const ZSTD_LEVEL: i32 = 9;

/// Packs files, given by absolute path, into a compressed tar archive. Files under `directory` are stored relative to it.
///
/// # Errors
/// A file cannot be read, or the files are too large.
pub fn pack(paths: &[PathBuf], directory: &Path) -> Result<Files, String> {
    let archive_error = |error: io::Error| format!("cannot create the archive: {error}");
    let packer = zstd::Encoder::new(Vec::new(), ZSTD_LEVEL).map_err(archive_error)?;
    let mut archive = tar::Builder::new(packer);
    // Identical files must give an identical hash.
    archive.mode(tar::HeaderMode::Deterministic);
    archive.follow_symlinks(false);
    let mut read = Bytes(0);
    for path in paths {
        let read_error = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => format!("`{}` does not exist", path.display()),
            _ => format!("cannot read `{}`: {error}", path.display()),
        };
        let base = match path.starts_with(directory) {
            true => directory,
            false => path.parent().unwrap_or(path),
        };
        for (file, size) in list(path).map_err(read_error)? {
            read += size;
            if read > MAX_INPUT_SIZE {
                return Err(format!("the upload exceeds {MAX_INPUT_SIZE}; leave out data files"));
            }
            let name = file.strip_prefix(base).expect("listed files are under the base");
            archive.append_path_with_name(&file, name).map_err(read_error)?;
        }
    }
    let packed = archive.into_inner().and_then(zstd::Encoder::finish).map_err(archive_error)?;
    Ok(Files::new(packed.into()))
}

/// Archives in-memory files, given as pairs of name and contents.
///
/// # Errors
/// The archive cannot be created.
pub fn pack_texts(texts: &[(&str, &str)]) -> Result<Files, String> {
    let archive_error = |error: io::Error| format!("cannot create the archive: {error}");
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in texts {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        archive.append_data(&mut header, name, text.as_bytes()).map_err(archive_error)?;
    }
    let packed =
        archive.into_inner().and_then(|archive| zstd::encode_all(&archive[..], ZSTD_LEVEL));
    Ok(Files::new(packed.map_err(archive_error)?.into()))
}

/// Returns the sorted files and symlinks under `path` with their sizes, except those that Git ignores.
fn list(path: &Path) -> io::Result<Vec<(PathBuf, Bytes)>> {
    let mut pending = match fs::metadata(path)?.is_dir() {
        true => git_files(path).unwrap_or_else(|| vec![path.to_owned()]),
        false => vec![path.to_owned()],
    };
    let mut found = Vec::new();
    while let Some(path) = pending.pop() {
        let metadata = match fs::symlink_metadata(&path) {
            // Git also lists deleted files.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            other => other?,
        };
        if metadata.is_dir() {
            let entries = fs::read_dir(&path)?.collect::<io::Result<Vec<_>>>()?;
            let entries = entries.into_iter().filter(|entry| entry.file_name() != ".git");
            pending.extend(entries.map(|entry| entry.path()));
        } else if metadata.is_file() || metadata.is_symlink() {
            found.push((path, Bytes(metadata.len())));
        }
    }
    found.sort();
    Ok(found)
}

/// Lists the files that Git does not ignore. Returns `None` outside a repository, or if all files are ignored.
fn git_files(directory: &Path) -> Option<Vec<PathBuf>> {
    let mut git = Command::new("git");
    git.arg("-C").arg(directory);
    git.args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"]);
    let output = git.stdin(Stdio::null()).stderr(Stdio::null()).output().ok()?;
    let names = output.stdout.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    let paths: Vec<PathBuf> = names.map(|name| directory.join(OsStr::from_bytes(name))).collect();
    (output.status.success() && !paths.is_empty()).then_some(paths)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn names(files: &Files) -> Vec<String> {
        let packed = files.packed.as_ref().unwrap();
        let mut archive = tar::Archive::new(zstd::Decoder::new(&packed[..]).unwrap());
        let entries = archive.entries().unwrap().map(Result::unwrap);
        entries.map(|entry| entry.path().unwrap().display().to_string()).collect()
    }

    #[test]
    fn archives_keep_relative_paths_and_are_deterministic() {
        let root = TempDir::new().unwrap();
        let [here, there] = ["here", "there"].map(|name| root.path().join(name));
        for file in ["here/main.py", "here/lib/a.py", "here/.git/config", "there/data/b"] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, file).unwrap();
        }
        let all = pack(std::slice::from_ref(&here), &here).unwrap();
        assert_eq!(names(&all), ["lib/a.py", "main.py"]);
        let some = pack(&[here.join("lib"), there.join("data")], &here).unwrap();
        assert_eq!(names(&some), ["lib/a.py", "data/b"]);
        fs::write(here.join("main.py"), "here/main.py").unwrap();
        assert_eq!(pack(std::slice::from_ref(&here), &here).unwrap(), all);
        fs::write(here.join("main.py"), "changed").unwrap();
        assert_ne!(pack(std::slice::from_ref(&here), &here).unwrap(), all);
        let error = pack(&[here.join("none")], &here).unwrap_err();
        assert_eq!(error, format!("`{}/none` does not exist", here.display()));
    }
}
