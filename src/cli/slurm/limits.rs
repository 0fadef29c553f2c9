//! Carries the soft resource limits of `sbatch` and `srun` to the script and the tasks, as `--propagate` selects them.

use std::collections::BTreeMap;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};

use crate::Failure;
use crate::slurm::context::warn;
use crate::slurm::options::{Opt, Options};
use drigs_core::model::Collect as _;

const RESOURCES: [(&str, Resource); 10] = [
    ("AS", Resource::As),
    ("CORE", Resource::Core),
    ("CPU", Resource::Cpu),
    ("DATA", Resource::Data),
    ("FSIZE", Resource::Fsize),
    ("MEMLOCK", Resource::Memlock),
    ("NOFILE", Resource::Nofile),
    ("NPROC", Resource::Nproc),
    ("RSS", Resource::Rss),
    ("STACK", Resource::Stack),
];
/// The kernel's initial soft limit on open files.
const DEFAULT_OPEN_FILES: u64 = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// Soft limits by their names in `--propagate`. `None` is unlimited.
    soft: BTreeMap<String, Option<u64>>,
    /// Whether the user asked for these limits with `--propagate`.
    is_requested: bool,
}

impl Limits {
    /// Reads the limits of this process.
    ///
    /// A worker raises the limits on locked memory and open files, which GPU jobs need. Unless `--propagate` names them or this
    /// process `is_in_job`, they are not replaced by a login machine's locked memory or by the default number of open files.
    pub fn read(options: &Options, is_in_job: bool) -> Result<Limits, Failure> {
        let names = options.parse(Opt::Propagate, parse_names)?;
        let is_requested = options.has(Opt::Propagate);
        let is_selected = |name: &str, limit: Option<u64>| match &names {
            Some(names) => names.iter().any(|it| it == name || it == "ALL"),
            None if is_requested || is_in_job => true,
            None => name != "MEMLOCK" && (name, limit) != ("NOFILE", Some(DEFAULT_OPEN_FILES)),
        };
        let soft = RESOURCES.map(|(name, resource)| (name.to_owned(), getrlimit(resource).current));
        let soft = soft.into_iter().filter(|(name, limit)| is_selected(name, *limit)).into_map();
        Ok(Limits { soft, is_requested })
    }

    /// Sets the soft limits of this process, each at most to its hard limit. As in Slurm, only a requested limit that cannot be set
    /// causes a warning, because machines differ in their hard limits.
    pub fn apply(&self, program: &str) {
        for (name, resource) in RESOURCES {
            let Some(&wanted) = self.soft.get(name) else { continue };
            let maximum = getrlimit(resource).maximum;
            let current = wanted.into_iter().chain(maximum).min();
            let is_set = setrlimit(resource, Rlimit { current, maximum }).is_ok();
            if self.is_requested && !(is_set && current == wanted) {
                let [wanted, maximum] = [wanted, maximum]
                    .map(|limit| limit.map_or(String::from("unlimited"), |it| it.to_string()));
                let message = format!(
                    "cannot set RLIMIT_{name} to {wanted}: the worker's hard limit is {maximum}; an admin can raise it in the worker's service"
                );
                warn(program, &message);
            }
        }
    }
}

fn parse_names(list: &str) -> Result<Vec<String>, String> {
    let known = RESOURCES.map(|(name, _)| name);
    let parse = |given: &str| {
        let name = given.trim().to_ascii_uppercase();
        match name.strip_prefix("RLIMIT_").unwrap_or(&name) {
            name if known.contains(&name) || name == "ALL" || name == "NONE" => Ok(name.to_owned()),
            _ => Err(format!("no limit `{given}`; use ALL, NONE or some of {}", known.join(","))),
        }
    };
    list.split(',').map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slurm::options::Program;

    fn selected(flag: Option<&str>, is_in_job: bool) -> Result<Vec<String>, Failure> {
        let args = Vec::from_iter(flag.map(str::to_owned));
        let (options, _) = Options::from_args(Program::Srun, &args)?;
        Ok(Limits::read(&options, is_in_job)?.soft.into_keys().collect())
    }

    #[test]
    fn propagate_selects_limits_by_name() {
        let names = |flag| selected(Some(flag), false).unwrap();
        assert_eq!(names("--propagate=stack,RLIMIT_MEMLOCK"), ["MEMLOCK", "STACK"]);
        assert_eq!(names("--propagate=NONE").len(), 0);
        assert_eq!([names("--propagate").len(), names("--propagate=ALL").len()], [10, 10]);
        let error = selected(Some("--propagate=HEAP"), false).unwrap_err().message;
        assert!(error.starts_with("--propagate: no limit `HEAP`"), "{error}");
    }

    #[test]
    fn locked_memory_of_a_login_machine_stays_behind() {
        let has_memlock =
            |is_in_job| selected(None, is_in_job).unwrap().contains(&"MEMLOCK".into());
        assert_eq!([has_memlock(false), has_memlock(true)], [false, true]);
    }
}
