//! Reads the dependency file or the script from files that were uploaded with `POST /v1/files`.

use std::{cell::OnceCell, collections::BTreeSet, path::Path};

use futures::TryStreamExt as _;
use tokio::runtime::Handle;

use super::{AppState, Problem};
use drigs_client::api::{Api, blob::Scope};
use drigs_client::blob::{self, Tree};
use drigs_client::spec::{Draft, Rerun, dependency_file};
use drigs_core::model::{Collect as _, JobSpec, UserName};

/// An upload, for use on a thread that may block.
struct Upload {
    tree: Tree,
    runtime: Handle,
    /// The paths that may be dependency files.
    names: OnceCell<Vec<String>>,
}

/// Maximum number of paths in [`Upload::names`].
const MAX_NAMES: usize = 10_000;

/// If `draft` is a project with uploaded files of `owner`, sets its dependency file and CUDA version. Also returns a warning about
/// other dependency files.
pub(super) async fn complete(
    app: &AppState,
    api: &dyn Api,
    owner: &UserName,
    mut draft: Draft,
) -> Result<(Draft, Option<String>), Problem> {
    let Some(files) = draft.remote.files.filter(|_| draft.is_project()) else {
        return Ok((draft, None));
    };
    let _permit = app.transfer_permit()?;
    let store = api.blobs().chunks(Scope::User(Some(owner.clone())));
    let tree = Tree::open(&store, files.root).await?;
    let upload = Upload { tree, runtime: Handle::current(), names: OnceCell::new() };
    let work = move || {
        let is_named = draft.project.file.is_some();
        let choice = dependency_file::complete(&mut draft, &upload);
        Ok(choice.map(|it| (draft, (!is_named && !it.unused.is_empty()).then(|| it.to_string()))))
    };
    blob::on_thread(work).await?.map_err(|error| Problem::invalid(error.to_string()))
}

impl dependency_file::Source for Upload {
    fn read(&self, name: &str, limit: u64) -> Result<Option<Vec<u8>>, String> {
        self.runtime
            .block_on(read(&self.tree, Path::new(name), limit))
            .map_err(|error| error.to_string())
    }

    fn list(&self, prefix: &str) -> BTreeSet<String> {
        let all = self.names.get_or_init(|| {
            let mut entries = self.tree.entries();
            let entries = std::iter::from_fn(|| self.runtime.block_on(entries.try_next()).ok()?);
            let names = entries.filter_map(|it| it.entry.path.into_os_string().into_string().ok());
            names.filter(|it| dependency_file::has_usual_name(it)).take(MAX_NAMES).collect()
        });
        all.iter()
            .filter_map(|it| Some(it.strip_prefix(prefix)?.split_inclusive('/').next()?.to_owned()))
            .into_set()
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
