//! Selects the files that are uploaded with a job, and packs small uploads into an archive for the job spec.

mod git;
mod patterns;
mod selection;

use std::{
    io,
    path::{Path, PathBuf},
};

pub use self::git::{git_history, git_state};
use self::selection::read_error;
pub use self::selection::{LeftOut, Reason, Selected, Selection};
use drigs_core::model::{Bytes, Files};

/// Maximum uncompressed size of the files that are embedded in a job spec as an archive.
const MAX_INPUT_SIZE: Bytes = Bytes::from_mib(256);
const ZSTD_LEVEL: i32 = 9;

/// Packs the [`Selection`] of `paths` into a compressed tar archive.
///
/// # Errors
/// A file cannot be read, or the files are too large.
pub fn pack(paths: &[PathBuf], directory: &Path) -> Result<Files, String> {
    pack_if_small(&Selection::new(paths, directory)?)?.ok_or_else(|| {
        format!(
            "the upload exceeds the limit of {MAX_INPUT_SIZE} uncompressed or {} compressed; leave out data files",
            Files::MAX_SIZE
        )
    })
}

/// Like [`pack`], but returns `None` if the files are too large for a job spec.
///
/// # Errors
/// A file cannot be read.
pub fn pack_if_small(selection: &Selection) -> Result<Option<Files>, String> {
    if selection.size() > MAX_INPUT_SIZE {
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
    for (name, Selected { path, link, .. }) in &selection.files {
        let appended = match link {
            Some(target) => path.symlink_metadata().and_then(|metadata| {
                let mut header = tar::Header::new_gnu();
                header.set_metadata_in_mode(&metadata, tar::HeaderMode::Deterministic);
                archive.append_link(&mut header, name, target)
            }),
            None => archive.append_path_with_name(path, name),
        };
        match appended {
            Err(error) if is_full(&error) => return Ok(None),
            appended => appended.map_err(|error| read_error(path, &error))?,
        }
    }
    for name in &selection.empty_directories {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Directory);
        header.set_mode(0o755);
        header.set_size(0);
        match archive.append_data(&mut header, name, io::empty()) {
            Err(error) if is_full(&error) => return Ok(None),
            appended => appended.map_err(archive_error)?,
        }
    }
    let buffer = match archive.into_inner().and_then(zstd::Encoder::finish) {
        Err(error) if is_full(&error) => return Ok(None),
        finished => finished.map_err(archive_error)?,
    };
    Ok(Some(Files::new(buffer.get_ref()[..buffer.position() as usize].to_vec().into())))
}

#[cfg(test)]
mod tests {
    use std::fs;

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
        assert_eq!(names(&some), ["data/b", "lib/a.py"]);
        fs::write(here.join("main.py"), "here/main.py").unwrap();
        assert_eq!(pack(std::slice::from_ref(&here), &here).unwrap(), all);
        fs::write(here.join("main.py"), "changed").unwrap();
        assert_ne!(pack(std::slice::from_ref(&here), &here).unwrap(), all);
        let error = pack(&[here.join("none")], &here).unwrap_err();
        assert_eq!(error, format!("`{}/none` does not exist", here.display()));
    }
}
