//! Stores the state in which a job has ended.

use std::{path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;

use super::link::View;
use super::node::{Node, Seen};
use crate::agent::staging::saves::level::Status;
use crate::agent::staging::saves::signs::{End, Signs};
use crate::agent::staging::{capture::copies::Capture, gang::changes::micros, user};
use drigs_client::{blob, spawn_blocking};
use drigs_core::model::{BlobKind, Ending};

/// How often a node asks whether the leader has its last files.
const BOARD_INTERVAL: Duration = Duration::from_millis(100);

/// Looks at the files of a job that has exited. Returns them with the node's status, and a file whose save was cut short.
pub async fn judge(node: &Arc<Node>, end: End) -> blob::Result<(Status, Seen, Option<PathBuf>)> {
    let marker = node.dir.stop_marker();
    let signalled =
        spawn_blocking(move || marker.metadata().and_then(|it| it.modified()).map(micros))
            .await
            .ok()
            .and_then(Result::ok);
    let examine = move |node: &Node, seen: Seen, _| {
        let is_in_setup = node.scanner.lock().uploaded.is_in_setup();
        let mut record = node.record.lock();
        record.watch.observe(&seen.look, false);
        // The exit status may be that of a wrapper, which the signal has killed.
        let has_saved = signalled.is_some_and(|at| {
            record.watch.fresh().any(|it| it.written_at > at && !it.is_restless())
        });
        let end = if has_saved && matches!(end, End::Killed(_)) { End::Stopped } else { end };
        let cut = Signs { watch: &record.watch, look: &seen.look, is_first_node: node.index == 0 }
            .cut_short(end)
            .map(PathBuf::from);
        (record.has_ended, record.cut) = (true, cut.clone().map(PathBuf::into));
        let mut status = node.status(&record, &seen, cut.is_none() && !is_in_setup);
        (status.has_succeeded, status.is_dirty) =
            (end == End::Succeeded, status.is_dirty || record.has_stored);
        Ok((status, seen, cut))
    };
    let (judged, node) = (node.look(false, examine).await, node.clone());
    let _ = spawn_blocking(move || node.record.lock().write(&node.dir)).await;
    judged
}

/// Stores the files of a job that has exited, unless a save was cut short. In a gang, the node that ends last commits the snapshot.
pub async fn store(node: &Arc<Node>, end: End, outcome: &mut Ending) -> blob::Result<()> {
    let (status, mut seen, cut) = judge(node, end).await?;
    let unfinished = |what: String| {
        node.notice(&format!("the last changes are not in the snapshot, because {what}"))
    };
    if let Some(path) = &cut {
        unfinished(format!(
            "the save of `{}` seems unfinished",
            path.to_string_lossy().escape_debug()
        ));
    }
    if !status.is_whole {
        seen.look.listing.clear();
    }
    outcome.has_newer_files = status.is_whole && status.is_dirty;
    if node.link.is_none() && !outcome.has_newer_files {
        return Ok(());
    }
    let (own, account) = (node.clone(), node.scanner.lock().plan.account.clone());
    let prepare = move || {
        let mut capture = Capture::default();
        let omission = own.prepare(&mut capture, &seen.look);
        Ok((capture, Arc::new(seen), omission))
    };
    let (capture, seen, omission) = user::run(account.as_ref(), prepare).await?;
    let is_whole = status.is_whole;
    outcome.has_newer_files = is_whole;
    let root = node.upload(capture, seen, (status, omission), None).await?;
    let Some(mut view) = node.link.as_ref().map(|it| View::clone(&it.view.borrow())) else {
        node.client.commit(BlobKind::Checkpoint, root, true).await?;
        outcome.has_newer_files = false;
        return Ok(());
    };
    node.client.commit_part(BlobKind::Checkpoint, root).await?;
    let mut tried = None;
    loop {
        view.update(&node.client, Bytes::new()).await?;
        let sequence = view.board.snapshot_sequence;
        // A former leader may lack the part.
        if view.board.peers.get(node.index).is_none_or(|it| it.checkpoint_part != Some(root)) {
            tokio::time::sleep(BOARD_INTERVAL).await;
            continue;
        }
        // The last node to end commits the files of all.
        let Some(roots) =
            view.board.peers.iter().map(|it| it.checkpoint_part).collect::<Option<Vec<_>>>()
        else {
            return Ok(());
        };
        if let Some((_, error)) = tried.take_if(|it: &mut (u64, _)| it.0 == sequence) {
            return Err(error);
        }
        match node.commit(&view, &roots, true).await {
            Ok((_, late)) => {
                late.filter(|_| is_whole).iter().for_each(|it| {
                    unfinished(format!("node {it} had not finished the newest save"))
                });
                outcome.has_newer_files = false;
                return Ok(());
            }
            Err(error) => tried = Some((sequence, error)),
        }
    }
}
