//! Reads the file `stat` of a process or thread.

use std::{fs::File, io::Read as _, path::Path};

use procfs_core::{FromRead as _, process::Stat};

/// Uses a single read, because it is called for every process. The buffer is much larger than the text.
pub fn read_stat(path: &Path) -> Option<Stat> {
    let mut text = [0; 2048];
    let length = File::open(path).ok()?.read(&mut text).ok()?;
    Stat::from_read(&text[..length]).ok()
}
