//! Stores the artifacts of a gang. Each node commits its own as a part when it ends, and then combines all parts that exist.

use std::{
    collections::BTreeSet,
    io::Read,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use futures::future::try_join_all;

use super::changes::{Changes, path_id};
use super::combine::{Gang, Part, combine, has_renamings};
use super::observer::Observer;
use crate::agent::staging::capture::look::list_artifacts;
use crate::agent::staging::snapshots::link::View;
use crate::agent::staging::user::{self, WorkingDir};
use crate::agent::staging::{client::Client, plan::Plan};
use drigs_client::api::blob::NodeRoot;
use drigs_client::blob::{
    self, About, Description, Entry, Progress, SNAPSHOT_ARTIFACTS, Sink, Walked,
};
use drigs_core::model::{BlobHash, BlobKind, Collect as _};

/// Uploads what `read` supplies, without the foreign files, and commits the artifacts of the nodes that have ended.
pub async fn store(
    client: &Client,
    observer: &Observer,
    plan: &Plan,
    read: impl FnOnce(&mut dyn Sink) -> blob::Result<Walked> + Send + 'static,
) -> blob::Result<Walked> {
    let mut view = View::default();
    view.update(client, Bytes::new()).await?;
    let (observer, own, offset) = (observer.clone(), plan.clone(), view.offset());
    let look = move || {
        let top = WorkingDir::open(&own.working_dir.clone().unwrap_or_default(), own.aliases())?;
        let (mut observed, mut listing) = (observer.read(), list_artifacts(&top, &own.artifacts)?);
        let prefix = Path::new(SNAPSHOT_ARTIFACTS);
        let foreign;
        (foreign, observed.deleted) = observer.given.working_dir.separate(&mut listing, prefix);
        observed.recorded[0] = Default::default();
        // Changes name the artifacts as a snapshot does.
        let changes = observed.changes(
            &listing.into_iter().map(|(path, it)| (prefix.join(path), it)).collect(),
            offset,
        );
        Ok((changes, foreign, own.inner_checkpoint_dir(&top), observed.problem().cloned()))
    };
    let looked = user::run(plan.account.as_ref(), look).await;
    let (changes, foreign, inner, problem) = looked
        .unwrap_or_else(|it| (Changes::default(), BTreeSet::new(), None, Some(it.to_string())));
    let about = About { gang: Gang { changes, ..Gang::default() }.to_json(), ..About::default() };
    let fill = move |sink: &mut dyn Sink| {
        sink.describe(Description { about, ..Description::default() });
        read(&mut |entry: &Entry, contents: &mut dyn Read| {
            if foreign.contains(&entry.path) { Ok(()) } else { sink.add(entry, contents) }
        })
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
        let snapshot = (&*view.board.snapshot, plan.nodes, inner.as_deref());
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
    (snapshot, nodes, inner): (&[NodeRoot], u32, Option<&Path>),
    sequence: u64,
) -> blob::Result<Vec<String>> {
    let (store, prefix) = (client.store(), Path::new(SNAPSHOT_ARTIFACTS));
    let mut all = try_join_all(parts.iter().map(|it| Part::read(&store, it.1))).await?;
    all.iter_mut().for_each(|it| it.layer = it.layer.select(|path| Some(prefix.join(path))));
    let mut earlier = Vec::new();
    if has_renamings(&all) {
        let stored = Part::of_snapshot(&store, snapshot, client.attempt, nodes).await?;
        let paths =
            all.iter().flat_map(|it| it.layer.items.keys().map(PathBuf::as_path)).into_set();
        let place = |path: &Path| {
            let path = match blob::checkpoint_path(path) {
                Some(below) => prefix.join(inner?).join(below),
                None => path.to_owned(),
            };
            path.ancestors().any(|it| paths.contains(it)).then_some(path)
        };
        for Part { layer, gang } in parts.iter().map(|it| &stored[it.0 as usize]) {
            let ids = layer
                .items
                .keys()
                .filter_map(|it| Some((path_id(it), path_id(&place(it)?))))
                .into_map();
            let Changes { times, moved, .. } = &gang.changes;
            let changes = Changes {
                times: times.iter().filter_map(|(id, at)| Some((*ids.get(id)?, *at))).collect(),
                moved: moved.iter().filter_map(|id| ids.get(id).copied()).collect(),
                ..Changes::default()
            };
            earlier.push(Part {
                layer: layer.select(place),
                gang: Gang { changes, ..Gang::default() },
            });
        }
    }
    combine(&mut all, &earlier);
    let notes =
        all.iter_mut().flat_map(|it| std::mem::take(&mut it.layer.about).omissions).collect();
    let layers =
        all.iter().map(|it| it.layer.select(|path| Some(path.strip_prefix(prefix).ok()?.into())));
    let roots = try_join_all(Vec::from_iter(layers.map(|it| it.store(&store)))).await?;
    let roots = parts.iter().zip(roots).map(|((node, _), root)| NodeRoot { node: *node, root });
    client.commit_gang(BlobKind::Artifacts, roots.collect(), sequence, true).await?;
    Ok(notes)
}
