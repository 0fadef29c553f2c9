//! Makes an environment's Python keep its bytecode in the user's cache; see `bytecode.py`.

use std::{fs, io, path::Path};

use super::installed;

const MODULE: &str = "_drigs_bytecode";
pub const SOURCE: &str = include_str!("bytecode.py");

pub fn install(prefix: &Path, cache: &Path) -> io::Result<()> {
    // The file is read in the locale's encoding.
    let cache = cache.join("bytecode");
    let cache = cache.as_os_str().as_encoded_bytes().escape_ascii();
    let line = format!(
        "import os, sys; sys.version_info >= (3, 7) and sys.implementation.name == 'cpython' and __import__('{MODULE}').install(os.fsdecode(b'{cache}'))\n"
    );
    for site in installed::sites(prefix) {
        for (name, text) in [("_drigs_bytecode.py", SOURCE), ("_drigs_bytecode.pth", &*line)] {
            // An existing file has this text, and may be a link to a saved one.
            let path = site.join(name);
            if !path.exists() {
                fs::write(path, text)?;
            }
        }
    }
    Ok(())
}
