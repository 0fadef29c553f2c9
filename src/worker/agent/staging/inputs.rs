//! Downloads the artifacts of other jobs that a job uses as input.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::Context as _;

use super::{
    draft::Draft,
    failure::explain_denial,
    merge::{Merge, MergeRules},
    plan::Plan,
    user,
};
use drigs_client::api::blob::ChunkStore;
use drigs_client::blob::{self, Extractor, Limits, Tree, output::Manifest};
use drigs_core::model::{InputTree, TreeRef};

/// Downloads the artifacts of an earlier task into the working directory of a job that uses them as input. `nodes` lists that
/// task's uploads, one from each of its nodes. If the job asks for only one path, it is enough that one of the uploads contains it.
pub async fn fetch(
    nodes: &[InputTree],
    plan: &Plan,
    draft: &Arc<Draft>,
    store: &Arc<dyn ChunkStore>,
) -> anyhow::Result<()> {
    let Some(InputTree { job, path, directory, .. }) = nodes.first() else { return Ok(()) };
    let base = plan.working_dir.clone().unwrap_or_default();
    let is_default = Path::new(directory).starts_with(format!("inputs/{job}"));
    let mut rules = MergeRules {
        protects_existing: !is_default && !base.starts_with(draft.target().path()),
        supplied: (nodes.len() > 1).then(Default::default),
    };
    let mut missing = 0;
    for node in nodes {
        let (part, into) = (path.as_deref().unwrap_or(""), (base.clone(), directory.as_str()));
        let mut result = extract(store, node.tree, part, draft, into.clone(), rules.clone()).await;
        // A task on another worker has just created the same directory on a shared file system.
        if matches!(&result, Err(blob::Error::Io { source, .. }) if source.kind() == io::ErrorKind::DirectoryNotEmpty)
        {
            result = extract(store, node.tree, part, draft, into, rules.clone()).await;
        }
        match result {
            Err(blob::Error::NotFound(_)) if missing + 1 < nodes.len() => missing += 1,
            result => {
                let result = result.map_err(|error| explain_denial(error, plan));
                rules = result.with_context(|| {
                    format!(
                        "cannot download the artifacts of job {job} to `{directory}` in {}",
                        base.display()
                    )
                })?;
            }
        }
    }
    Ok(())
}

/// Downloads stored files into the directory `base/below`. `tree` identifies the upload, and `part` is the path within it to
/// download, or empty for all of it.
///
/// `rules` says which existing files may be overwritten. Returns `rules` extended with the downloaded paths, to pass to the next
/// call if the same job input consists of several uploads.
async fn extract(
    store: &Arc<dyn ChunkStore>,
    tree: TreeRef,
    part: &str,
    draft: &Arc<Draft>,
    (base, below): (PathBuf, &str),
    mut rules: MergeRules,
) -> blob::Result<MergeRules> {
    let (draft, below, is_whole) = (draft.clone(), PathBuf::from(below), part.is_empty());
    let write = move |download: blob::Download| {
        let dir = user::create_below(&draft.enter(&base)?, &below)?;
        if is_whole {
            draft.shortfall().ensure_space(&dir, tree.size)?;
        }
        let mut extractor = Extractor::new(&dir, Limits::with_size(tree.size.0))?;
        download.copy_to(&mut Merge { rules: &mut rules, dir: &dir, sink: &mut extractor })?;
        extractor.finish().map(|()| rules)
    };
    let (files, _) = Manifest::split(Tree::open(store, tree.root).await?).await?;
    files.download(Path::new(part), write).await
}
