//! Commands that create and delete datasets, and the resolution of the datasets that a job names.

use crate::model::{
    BlobKind, Dataset, DatasetChange, DatasetId, DatasetRecord, DatasetRef, Job, JobId, JobSpec,
    NewDataset, Timestamp, UserName,
};
use crate::state::{Conflict, InvalidValue, Outcome, Rejection, State};

const MAX_VERSIONS_PER_USER: usize = 1_000;
/// Maximum number of rows, including those of deleted names. Every controller keeps them in memory.
const MAX_ROWS: usize = 100_000;

impl State {
    pub(super) fn change_datasets(&mut self, change: DatasetChange) -> Outcome {
        match change {
            DatasetChange::Create { owner, dataset, gc_epoch } => {
                self.create_dataset(owner, dataset, gc_epoch)?;
            }
            DatasetChange::Delete { owner, name, version } => {
                self.delete_datasets(&owner, &name, version)?;
            }
            DatasetChange::RecordContents { id, contents } => {
                let is_unknown =
                    |it: &&DatasetRecord| it.dataset.is_some() && it.contents.is_empty();
                if let Some(record) = self.datasets.get(&id).filter(is_unknown).cloned() {
                    self.datasets.insert(id, DatasetRecord { contents, ..record });
                }
            }
        }
        Ok(Vec::new())
    }

    /// Returns all versions of all datasets.
    pub fn all_datasets(&self) -> impl Iterator<Item = &Dataset> {
        self.datasets.values().filter_map(|record| record.dataset.as_ref())
    }

    /// Returns the rows of one name, oldest first.
    pub fn dataset_rows(
        &self,
        owner: &UserName,
        name: &str,
    ) -> impl DoubleEndedIterator<Item = (&DatasetId, &DatasetRecord)> + use<'_> {
        let id = |version| DatasetId { owner: owner.clone(), name: name.to_owned(), version };
        self.datasets.range(id(0)..=id(u32::MAX))
    }

    /// Returns the dataset that `reference` means in a job of `user`.
    ///
    /// # Errors
    /// There is none. Another user's private dataset gives the same error, so that its name is not revealed.
    pub fn find_dataset(
        &self,
        reference: &DatasetRef,
        user: &UserName,
    ) -> Result<&Dataset, Rejection> {
        let rows = self.dataset_rows(reference.owner.as_ref().unwrap_or(user), &reference.name);
        let versions = rows.filter_map(|(_, record)| record.dataset.as_ref());
        let mut usable = versions.filter(|it| it.shared || it.id.owner == *user);
        let found = usable.rfind(|it| reference.version.is_none_or(|n| n == it.id.version));
        found.ok_or_else(|| InvalidValue::NoDataset(reference.to_string()).into())
    }

    /// Checks that the datasets of a job exist, and that `user` may use them.
    pub(super) fn check_datasets(&self, spec: &JobSpec, user: &UserName) -> Result<(), Rejection> {
        let mut uses = spec.project().datasets.iter();
        uses.try_for_each(|it| self.find_dataset(&it.reference, user).map(drop))
    }

    /// Fixes the versions of a new job's datasets and packages. Call it after [`Self::check_datasets`].
    pub(super) fn pin_versions(&self, spec: &mut JobSpec, user: &UserName) {
        let Some(project) = &mut spec.project else { return };
        for used in &mut project.datasets {
            used.resolved = self.find_dataset(&used.reference, user).ok().cloned();
            used.reference.version = used.resolved.as_ref().map(|it| it.id.version);
        }
        if let Some(environment) = &mut project.environment {
            let unit =
                if self.counters.feature_level >= crate::level::BUILDS_LEVEL { 1 } else { 1000 };
            environment.resolve_at.get_or_insert(Timestamp(self.now().0 / unit * unit));
        }
    }

    /// Lets a job run on the workers that lack its datasets.
    pub(super) fn end_data_wait(&mut self, id: JobId) -> Outcome {
        let job = self.job(id)?;
        if let Some(fallback) = job.fallback.clone() {
            let preferred = Some(fallback).filter(|it| !it.is_empty());
            self.put_job(id, Job { preferred, fallback: None, ..job.clone() });
        }
        Ok(Vec::new())
    }

    /// Returns the jobs that have waited long enough for the workers that have their datasets.
    pub fn expired_data_waits(&self, now: Timestamp) -> impl Iterator<Item = JobId> {
        self.data_waits().take_while(move |(end, _)| *end <= now).map(|(_, job)| job)
    }

    /// Returns the jobs that wait for the workers that have their datasets, each after the end of that wait, earliest first.
    pub(crate) fn data_waits(&self) -> impl Iterator<Item = (Timestamp, JobId)> {
        self.indexes.data_waits.iter().copied()
    }

    fn create_dataset(
        &mut self,
        owner: UserName,
        NewDataset { name, source, shared, key, contents }: NewDataset,
        gc_epoch: Option<u64>,
    ) -> Result<(), Rejection> {
        if self.dataset_rows(&owner, &name).any(|(_, record)| record.key == key) {
            return Ok(());
        }
        let own = self.all_datasets().filter(|it| it.id.owner == owner).count();
        if own >= MAX_VERSIONS_PER_USER || self.datasets.len() >= MAX_ROWS {
            let (per_user, names) = (MAX_VERSIONS_PER_USER, MAX_ROWS);
            return Err(Conflict::TooManyDatasets { per_user, names }.into());
        }
        if let Some(tree) = source.tree() {
            self.check_gc_epoch(gc_epoch)?;
            self.check_storage(&owner, BlobKind::Files, tree, None)?;
            self.blob_index.count_tree(&owner, tree, true);
        }
        let last = self.dataset_rows(&owner, &name).next_back();
        let last = last.map(|(id, record)| (id.clone(), record.dataset.is_none()));
        if let Some((deleted, true)) = &last {
            self.datasets.delete(deleted);
        }
        let id = DatasetId { owner, name, version: last.map_or(1, |(id, _)| id.version + 1) };
        let created_at = self.now_after_removal(&id.owner);
        let dataset = Dataset { id: id.clone(), source, shared, created_at };
        self.datasets.insert(id, DatasetRecord { key, dataset: Some(dataset), contents });
        Ok(())
    }

    fn delete_datasets(
        &mut self,
        owner: &UserName,
        name: &str,
        version: Option<u32>,
    ) -> Result<(), Rejection> {
        let is_selected = |id: &DatasetId| {
            id.owner == *owner && id.name == name && version.is_none_or(|it| it == id.version)
        };
        for (job, row) in self.jobs.iter().filter(|(_, job)| !job.is_finished()) {
            let mut used = row.spec.project().datasets.iter().flat_map(|it| &it.resolved);
            if let Some(dataset) = used.find(|it| is_selected(&it.id)) {
                let dataset = dataset.id.to_string();
                return Err(Conflict::DatasetInUse { dataset, job: *job }.into());
            }
        }
        let rows = self.dataset_rows(owner, name).map(|(id, record)| (id.clone(), record.clone()));
        let rows: Vec<_> = rows.collect();
        let last = rows.last().map(|(id, _)| id.version);
        for (id, DatasetRecord { key, dataset, .. }) in
            rows.into_iter().filter(|it| is_selected(&it.0))
        {
            if let Some(tree) = dataset.and_then(|it| it.tree()) {
                self.blob_index.count_tree(owner, tree, false);
            }
            match Some(id.version) == last {
                true => self
                    .datasets
                    .insert(id, DatasetRecord { key, dataset: None, contents: String::new() }),
                false => self.datasets.delete(&id),
            }
        }
        Ok(())
    }
}
