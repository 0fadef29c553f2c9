//! Reads the files of a project, from a directory or an upload.

use std::{collections::BTreeSet, fs::File, io::Read as _, path::Path};

use drigs_core::model::Collect as _;
use toml::{Table, Value};

pub const PYPROJECT: &str = "pyproject.toml";
/// Maximum size of a dependency file in bytes.
const MAX_SIZE: u64 = 16 << 20;

/// The files of a project.
pub trait Source {
    /// Returns the first `limit` bytes of a regular file, or `None` if there is none.
    ///
    /// # Errors
    /// The file cannot be read.
    fn read(&self, name: &str, limit: u64) -> Result<Option<Vec<u8>>, String>;

    /// Returns the names in the directory `prefix`, which is empty or ends in `/`. Those of directories end in `/`.
    fn list(&self, prefix: &str) -> BTreeSet<String>;

    fn has(&self, name: &str) -> bool {
        self.read(name, 0) != Ok(None)
    }
}

impl Source for Path {
    fn list(&self, prefix: &str) -> BTreeSet<String> {
        let entries = self.join(prefix).read_dir().into_iter().flatten().flatten();
        let name = |it: std::fs::DirEntry| {
            Some(
                it.file_name().into_string().ok()?
                    + if it.file_type().ok()?.is_dir() { "/" } else { "" },
            )
        };
        entries.filter_map(name).into_set()
    }

    fn read(&self, name: &str, limit: u64) -> Result<Option<Vec<u8>>, String> {
        let (path, mut bytes) = (self.join(name), Vec::new());
        let read = || File::open(&path)?.take(limit).read_to_end(&mut bytes);
        let found = path.is_file().then(read).transpose().map_err(|it| it.to_string())?;
        Ok(found.map(|_| bytes))
    }
}

/// Returns the name of the file `name` in the directory of `file`.
pub fn beside(file: &str, name: &str) -> String {
    file.rsplit_once('/').map_or_else(|| name.to_owned(), |(dir, _)| format!("{dir}/{name}"))
}

pub fn lookup<'a>(table: &'a Table, path: &[&str]) -> Option<&'a Value> {
    let (first, rest) = path.split_first()?;
    rest.iter().try_fold(table.get(*first)?, |value, key| value.get(key))
}

/// # Errors
/// As for [`read`], or the file is not valid TOML.
pub fn read_toml(dir: &(impl Source + ?Sized), name: &str) -> Result<Option<Table>, String> {
    read(dir, name)?.map(|text| parse(name, &text)).transpose()
}

pub fn parse(name: &str, text: &str) -> Result<Table, String> {
    text.parse().map_err(|error: toml::de::Error| {
        let before = text.as_bytes().iter().take(error.span().map_or(0, |span| span.start));
        let line = 1 + before.filter(|byte| **byte == b'\n').count();
        format!("line {line} of `{name}` is not valid TOML: {}", error.message())
    })
}

/// Reads a file of the project. Returns `None` if there is none.
///
/// # Errors
/// The file cannot be read, or is too large.
pub fn read(dir: &(impl Source + ?Sized), name: &str) -> Result<Option<String>, String> {
    let bytes = dir.read(name, MAX_SIZE + 1);
    let Some(bytes) = bytes.map_err(|error| format!("cannot read `{name}`: {error}"))? else {
        return Ok(None);
    };
    if bytes.len() as u64 > MAX_SIZE {
        return Err(format!("`{name}` is larger than the limit of 16 MiB"));
    }
    // `pip freeze` in PowerShell writes UTF-16, and a script may have any encoding.
    Ok(Some(drigs_core::model::text::decode_lossy(&bytes)))
}
