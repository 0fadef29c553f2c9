//! Builds the environment of a conda file, as `conda env create` would on this worker.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    build::Build,
    conda_pip, conda_programs, installed,
    micromamba::Micromamba,
    requirements,
    steps::{Packages, Step, Steps},
};
use crate::shim::setup::command::{SetupError, cannot, notice};
use drigs_client::spec::dependency_file;
use drigs_client::spec::list_key::{option, string};
use drigs_core::model::submit_context::{CONDA_PREFIX, Variables};

/// The contents of `environment.yml`. Its `name` and `prefix` do not apply.
#[derive(Debug, Deserialize)]
struct CondaFile {
    channels: Option<Vec<String>>,
    dependencies: Vec<Value>,
    variables: Option<BTreeMap<String, Option<String>>>,
    /// The lines of the `pip:` sections, which are removed from `dependencies`.
    #[serde(skip)]
    pip: Vec<String>,
}

/// Installs the file's packages and the project's own. It adds no variables.
pub fn install(build: &mut Build<'_>, steps: &mut Steps) -> Result<(), SetupError> {
    let (file, prefix) = (read(build.file)?, build.dir.join("conda"));
    // The driver decides which builds can be chosen.
    let cuda = option(conda_programs::cuda(build).as_deref().map(string));
    steps.kind = format!("{} {cuda}", installed::kind_of_worker(&prefix));
    let resolve = |build: &mut Build<'_>, _: Option<&Packages>| {
        Micromamba::open(build, &specs(&file, &[]))?.solve()
    };
    let install = |build: &mut Build<'_>| {
        notice(&format!("installing {} conda packages", build.list.len()));
        Micromamba::open(build, &specs(&file, &build.list))?.install(&prefix)?;
        let variables = file.variables.iter().flatten();
        let variables = Variables::from_iter(
            variables.map(|(name, it)| (name.clone(), it.clone().unwrap_or_default())),
        );
        let state = prefix.join("conda-meta/state");
        Ok(fs::write(&state, json!({"env_vars": variables}).to_string())
            .map_err(|error| cannot("write to", &state, &error))?)
    };
    steps.run(
        build,
        &Step { resolve: Some(&resolve), reveals_builds: true, ..Step::new("conda", &install) },
    )?;
    conda_pip::install(build, steps, &file.pip, &while_active)
}

/// Adds the variables of `conda activate`.
pub fn activate(build: &mut Build<'_>) {
    add_variables(build).iter().for_each(|it| notice(it));
}

/// Returns the requirements files that the `pip:` section of `file` includes.
pub fn included(file: &str) -> Vec<PathBuf> {
    let lines = read(file).map(|it| it.pip).unwrap_or_default();
    lines
        .iter()
        .filter_map(|it| requirements::included(it))
        .map(|it| Path::new(".").join(file).with_file_name(it))
        .collect()
}

/// Calls `work` with the environment's variables, so that pip builds with its compilers.
fn while_active(build: &mut Build<'_>, work: &mut dyn FnMut(&Build<'_>)) {
    let inactive = build.added.clone();
    add_variables(build);
    work(build);
    build.added = inactive;
}

/// Returns the warnings for the job's output.
fn add_variables(build: &mut Build<'_>) -> Vec<String> {
    let mut env = build.job_env.clone();
    env.extend(build.added.clone());
    // `--export ALL` brings those of the submitter's environment.
    env.retain(|name, _| name != "CONDA_PREFIX" && name != "CONDA_DEFAULT_ENV");
    let before = env.clone();
    env.insert(CONDA_PREFIX.to_owned(), build.dir.join("conda").display().to_string());
    let warnings = crate::shim::activate::activate(&mut env).unwrap_or_else(|error| vec![error]);
    build.added.extend(env.into_iter().filter(|(name, value)| before.get(name) != Some(value)));
    warnings
}

fn specs(file: &CondaFile, pins: &[String]) -> String {
    let channels = file.channels.as_deref().unwrap_or_default();
    let dependencies = file.dependencies.iter().cloned().chain(pins.iter().map(|it| json!(it)));
    json!({"channels": channels, "dependencies": Vec::from_iter(dependencies)}).to_string()
}

fn read(file: &str) -> Result<CondaFile, SetupError> {
    let text = dependency_file::read(Path::new("."), file);
    text.and_then(|it| parse(&it.unwrap_or_default())).map_err(SetupError::of_project)
}

fn parse(text: &str) -> Result<CondaFile, String> {
    // The parser's message quotes the file, which may hold a channel's token.
    let mut file: CondaFile = serde_saphyr::from_str(text).map_err(|error| {
        let line = error.location().map(|it| format!(" at line {}", it.line())).unwrap_or_default();
        format!("it is invalid{line}; it must be YAML with a list of `dependencies`, and optionally a list of `channels` and a map of `variables`")
    })?;
    for section in file.dependencies.iter().filter_map(|it| it.get("pip")) {
        let lines = Option::<Vec<Option<String>>>::deserialize(section);
        let lines = lines.map_err(|_| "its `pip:` section must be a list of requirements")?;
        file.pip.extend(lines.into_iter().flatten().flatten());
    }
    file.dependencies.retain(|it| !it.is_null() && it.get("pip").is_none());
    file.dependencies.extend((!file.pip.is_empty()).then(|| json!("pip")));
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// mamba-org/mamba#751 and #1725: a file with a `pip:` section, or with nothing else, was refused.
    #[test]
    fn every_line_reaches_its_installer_unchanged() {
        let conda = ["python=3.10", "conda-forge::a >=1,<2", "b=1.0=*cuda*"];
        let pip = ["-e .[a,b]", "-r r.txt", "--extra-index-url http://a/b", "git+http://a@b#egg=c"];
        for case in 0..4 * 5 * 2 {
            let (conda, pip) = (&conda[..case % 4], &pip[..case / 4 % 5]);
            let list = |lines: &[&str], indent: &str| {
                String::from_iter(lines.iter().map(|it| format!("{indent}- {it} # note\n")))
            };
            let text =
                format!("name:\ndependencies:\n- pip:\n{}-\n{}", list(pip, "  "), list(conda, ""));
            let file = parse(&text.replace('\n', ["\n", "\r\n"][case / 20])).unwrap();
            assert_eq!(file.pip, pip);
            assert_eq!(file.dependencies, [conda, &["pip"][..pip.len().min(1)]].concat());
        }
    }

    #[test]
    fn variables_keep_their_text() {
        let file = parse("dependencies: []\nvariables: {a: 1.10, B: True, C: }").unwrap();
        assert_eq!(json!(file.variables), json!({"a": "1.10", "B": "True", "C": null}));
    }

    #[test]
    fn an_error_does_not_quote_the_file() {
        for text in ["", "secret", "dependencies: [secret", "dependencies: [pip: secret]"] {
            assert!(!parse(text).unwrap_err().contains("secret"));
        }
    }
}
