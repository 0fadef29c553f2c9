//! The requests and answers about *output files*: what an attempt has changed in a working directory that DRIGS made.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use drigs_core::model::{
    AttemptId, BlobHash, Bytes, Collect as _, JobId, Millis, Results, ResultsSource, Timestamp,
    counted,
};

/// Maximum number of files that one answer names.
pub const MAX_LISTED_FILES: u32 = 10_000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OutputFilter {
    pub job: JobId,
    pub task: Option<u32>,
    pub attempt: Option<u32>,
    /// How many files to name.
    pub max_files: u32,
    /// Only the files at and below this path are named.
    pub path: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct OutputReport {
    /// One entry for each node of each attempt that has started, sorted by task, attempt and node.
    pub attempts: Vec<AttemptOutput>,
    /// The number of further entries, which a request for one task or attempt lists.
    pub more: u64,
}

/// Where the output files of one node of an attempt are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct AttemptOutput {
    #[serde(rename = "attempt_id", serialize_with = "as_text")]
    #[schema(value_type = String)]
    pub attempt: AttemptId,
    pub node: u32,
    pub worker: String,
    pub place: OutputPlace,
    pub is_running: bool,
    /// Whether the cluster's store has all of the files.
    pub is_stored: bool,
    pub file_count: u64,
    #[serde(rename = "size_bytes")]
    #[schema(value_type = u64)]
    pub size: Bytes,
    /// When the files will be deleted; `null` while the attempt runs, and if that can happen at any time.
    #[schema(value_type = Option<String>)]
    pub expires_at: Option<Timestamp>,
    /// The directory of the place `shared`, or the reason for `away` or `deleted`.
    pub detail: Option<String>,
    /// The first of the files, if they were asked for.
    pub files: Vec<OutputFile>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum OutputPlace {
    /// The worker has the files.
    Worker,
    /// Only the cluster's store has them.
    Store,
    /// The attempt has changed nothing.
    Empty,
    /// The attempt ran in a directory that DRIGS did not make.
    Shared,
    /// The worker cannot be asked now.
    Away,
    /// The worker no longer has the attempt's directory, or was removed.
    Deleted,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OutputFile {
    /// Relative to the job's working directory. Bytes that are not UTF-8 appear as U+FFFD.
    pub path: String,
    #[serde(rename = "size_bytes")]
    #[schema(value_type = u64)]
    pub size: Bytes,
}

/// Asks for files of the last attempt of each task.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StoreRequest {
    pub job: JobId,
    pub task: Option<u32>,
    /// Nothing stands for all output files.
    pub paths: Vec<String>,
    /// Whether the paths become artifacts, which the job's readers get too.
    pub as_artifacts: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreProgress {
    /// What the request waits for; `None` once it is done.
    pub pending: Option<String>,
    pub warnings: Vec<String>,
}

/// A controller's request to the worker of an attempt. The worker answers with one JSON document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkerRequest {
    /// Asks for a [`Description`]. The fields are those of an [`OutputFilter`].
    Describe { max_files: u32, path: String },
    /// Asks for an [`Uploaded`] tree with the output files at these paths, or with all.
    Upload { paths: Vec<String> },
    /// Likewise, with what these paths name as artifacts.
    UploadArtifacts { paths: Vec<String> },
    /// Asks for a [`Reading`] of the attempt's logs.
    ReadResults(ReadRequest),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadRequest {
    /// The path has the task's sweep values. An empty source stands for the results file and the event files.
    pub source: ResultsSource,
    /// If set, only the curves of this key are read, and they are not thinned.
    pub key: Option<String>,
    /// Leaves out the values that are text, because the worker no longer has the job's secrets to mask them.
    pub only_numbers: bool,
}

/// What an attempt's logs hold. This is a stored format: a line of JSON, and then the curves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reading {
    pub source: ResultsSource,
    pub results: Results,
    /// The attempt's encoded record.
    #[serde(skip)]
    pub curves: Vec<u8>,
}

impl Reading {
    pub fn encode(&self) -> Vec<u8> {
        [&serde_json::to_vec(self).unwrap_or_default()[..], b"\n", &self.curves].concat()
    }

    pub fn decode(bytes: &[u8]) -> Option<Reading> {
        let (json, curves) = bytes.split_at(bytes.iter().position(|it| *it == b'\n')?);
        Some(Reading { curves: curves[1..].to_vec(), ..serde_json::from_slice(json).ok()? })
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Description {
    /// The attempt's working directory, if DRIGS did not make it.
    pub shared_dir: Option<String>,
    pub has_exited: bool,
    /// Whether the attempt has written or deleted anything.
    pub has_changes: bool,
    /// Whether the worker may delete the files at any time.
    pub is_expendable: bool,
    pub file_count: u64,
    pub size: Bytes,
    /// Whether the worker can copy the files into another attempt's directory, without deleting anything to make room.
    pub can_copy: bool,
    /// How much of the time for which the files are kept has passed.
    pub age: Millis,
    /// That time, if it differs from the cluster's retention period.
    pub max_age: Option<Millis>,
    pub files: Vec<OutputFile>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Uploaded {
    pub root: BlobHash,
    /// The requested artifacts that do not exist.
    pub missing: Vec<String>,
    pub notes: Vec<String>,
}

impl AttemptOutput {
    /// Whether the attempt has, or may have, files that can be fetched now or later.
    pub fn may_have_files(&self) -> bool {
        self.is_running
            || matches!(self.place, OutputPlace::Worker | OutputPlace::Store | OutputPlace::Away)
    }

    /// Says where the files are, and until when. `time` formats a time.
    pub fn describe(&self, time: &dyn Fn(Timestamp) -> String) -> String {
        let (worker, detail) = (&self.worker, self.detail.as_deref().unwrap_or_default());
        let amount = format!("{} ({})", counted(self.file_count, "file"), self.size);
        let until = match self.expires_at {
            Some(at) => format!(" until {}", time(at)),
            None if self.is_running => String::from(" so far"),
            None if self.place == OutputPlace::Store => String::new(),
            None => String::from(", which may delete them at any time"),
        };
        match self.place {
            OutputPlace::Worker if self.is_stored => {
                format!("{amount} in the store, and on {worker}{until}")
            }
            OutputPlace::Worker => format!("{amount} on {worker}{until}"),
            OutputPlace::Store => format!("{amount} in the store{until}"),
            OutputPlace::Empty => String::from("none"),
            OutputPlace::Shared => format!("in {detail} on {worker}"),
            OutputPlace::Away => format!("unknown, because {detail}"),
            OutputPlace::Deleted => format!("gone, because {detail}"),
        }
    }
}

/// Chooses the attempt that a resume continues, from the entries of one task. Returns `None` if no attempt has left anything. If all
/// that may have are deleted, returns the last of those.
///
/// # Errors
/// Several attempts have left output files. The message lists them.
pub fn choose_attempt(entries: &[AttemptOutput]) -> Result<Option<u32>, String> {
    let candidates = Vec::from_iter(entries.iter().filter(|it| it.may_have_files()));
    let numbers = candidates.iter().map(|it| it.attempt.number).into_set();
    if numbers.len() <= 1 {
        let deleted = entries.iter().rfind(|it| it.place == OutputPlace::Deleted);
        return Ok(numbers.first().copied().or(deleted.map(|it| it.attempt.number)));
    }
    let describe = |it: &&AttemptOutput| {
        let text = it.describe(&|at| super::json::rfc3339(at.0)[..10].to_owned());
        format!("attempt {}: {text}", it.attempt.number)
    };
    Err(format!(
        "several attempts of {} each started afresh and left output files ({}); choose one with --attempt N",
        candidates[0].attempt.task,
        Vec::from_iter(candidates.iter().map(describe)).join("; ")
    ))
}

fn as_text<S: serde::Serializer>(attempt: &AttemptId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(attempt)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_is_needed_only_between_attempts_that_may_have_files() {
        use OutputPlace::{Away, Deleted, Empty, Store, Worker};
        let choose = |places: &[OutputPlace]| {
            let entry = |(number, place): (u32, &OutputPlace)| AttemptOutput {
                attempt: format!("1.0.{number}").parse().unwrap(),
                node: 0,
                worker: String::from("w"),
                place: *place,
                is_running: false,
                is_stored: false,
                file_count: 1,
                size: Bytes(1),
                expires_at: Some(Timestamp(0)),
                detail: None,
                files: Vec::new(),
            };
            choose_attempt(&Vec::from_iter((1..).zip(places).map(entry))).ok()
        };
        assert_eq!(choose(&[Empty, Empty]), Some(None));
        assert_eq!(choose(&[Worker, Empty, Deleted]), Some(Some(1)));
        assert_eq!(choose(&[Empty, Away]), Some(Some(2)));
        assert_eq!(choose(&[Deleted, Empty]), Some(Some(1)));
        assert_eq!(choose(&[Worker, Store]), None);
        assert_eq!(choose(&[Away, Worker]), None);
    }
}
