//! Parses the values of the flags and job file keys for artifacts, inputs and uploaded files.

use serde_json::Value;

use crate::spec::value::Parsed;
use drigs_core::model::{Input, ParseIdError, TaskId, TreeRef};

/// Removes `./` and extra slashes from a relative path. Invalid paths are left for the spec's validation to report.
pub fn relative_path(text: &str) -> Parsed<String> {
    if text.is_empty() || text.starts_with('/') {
        return Ok(text.to_owned());
    }
    let parts: Vec<&str> = text.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    Ok(if parts.is_empty() { String::from(".") } else { parts.join("/") })
}

pub fn results_pattern(text: &str) -> Parsed<String> {
    crate::api::results::Patterns::new(&[text.to_owned()]).map(|_| text.to_owned())
}

/// Parses an input of a job, written as `JOB[.TASK][:PATH][=DIR]`: another job's artifacts, and the directory to download them to.
pub fn input(text: &str) -> Parsed<Input> {
    let (source, dest) = text.rsplit_once('=').unwrap_or((text, ""));
    let (id, path) = source.split_once(':').unwrap_or((source, ""));
    let task = id.parse::<TaskId>().map(|task| (task.job, Some(task.index)));
    let Ok((job, task)) = task.or_else(|_| id.parse().map(|job| (job, None))) else {
        return Err(format!(
            "`{text}` is not JOB[.TASK][:PATH][=DIR], such as 12 or 12:out/model.pt=data"
        ));
    };
    let optional = |path: &str| (!path.is_empty()).then(|| relative_path(path)).transpose();
    Ok(Input { job, task, path: optional(path)?.filter(|path| path != "."), dest: optional(dest)? })
}

pub fn files_handle(text: &str) -> Parsed<TreeRef> {
    text.parse().map_err(|error: ParseIdError| error.to_string())
}

/// Formats a list for a job file. Returns `None` for an empty list, so that its key is omitted.
pub fn text_list(items: &[impl ToString]) -> Option<Value> {
    (!items.is_empty()).then(|| items.iter().map(ToString::to_string).collect())
}
