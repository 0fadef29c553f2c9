//! Selects the files that are uploaded with a job, and packs small uploads into an archive for the job spec.

mod ignore;

use std::{
    ffi::OsStr,
    fs, io,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use self::ignore::Ignore;
use crate::model::{Bytes, Files};

/// Maximum uncompressed size of the files that are embedded in a job spec as an archive.
const MAX_INPUT_SIZE: Bytes = Bytes::from_mib(256);
const ZSTD_LEVEL: i32 = 9;
/// Maximum number of files to list for an upload. It is also the most that the blob store takes in one upload.
const MAX_FILES: usize = 1_000_000;

/// A file or symbolic link to upload.
#[derive(Clone, Debug)]
pub struct Selected {
    pub path: PathBuf,
    pub size: Bytes,
}

/// Lists the files at and below absolute `paths`, each with its name in the job's directory. A path under `directory` is named
/// relative to it, and any other by its last component.
///
/// # Errors
/// A path does not exist or cannot be listed.
pub fn select(
    paths: &[PathBuf],
    directory: &Path,
    warnings: &mut Vec<String>,
) -> Result<Vec<(PathBuf, Selected)>, String> {
    let mut selected = Vec::new();
    for path in paths {
        let base = match path.starts_with(directory) {
            true => directory,
            false => path.parent().unwrap_or(path),
        };
        for (path, size) in list(path, directory, warnings)? {
            let name = path.strip_prefix(base).expect("listed files are under the base");
            selected.push((name.components().collect(), Selected { path, size }));
        }
    }
    Ok(selected)
}

/// Packs the files that [`select`] lists into a compressed tar archive.
///
/// # Errors
/// A file cannot be read, or the files are too large.
pub fn pack(paths: &[PathBuf], directory: &Path) -> Result<Files, String> {
    pack_if_small(paths, directory, &[])?.ok_or_else(|| {
        format!(
            "the upload exceeds the limit of {MAX_INPUT_SIZE} uncompressed or {} compressed; leave out data files",
            Files::MAX_SIZE
        )
    })
}

/// Like [`pack`], but leaves out the directories named in `omitted`, and returns `None` if the files are too large for a job spec.
///
/// # Errors
/// A file cannot be read.
pub fn pack_if_small(
    paths: &[PathBuf],
    directory: &Path,
    omitted: &[PathBuf],
) -> Result<Option<Files>, String> {
    let mut files = select(paths, directory, &mut Vec::new())?;
    files.retain(|(name, _)| !omitted.iter().any(|omitted| name.starts_with(omitted)));
    if files.iter().fold(0, |sum, (_, file)| file.size.0.saturating_add(sum)) > MAX_INPUT_SIZE.0 {
        return Ok(None);
    }
    let archive_error = |error: io::Error| format!("cannot create the archive: {error}");
    // Writing past the end of the buffer fails, which stops a large upload early.
    let buffer = io::Cursor::new(vec![0; Files::MAX_SIZE.0 as usize].into_boxed_slice());
    let is_full = |error: &io::Error| error.kind() == io::ErrorKind::WriteZero;
    let packer = zstd::Encoder::new(buffer, ZSTD_LEVEL).map_err(archive_error)?;
    let mut archive = tar::Builder::new(packer);
    // Identical files must give an identical hash.
    archive.mode(tar::HeaderMode::Deterministic);
    archive.follow_symlinks(false);
    for (name, Selected { path, .. }) in files {
        match archive.append_path_with_name(&path, name) {
            Err(error) if is_full(&error) => return Ok(None),
            appended => appended.map_err(|error| read_error(&path, &error))?,
        }
    }
    let buffer = match archive.into_inner().and_then(zstd::Encoder::finish) {
        Err(error) if is_full(&error) => return Ok(None),
        finished => finished.map_err(archive_error)?,
    };
    Ok(Some(Files::new(buffer.get_ref()[..buffer.position() as usize].to_vec().into())))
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

fn read_error(path: &Path, error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::NotFound => format!("`{}` does not exist", path.display()),
        _ => format!("cannot read `{}`: {error}", path.display()),
    }
}

/// Returns the sorted files and symlinks under `root` with their sizes, except those that Git or `.drigsignore` ignores. `root`
/// itself is never ignored.
fn list(
    root: &Path,
    directory: &Path,
    warnings: &mut Vec<String>,
) -> Result<Vec<(PathBuf, Bytes)>, String> {
    let failed = |error: io::Error| read_error(root, &error);
    if !fs::metadata(root).map_err(failed)?.is_dir() {
        return expand(vec![root.to_owned()], &|_, _| false).map_err(failed);
    }
    let top = if root.starts_with(directory) { directory } else { root };
    let (ignore, from_git) = (Ignore::read(top)?, git_files(root));
    if ignore.is_none() && from_git.is_none() && root.join(".gitignore").is_file() {
        warnings.push(format!(
            "`{}` is not applied to the upload, because Git lists no files in that directory; to leave files out, copy its patterns to `{}`",
            root.join(".gitignore").display(),
            top.join(".drigsignore").display()
        ));
    }
    let ignore = ignore.unwrap_or_default();
    let is_ignored = |path: &Path, is_directory: bool| {
        let mut below_root = path.ancestors().take_while(|it| *it != root);
        below_root.any(|it| {
            ignore.excludes(it.strip_prefix(top).unwrap_or(it), is_directory || it != path)
        })
    };
    // The trailing slash follows a working directory that is itself a symbolic link.
    let start = if root == directory { root.join("") } else { root.to_owned() };
    expand(from_git.unwrap_or_else(|| vec![start]), &is_ignored).map_err(failed)
}

/// Lists the files at and below the paths in `pending`, with their sizes. Skips a path if `is_ignored`, which also receives whether
/// the path is a directory, returns true.
fn expand(
    mut pending: Vec<PathBuf>,
    is_ignored: &dyn Fn(&Path, bool) -> bool,
) -> io::Result<Vec<(PathBuf, Bytes)>> {
    let mut found = Vec::new();
    while let Some(path) = pending.pop() {
        if found.len() + pending.len() >= MAX_FILES {
            return Err(io::Error::other(format!(
                "the directory has more than the limit of {MAX_FILES} files"
            )));
        }
        let metadata = match fs::symlink_metadata(&path) {
            // Git also lists deleted files.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            other => other?,
        };
        if is_ignored(&path, metadata.is_dir()) {
            continue;
        }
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
