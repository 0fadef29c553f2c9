//! The variables by which the submitter's shell finds software and data. They travel with a job that runs in the submitter's directory.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::model::submit_context::{CONDA_PREFIX, SHELL_VARIABLES, VIRTUAL_ENV, Variables};
use crate::model::{DirectoryId, DirectoryMatch};

/// Variables that list directories to search. `python/drigs/directory.py` and `docs/reference/job-variables.md` have the same lists.
const SEARCH_PATHS: [&str; 4] = ["PATH", "LD_LIBRARY_PATH", "PYTHONPATH", "NLTK_DATA"];
/// Variables that name a directory from which programs only read.
const INSTALLATIONS: [&str; 3] = ["CUDA_HOME", "CUDA_PATH", "PYTHONUSERBASE"];
/// Variables that name a directory to which programs also write.
const CACHES: [&str; 7] = [
    "HF_HOME",
    "HF_HUB_CACHE",
    "HF_DATASETS_CACHE",
    "TRANSFORMERS_CACHE",
    "TORCH_HOME",
    "KERAS_HOME",
    "XDG_CACHE_HOME",
];
/// Variables that choose between a directory and the network.
const SWITCHES: [&str; 3] = ["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE", "WANDB_MODE"];

/// What a user can do with a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Access {
    None,
    /// The path does not exist, and the user can create it.
    Create,
    Read,
    Write,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ShellVariables {
    values: Variables,
    /// The submitter's access to the absolute paths in `values`, unless that is [`Access::Read`].
    access: BTreeMap<String, Access>,
    /// The directories from which Python imports, besides the working directory.
    code: Vec<DirectoryId>,
}

impl ShellVariables {
    /// Selects those of the `shell`'s variables that travel, except the ones for which `is_set` holds.
    pub fn select(
        shell: &Variables,
        is_set: &dyn Fn(&str) -> bool,
        access: &dyn Fn(&str) -> Access,
    ) -> ShellVariables {
        let mut selected = ShellVariables::default();
        for name in names().filter(|name| !is_set(name)) {
            let value =
                shell.get(name).filter(|it| !it.is_empty() && !it.contains(char::is_control));
            let Some(value) = value else { continue };
            selected.values.insert(name.to_owned(), value.clone());
            for path in parts(name, value).into_iter().filter(|it| is_path(name, it)) {
                let access = match access(path) {
                    Access::Write if !CACHES.contains(&name) => Access::Read,
                    access => access,
                };
                selected.access.extend((access != Access::Read).then(|| (path.to_owned(), access)));
            }
        }
        selected
    }

    /// Records the identity of the Python environments in a job's `env`, and of the entries of `PYTHONPATH`.
    pub fn identify_code(&mut self, env: &Variables, read: &dyn Fn(&str) -> Option<DirectoryId>) {
        let roots = [CONDA_PREFIX, VIRTUAL_ENV].into_iter().filter_map(|name| env.get(name));
        let paths = roots.map(String::as_str).chain(entries(&self.values, "PYTHONPATH"));
        self.code = paths.filter(|it| it.starts_with('/')).filter_map(read).collect();
    }

    /// Returns a warning if a worker has its own copy of a directory from [`ShellVariables::identify_code`].
    pub fn copy_warning(&self, read: &dyn Fn(&str) -> Option<DirectoryId>) -> Option<String> {
        let is_copy = |own: &&DirectoryId| {
            read(&own.path).is_some_and(|it| {
                own.compare(&it) == DirectoryMatch::Copy && !own.is_on_machine_of(&it)
            })
        };
        let copies = Vec::from_iter(self.code.iter().filter(is_copy));
        let paths = Vec::from_iter(copies.iter().map(|it| format!("`{}`", it.path))).join(", ");
        let host = &copies.first()?.host;
        Some(format!(
            "Python uses this worker's own {paths}, which can differ from what your shell has on {host}"
        ))
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a struct has a JSON form")
    }

    /// Returns the variables that are recorded in a job's environment.
    pub fn of(env: &Variables) -> Option<ShellVariables> {
        serde_json::from_str(env.get(SHELL_VARIABLES)?).ok()
    }

    /// Leaves out the variables for which `is_set` holds.
    pub fn without(mut self, is_set: &dyn Fn(&str) -> bool) -> ShellVariables {
        self.values.retain(|name, _| !is_set(name));
        self
    }

    /// Replaces the record in `env` by the variables, without the paths to which the job has less `access` than it needs. `inherited` is `env` before a
    /// Python environment was activated. Returns a warning about what is left out.
    pub fn apply(
        &self,
        env: &mut Variables,
        inherited: &Variables,
        access: &dyn Fn(&str) -> Access,
    ) -> Option<String> {
        let mut left_out = Vec::new();
        env.remove(SHELL_VARIABLES);
        for (name, value) in names().filter_map(|name| Some((name, self.values.get(name)?))) {
            let (kept, lacking): (Vec<&str>, Vec<&str>) = parts(name, value)
                .into_iter()
                .partition(|it| !is_path(name, it) || self.is_usable(name, it, access(it)));
            if !lacking.is_empty() {
                left_out.push(format!("`{}` of {name}", lacking.join(":")));
            }
            if kept.is_empty() {
                continue;
            }
            let value = match SEARCH_PATHS.contains(&name) {
                true => join(&kept, entries(env, name), &entries(inherited, name)),
                false => value.clone(),
            };
            env.insert(name.to_owned(), value);
        }
        (!left_out.is_empty()).then(|| {
            format!(
                "this worker lacks paths of your shell, or the job's account lacks your rights there, so the job runs without {}",
                left_out.join(", ")
            )
        })
    }

    fn is_usable(&self, name: &str, path: &str, found: Access) -> bool {
        match self.access.get(path).unwrap_or(&Access::Read) {
            Access::Write if CACHES.contains(&name) => found == Access::Write,
            Access::Create if CACHES.contains(&name) => {
                matches!(found, Access::Create | Access::Write)
            }
            Access::Read | Access::Write => matches!(found, Access::Read | Access::Write),
            Access::None | Access::Create => true,
        }
    }
}

fn names() -> impl Iterator<Item = &'static str> {
    SEARCH_PATHS.into_iter().chain(INSTALLATIONS).chain(CACHES).chain(SWITCHES)
}

fn parts<'a>(name: &str, value: &'a str) -> Vec<&'a str> {
    if SEARCH_PATHS.contains(&name) { value.split(':').collect() } else { vec![value] }
}

/// Relative and empty entries refer to the working directory, which the job shares with the shell.
fn is_path(name: &str, part: &str) -> bool {
    part.starts_with('/') && !SWITCHES.contains(&name)
}

fn entries<'a>(env: &'a Variables, name: &str) -> Vec<&'a str> {
    env.get(name).filter(|it| !it.is_empty()).map_or(Vec::new(), |it| it.split(':').collect())
}

/// Orders a search path: what only the activation has added, then the `shell`'s entries, then the worker's own.
fn join(shell: &[&str], mut current: Vec<&str>, inherited: &[&str]) -> String {
    current.retain(|it| !shell.contains(it));
    let (workers, activated): (Vec<&str>, Vec<&str>) =
        current.into_iter().partition(|it| inherited.contains(it));
    [&activated, shell, &workers].concat().join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables(text: &str) -> Variables {
        let pairs = text.split_whitespace().filter_map(|it| it.split_once('='));
        pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    /// Test paths encode two access levels: `/wr` is writable for the submitter (`letter` 0), and only readable for the job (1).
    fn access(path: &str, letter: usize) -> Access {
        match path.as_bytes()[1 + letter] {
            b'n' => Access::None,
            b'c' => Access::Create,
            b'r' => Access::Read,
            _ => Access::Write,
        }
    }

    /// Returns the job's variables, and whether it gets a warning.
    fn travel(shell: &str, worker: &str, activated: &str) -> (Variables, bool) {
        let selected = ShellVariables::select(&variables(shell), &|it| it == "TORCH_HOME", &|it| {
            access(it, 0)
        });
        let mut env = variables(&format!("{worker} {activated}"));
        env.insert(SHELL_VARIABLES.to_owned(), selected.to_json());
        let recorded = ShellVariables::of(&env).unwrap();
        let warning = recorded.apply(&mut env, &variables(worker), &|it| access(it, 1));
        (env, warning.is_some())
    }

    #[test]
    fn a_path_travels_if_the_job_can_use_it_as_its_submitter_can() {
        let cases = [
            (
                "HF_HOME=/ww WANDB_MODE=offline HF_TOKEN=x TORCH_HOME=/ww",
                "HF_HOME=/ww WANDB_MODE=offline",
                false,
            ),
            ("HF_HOME=/wr", "", true),
            ("HF_HOME=/wc", "", true),
            ("HF_HOME=/rr", "HF_HOME=/rr", false),
            ("HF_HOME=/cc", "HF_HOME=/cc", false),
            ("HF_HOME=/cn", "", true),
            ("HF_HOME=cache", "HF_HOME=cache", false),
            ("CUDA_HOME=/wr", "CUDA_HOME=/wr", false),
            ("PYTHONPATH=:src:/wr:/nn:/cn", "PYTHONPATH=:src:/wr:/nn:/cn", false),
            ("PYTHONPATH=/rn:/rr", "PYTHONPATH=/rr", true),
            ("PYTHONPATH=/rn", "", true),
        ];
        for (shell, expected, warns) in cases {
            assert_eq!(travel(shell, "", ""), (variables(expected), warns), "{shell}");
        }
    }

    #[test]
    fn the_shells_order_holds_and_the_workers_entries_stay() {
        let check = |shell, worker, activated, expected| {
            assert_eq!(travel(shell, worker, activated).0, variables(expected));
        };
        check("LD_LIBRARY_PATH=/rr", "LD_LIBRARY_PATH=/driver", "", "LD_LIBRARY_PATH=/rr:/driver");
        check("LD_LIBRARY_PATH=/rn", "LD_LIBRARY_PATH=/driver", "", "LD_LIBRARY_PATH=/driver");
        check("PATH=/rr:/rr-venv", "PATH=/bin", "PATH=/rr-venv:/bin", "PATH=/rr:/rr-venv:/bin");
        check("PATH=/rr", "PATH=/bin:/rr", "PATH=/venv:/bin:/rr", "PATH=/venv:/rr:/bin");
    }
}
