//! Stores the artifacts of a gang. Each node commits its own as a part when it ends, and then combines all parts that exist.

use std::{
    collections::BTreeSet,
    io::{self, Read},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use futures::future::try_join_all;

use super::super::{
    manifest::{Gang, Manifest},
    outputs::Output,
};
use super::{combine, contents::Contents, link::View, observer::Observer, snapshot::Trees};
use crate::agent::staging::{client::Client, plan::Plan, user};
use drigs_client::api::blob::NodeRoot;
use drigs_client::blob::{self, Entry, Progress, Sink, Walked};
use drigs_core::model::{BlobHash, BlobKind, Collect as _};

/// Passes on all entries but the `foreign` ones.
struct Filter<'a> {
    foreign: BTreeSet<PathBuf>,
    sink: &'a mut dyn Sink,
}

/// Uploads what `read` supplies, without the foreign files, and commits the artifacts of the nodes that have ended.
pub async fn store(
    client: &Client,
    observer: &Observer,
    plan: &Plan,
    read: impl FnOnce(&mut dyn Sink) -> blob::Result<Walked> + Send + 'static,
) -> blob::Result<Walked> {
    let mut view = View::default();
    view.update(client, Bytes::new()).await?;
    let (observer, own) = (observer.clone(), plan.clone());
    let looked = user::run(plan.account.as_ref(), move || observer.look_at_artifacts(&own)).await;
    let problem = looked.as_ref().map_or_else(|it| Some(it.to_string()), |it| it.0.problem.clone());
    let (mut look, foreign, inner) = looked.unwrap_or_default();
    look.changes.offset = view.offset();
    let gang = Some(Box::new(Gang { changes: look.changes, ..Gang::default() }));
    let fill = move |sink: &mut dyn Sink| {
        let walked = read(&mut Filter { foreign, sink })?;
        sink.end_chunk()?;
        Manifest { gang, ..Manifest::default() }.write(sink).map(|()| walked)
    };
    let (summary, mut walked) = blob::upload(&client.store(), &Progress::default(), fill).await?;
    walked.skipped.extend(problem.map(|it| {
        format!(
            "what node {} has deleted or renamed may remain in the other nodes' artifacts ({it})",
            plan.node
        )
    }));
    client.commit_part(BlobKind::Artifacts, summary.root).await?;
    loop {
        view.update(client, Bytes::new()).await?;
        let (parts, sequence) =
            (view.board.peers.iter().map(|it| it.artifacts_part), view.board.artifacts_sequence);
        let parts = Vec::from_iter((0..).zip(parts).filter_map(|(node, it)| Some((node, it?))));
        // A former leader does not have the part, and refuses the commit.
        let snapshot = (&*view.board.snapshot, plan.nodes as usize, inner.as_deref());
        let result = commit(client, &parts, snapshot, sequence + 1).await;
        if result.is_err() {
            view.update(client, Bytes::new()).await?;
        }
        let is_current = parts.contains(&(plan.node, summary.root));
        if is_current && (result.is_ok() || view.board.artifacts_sequence == sequence) {
            walked.skipped.extend(result?);
            return Ok(walked);
        }
    }
}

/// The `snapshot` supplies the files that a node has overwritten after another renamed their directory. `inner` is the path of its
/// checkpoint directory among the artifacts. Returns notes about the files that it lacks too.
async fn commit(
    client: &Client,
    parts: &[(u32, BlobHash)],
    (snapshot, nodes, inner): (&[NodeRoot], usize, Option<&Path>),
    sequence: u64,
) -> blob::Result<Vec<String>> {
    let (store, kind, prefix) = (client.store(), BlobKind::Artifacts, Output::Artifacts.prefix());
    let mut all = try_join_all(parts.iter().map(|it| Contents::read(&store, it.1, kind))).await?;
    // Changes name the artifacts as a snapshot does.
    rename_all(&mut all, &|it| prefix.join(it));
    let mut earlier = Vec::new();
    if all.iter_mut().any(|it| it.changes().moves.iter().any(|it| it.to.is_some())) {
        let trees = Trees::read(&store, snapshot).await?;
        let paths = all.iter().flat_map(|it| &it.items).map(|it| it.path()).into_set();
        let tops = paths.iter().filter(|it| it.parent().is_none_or(|it| !paths.contains(it)));
        let tops = tops.copied().into_set();
        let is_named = |path: &Path| path.ancestors().any(|it| tops.contains(it));
        earlier.extend(parts.iter().map(|(node, _)| {
            let mut files = trees.files_of(*node as usize, nodes, client.attempt);
            files.keep_as_artifacts(inner, &is_named);
            files
        }));
    }
    combine::apply_moves(&mut all, &mut earlier);
    let notes = all.iter().flat_map(|it| it.manifest.omissions.clone()).collect();
    combine::remove_outdated(&mut all);
    rename_all(&mut all, &|it| it.strip_prefix(prefix).unwrap_or(it).to_owned());
    let roots = try_join_all(all.into_iter().map(|it| it.write(&store, kind))).await?;
    let roots = parts.iter().zip(roots).map(|((node, _), root)| NodeRoot { node: *node, root });
    client.commit_gang(kind, roots.collect(), sequence).await?;
    Ok(notes)
}

fn rename_all(parts: &mut [Contents], rename: &dyn Fn(&Path) -> PathBuf) {
    parts.iter_mut().flat_map(|it| &mut it.items).for_each(|it| it.entry.path = rename(it.path()));
}

impl Sink for Filter<'_> {
    fn add(&mut self, entry: &Entry, contents: &mut dyn Read) -> blob::Result<()> {
        match self.foreign.contains(&entry.path) {
            // The source may be an archive, which has no other way to skip a file.
            true => io::copy(contents, &mut io::sink())
                .map(drop)
                .map_err(user::io_error("read", &entry.path)),
            false => self.sink.add(entry, contents),
        }
    }
}
