//! Records the submitter's environment variables, directory, umask and script path in a job (see [`submit_context`]).

use std::{env, fs, os::unix::fs::PermissionsExt as _};

use crate::context::connect::Config;
use drigs_client::spec::{Draft, InputError, Span, container_home};
use drigs_core::model::submit_context::{self, Export, STDIN_SCRIPT, Variables};
use drigs_core::model::{Collect as _, JobSpec};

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

/// What a job takes from the shell in which it is submitted, besides its directory.
#[derive(Clone, Copy, Debug)]
pub struct Origin {
    has_variables: bool,
    has_path: bool,
}

impl Origin {
    /// For a job that has its variables already.
    pub const DIRECTORY: Origin = Origin { has_variables: false, has_path: false };

    /// Call it before [`capture`].
    pub fn of(draft: &Draft) -> Origin {
        let has_variables = draft.export.unwrap_or_default() == Export::ActiveEnvironment;
        Origin { has_variables, has_path: !submit_context::chooses_interpreter(&draft.env) }
    }

    /// Records the identity of the directory in which the job runs, if it uploads no files and this machine has that directory.
    #[cfg(target_os = "linux")]
    pub fn record(self, spec: &mut JobSpec) -> Result<(), InputError> {
        use crate::context::connect::Placement;
        use drigs_client::spec::directory_identity::{access, read};
        use drigs_core::model::ShellVariables;

        spec.env.remove(submit_context::DIRECTORY_ID);
        let Some(Ok(mut id)) = spec.host_directory().map(|it| read(it)) else { return Ok(()) };
        id.allows_copies = config()?.placement == Placement::SamePath;
        spec.env.insert(submit_context::DIRECTORY_ID.to_owned(), id.to_json());
        if self.has_variables && spec.project().environment.is_none() {
            let is_set = |name: &str| {
                spec.env.contains_key(name)
                    || spec.remote().secrets.iter().any(|it| it == name)
                    || (name == "PATH" && !self.has_path)
            };
            let mut selected = ShellVariables::select(&shell(), &is_set, &access);
            if !id.allows_copies {
                selected.identify_code(&spec.env, &|it| read(it).ok());
            }
            spec.env.insert(submit_context::SHELL_VARIABLES.to_owned(), selected.to_json());
        }
        Ok(())
    }

    /// Other systems share no directory with a worker.
    #[cfg(not(target_os = "linux"))]
    pub fn record(self, _: &mut JobSpec) -> Result<(), InputError> {
        let _ = (self.has_variables, self.has_path);
        Ok(())
    }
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
