//! The curves of a task or of one attempt.

use serde::Serialize;

use super::curve::Curve;

/// The curves of a task. An attempt's *record*, which has its own points and those of the logs that it restored, has this form too.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct TaskCurves {
    pub task_id: String,
    /// The attempts that [`Point::origin`](super::Point::origin) refers to, oldest first. One that is known only from a restored log is empty.
    pub attempts: Vec<String>,
    /// Sorted by name and axis.
    pub curves: Vec<Curve>,
    /// Why curves or points are missing.
    pub error: Option<String>,
    /// Whether curves were left out, which the logs may still have.
    #[serde(skip)]
    pub lacks_curves: bool,
    #[serde(skip)]
    pub start: Start,
}

/// How the attempt of a record began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Start {
    /// The record is from a release that joined the curves on the worker, and kept no directories.
    #[default]
    Unrecorded,
    /// It ran in a directory that may have had anything.
    InPlace,
    Afresh,
    Resumed,
}
