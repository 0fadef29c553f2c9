//! Activates the submitter's venv or conda environment. Runs in the job's process, as the job's user, before `exec`.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::{Command, Stdio},
};

use serde::Deserialize;

use crate::system::{env::SHELL_PATH, sys::error_text};
use drigs_core::model::submit_context::{CONDA_PREFIX, VIRTUAL_ENV, Variables};

/// A shell command that sources the activation scripts of conda packages and prints the resulting environment.
const RUN_CONDA_HOOKS: &str = r#"for hook in "$CONDA_PREFIX"/etc/conda/activate.d/*.sh; do [ -r "$hook" ] && . "$hook" >&2; done; exec /usr/bin/env -0 -u SHLVL -u _"#;

/// The contents of a conda environment's `conda-meta/state`, which holds the variables from `conda env config vars set`.
#[derive(Default, Deserialize)]
struct CondaState {
    env_vars: Variables,
}

/// Activates the venv or conda environment that was recorded at submission, by updating the job's environment variables. Returns
/// warnings to print in the job's output.
///
/// # Errors
/// This worker lacks the environment.
pub fn activate(env: &mut Variables) -> Result<Vec<String>, String> {
    let mut notices = Vec::new();
    // The venv comes last, so that it is first in PATH.
    for (entry, variable, kind) in
        [(CONDA_PREFIX, "CONDA_PREFIX", "conda"), (VIRTUAL_ENV, "VIRTUAL_ENV", "virtual")]
    {
        let Some(root) = env.remove(entry) else { continue };
        if let Err(cause) = check_usable(Path::new(&root)) {
            return Err(format!(
                "the {kind} environment `{root}` is missing on this worker ({cause}); create it at the same path, or submit with --project"
            ));
        }
        // The exported variables are those of the activated environment.
        if env.get(variable) == Some(&root) {
            continue;
        }
        let path = format!("{root}/bin:{}", env.get("PATH").map_or(SHELL_PATH, String::as_str));
        env.insert("PATH".to_owned(), path);
        env.insert(variable.to_owned(), root.clone());
        if entry == CONDA_PREFIX {
            let failure = add_conda_variables(env, Path::new(&root), &mut notices).err();
            notices.extend(failure);
        }
    }
    Ok(notices)
}

/// Checks that the calling user can use the environment at `root`. The error is the cause.
pub fn check_usable(root: &Path) -> Result<(), String> {
    fs::metadata(root.join(".")).map_err(|error| error_text(&error))?;
    // A venv on a shared disk links to an interpreter that each machine must have.
    let python = root.join("bin/python");
    match fs::metadata(&python) {
        Err(error) if python.is_symlink() => Err(format!(
            "bin/python links to an interpreter that this worker cannot access: {}",
            error_text(&error)
        )),
        Ok(_) | Err(_) => Ok(()),
    }
}

fn add_conda_variables(
    env: &mut Variables,
    root: &Path,
    notices: &mut Vec<String>,
) -> Result<(), String> {
    let state = fs::read(root.join("conda-meta/state")).unwrap_or_default();
    let state: CondaState = serde_json::from_slice(&state).unwrap_or_default();
    let name = if root.join("condabin").exists() {
        "base".into()
    } else {
        root.file_name().unwrap_or_default().to_string_lossy()
    };
    merge(env, "CONDA_DEFAULT_ENV", &name);
    let files = root.join("etc/conda/env_vars.d").read_dir().into_iter().flatten().flatten();
    let of_packages = BTreeSet::from_iter(files.map(|it| it.path()))
        .into_iter()
        .filter_map(|it| serde_json::from_slice::<Variables>(&fs::read(it).ok()?).ok());
    let variables = Variables::from_iter(of_packages.flatten().chain(state.env_vars));
    for (name, value) in variables.iter().filter(|(_, value)| *value != "***unset***") {
        notices.extend(merge(env, name, value));
    }
    let hooks = root.join("etc/conda/activate.d");
    if !hooks.is_dir() {
        return Ok(());
    }
    let failed = |cause: String| format!("the scripts in `{}` failed: {cause}", hooks.display());
    let output = Command::new("/bin/bash")
        .args(["-c", RUN_CONDA_HOOKS])
        .env_clear()
        .envs(&*env)
        .stderr(Stdio::inherit())
        .output()
        .map_err(|error| failed(format!("/bin/bash: {}", error_text(&error))))?;
    if !output.status.success() {
        return Err(failed(output.status.to_string()));
    }
    let printed = String::from_utf8_lossy(&output.stdout);
    for (name, value) in printed.split('\0').filter_map(|entry| entry.split_once('=')) {
        // bash rewrites these entries itself.
        if !["PWD", "OLDPWD"].contains(&name) && !name.starts_with("BASH_FUNC_") {
            notices.extend(merge(env, name, value));
        }
    }
    Ok(())
}

/// Copies a variable set by conda's activation scripts into the job's environment. If the job already has a different value,
/// keeps it and returns a warning. The exception is a search path such as `PATH` that conda has only extended.
fn merge(env: &mut Variables, name: &str, value: &str) -> Option<String> {
    if env.get(name).is_none_or(|old| name.ends_with("PATH") && value.contains(old)) {
        env.insert(name.to_owned(), value.to_owned());
    }
    (env[name] != value).then(|| format!("the conda environment's value of {name} is not used, because the job already sets that variable; submit with `-e {name}` to use the value from your shell"))
}
