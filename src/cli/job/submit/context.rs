//! Records the submitter's environment variables, directory, umask and script path in a job (see [`submit_context`]).

use std::{env, fs, os::unix::fs::PermissionsExt as _};

use crate::context::{connect::Config, platform::Platform};
use drigs_client::spec::{Draft, InputError, Span, container_home};
use drigs_core::model::submit_context::{self, Export, STDIN_SCRIPT, Variables};
use drigs_core::model::{Collect as _, JobSpec, exports};

/// Copies the submitter's umask, and the environment variables that `--export` selects, into the job. Skips variables that are
/// not UTF-8. A container that mounts the submitter's home gets it as `HOME`.
pub fn capture(mut draft: Draft) -> Draft {
    submit_context::capture(&mut draft.env, &shell(), draft.export.unwrap_or_default());
    let home = env::var("HOME").unwrap_or_default();
    if let Some(home) = container_home::mounted(&draft.container.volumes, &home) {
        draft.env.entry(String::from("HOME")).or_insert(home);
    }
    if let Some(umask) = umask() {
        draft.env.entry(submit_context::UMASK.to_owned()).or_insert(umask);
    }
    draft
}

/// Applies the configuration's `export`, unless the job has `--export ALL` or `NONE`. Skips the variables that this shell lacks.
pub fn with_default_export(mut draft: Draft) -> Result<Draft, InputError> {
    let list = config()?.export.filter(|_| draft.export.is_none()).unwrap_or_default();
    let error = |message| Err(Span::new("the config file's `export`").error(message));
    for word in list.split(',').map(str::trim).filter(|it| !it.is_empty()) {
        let mode = match word.to_ascii_uppercase().as_str() {
            "ALL" => Export::All,
            "NONE" => Export::None,
            _ if !word.chars().all(|c| c.is_ascii_alphanumeric() || c == '_') => {
                return error(format!(
                    "`{word}` is not a variable's name; give ALL, NONE or names, separated by commas"
                ));
            }
            _ => {
                if let Ok(value) = env::var(word) {
                    draft.env.entry(word.to_owned()).or_insert(value);
                }
                continue;
            }
        };
        if draft.export.replace(mode).is_some_and(|earlier| earlier != mode) {
            return error(String::from("ALL and NONE conflict; use only one"));
        }
    }
    Ok(draft)
}

/// Adds the exported variables that travel by default. Search paths do so only if the job can use this machine's files.
pub fn add_exports(spec: &mut JobSpec, platform: Platform) {
    let has_own = spec.has_files()
        || spec.has_empty_directory()
        || spec.uses_container()
        || spec.project().environment.is_some();
    let mut shell = shell();
    shell.retain(|name, _| !spec.remote().secrets.contains(name));
    exports::add(&mut spec.env, &shell, platform == Platform::Linux && !has_own);
}

/// Records the identity of the directory in which the job runs, if that is this one. Otherwise records that of its Python environment.
#[cfg(target_os = "linux")]
pub fn identify(spec: &mut JobSpec) -> Result<(), InputError> {
    use crate::context::connect::Placement;
    use drigs_client::spec::directory_identity::read;
    use drigs_core::model::DirectoryId;
    use submit_context::{CONDA_PREFIX, DIRECTORY_ID, VIRTUAL_ENV};

    spec.env.remove(DIRECTORY_ID);
    let allows_copies = config()?.placement == Placement::SamePath;
    let read_code = |path: &str| read(path).ok().map(|it| DirectoryId { is_writable: false, ..it });
    let roots = [VIRTUAL_ENV, CONDA_PREFIX].into_iter().filter_map(|it| spec.env.get(it));
    let mut code = Vec::from_iter(
        roots.filter(|_| !allows_copies && !spec.uses_container()).filter_map(|it| read_code(it)),
    );
    let is_here = spec.working_dir.is_none() && spec.host_directory().is_some();
    let id = if is_here || code.is_empty() {
        let Some(Ok(id)) = spec.host_directory().map(|it| read(it)) else { return Ok(()) };
        let imported = submit_context::captured(&spec.env)
            .find(|it| it.0 == "PYTHONPATH" && is_here && !allows_copies);
        code.extend(
            imported
                .iter()
                .flat_map(|it| it.1.split(':'))
                .filter(|it| it.starts_with('/'))
                .filter_map(read_code),
        );
        DirectoryId { allows_copies, code, ..id }
    } else {
        let environment = code.remove(0);
        DirectoryId { is_environment: true, code, ..environment }
    };
    spec.env.insert(DIRECTORY_ID.to_owned(), id.to_json());
    Ok(())
}

/// Other systems share no directory with a worker.
#[cfg(not(target_os = "linux"))]
pub fn identify(_: &mut JobSpec) -> Result<(), InputError> {
    Ok(())
}

fn config() -> Result<Config, InputError> {
    Config::load().map_err(|failure| Span::new("the config file").error(failure.message))
}

fn shell() -> Variables {
    env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .into_map()
}

/// Reads the umask from `/proc`, because `umask(2)` cannot read it without changing it for all threads.
fn umask() -> Option<String> {
    Some(format!("{:04o}", drigs_client::proc::status("self")?.umask?))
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
