//! Records the submitter's environment variables, umask and script path in a job (see [`submit_context`]).

use std::{env, fs, os::unix::fs::PermissionsExt as _};

use drigs_client::spec::Draft;
use drigs_core::model::Collect as _;
use drigs_core::model::submit_context::{self, STDIN_SCRIPT};

/// Copies the submitter's umask, and the environment variables that `--export` selects, into the job. Skips variables that are
/// not UTF-8.
pub fn capture(mut draft: Draft) -> Draft {
    let shell = env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .into_map();
    submit_context::capture(&mut draft.env, &shell, draft.export.unwrap_or_default());
    if let Some(umask) = umask() {
        draft.env.entry(submit_context::UMASK.to_owned()).or_insert(umask);
    }
    draft
}

/// Reads the umask from `/proc`, because `umask(2)` cannot read it without changing it for all threads.
fn umask() -> Option<String> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    Some(status.lines().find_map(|line| line.strip_prefix("Umask:"))?.trim().to_owned())
}

/// Returns the path that a submitted script sees as `$0`. It is the path as typed, except that an executable `job.sh` becomes
/// `./job.sh`, as when run from a shell.
pub fn script_path(file: &str) -> String {
    let is_descriptor = file == "-" || file == "/dev/stdin" || file.starts_with("/dev/fd/");
    match fs::metadata(file).ok().filter(|it| it.is_file() && !is_descriptor) {
        None => STDIN_SCRIPT.to_owned(),
        Some(it) if !file.contains('/') && it.permissions().mode() & 0o111 != 0 => {
            format!("./{file}")
        }
        Some(_) => file.to_owned(),
    }
}
