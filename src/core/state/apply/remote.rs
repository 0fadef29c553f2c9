//! Checks that a job's inputs, secrets, service name and model name are available when it is submitted or requeued.

use crate::level::{OUTPUT_FILES_LEVEL, PROTECTION_LEVEL};
use crate::model::{BlobKind, Input, Job, JobId, Remote, SecretId, UserName};
use crate::state::{Conflict, Rejection, State};

/// Number of model names that stay with one user. Beyond it, the name of the oldest job becomes free.
const MAX_KEPT_MODELS: usize = 100;

impl State {
    pub(super) fn check_remote(&self, remote: &Remote, user: &UserName) -> Result<(), Rejection> {
        let mut trees = 0;
        for input in &remote.inputs {
            trees += self.check_input(input, user)?;
            if trees > Input::MAX_TREES as u64 {
                return Err(Rejection::TooManyInputs(Input::MAX_TREES));
            }
        }
        for name in &remote.secrets {
            let id = SecretId { user: user.clone(), name: name.clone() };
            if !self.secrets.contains(&id) {
                return Err(Rejection::SecretNotSet { user: id.user, name: id.name });
            }
        }
        if let Some(service) = &remote.service
            && self.counters.feature_level < PROTECTION_LEVEL
            && let Some((job, other)) = self.service_jobs(&service.name).next()
            && other.user != *user
        {
            return Err(Rejection::ServiceNameTaken { name: service.name.clone(), job });
        }
        if let Some(name) = remote.service.as_ref().and_then(|it| it.model.as_ref())
            && let Some((job, other, _)) =
                self.services().find(|(.., it)| it.model.as_ref() == Some(name))
            && other.user != *user
        {
            return Err(Conflict::ModelTaken { name: name.clone(), job }.into());
        }
        if let Some(name) = remote.service.as_ref().and_then(|it| it.model.as_ref())
            && let Some((owner, _)) = self.counters.model_owners.get(name)
            && owner != user
            && self.settings().protection
        {
            return Err(Conflict::ModelKept { name: name.clone(), owner: owner.clone() }.into());
        }
        Ok(())
    }

    /// Keeps the model name of a job that has just finished for its user, because clients may still send requests to it.
    pub(super) fn keep_model_name(&mut self, id: JobId, job: &Job) {
        let name = job.spec.remote().service.as_ref().and_then(|it| it.model.as_ref());
        let Some(name) = name.filter(|_| self.counters.feature_level >= PROTECTION_LEVEL) else {
            return;
        };
        let owners = &mut self.counters.model_owners;
        owners.insert(name.clone(), (job.user.clone(), id));
        let own = owners.iter().filter(|(other, (owner, _))| *owner == job.user && *other != name);
        if own.clone().count() >= MAX_KEPT_MODELS
            && let Some(oldest) = own.min_by_key(|(_, (_, job))| *job).map(|(name, _)| name.clone())
        {
            owners.remove(&oldest);
        }
    }

    /// Checks a request to use another job's artifacts or output files as input. `user` must own or be a reader of that job, which must
    /// have or be going to produce them. Returns how many uploads the input will consist of: one per node of each requested task.
    fn check_input(&self, input: &Input, user: &UserName) -> Result<u64, Rejection> {
        let source = self.jobs.get(&input.job);
        let stored_owner = || self.blobs_of(input.job, None).next().map(|(_, blob)| &blob.owner);
        if source.map(|job| &job.user).or_else(stored_owner).is_some_and(|owner| owner != user)
            && !self.is_reader(input.job, user)
        {
            return Err(Rejection::InputOfOthers(input.job));
        }
        // Output files are private, because the owner has not named them.
        let reads_output = self.is_read_by_output(input.job)
            && source.map(|job| &job.user).or_else(stored_owner).is_none_or(|it| it == user);
        if let Some(source) = source {
            let spec = &source.spec;
            let is_stored = self.blobs_of(input.job, Some(BlobKind::Artifacts)).next().is_some();
            let has_late_artifacts = is_stored && self.counters.feature_level >= OUTPUT_FILES_LEVEL;
            if spec.remote().artifacts.is_empty() && !has_late_artifacts && !reads_output {
                return Err(Rejection::NoArtifacts(input.job));
            }
            if let Some(task) = input.task.filter(|task| !spec.indices().contains(*task)) {
                return Err(Rejection::UnknownTask(input.job, task));
            }
            if !source.is_finished() || reads_output {
                return Ok(input.task.map_or(spec.tasks(), |_| 1) * u64::from(spec.nodes()));
            }
        }
        if reads_output { Ok(1) } else { Ok(self.input_blobs(input, user, false)?.len() as u64) }
    }
}
