//! Keeps DRIGS' default for NCCL's network interface from overriding NCCL's own files, over which a variable wins.

use std::{fs::File, io::Read as _, path::Path};

use drigs_core::model::submit_context::{self, Variables};

pub const INTERFACE: &str = "NCCL_SOCKET_IFNAME";
/// Tells [`apply_user_file`] that the job has not set [`INTERFACE`] itself.
const IS_DEFAULT: &str = "DRIGS_NCCL_DEFAULT";
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Returns the interface that the machine's file names.
pub fn system_interface() -> Option<String> {
    interface_in(Path::new("/etc/nccl.conf"))
}

pub fn mark_default(env: &mut Variables, submitted: &Variables) {
    if !submitted.contains_key(INTERFACE)
        && submit_context::captured(submitted).all(|(name, _)| name != INTERFACE)
    {
        env.insert(IS_DEFAULT.to_owned(), String::new());
    }
}

/// Replaces the default by the value in the user's file. Call it as the job's user.
pub fn apply_user_file(env: &mut Variables) {
    if env.remove(IS_DEFAULT).is_some() {
        let named = env.get("NCCL_CONF_FILE").filter(|it| !it.is_empty()).cloned();
        let file = named.or_else(|| Some(format!("{}/.nccl.conf", env.get("HOME")?)));
        env.extend(
            file.and_then(|it| interface_in(it.as_ref())).map(|it| (INTERFACE.to_owned(), it)),
        );
    }
}

/// As in NCCL, the first entry counts, and nothing is trimmed.
fn interface_in(path: &Path) -> Option<String> {
    let mut bytes = Vec::new();
    File::open(path.is_file().then_some(path)?)
        .ok()?
        .take(MAX_FILE_BYTES)
        .read_to_end(&mut bytes)
        .ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let value = text.lines().find_map(|it| it.strip_prefix(INTERFACE)?.strip_prefix('='))?;
    value.split('\0').next().map(String::from)
}
