//! `drigs dataset download`: copies a stored dataset to this machine.

use std::{
    fs,
    io::Read,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use serde_json::json;
use tokio::{sync::oneshot, time::timeout};

use crate::context::signals::{Signals, killed_by};
use crate::{Failure, Session, screen::progress, setup::whoami};
use drigs_client::api::{SecretOwner, datasets};
use drigs_client::blob::{self, Download, Entry, Extractor, Limits, Sink as _};
use drigs_core::model::{Bytes, DatasetRef};

/// How long an interrupted download may take to remove its temporary files.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(
    wanted: DatasetRef,
    dir: Option<PathBuf>,
    mut owner: SecretOwner,
    session: &mut Session<'_>,
) -> Result<(), Failure> {
    if !owner.explicit {
        owner.user = whoami::fetch(session).await?.job_owner;
    }
    let (id, tree, path) = datasets::open(session.api, &wanted, owner, session.consistency).await?;
    let selection = tree.select(&path).await?;
    let base = selection.path.parent().filter(|_| selection.is_file).unwrap_or(&selection.path);

    let dir = dir.unwrap_or_else(|| PathBuf::from(&id.name));
    fs::create_dir_all(&dir).map_err(|error| Failure::cannot_write(&dir, error))?;
    let mut signals = Signals::catch(&[libc::SIGINT, libc::SIGTERM])?;
    let extractor = Extractor::new(&blob::open_dir(&dir)?, Limits::default())?;
    let bytes = Arc::new(AtomicU64::new(0));
    let (base, counter) = (base.to_owned(), bytes.clone());
    let (extracting, has_ended) = oneshot::channel::<()>();
    let download = tree.download(&selection.path, move |download| {
        let _extracting = extracting;
        extract(download, extractor, &base, &counter)
    });
    let (size, done) = (selection.range.end - selection.range.start, || bytes.load(Relaxed));
    let download = progress::show(&mut session.screen, "downloading", Some(size), &done, download);
    let result = tokio::select! {
        result = download => result.map_err(Failure::from),
        signal = signals.next() => Err(killed_by(signal)),
    };
    let _ = timeout(CLEANUP_TIMEOUT, has_ended).await;
    result?;
    let dir = dir.display().to_string();
    session.screen.note(format!("downloaded dataset {id} ({}) to {dir}", Bytes(size)));
    let dataset = id.to_string();
    session.screen.report(
        &json!({ "dataset": dataset, "done": "downloaded", "path": dir, "size_bytes": size }),
    )
}

/// Extracts the contents of the directory `base` of a tree, and counts their bytes.
fn extract(
    download: Download,
    mut extractor: Extractor,
    base: &Path,
    bytes: &AtomicU64,
) -> blob::Result<()> {
    download.copy_to(&mut |entry: &Entry, contents: &mut dyn Read| {
        let path = entry.path.strip_prefix(base).unwrap_or(&entry.path);
        if !path.as_os_str().is_empty() {
            extractor.add(&entry.at(path), contents)?;
            bytes.fetch_add(entry.size(), Relaxed);
        }
        Ok(())
    })?;
    extractor.finish()
}
