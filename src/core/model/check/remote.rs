//! Validation of a job's artifacts, inputs, secrets, ports and service.

use std::fmt::Display;

use crate::model::{
    Input, JobId, JobSpec, Millis, Secret, Service,
    check::{Check, FILES_WITH_WORKING_DIR, check_model, find_control, invalid},
};

/// Maximum number of artifact paths, of inputs and of ports in one job.
const MAX_ENTRIES: usize = 64;
const MAX_PATH_LEN: usize = 1024;
const MAX_SECRET_NAME_LEN: usize = 128;
const MAX_SERVICE_NAME_LEN: usize = Service::MAX_NAME_LEN;
const MIN_SLEEP_AFTER: Millis = Millis::from_secs(1);
const MAX_SLEEP_AFTER: Millis = Millis::from_secs(365 * 24 * 3600);

impl JobSpec {
    pub(crate) fn check_remote(&self) -> Check {
        let Some(remote) = &self.remote else { return Ok(()) };
        if remote.files.is_some() && self.files.is_some() {
            return invalid(
                "files_handle",
                "`files_handle` cannot be combined with `files`, because both give the job's uploaded files; keep one",
            );
        }
        if remote.file_times.is_some() && remote.files.is_none() {
            return invalid(
                "files_times",
                "`files_times` needs the `files_handle` of the same upload",
            );
        }
        if remote.files.is_some() && self.working_dir.is_some() {
            return invalid("files", FILES_WITH_WORKING_DIR);
        }
        if remote.checkpoint_sync && self.checkpoint.is_none() {
            return invalid(
                "checkpoint_sync",
                "checkpoint sync requires checkpoints to be enabled",
            );
        }
        self.check_continuation()?;
        check_list("artifacts", &remote.artifacts, MAX_ENTRIES)?;
        remote.artifacts.iter().try_for_each(|path| check_relative_path("artifacts", path))?;
        remote.results.iter().try_for_each(|path| self.check_results(path))?;
        if remote.results_patterns.len() > 32
            || remote.results_patterns.iter().any(|it| it.len() > 1000)
        {
            return invalid(
                "results_patterns",
                "give at most 32 patterns, each of at most 1,000 bytes",
            );
        }
        check_list("inputs", &remote.inputs, MAX_ENTRIES)?;
        remote.inputs.iter().try_for_each(check_input)?;
        check_list("secrets", &remote.secrets, Secret::MAX_PER_USER)?;
        remote.secrets.iter().try_for_each(|name| check_secret_name(name))?;
        check_list("ports", &remote.ports, MAX_ENTRIES)?;
        if remote.ports.contains(&0) {
            return invalid("ports", "0 is not a port (1 to 65535)");
        }
        let Some(service) = &remote.service else { return Ok(()) };
        service.model.as_deref().map_or(Ok(()), check_model)?;
        check_service(service)?;
        self.check_sleep(service)
    }

    fn check_results(&self, path: &str) -> Check {
        let below = path.strip_prefix("$DRIGS_CHECKPOINT_DIR");
        if below.is_some() && self.checkpoint.is_none() {
            return invalid(
                "results",
                "the job has no $DRIGS_CHECKPOINT_DIR; add --checkpoint-sync or --checkpoint-dir",
            );
        }
        if path.starts_with('/') && self.uses_container() {
            return invalid(
                "results",
                "in a container, the path must be relative to the working directory; set that with --chdir",
            );
        }
        if path.contains("**") {
            return invalid(
                "results",
                "`**` is not supported; write one `*` for each level of directories",
            );
        }
        check_relative_path("results", path.strip_prefix('/').unwrap_or(path))
    }

    fn check_continuation(&self) -> Check {
        let remote = self.remote();
        let checkpoint_dir = self.checkpoint.as_ref().and_then(|it| it.dir.as_ref());
        if remote.resume.is_some() && !remote.checkpoint_sync && remote.resume_output.is_none() {
            return invalid("checkpoint_sync", "--resume requires --checkpoint-sync");
        }
        if remote.resume_output.is_some() && remote.resume.is_none() {
            return invalid("resume", "no job to resume is named");
        }
        if remote.resumable && !(self.has_files() && remote.checkpoint_sync) {
            return invalid(
                "resumable",
                "requires --project or --files, because it saves the working directory that DRIGS makes for them",
            );
        }
        if remote.resumable && checkpoint_dir.is_some_and(|it| it.starts_with('/')) {
            return invalid(
                "resumable",
                "saves only the working directory, so --checkpoint-dir must be a relative path",
            );
        }
        if remote.depends_on_output_files() && self.working_dir.is_some() {
            return invalid(
                "working_dir",
                "--resume continues in a copy of the original's directory; leave out --chdir",
            );
        }
        Ok(())
    }

    fn check_sleep(&self, service: &Service) -> Check {
        let Some(sleep_after) = service.sleep_after else {
            return match (service.wake_timeout, service.requests_per_task) {
                (Some(_), _) => invalid("wake_timeout", "requires --sleep-after"),
                (_, Some(_)) => invalid("requests_per_task", "requires --sleep-after"),
                (None, None) => Ok(()),
            };
        };
        if !(MIN_SLEEP_AFTER..=MAX_SLEEP_AFTER).contains(&sleep_after) {
            let message = format!("must be from {MIN_SLEEP_AFTER} to {MAX_SLEEP_AFTER}");
            return invalid("sleep_after", message);
        }
        let (max_timeout, max_tasks) = (Service::MAX_WAKE_TIMEOUT, Service::MAX_TASKS);
        if service.wake_timeout.is_some_and(|it| it == Millis(0) || it > max_timeout) {
            return invalid("wake_timeout", format!("must be above 0 and at most {max_timeout}"));
        }
        if service.requests_per_task == Some(0) {
            return invalid("requests_per_task", "must be at least 1");
        }
        if self.tasks() > max_tasks as u64 {
            let message = format!("a service that sleeps can have at most {max_tasks} tasks");
            return invalid("sleep_after", message);
        }
        Ok(())
    }

    /// Validates a checkpoint directory that is given as a path relative to the job's working directory. Such a path is allowed
    /// with `--checkpoint-sync`.
    pub(crate) fn check_relative_checkpoint_dir(dir: &str) -> Check {
        check_relative_path("checkpoint_dir", dir)
    }
}

/// Validates the name of a secret.
///
/// # Errors
/// The name is not a portable environment variable name, or is reserved for DRIGS.
pub fn check_secret_name(name: &str) -> Check {
    let is_valid = name.starts_with(|first: char| !first.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && name.len() <= MAX_SECRET_NAME_LEN;
    // The message does not quote the name, because a user may have passed the secret's value by mistake.
    if !is_valid {
        let message = format!(
            "a secret's name must be an environment variable name such as HF_TOKEN: up to {MAX_SECRET_NAME_LEN} letters, digits and `_`, not starting with a digit"
        );
        return invalid("secrets", message);
    }
    match name.starts_with("DRIGS_") {
        true => {
            invalid("secrets", "secret names that start with DRIGS_ are reserved; choose another")
        }
        false => Ok(()),
    }
}

/// Rejects a list that is too long or has duplicates.
pub(super) fn check_list<T: PartialEq + Display>(
    field: &'static str,
    items: &[T],
    max: usize,
) -> Check {
    if items.len() > max {
        return invalid(field, format!("the list has {} entries; the limit is {max}", items.len()));
    }
    match items.iter().enumerate().find(|(index, item)| items[..*index].contains(item)) {
        Some((_, item)) => invalid(field, format!("{:?} is listed twice", item.to_string())),
        None => Ok(()),
    }
}

fn check_input(input: &Input) -> Check {
    if input.job == JobId(0) {
        return invalid("inputs", "there is no job 0; job ids start at 1");
    }
    input.path.iter().chain(&input.dest).try_for_each(|path| check_relative_path("inputs", path))
}

pub(super) fn check_relative_path(field: &'static str, path: &str) -> Check {
    let problem = if path.is_empty() {
        String::from("the path is empty; use `.` for the whole working directory")
    } else if path.len() > MAX_PATH_LEN {
        format!("the path is {} bytes long; the limit is {MAX_PATH_LEN}", path.len())
    } else if let Some(control) = find_control(path) {
        format!("the path {path:?} contains a {control}")
    } else if path.starts_with('/') || path.split('/').any(|part| part == "..") {
        format!(
            "`{path}` must be inside the job's working directory; use a relative path without `..`"
        )
    } else if path != "." && path.split('/').any(|part| matches!(part, "" | ".")) {
        format!("`{path}` is not normalized; remove `./` and extra slashes")
    } else {
        return Ok(());
    };
    invalid(field, problem)
}

fn check_service(Service { name, ready_path, .. }: &Service) -> Check {
    let is_label = (1..=MAX_SERVICE_NAME_LEN).contains(&name.len())
        && name.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-'))
        && name.trim_matches('-') == name;
    if !is_label {
        let message = format!(
            "{name:?} is not a service name; use up to {MAX_SERVICE_NAME_LEN} lowercase letters, digits and `-`, starting and ending with a letter or digit"
        );
        return invalid("service", message);
    }
    let Some(path) = ready_path else { return Ok(()) };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-._~!$&'()*+,;=:@/?%".contains(c);
    match path.starts_with('/') && path.len() <= MAX_PATH_LEN && path.chars().all(is_allowed) {
        true => Ok(()),
        false => invalid(
            "ready_path",
            format!(
                "the readiness check must be a URL path such as /health, of at most {MAX_PATH_LEN} characters"
            ),
        ),
    }
}
