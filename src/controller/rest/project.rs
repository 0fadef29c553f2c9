//! Reads the dependency file of a project that was uploaded with `POST /v1/files`.

use std::path::Path;

use futures::TryStreamExt as _;
use tokio::runtime::Handle;

use super::{AppState, Problem};
use drigs_client::api::{Api, blob::Scope};
use drigs_client::blob::{self, Tree};
use drigs_client::spec::{Draft, dependency_file};
use drigs_core::model::UserName;

/// An upload, for use on a thread that may block.
struct Upload(Tree, Handle);

/// If `draft` is a project with uploaded files of `owner`, sets its dependency file and CUDA version.
pub(super) async fn complete(
    app: &AppState,
    api: &dyn Api,
    owner: &UserName,
    mut draft: Draft,
) -> Result<Draft, Problem> {
    let Some(files) = draft.remote.files.filter(|_| draft.is_project()) else { return Ok(draft) };
    let _permit = app.transfer_permit()?;
    let store = api.blobs().chunks(Scope::User(Some(owner.clone())));
    let upload = Upload(Tree::open(&store, files.root).await?, Handle::current());
    let work = move || Ok(dependency_file::complete(&mut draft, &upload).map(|_| draft));
    blob::on_thread(work).await?.map_err(|error| Problem::invalid(error.to_string()))
}

impl dependency_file::Source for Upload {
    fn read(&self, name: &str, limit: u64) -> Result<Option<Vec<u8>>, String> {
        let reading = async {
            let range = match self.0.select(Path::new(name)).await {
                Ok(found) if found.is_file => found.range,
                Ok(_) | Err(blob::Error::NotFound(_)) => return Ok(None),
                Err(error) => return Err(error),
            };
            let pieces = self.0.read(range.start..range.end.min(range.start + limit));
            Ok(Some(pieces.try_collect::<Vec<_>>().await?.concat()))
        };
        self.1.block_on(reading).map_err(|error| error.to_string())
    }
}
