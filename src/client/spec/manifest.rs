//! What a project's `pyproject.toml` and lock file declare.

use serde_json::Value as Json;
use toml::{Table, Value};

use super::list_key::{self, list, option, tuple};
use super::project_files::{PYPROJECT, Source, beside, lookup, parse, read, read_toml};

/// The packaging files of one directory.
#[derive(Debug)]
pub struct Manifest {
    pyproject: Table,
    /// Whether `pip install -e` has something to install there, and the project does not opt out of that.
    pub is_package: bool,
}

/// A lock file in TOML, or `Pipfile.lock`.
#[derive(Debug)]
pub struct Lock {
    /// Names and versions.
    pub packages: Vec<(String, String)>,
    /// The extras of `pylock.toml`, PDM's groups, or Pipenv's categories.
    pub extras: Vec<String>,
    /// The supported Python versions, as a request for uv.
    pub python: Option<String>,
}

impl Manifest {
    /// Reads the files in the directory of `file`.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn read(dir: &(impl Source + ?Sized), file: &str) -> Result<Manifest, String> {
        let pyproject = read_toml(dir, &beside(file, PYPROJECT))?;
        let config = read(dir, &beside(file, "setup.cfg"))?.filter(|_| pyproject.is_some());
        let pyproject = pyproject.unwrap_or_default();
        let is_described = dir.has(&beside(file, "setup.py"))
            || ["project", "build-system"].iter().any(|it| pyproject.contains_key(*it))
            || config.is_some_and(|text| text.lines().any(|it| it.trim() == "[metadata]"));
        let switches = [["tool", "uv", "package"], ["tool", "poetry", "package-mode"]];
        let opts_out = switches.iter().any(|it| lookup(&pyproject, it) == Some(&false.into()));
        Ok(Manifest { pyproject, is_package: is_described && !opts_out })
    }

    /// Returns a `pyproject.toml` that states the name, version and requirements in `metadata`, which is the `METADATA` of a build.
    /// A resolver then need not run that build.
    pub fn with_metadata(&self, metadata: &str) -> String {
        let values = |field: &'static str| {
            let headers = metadata.lines().take_while(|it| !it.is_empty());
            headers.filter_map(move |it| it.strip_prefix(field)?.strip_prefix(": "))
        };
        let mut project = Table::new();
        for (key, field) in
            [("name", "Name"), ("version", "Version"), ("requires-python", "Requires-Python")]
        {
            project.extend(values(field).next().map(|it| (key.into(), it.into())));
        }
        // The markers of these requirements name their extras.
        project.insert("dependencies".into(), Vec::from_iter(values("Requires-Dist")).into());
        let extras = values("Provides-Extra").map(|it| (it.to_owned(), Value::Array(Vec::new())));
        project.insert("optional-dependencies".into(), Table::from_iter(extras).into());
        let mut pyproject = self.pyproject.clone();
        pyproject.insert("project".into(), project.into());
        pyproject.to_string()
    }

    /// Returns the parts of `pyproject.toml` that choose packages. The settings of other tools are left out.
    pub fn requirements(&self) -> String {
        let project =
            ["name", "dependencies", "optional-dependencies", "requires-python", "dynamic"];
        let others = [
            &["dependency-groups"][..],
            &["build-system"],
            &["tool", "uv"],
            &["tool", "poetry"],
            &["tool", "pdm"],
        ];
        let encode = |path: &[&str]| option(self.get(path).map(list_key::toml));
        let project = project.map(|it| encode(&["project", it]));
        tuple(&[list(project), list(others.map(encode)), self.is_package.to_string()])
    }

    pub fn has_project(&self) -> bool {
        self.has(&["project"])
    }

    pub fn has_tool(&self, name: &str) -> bool {
        self.has(&["tool", name])
    }

    /// Whether `uv sync` would install only the dependencies, and not the project itself.
    pub fn is_virtual(&self) -> bool {
        let is_built = self.has(&["build-system"]) || self.has(&["tool", "uv", "package"]);
        self.has_project() && !(self.is_package && is_built)
    }

    /// Whether the file has only a workspace or groups, which `uv sync` alone installs.
    pub fn is_uv_root(&self) -> bool {
        let has_contents =
            self.has(&["tool", "uv", "workspace"]) || !self.default_groups().is_empty();
        has_contents && !self.is_package && !self.has_project()
    }

    pub fn lists_dependencies(&self) -> bool {
        self.has_static_dependencies() || self.is_dynamic("dependencies")
    }

    pub fn has_static_dependencies(&self) -> bool {
        self.has(&["project", "dependencies"])
    }

    /// Returns the names of the extras, unless only a build can list them.
    pub fn extras(&self) -> Option<Vec<String>> {
        let is_static = self.has_project()
            && !self.is_dynamic("optional-dependencies")
            && !self.has_tool("poetry");
        is_static.then(|| strings(lookup(&self.pyproject, &["project", "optional-dependencies"])))
    }

    /// Returns the dependency groups that `uv sync` installs unasked.
    pub fn default_groups(&self) -> Vec<String> {
        let mut all = strings(self.pyproject.get("dependency-groups"));
        all.extend(self.has(&["tool", "uv", "dev-dependencies"]).then(|| String::from("dev")));
        match lookup(&self.pyproject, &["tool", "uv", "default-groups"]) {
            None => all.into_iter().find(|it| it == "dev").into_iter().collect(),
            Some(Value::String(_)) => all,
            listed => strings(listed),
        }
    }

    /// Whether `setuptools_scm` or hatch-vcs looks for the repository above the package.
    pub fn has_version_root_above(&self) -> bool {
        let paths = [
            &["tool", "setuptools_scm", "root"][..],
            &["tool", "hatch", "version", "raw-options", "root"],
        ];
        paths
            .iter()
            .filter_map(|it| lookup(&self.pyproject, it)?.as_str())
            .any(|it| it.starts_with(".."))
    }

    /// Returns a value of `pyproject.toml`.
    pub fn get(&self, path: &[&str]) -> Option<&Value> {
        lookup(&self.pyproject, path)
    }

    /// Returns the strings of a list in `pyproject.toml`, or the keys of a table.
    pub fn list(&self, path: &[&str]) -> Vec<String> {
        strings(self.get(path))
    }

    fn is_dynamic(&self, key: &str) -> bool {
        self.list(&["project", "dynamic"]).iter().any(|it| it == key)
    }

    fn has(&self, path: &[&str]) -> bool {
        self.get(path).is_some()
    }
}

impl Lock {
    /// # Errors
    /// The file cannot be read.
    pub fn read(dir: &(impl Source + ?Sized), file: &str) -> Result<Lock, String> {
        Lock::parse(file, &read(dir, file)?.ok_or_else(|| format!("`{file}` does not exist"))?)
    }

    pub(super) fn parse(file: &str, text: &str) -> Result<Lock, String> {
        if file.ends_with("Pipfile.lock") {
            let json = serde_json::from_str(text);
            return Ok(Lock::of_pipenv(
                &json.map_err(|error| format!("`{file}` is not valid JSON: {error}"))?,
            ));
        }
        let lock = parse(file, text)?;
        let text = |value: Option<&Value>| Some(value?.as_str()?.to_owned());
        let packages = lock.get("package").or(lock.get("packages")).and_then(Value::as_array);
        let package = |it: &Value| text(it.get("name")).zip(text(it.get("version")));
        let pdm = lookup(&lock, &["metadata", "targets"])
            .and_then(|it| it.get(0)?.get("requires_python"));
        let poetry = text(lookup(&lock, &["metadata", "python-versions"]));
        Ok(Lock {
            packages: packages.into_iter().flatten().filter_map(package).collect(),
            extras: strings(lock.get("extras").or(lookup(&lock, &["metadata", "groups"]))),
            python: poetry
                .map(|it| poetry_range(&it))
                .or(text(lock.get("requires-python").or(pdm)))
                .filter(|it| !it.is_empty()),
        })
    }

    fn of_pipenv(lock: &Json) -> Lock {
        let package = |(name, it): (&String, &Json)| {
            Some((name.clone(), it["version"].as_str()?.trim_start_matches('=').to_owned()))
        };
        let categories = lock.as_object().into_iter().flatten().map(|(name, _)| name.as_str());
        let categories = categories.filter(|it| !matches!(*it, "_meta" | "default"));
        let requires = &lock["_meta"]["requires"];
        Lock {
            packages: lock["default"]
                .as_object()
                .into_iter()
                .flatten()
                .filter_map(package)
                .collect(),
            extras: categories
                .map(|it| if it == "develop" { "dev" } else { it }.to_owned())
                .collect(),
            python: requires["python_version"]
                .as_str()
                .or(requires["python_full_version"].as_str())
                .map(str::to_owned),
        }
    }
}

/// # Errors
/// One of the `wanted` extras is not `known`.
pub fn require_extras(wanted: &[String], known: &[String]) -> Result<(), String> {
    let normal = |name: &str| name.to_lowercase().replace(['_', '.'], "-");
    match wanted.iter().find(|name| !known.iter().any(|it| normal(it) == normal(name))) {
        None => Ok(()),
        Some(name) if known.is_empty() => Err(format!(
            "the project has no extra `{name}`, and no other; add a package with --with"
        )),
        Some(name) => {
            Err(format!("the project has no extra `{name}`; --extra takes {}", known.join(", ")))
        }
    }
}

/// Returns the strings of a list, or the keys of a table.
fn strings(value: Option<&Value>) -> Vec<String> {
    match value {
        Some(Value::Table(table)) => table.keys().cloned().collect(),
        Some(Value::Array(items)) => {
            items.iter().filter_map(|it| Some(it.as_str()?.to_owned())).collect()
        }
        _ => Vec::new(),
    }
}

/// Converts the last alternative of a [Poetry constraint](https://python-poetry.org/docs/dependency-specification/) to PEP 440.
fn poetry_range(constraint: &str) -> String {
    let (mut clauses, mut operator) = (Vec::new(), "");
    for word in constraint.rsplit('|').next().unwrap_or_default().split([',', ' ']) {
        let (own, version) =
            word.split_at(word.find(|c: char| c.is_ascii_digit()).unwrap_or(word.len()));
        operator = if own.is_empty() { operator } else { own };
        let series = |parts| Vec::from_iter(version.split('.').take(parts)).join(".");
        if !version.is_empty() {
            clauses.push(match std::mem::take(&mut operator) {
                "^" => format!(">={version},=={}.*", series(1)),
                "~" => format!(">={version},=={}.*", series(2)),
                "" | "=" => format!("=={version}"),
                other => format!("{other}{version}"),
            });
        }
    }
    clauses.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// python-poetry/poetry#11017: the environment got a Python that the project excludes.
    #[test]
    fn poetrys_constraints_become_standard_ones() {
        for (constraint, expected) in [
            ("^3.8", ">=3.8,==3.*"),
            ("~3.10.2", ">=3.10.2,==3.10.*"),
            (">= 3.8, < 3.11", ">=3.8,<3.11"),
            (">=3.8 <3.11", ">=3.8,<3.11"),
            ("~2.7 || ~=3.6", "~=3.6"),
            ("3.9.*", "==3.9.*"),
            ("*", ""),
        ] {
            assert_eq!(poetry_range(constraint), expected);
        }
    }
}
