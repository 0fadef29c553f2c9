//! Records the environment from which a job was submitted: working directory, umask, Python environment, script path and shell
//! variables.
//!
//! These are stored as reserved `DRIGS_*` variables in [`JobSpec::env`], so older controllers replicate them unchanged. Workers
//! drop the variables that they do not know. `python/drigs/context.py` writes the same variables.

pub mod bash;
pub mod script;

use std::{collections::BTreeMap, fmt::Write as _};

use crate::model::{Backend, JobSpec, Launcher, Layout};

pub type Variables = BTreeMap<String, String>;

/// The environment variable that holds the directory from which the job was submitted. The job can read it, unlike the other
/// `DRIGS_*` variables in this module, which are internal.
pub const SUBMIT_DIR: &str = "DRIGS_SUBMIT_DIR";
/// Variable that holds the submitter's umask, in octal.
pub const UMASK: &str = "DRIGS_UMASK";
/// Variable that holds the root of the submitter's active Python virtual environment.
pub const VIRTUAL_ENV: &str = "DRIGS_VIRTUAL_ENV";
/// Variable that holds the root of the submitter's active conda environment.
pub const CONDA_PREFIX: &str = "DRIGS_CONDA_PREFIX";
/// Variable that holds the path of a submitted script, absolute or relative to the submitter's directory. A script without a file
/// has the path `-`.
pub const SCRIPT: &str = "DRIGS_SCRIPT";
pub use self::script::STDIN_SCRIPT;
/// Variable that marks a GPU job whose submitter named no CPUs, which its request cannot tell from one CPU.
pub const DEFAULT_CPUS: &str = "DRIGS_DEFAULT_CPUS";
/// The value of [`DEFAULT_CPUS`] if the job's command starts its own ranks, as with `torchrun`.
pub const WITH_LAUNCHER: &str = "launcher";
/// The environment variables that hold paths on the submitter's machine: the Python environment and the script. The paths may not
/// exist on the worker, so the worker checks them when the job starts, with the permissions of the job's user.
pub const RESOLVED_AT_START: [&str; 3] = [VIRTUAL_ENV, CONDA_PREFIX, SCRIPT];
/// Variable that holds the [`DirectoryId`](crate::model::DirectoryId) of the job's working directory, as JSON.
pub const DIRECTORY_ID: &str = "DRIGS_DIRECTORY_ID";
/// Variable by which the leader marks a job that has [directory workers](crate::model::Job::directory_workers).
pub const NEEDS_DIRECTORY: &str = "DRIGS_NEEDS_DIRECTORY";
/// Variable that holds the job's [`LeftBehind`](crate::model::exports::LeftBehind), as JSON.
pub const SHELL_VARIABLES: &str = "DRIGS_SHELL_VARIABLES";
/// Variable that holds the job's [`Sealed`](crate::model::exports::Sealed) variables.
pub const SEALED_VARIABLES: &str = "DRIGS_SEALED_VARIABLES";
/// Variable that marks a job which runs in a new, empty directory. Its value says [why](crate::model::own_directory::ASKED).
pub const EMPTY_DIRECTORY: &str = "DRIGS_EMPTY_DIRECTORY";
/// Variable that holds the job's [`project_path`](JobSpec::project_path).
pub const PROJECT_PATH: &str = "DRIGS_PROJECT_PATH";
/// Variable that holds the job's [`subdirectory`](JobSpec::subdirectory).
pub const SUBDIRECTORY: &str = "DRIGS_SUBDIRECTORY";
/// Variable that lists the standard streams which are [relayed](JobSpec::relays) to `drigs run`, such as `stdin,stdout`.
pub const RELAYED_STREAMS: &str = "DRIGS_RELAYED_STREAMS";
/// Placeholder shown instead of the value of a submitter's environment variable to callers who may not read it.
pub const REDACTED: &str = "<redacted>";

/// What clients and the leader add unasked from [`SHELL_LEVEL`](crate::level::SHELL_LEVEL) on.
pub(crate) const ADDED_UNASKED: [&str; 4] =
    [SEALED_VARIABLES, EMPTY_DIRECTORY, PROJECT_PATH, RELAYED_STREAMS];
const RESERVED_PREFIX: &str = "DRIGS_";
pub(crate) const CAPTURED_PREFIX: &str = "DRIGS_EXPORT_";
const TOKEN_VARIABLES: [&str; 2] = ["DRIGS_TOKEN", "DRIGS_API_KEY"];
/// Minimum length at which an access token is also searched for inside longer text.
///
/// Environment variables that contain the submitter's token are not copied into a job. A token shorter than this could occur in a
/// value by chance, so then only variables that equal the token are left out.
const MIN_EMBEDDED_TOKEN_LEN: usize = 16;
const GPU_VARIABLES: [&str; 3] =
    ["CUDA_DEVICE_ORDER", "CUDA_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES"];
const RANK_VARIABLES: [&str; 13] = [
    "GROUP_RANK",
    "GROUP_WORLD_SIZE",
    "LOCAL_RANK",
    "LOCAL_WORLD_SIZE",
    "RANK",
    "ROLE_NAME",
    "ROLE_RANK",
    "ROLE_WORLD_SIZE",
    "TORCHELASTIC_MAX_RESTARTS",
    "TORCHELASTIC_RESTART_COUNT",
    "TORCHELASTIC_RUN_ID",
    "TORCHELASTIC_USE_AGENT_STORE",
    "WORLD_SIZE",
];
/// Variables that describe the submitter's login session and would be wrong on a worker.
const SESSION_VARIABLES: [&str; 12] = [
    "_",
    "DBUS_SESSION_BUS_ADDRESS",
    "DISPLAY",
    "HOME",
    "HOSTNAME",
    "LOGNAME",
    "OLDPWD",
    "PWD",
    "SHELL",
    "SHLVL",
    "USER",
    "XDG_RUNTIME_DIR",
];
const UNCAPTURED_PREFIXES: [&str; 5] =
    [RESERVED_PREFIX, "SLURM_", "SLURMD_", "SSH_", "XDG_SESSION_"];

/// How much of the submitter's environment a job gets, in addition to the variables named explicitly.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Export {
    None,
    /// The job gets the active venv or conda environment, and the [usual exports](crate::model::exports::add).
    #[default]
    Usual,
    All,
}

/// Records the selected variables of the submitter's shell in a job's environment. Variables that the job already sets take
/// precedence.
pub fn capture(env: &mut Variables, shell: &Variables, export: Export) {
    let mut context = Variables::new();
    if export != Export::None && !chooses_interpreter(env) {
        context.extend(active_environments(shell));
    }
    if export == Export::All {
        for (name, value) in shell {
            if is_capturable(name) && !env.contains_key(name) && !contains_token(value, shell) {
                context.insert(format!("{CAPTURED_PREFIX}{name}"), escape(value));
            }
        }
    }
    context.append(env);
    *env = context;
}

/// Whether a job's own variables choose its interpreter.
pub fn chooses_interpreter(env: &Variables) -> bool {
    ["PATH", "VIRTUAL_ENV", "CONDA_PREFIX", VIRTUAL_ENV, CONDA_PREFIX]
        .iter()
        .any(|name| env.contains_key(*name))
}

/// Removes the job's variables that have the name of one of its secrets. `--export ALL` would otherwise store the submitter's
/// copy of a secret unencrypted.
pub fn remove_secret_values(spec: &mut JobSpec) {
    for name in spec.remote.iter().flat_map(|remote| &remote.secrets) {
        spec.env.remove(name);
        spec.env.remove(&format!("{CAPTURED_PREFIX}{name}"));
    }
}

fn active_environments(shell: &Variables) -> impl Iterator<Item = (String, String)> {
    let root = |name: &str| shell.get(name).filter(|root| root.starts_with('/'));
    let (venv, conda) = (root("VIRTUAL_ENV"), root("CONDA_PREFIX"));
    let path_index = |root: Option<&String>| {
        let bin = format!("{}/bin", root?);
        shell.get("PATH")?.split(':').position(|dir| dir == bin)
    };
    let conda_shadows_venv =
        path_index(conda).zip(path_index(venv)).is_some_and(|(conda, venv)| conda < venv);
    [(VIRTUAL_ENV, venv.filter(|_| !conda_shadows_venv)), (CONDA_PREFIX, conda)]
        .into_iter()
        .filter_map(|(name, root)| Some((name.to_owned(), root?.clone())))
}

pub(crate) fn is_capturable(name: &str) -> bool {
    !name.is_empty()
        && !name.contains(|c: char| c == '=' || c.is_whitespace() || c.is_control())
        && !SESSION_VARIABLES.contains(&name)
        && !UNCAPTURED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

pub(crate) fn contains_token(value: &str, shell: &Variables) -> bool {
    let tokens = TOKEN_VARIABLES.iter().filter_map(|name| shell.get(*name));
    tokens.filter(|token| !token.is_empty()).any(|token| {
        value == token || (token.len() >= MIN_EMBEDDED_TOKEN_LEN && value.contains(token))
    })
}

/// Percent-encodes `%` and control characters in an environment value. Exported shell functions contain line breaks, which a
/// job's environment variables may not.
pub(crate) fn escape(value: &str) -> String {
    let mut escaped = String::new();
    for c in value.chars() {
        if c == '%' || c.is_control() {
            let _ = write!(escaped, "%{:02X}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

fn unescape(escaped: &str) -> String {
    let mut parts = escaped.split('%');
    let mut value = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let code = part.get(..2).and_then(|hex| u8::from_str_radix(hex, 16).ok());
        value.push(code.map_or('%', char::from));
        value.push_str(if code.is_some() { &part[2..] } else { part });
    }
    value
}

/// Returns the variables that were copied from the submitter's shell. They are stored with the prefix `DRIGS_EXPORT_`,
/// which this function removes.
pub fn captured(env: &Variables) -> impl Iterator<Item = (String, String)> + '_ {
    let copied = env.iter().filter(|(_, value)| *value != REDACTED).filter_map(|(name, value)| {
        let name = name.strip_prefix(CAPTURED_PREFIX).filter(|name| is_capturable(name))?;
        Some((name.to_owned(), unescape(value)))
    });
    // A job that release 0.7.0 has stored has them in its record.
    #[derive(serde::Deserialize)]
    struct Record {
        values: Variables,
    }
    let record = env.get(SHELL_VARIABLES).and_then(|it| serde_json::from_str::<Record>(it).ok());
    copied.chain(record.into_iter().flat_map(|it| it.values))
}

/// Returns the environment variables that the user set by name, plus the one that holds the submission directory.
pub fn explicit(env: &Variables) -> impl Iterator<Item = (String, String)> + '_ {
    env.iter()
        .filter(|(name, _)| !name.starts_with(RESERVED_PREFIX) || *name == SUBMIT_DIR)
        .map(|(name, value)| (name.clone(), value.clone()))
}

impl JobSpec {
    /// Whether `drigs run` is the other end of this standard stream: `stdin`, `stdout` or `stderr`. If it has only `stdout`, that includes
    /// the command's stderr.
    pub fn relays(&self, stream: &str) -> bool {
        self.env.get(RELAYED_STREAMS).is_some_and(|it| it.split(',').any(|it| it == stream))
    }

    /// Removes all that is private: the command, the environment, the files and the parameters.
    pub fn redact(&mut self) {
        self.redact_for_reader();
        self.env.values_mut().for_each(|value| REDACTED.clone_into(value));
        self.command = vec![REDACTED.to_owned()];
        (self.sweep, self.project) = (None, None);
        if let Some(batch) = &mut self.batch {
            batch.stdio = Default::default();
            batch.annotations.clear();
        }
    }

    /// Removes what stays private from a job's [`Readers`](crate::model::Readers): its variables, script, files and mail addresses.
    pub fn redact_for_reader(&mut self) {
        self.command = display_command(self).into_iter().map(str::to_owned).collect();
        // The script's path is part of the command.
        for (_, value) in self.env.iter_mut().filter(|(name, _)| *name != SCRIPT) {
            REDACTED.clone_into(value);
        }
        (self.files, self.notify) = (None, None);
        self.take_added_files();
        if let Some(remote) = &mut self.remote {
            (remote.files, remote.file_times) = (None, None);
        }
    }
}

pub fn umask(env: &Variables) -> Option<u32> {
    u32::from_str_radix(env.get(UMASK)?, 8).ok().filter(|mask| *mask <= 0o777)
}

/// Hides the values of exported variables, for callers other than the job's owner and admins.
pub fn redact(spec: &mut JobSpec) {
    let is_private = |name: &str| {
        name.starts_with(CAPTURED_PREFIX) || [SHELL_VARIABLES, SEALED_VARIABLES].contains(&name)
    };
    for (_, value) in spec.env.iter_mut().filter(|(name, _)| is_private(name)) {
        REDACTED.clone_into(value);
    }
}

/// Returns the sorted names of the variables that the user set or exported. Omits DRIGS's internal variables.
pub fn variable_names(spec: &JobSpec) -> Vec<&str> {
    let mut names: Vec<&str> = spec
        .env
        .keys()
        .map(|name| name.strip_prefix(CAPTURED_PREFIX).unwrap_or(name))
        .filter(|name| *name != DEFAULT_CPUS)
        .filter(|name| ![SUBMIT_DIR, UMASK].contains(name) && !RESOLVED_AT_START.contains(name))
        .filter(|name| ![DIRECTORY_ID, NEEDS_DIRECTORY, SHELL_VARIABLES].contains(name))
        .filter(|name| !ADDED_UNASKED.contains(name) && *name != SUBDIRECTORY)
        .collect();
    names.sort_unstable();
    names.dedup();
    names
}

/// The command as a user would type it: for a script, its interpreter, path and arguments instead of its text.
pub fn display_command(spec: &JobSpec) -> Vec<&str> {
    let script = script::ScriptCommand::decode(&spec.command).and_then(|script| {
        // Clients of 0.2.0 record no path.
        let name = script.text.starts_with('#').then_some(script.name);
        Some((spec.env.get(SCRIPT).map(String::as_str).or(name)?, script))
    });
    let (mut words, args) = match script {
        Some((path, script)) => {
            let mut words = script.interpreter();
            // `#!/usr/bin/env -S NAME=VALUE PROGRAM` sets a variable.
            if words[0].ends_with("env") {
                words.retain(|word| !word.contains('='));
            }
            ([words, vec![path]].concat(), script.args)
        }
        None => (Vec::new(), spec.command.as_slice()),
    };
    words.extend(args.iter().map(String::as_str));
    words
}

/// Returns the port that the user set in the job's `MASTER_PORT` variable, if any. The processes of a distributed job find each
/// other at this port.
pub fn master_port(spec: &JobSpec) -> Option<u16> {
    spec.env.get("MASTER_PORT")?.parse().ok().filter(|port| *port != 0)
}

/// One warning for each variable of `spec` that the worker will replace or drop.
pub fn override_warnings(spec: &JobSpec) -> Vec<String> {
    let warning = |name| Some(format!("your {name} is ignored: {}", override_reason(spec, name)?));
    variable_names(spec).into_iter().filter_map(warning).collect()
}

fn override_reason(spec: &JobSpec, name: &str) -> Option<&'static str> {
    let is_distributed = spec.backend == Backend::Distributed;
    let has_ranks = is_distributed && spec.launcher() != Launcher::Command;
    let is_gang = is_distributed || spec.layout != Layout::Single;
    let has_port_setting = spec.distribution.as_ref().is_some_and(|it| it.master_port.is_some());
    Some(match name {
        "CUDA_DEVICE_ORDER" if spec.env.get(name).is_some_and(|it| it == "PCI_BUS_ID") => {
            return None;
        }
        "CUDA_MPS_PINNED_DEVICE_MEM_LIMIT" if spec.request.gpus.sharing => {
            "DRIGS sets this variable from --gpu-mem"
        }
        "MASTER_ADDR" if is_gang => {
            "DRIGS sets this variable to `distribution.master_addr`, or else to the address of the worker that runs rank 0"
        }
        "MASTER_PORT" if is_gang && has_port_setting => {
            "`distribution.master_port` takes precedence"
        }
        "MASTER_PORT" if is_gang && master_port(spec).is_none() => {
            "the value is not a valid port; to choose the port, pass -e MASTER_PORT=N with N from 1 to 65535"
        }
        _ if GPU_VARIABLES.contains(&name) => {
            "DRIGS sets this variable for the allocated GPUs; request GPUs with --gpus"
        }
        _ if has_ranks && RANK_VARIABLES.contains(&name) => {
            "DRIGS sets this variable for each rank; choose the number of ranks with --ranks"
        }
        _ if name.starts_with(RESERVED_PREFIX) => {
            "variable names that start with DRIGS_ are reserved; use another name"
        }
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(pairs: &[(&str, &str)]) -> Variables {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn spec(explicit: &[(&str, &str)], shell: &[(&str, &str)], export: Export) -> JobSpec {
        let mut env = variables(explicit);
        capture(&mut env, &variables(shell), export);
        JobSpec { env, ..JobSpec::default() }
    }

    #[test]
    fn captured_values_round_trip_without_the_token() {
        let kept =
            [("BASH_FUNC_f%%", "() { :\n}"), ("PS1", "\u{1b}[1m%41 ü\u{85}%"), ("EMPTY", "")];
        let skipped = [
            ("DRIGS_TOKEN", "0123456789abcdef"),
            ("AUTH", "Bearer 0123456789abcdef"),
            ("PWD", "/"),
            ("SEED", "1"),
        ];
        let mut spec = spec(&[("SEED", "2")], &[&kept[..], &skipped[..]].concat(), Export::All);
        assert_eq!(spec.check(), Ok(()));
        assert_eq!(captured(&spec.env).collect::<Variables>(), variables(&kept));
        redact(&mut spec);
        assert_eq!(spec.env.values().collect::<Vec<_>>(), [REDACTED, REDACTED, REDACTED, "2"]);
        assert_eq!(captured(&spec.env).count(), 0);
    }

    #[test]
    fn a_captured_entry_cannot_set_a_reserved_variable() {
        assert_eq!(captured(&variables(&[("DRIGS_EXPORT_DRIGS_JOB_USER", "root")])).count(), 0);
    }

    #[test]
    fn the_environment_that_is_first_in_path_is_recorded() {
        let roots = |explicit: &[(&str, &str)], path, export| {
            let shell = [("VIRTUAL_ENV", "/v"), ("CONDA_PREFIX", "/c"), ("PATH", path)];
            spec(explicit, &shell, export).env.into_values().collect::<Vec<_>>().join(" ")
        };
        assert_eq!(roots(&[], "/v/bin:/c/bin", Export::default()), "/c /v");
        assert_eq!(roots(&[], "/c/bin:/v/bin", Export::default()), "/c");
        assert_eq!(roots(&[], "/v/bin", Export::None), "");
        assert_eq!(roots(&[("PATH", "/bin")], "/v/bin", Export::default()), "/bin");
    }

    #[test]
    fn only_replaced_variables_cause_warnings() {
        let explicit = [("RANK", "0"), ("MASTER_PORT", "29999"), ("DRIGS_X", ""), (UMASK, "077")];
        let mut spec = spec(&explicit, &[("CUDA_VISIBLE_DEVICES", "3")], Export::All);
        let names = |spec: &JobSpec| -> Vec<String> {
            override_warnings(spec)
                .iter()
                .map(|it| it.split(' ').nth(1).unwrap().to_owned())
                .collect()
        };
        assert_eq!(names(&spec), ["CUDA_VISIBLE_DEVICES", "DRIGS_X"]);
        spec.backend = Backend::Distributed;
        assert_eq!(names(&spec), ["CUDA_VISIBLE_DEVICES", "DRIGS_X", "RANK"]);
    }
}
