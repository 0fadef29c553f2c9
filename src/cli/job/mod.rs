//! Commands that submit, show and change jobs.

pub(crate) mod explain;
pub(crate) mod inspect;
pub(crate) mod job_actions;
pub(crate) mod jobs;
pub(crate) mod logs;
pub(crate) mod lookup;
pub(crate) mod metrics;
pub(crate) mod rerun;
pub(crate) mod results;
pub(crate) mod run;
pub(crate) mod sharing;
pub(crate) mod submit;
pub(crate) mod update;
pub(crate) mod wait;
