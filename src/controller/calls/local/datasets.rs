//! Lists, creates and deletes datasets.

use crate::{
    blobs::Storage,
    calls::replica::{Replica, invalid},
};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_client::blob::Limits;
use drigs_core::model::{Bytes, Dataset, DatasetChange, NewDataset, UserName, check_user};
use drigs_core::state::{Command, State};

/// Returns the datasets that `user` can use.
pub(super) fn list(state: &State, user: &UserName) -> Vec<Dataset> {
    state.all_datasets().filter(|it| it.shared || it.id.owner == *user).cloned().collect()
}

pub(super) async fn create(
    replica: &Replica,
    storage: &Storage,
    owner: UserName,
    mut dataset: NewDataset,
) -> Result<Dataset, ApiError> {
    check_user(owner.as_str()).map_err(invalid)?;
    dataset.check().map_err(|error| invalid(error.message))?;
    if replica.raft.read(|state| state.counters.feature_level < drigs_core::level::SHELL_LEVEL) {
        dataset.contents.clear();
    }
    let limit = Bytes(Limits::default().size);
    let verified = match dataset.source.tree() {
        Some(tree) if tree.size > limit => {
            return Err(invalid(format!(
                "the dataset has {}, and the limit is {limit}; split it, or use --command or --worker-path",
                tree.size
            )));
        }
        Some(tree) => Some(storage.verify(&owner, tree, limit).await?),
        None => None,
    };
    let (name, key) = (dataset.name.clone(), dataset.key.clone());
    let gc_epoch = verified.as_ref().map(|it| it.epoch);
    let change = DatasetChange::Create { owner: owner.clone(), dataset, gc_epoch };
    replica.propose(Command::ChangeDatasets(change)).await?;
    if let Some(verified) = verified {
        verified.finish_upload();
    }
    let created = replica.raft.read(|state| {
        state.dataset_rows(&owner, &name).find(|(_, it)| it.key == key)?.1.dataset.clone()
    });
    created.ok_or_else(|| {
        let message = format!("dataset `{name}` was created, and has since been deleted");
        ApiError::new(ErrorKind::Conflict, message)
    })
}

pub(super) async fn delete(
    replica: &Replica,
    owner: UserName,
    name: String,
    version: Option<u32>,
) -> Result<(), ApiError> {
    name.parse::<drigs_core::model::DatasetRef>().map_err(invalid)?;
    let change = DatasetChange::Delete { owner, name, version };
    replica.propose(Command::ChangeDatasets(change)).await.map(drop)
}
