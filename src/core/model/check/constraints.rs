//! Validation of a job's dependency conditions, excluded workers and parameter sweep, and of a queue's limits.

use std::collections::BTreeSet;

use crate::model::{
    Bytes, Collect as _, JobId, JobSpec, Millis, QueueLimits, Sweep, WorkerName,
    check::{Check, at_most, check_name, find_control, invalid},
};

/// Maximum number of workers that a job excludes or a queue lists.
pub const MAX_LISTED_WORKERS: usize = 1000;
/// Maximum combined size of a sweep's names and values, in bytes, counting a separator after each.
const MAX_SWEEP_SIZE: usize = 64 << 10;
/// Maximum length in bytes of a path with a sweep's values: Linux's `PATH_MAX` without the terminator.
const MAX_SWEEP_PATH: usize = 4095;

impl JobSpec {
    pub(crate) fn check_constraints(&self) -> Check {
        let constraints = self.constraints();
        let (count, max) =
            (self.dependencies.len() + constraints.conditions.len(), Self::MAX_DEPENDENCIES);
        if count > max {
            return invalid(
                "depends_on",
                format!("{count} dependencies exceed the limit of {max}"),
            );
        }
        let mut seen = BTreeSet::new();
        for condition in &constraints.conditions {
            if condition.job() == Some(JobId(0)) {
                return invalid("depends_on", "there is no job 0; job ids start at 1");
            }
            if !seen.insert(condition) {
                return invalid("depends_on", format!("{condition} is listed twice"));
            }
        }
        check_workers("exclude", &constraints.exclude)
    }

    pub(crate) fn check_sweep(&self) -> Check {
        let Some(sweep) = &self.sweep else { return Ok(()) };
        let error = |message: String| invalid("sweep", message);
        let mut size = 0;
        for (name, values) in &sweep.0 {
            let is_variable = name.starts_with(|first: char| !first.is_ascii_digit())
                && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
            if !is_variable || name.starts_with("DRIGS_") {
                return error(format!(
                    "{name:?} is not a parameter name; use letters, digits and `_`, not starting with a digit or DRIGS_"
                ));
            }
            if self.env.contains_key(name) || self.remote().secrets.contains(name) {
                return error(format!(
                    "`{name}` is also an environment variable or secret of the job; give the sweep parameter another name"
                ));
            }
            if values.is_empty() {
                return error(format!("`{name}` has no values"));
            }
            if let Some(control) = values.iter().find_map(|value| find_control(value)) {
                return error(format!("a value of `{name}` contains a {control}"));
            }
            size += values.iter().chain([name]).map(|text| text.len() + 1).sum::<usize>();
        }
        at_most("sweep", Bytes(size as u64), Bytes(MAX_SWEEP_SIZE as u64))?;
        let lengths = Vec::from_iter(sweep.longest_command(&self.command).iter().map(String::len));
        if lengths.iter().any(|length| *length > Self::MAX_WORD)
            || lengths.iter().sum::<usize>() > Self::MAX_SIZE
        {
            return error(String::from(
                "with the longest values, the command exceeds the limit of 128K for an argument or 1M in total; read the values from their environment variables instead of `{NAME}`",
            ));
        }
        self.check_sweep_paths(sweep)?;
        let (count, max) = (sweep.combinations(), Self::MAX_TASKS);
        match self.indices().last() {
            _ if count > max => error(format!(
                "the sweep's {count} combinations of parameter values exceed the limit of {max} tasks (one task per combination)"
            )),
            Some(last) if u64::from(last) >= count => invalid(
                "array",
                format!(
                    "the array index {last} is too high: the sweep has only the tasks 0-{}; use lower indices in --array, or omit them to run the whole sweep",
                    count - 1
                ),
            ),
            Some(_) | None => Ok(()),
        }
    }

    /// Checks that no value makes a path too long, or takes one out of the working directory that must stay inside it.
    fn check_sweep_paths(&self, sweep: &Sweep) -> Check {
        for path in self.task_paths().filter(|path| sweep.parameters_in(path).next().is_some()) {
            if sweep.longest_path(path).len() > MAX_SWEEP_PATH {
                let message = format!(
                    "with the longest values, the path `{path}` exceeds the limit of {MAX_SWEEP_PATH} bytes"
                );
                return invalid("sweep", message);
            }
        }
        let checkpoints = self.checkpoint.iter().flat_map(|it| &it.dir);
        for path in
            self.remote().artifacts.iter().chain(checkpoints).filter(|it| !it.starts_with('/'))
        {
            for (name, values) in sweep.parameters_in(path).into_set() {
                let after = path.strip_prefix(&format!("{{{name}}}"));
                let leaves = |value: &&String| {
                    let is_absolute = after.is_some_and(|after| {
                        value.starts_with('/') || (value.is_empty() && after.starts_with('/'))
                    });
                    is_absolute || value.split('/').any(|part| part == "..")
                };
                if let Some(value) = values.iter().find(leaves) {
                    let message = format!(
                        "with {name}={value:?}, the path `{path}` is absolute or has `..`; it must stay inside the job's working directory"
                    );
                    return invalid("sweep", message);
                }
            }
        }
        Ok(())
    }
}

impl QueueLimits {
    pub(crate) fn check(&self) -> Check {
        for (field, time) in [("default_time", self.default_time), ("max_time", self.max_time)] {
            if time == Some(Millis(0)) {
                return invalid(field, "must be longer than 0");
            }
        }
        if let Some((default, max)) = self.default_time.zip(self.max_time)
            && default > max
        {
            let message = format!(
                "the default time limit {default} exceeds the queue's maximum time limit of {max}; lower the default time limit or raise the maximum"
            );
            return invalid("default_time", message);
        }
        at_most("max_priority", self.max_priority.unwrap_or(0), JobSpec::MAX_PRIORITY)?;
        check_workers("workers", &self.workers)
    }
}

pub(crate) fn check_workers(field: &'static str, names: &BTreeSet<WorkerName>) -> Check {
    if names.len() > MAX_LISTED_WORKERS {
        return invalid(
            field,
            format!("{} listed workers exceed the limit of {MAX_LISTED_WORKERS}", names.len()),
        );
    }
    names.iter().try_for_each(|name| check_name(field, "a worker's name", name.as_str()))
}
