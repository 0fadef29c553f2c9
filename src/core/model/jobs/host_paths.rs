//! The paths on the submitter's machine that a job uses on a worker that also has them.

use crate::model::{
    Dataset, DatasetSource, JobSpec,
    submit_context::{CONDA_PREFIX, SUBMIT_DIR, VIRTUAL_ENV},
};

/// The directory and Python environments from which a job was submitted. A job without
/// [directory workers](crate::model::Job::directory_workers) prefers the workers that have these paths.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct HostPaths {
    /// `None` if the job names or brings its working directory.
    pub directory: Option<String>,
    /// The roots of the conda and virtual environments.
    pub environments: Vec<String>,
    /// The directories of the datasets that workers must already have.
    pub dataset_paths: Vec<String>,
    /// The [directory names](crate::model::Dataset::directory_name) of the datasets that workers can fetch.
    pub cached_datasets: Vec<String>,
}

/// What a worker lacks of a job's [`HostPaths`]. A lower value is better, and earlier fields matter more.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct MissingPaths {
    pub dataset_paths: u32,
    pub directory: bool,
    pub environments: u32,
    pub cached_datasets: u32,
}

impl HostPaths {
    pub fn of(spec: &JobSpec) -> HostPaths {
        let recorded = |name: &str| spec.env.get(name).filter(|_| !spec.uses_container()).cloned();
        let has_own_directory = spec.has_files()
            || spec.working_dir.is_some()
            || spec.project().links_datasets()
            || spec.has_empty_directory();
        HostPaths {
            directory: recorded(SUBMIT_DIR).filter(|_| !has_own_directory),
            environments: [CONDA_PREFIX, VIRTUAL_ENV]
                .into_iter()
                .filter(|_| !spec.misses_directory())
                .filter_map(recorded)
                .collect(),
            ..HostPaths::default()
        }
    }

    pub fn add_dataset(&mut self, dataset: &Dataset) {
        match &dataset.source {
            DatasetSource::Path(path) => self.dataset_paths.push(path.clone()),
            DatasetSource::Stored { .. } | DatasetSource::Command(_) => {
                self.cached_datasets.push(dataset.directory_name());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Backend, Files};

    #[test]
    fn a_job_uses_only_the_paths_that_it_does_not_replace() {
        let env = [(SUBMIT_DIR, "/p"), (VIRTUAL_ENV, "/v")].map(|(a, b)| (a.into(), b.into()));
        let plain = JobSpec { env: env.into(), ..JobSpec::default() };
        let paths = |spec: JobSpec| {
            let HostPaths { directory, environments, .. } = HostPaths::of(&spec);
            Vec::from_iter(directory.into_iter().chain(environments)).join(" ")
        };
        let files = Some(Box::new(Files::new(bytes::Bytes::new())));
        assert_eq!(paths(JobSpec { files, ..plain.clone() }), "/v");
        assert_eq!(paths(JobSpec { working_dir: Some("/w".into()), ..plain.clone() }), "/v");
        let container = Some(Default::default());
        assert_eq!(paths(JobSpec { backend: Backend::Docker, container, ..plain.clone() }), "");
        assert_eq!(paths(plain), "/p /v");
    }
}
