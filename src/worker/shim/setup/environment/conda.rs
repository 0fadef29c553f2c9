//! Builds the environment of a conda file, as `conda env create` would on this worker.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::Path,
};

use serde::Deserialize;
use serde_json::{Value, json};

use super::{build::Build, conda_pip, micromamba::Micromamba};
use crate::shim::setup::command::{SetupError, cannot, notice};
use drigs_client::spec::dependency_file;
use drigs_core::model::submit_context::{CONDA_PREFIX, Variables};

/// The usual configuration files of micromamba and pip, relative to the home directory.
const SETTINGS: &str = "/etc/conda/.condarc /etc/conda/condarc .condarc .conda/.condarc .mambarc /etc/pip.conf .pip/pip.conf .config/pip/pip.conf";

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
pub fn create(build: &mut Build<'_>) -> Result<(), SetupError> {
    let (file, prefix) = (read(build)?, build.dir.join("conda"));
    Micromamba::open(build, &specs(&file))?.install(&prefix)?;
    let variables = file.variables.into_iter().flatten();
    let variables =
        Variables::from_iter(variables.map(|(name, it)| (name, it.unwrap_or_default())));
    let state = prefix.join("conda-meta/state");
    fs::write(&state, json!({"env_vars": variables}).to_string())
        .map_err(|error| cannot("write to", &state, &error))?;
    // pip builds with the environment's compilers.
    let inactive = build.added.clone();
    add_variables(build);
    conda_pip::install(build, &file.pip)?;
    build.added = inactive;
    Ok(())
}

/// Adds the variables of `conda activate`.
pub fn activate(build: &mut Build<'_>) -> Result<(), SetupError> {
    add_variables(build).iter().for_each(|it| notice(it));
    Ok(())
}

/// Whether the environment has exactly the conda packages that [`create`] would install.
pub fn is_current(build: &Build<'_>) -> Result<bool, SetupError> {
    let plan = Micromamba::open(build, &specs(&read(build)?))?.solve()?;
    let name = |it: &Value| {
        ["name", "version", "build"].map(|key| it[key].as_str().unwrap_or("")).join("-")
    };
    let records = build.dir.join("conda/conda-meta").read_dir().into_iter().flatten().flatten();
    let installed =
        records.filter_map(|it| Some(it.file_name().to_str()?.strip_suffix(".json")?.to_owned()));
    Ok(BTreeSet::from_iter(installed) == plan.iter().map(name).collect())
}

/// Returns what decides the result of [`create`], besides the project's files, the job's variables and the cutoff.
pub fn inputs(build: &Build<'_>) -> String {
    let home = Path::new(build.job_env.get("HOME").map_or("/", String::as_str));
    let settings = SETTINGS.split(' ').map(|it| fs::read_to_string(home.join(it)).ok());
    format!("{:?}", (build.setup.driver, &build.setup.programs, Vec::from_iter(settings)))
}

/// Returns the warnings for the job's output.
fn add_variables(build: &mut Build<'_>) -> Vec<String> {
    let mut env = build.job_env.clone();
    env.extend(build.added.clone());
    // `--export ALL` brings those of the submitter's environment.
    env.retain(|name, _| name != "CONDA_PREFIX" && name != "CONDA_DEFAULT_ENV");
    let before = env.clone();
    env.insert(CONDA_PREFIX.to_owned(), build.dir.join("conda").display().to_string());
    let warnings = crate::shim::activate::activate(&mut env);
    build.added.extend(env.into_iter().filter(|(name, value)| before.get(name) != Some(value)));
    warnings
}

fn specs(file: &CondaFile) -> String {
    let channels = file.channels.as_deref().unwrap_or_default();
    json!({"channels": channels, "dependencies": file.dependencies}).to_string()
}

fn read(build: &Build<'_>) -> Result<CondaFile, SetupError> {
    let text = dependency_file::read(Path::new("."), build.file);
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
