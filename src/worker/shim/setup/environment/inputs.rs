//! Reads what decides an environment, besides the index and the files that a build opens.

use std::{
    collections::BTreeSet,
    fs,
    path::{Component, Path, PathBuf},
};

use super::requirements;
use crate::data::settings::setup::UserVariables;
use crate::shim::setup::key::{digest, hash};
use drigs_client::spec::dependency_file::{self, Manifest};
use drigs_client::spec::list_key::{list, option, string, strings, tuple};
use drigs_core::model::{
    Collect as _, DependencyFormat as Format, Environment, submit_context::Variables,
};

/// The installers read the variables with these prefixes.
const SETTINGS: [&str; 7] = ["UV_", "PIP", "POETRY_", "PDM_", "CONDA", "MAMBA", "PIXI_"];
/// Those of them whose names have one of these parts choose no package.
const TRANSPORT: [&str; 8] = [
    "_HTTP_",
    "_CONCURRENT_",
    "_TIMEOUT",
    "_RETRIES",
    "_OFFLINE",
    "_LINK_MODE",
    "_USERNAME",
    "_PASSWORD",
];
/// The installers' configuration files on a worker, relative to the home directory.
const CONFIGURATION: &str = "/etc/uv/uv.toml .config/uv/uv.toml /etc/pip.conf .pip/pip.conf .config/pip/pip.conf \
    /etc/conda/.condarc /etc/conda/condarc .condarc .conda/.condarc .mambarc .config/pypoetry/config.toml .config/pdm/config.toml";

#[derive(Clone, Default)]
pub struct Inputs {
    /// A hash of the requirements and the index, which is the same on all workers. It does not depend on secrets.
    pub request: String,
    /// A hash of that, of the whole of `files`, and of this worker's settings.
    pub all: String,
    /// The dependency files, with `./` in front.
    pub files: BTreeSet<PathBuf>,
    /// The text in which requirements can be.
    pub text: String,
    /// The secrets, and the variables that `text` refers to.
    pub private: Variables,
}

impl Inputs {
    /// `included` are the requirements files that the dependency file `file` names, if it is not one itself.
    pub fn read(
        file: &str,
        wanted: &Environment,
        included: Vec<PathBuf>,
        env: &Variables,
        names: &UserVariables,
    ) -> Inputs {
        let (here, format) = (Path::new("."), dependency_file::format_of(Path::new("."), file));
        let lists = included
            .into_iter()
            .chain((format == Some(Format::Requirements)).then(|| here.join(file)));
        let lists = Vec::from_iter(lists.flat_map(|it| requirements::files(&it)));
        let lines = Vec::from_iter(lists.iter().flat_map(|it| requirements::read(it)));
        let package =
            dependency_file::package_of(here, file).filter(|_| format != Some(Format::Script));
        let packages =
            lines.iter().filter_map(|it| requirements::directory(it)).filter(|it| it.is_relative());
        let packages = packages.chain(package.map(|it| here.join(it).with_file_name("")));
        let manifests = packages
            .flat_map(|dir| ["pyproject.toml", "setup.py", "setup.cfg"].map(|it| dir.join(it)));
        let above = Path::new(file).ancestors().skip(usize::from(!file.is_empty()));
        let settings = above.flat_map(|dir| {
            ["pyproject.toml", "uv.toml", ".python-version", "poetry.toml", "pdm.toml"]
                .map(|it| dir.join(it))
        });
        let own = dependency_file::files_of(here, file).into_iter().map(PathBuf::from);
        let files =
            own.chain(lists.clone()).chain(manifests).chain(settings).map(|it| normalize(&it));
        let files = files.filter(|it| it.is_file()).into_set();

        let (mut text, mut request) = (wanted.with.join("\n"), Vec::new());
        for path in &files {
            let mut whole = dependency_file::read(here, &path.to_string_lossy())
                .ok()
                .flatten()
                .unwrap_or_default();
            if format == Some(Format::Script) && *path == normalize(file.as_ref()) {
                whole = dependency_file::inline_metadata(&whole).unwrap_or_default();
            }
            text += &format!("\n{}\n{whole}", path.display());
            // A comment, or another tool's setting, is no requirement.
            request.push(match Manifest::read(here, &path.to_string_lossy()) {
                Ok(manifest) if path.ends_with("pyproject.toml") => manifest.requirements(),
                _ if lists.iter().any(|it| normalize(it) == *path) => {
                    requirements::read(path).join("\n")
                }
                _ => whole,
            });
        }
        let is_named = |name: &str| text.contains(&format!("${{{name}}}"));
        let is_setting = |name: &str| {
            SETTINGS.iter().any(|it| name.starts_with(it))
                && !TRANSPORT.iter().any(|it| name.contains(it))
        };
        let settings = env.iter().filter(|(name, _)| is_setting(name) || is_named(name)).into_map();
        let public = settings.iter().map(|(name, it)| {
            tuple(&[string(name), option((!names.secrets.contains(*name)).then(|| string(it)))])
        });
        let request = digest(&tuple(&[
            string(file),
            strings(&request),
            list(public),
            option(wanted.python.as_deref().map(string)),
            strings(&wanted.extras),
            strings(&wanted.with),
        ]));
        let home = Path::new(env.get("HOME").map_or("/", String::as_str));
        let configuration =
            Vec::from_iter(CONFIGURATION.split_whitespace().map(|it| fs::read(home.join(it)).ok()));
        // A variable can name a file with constraints or settings.
        let named = Vec::from_iter(
            settings
                .iter()
                .filter(|it| {
                    ["CONSTRAINT", "OVERRIDE", "CONFIG_FILE", "RC"]
                        .iter()
                        .any(|end| it.0.ends_with(end))
                })
                .map(|it| fs::read(it.1).ok()),
        );
        let private =
            env.iter().filter(|(name, _)| names.secrets.contains(*name) || is_named(name));
        Inputs {
            all: hash(&(&request, &text, &settings, configuration, named)),
            private: private.map(|(name, it)| (name.clone(), it.clone())).into_map(),
            request,
            files,
            text,
        }
    }

    /// Replaces each `${NAME}` that [`text`](Self::text) can have.
    pub fn expand(&self, text: &str) -> String {
        self.private
            .iter()
            .fold(text.to_owned(), |text, (name, it)| text.replace(&format!("${{{name}}}"), it))
    }
}

/// Spells a path as a listing of `.` does.
fn normalize(path: &Path) -> PathBuf {
    let mut result = PathBuf::from(".");
    for component in path.components() {
        match component {
            Component::CurDir => {}
            Component::ParentDir if result.file_name().is_some() => _ = result.pop(),
            other => result.push(other),
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Jobs store keys that derive from this hash.
    #[test]
    fn the_hash_of_a_request_never_changes() {
        let wanted = Environment {
            python: Some("3.12".into()),
            extras: vec!["train".into()],
            with: vec!["torch>=2; os_name == \"posix\"".into()],
            ..Environment::default()
        };
        let env = [("UV_INDEX", "secret"), ("PIP_PRE", "1"), ("OTHER", "2")];
        let env = env.into_iter().map(|(name, it)| (name.to_owned(), it.to_owned())).into_map();
        let names = UserVariables { secrets: ["UV_INDEX".to_owned()].into(), ..Default::default() };
        let inputs = Inputs::read("", &wanted, Vec::new(), &env, &names);
        expect_test::expect!["dedc21865f4171a11135b30753f86efc"].assert_eq(&inputs.request);
    }
}
