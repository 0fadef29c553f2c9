//! Makes an environment's Python keep its bytecode in the user's cache; see `bytecode.py`.

use std::{fs, io, path::Path};

use super::installed;

const MODULE: &str = "_drigs_bytecode";

pub fn install(prefix: &Path, cache: &Path) -> io::Result<()> {
    // The file is read in the locale's encoding.
    let cache = cache.join("bytecode");
    let cache = cache.as_os_str().as_encoded_bytes().escape_ascii();
    let line = format!(
        "import os, sys; sys.version_info >= (3, 7) and sys.implementation.name == 'cpython' and __import__('{MODULE}').install(os.fsdecode(b'{cache}'))\n"
    );
    installed::sites(prefix).try_for_each(|site| {
        fs::write(site.join(format!("{MODULE}.py")), include_str!("bytecode.py"))?;
        fs::write(site.join(format!("{MODULE}.pth")), &line)
    })
}
