//! Reads the dependency file or the script from files that were uploaded with `POST /v1/files`.

use std::path::Path;

use futures::TryStreamExt as _;
use tokio::runtime::Handle;

use super::{AppState, Problem};
use drigs_client::api::{Api, blob::Scope};
use drigs_client::blob::{self, Tree};
use drigs_client::spec::{Draft, Rerun, dependency_file};
use drigs_core::model::{JobSpec, UserName};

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
        self.1.block_on(read(&self.0, Path::new(name), limit)).map_err(|error| error.to_string())
    }
}

pub(super) async fn read_script(
    api: &dyn Api,
    owner: UserName,
    spec: &JobSpec,
    path: &Path,
) -> blob::Result<Option<Vec<u8>>> {
    let Some(files) = spec.remote().files else { return Ok(None) };
    let store = api.blobs().chunks(Scope::User(Some(owner)));
    read(&Tree::open(&store, files.root).await?, path, Rerun::MAX_SCRIPT_BYTES).await
}

async fn read(tree: &Tree, path: &Path, limit: u64) -> blob::Result<Option<Vec<u8>>> {
    let range = match tree.select(path).await {
        Ok(found) if found.is_file => found.range,
        Ok(_) | Err(blob::Error::NotFound(_)) => return Ok(None),
        Err(error) => return Err(error),
    };
    let pieces = tree.read(range.start..range.end.min(range.start + limit));
    Ok(Some(pieces.try_collect::<Vec<_>>().await?.concat()))
}
