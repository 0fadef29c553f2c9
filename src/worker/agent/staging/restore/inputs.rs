//! Downloads the files of other jobs that a job uses as input.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;

use super::write::{Target, restore};
use crate::agent::staging::{draft::Draft, failure::explain_denial, plan::Plan, user};
use crate::data::checkpoint_dir::listing::open;
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{self, Content, Item, Layer, Tree};
use drigs_core::model::InputTree;

/// Groups the layers of one task's nodes.
pub fn by_task(inputs: &[InputTree]) -> impl Iterator<Item = &[InputTree]> {
    inputs.chunk_by(|a, b| (a.job, &a.path, &a.directory) == (b.job, &b.path, &b.directory))
}

/// Downloads the files of an earlier task into the working directory. `nodes` has the layer of each of its nodes.
pub async fn fetch(
    nodes: &[InputTree],
    plan: &Plan,
    draft: &Arc<Draft>,
    store: &Arc<dyn ChunkStore>,
) -> anyhow::Result<()> {
    let Some(InputTree { job, directory, .. }) = nodes.first() else { return Ok(()) };
    let base = plan.working_dir.clone().unwrap_or_default();
    let fetch = async {
        let (mut layer, own, below) =
            (read(nodes, store).await?, draft.target_at(base.clone()), PathBuf::from(directory));
        let enter = own.enter.clone();
        let target =
            Target { enter: Arc::new(move || user::create_below(&enter()?, &below)), ..own };
        if !target.is_own && !Path::new(directory).starts_with(format!("inputs/{job}")) {
            remove_existing(&mut layer, &target).await?;
        }
        let enter = target.enter.clone();
        blob::on_thread(move || enter()).await?;
        restore(layer, &target, None).await
    };
    let result = Box::pin(fetch).await.map_err(|error| explain_denial(error, plan));
    result.with_context(|| {
        format!("cannot download the artifacts of job {job} to `{directory}` in {}", base.display())
    })
}

/// If the job asks for only one path, it is enough that one of the nodes has it.
pub async fn read(nodes: &[InputTree], store: &Arc<dyn ChunkStore>) -> blob::Result<Layer> {
    let (mut layers, mut missing) = (Vec::new(), None);
    for InputTree { tree, path, .. } in nodes {
        let (tree, description) = Tree::open(store, tree.root).await?.describe().await?;
        match tree.select(Path::new(path.as_deref().unwrap_or_default())).await {
            Err(error @ blob::Error::NotFound(_)) => missing = Some(error),
            selected => {
                let (part, mut layer) = (selected?.path, Layer::listed(tree).await?);
                // The listing lacks the links that lead outside.
                for (path, target, attributes) in description.links {
                    let content = Content::Symlink(target.into());
                    layer.items.entry(path.into()).or_insert(Item { content, attributes });
                }
                layer.items.retain(|path, _| path.starts_with(&part));
                layers.push(layer);
            }
        }
    }
    missing.filter(|_| layers.is_empty()).map_or_else(|| Ok(Layer::merge(layers)), Err)
}

/// Takes out what the directory has, such as from an earlier attempt or another task. Fails if that has other contents.
async fn remove_existing(layer: &mut Layer, target: &Target) -> blob::Result<()> {
    let (enter, all) = (target.enter.clone(), layer.clone());
    let compare = move || {
        let dir = enter()?;
        let existing = all.items.into_iter().filter(|it| dir.symlink_metadata(&it.0).is_ok());
        Ok(Vec::from_iter(existing.map(|(path, item)| {
            let hash = || {
                blake3::Hasher::new()
                    .update_reader(open(&dir, &path).ok()?)
                    .ok()
                    .map(|it| it.finalize())
            };
            let (is_same, hash) = match &item.content {
                Content::Symlink(target) => {
                    (dir.read_link_contents(&path).is_ok_and(|it| it == *target), None)
                }
                Content::File(_) | Content::Local(_) => (
                    false,
                    dir.symlink_metadata(&path).ok().filter(|it| it.is_file()).and_then(|_| hash()),
                ),
                Content::Directory | Content::Deleted => {
                    (dir.symlink_metadata(&path).is_ok_and(|it| it.is_dir()), None)
                }
            };
            (path, is_same, hash)
        })))
    };
    for (path, is_same, hash) in blob::on_thread(compare).await? {
        let is_same = match layer.items.remove(&path).map(|it| it.content) {
            Some(Content::File(extent)) => Some(extent.hash().await?) == hash,
            _ => is_same,
        };
        if !is_same {
            return Err(blob::Error::Refused(format!(
                "`{}` already exists with other contents; move it away, or choose another directory with --input JOB=DIR",
                path.display()
            )));
        }
    }
    Ok(())
}
