//! Takes backups from which `drigs init --restore` rebuilds the whole cluster. Each is a directory that is named by its time.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context as _, ensure};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use crate::{
    cluster::Cluster,
    layout::{Layout, Readers, create_dir, remove, rename, save, write},
    process::output,
};
use drigs_client::api::{Api as _, Consistency, machines::Management};
use drigs_core::model::{Bytes, Millis, Problem, ProblemKind, Timestamp};
use drigs_worker::system::clock::wall_clock;

/// The files of a backup, besides [`Management::FILE`].
pub const DATA: &str = "cluster.drigs";
pub const KEYS: &str = "keys.json";
pub const STATE: &str = "state.json";

pub struct Backups {
    layout: Layout,
    running: Option<AbortOnDropHandle<anyhow::Result<()>>>,
    failure: Option<Failure>,
}

struct Failure {
    at: Instant,
    cause: String,
    /// Doubles with each incomplete backup, because lost data makes all of them so.
    pause: Duration,
}

#[derive(Debug, thiserror::Error)]
#[error("it is incomplete")]
struct Incomplete;

const NAME: &str = "%Y%m%dT%H%M%S%z";
/// The end of the name of a backup that lacks data which the cluster has lost. Such a backup never displaces a complete one.
const INCOMPLETE: &str = "-incomplete";
/// A file in a backup that is dated in the future, with one byte for each complete backup that was taken after it.
const SUCCESSORS: &str = "successors";
const KEPT: usize = 3;
const RETRY_AFTER: Duration = Duration::from_secs(600);
/// Disk space that must remain after the job data is stored.
const RESERVE: Bytes = Bytes::from_gib(2);

impl Backups {
    pub fn new(layout: Layout) -> Backups {
        Backups { layout, running: None, failure: None }
    }

    /// Returns the time of the newest complete backup, ignoring any that a wrong clock put in the future.
    pub fn newest(&self) -> Option<Timestamp> {
        list(&self.layout, "").pop().map(|(at, _)| at)
    }

    pub fn begin_if_due(&mut self, every: Millis, cluster: &Cluster) {
        if self.running.is_none()
            && self
                .failure
                .as_ref()
                .is_none_or(|it| it.at.elapsed() >= it.pause.min(every.to_duration()))
            && self.newest().is_none_or(|at| wall_clock().since(at) >= every)
        {
            let task = drigs_client::spawn(take(self.layout.clone(), cluster.clone(), every));
            self.running = Some(AbortOnDropHandle::new(task));
        }
    }

    /// Another machine takes the backups now.
    pub fn hand_over(&mut self) {
        self.failure = None;
    }

    /// Fails for as long as the last backup has failed.
    pub async fn poll(&mut self) -> anyhow::Result<()> {
        if let Some(task) = self.running.take_if(|task| task.is_finished()) {
            let last = self.failure.take().map(|it| it.pause);
            self.failure = task.await?.err().map(|error| {
                let doubled =
                    last.filter(|_| error.is::<Incomplete>()).map(|it| it.saturating_mul(2));
                let (cause, pause) = (format!("{error:#}"), doubled.unwrap_or(RETRY_AFTER));
                Failure { at: Instant::now(), cause, pause }
            });
        }
        let Some(Failure { cause, .. }) = &self.failure else { return Ok(()) };
        let remedy = "remove the cause, and the machine tries again by itself";
        Err(Problem::new(ProblemKind::Backup, format!("backup failed: {cause}"), remedy).into())
    }
}

async fn take(layout: Layout, cluster: Cluster, every: Millis) -> anyhow::Result<()> {
    let draft = layout.backups().join(".draft");
    create_dir(&layout.backups(), Readers::Owner)?;
    remove(&draft)?;
    make_space(&layout, &cluster).await?;
    create_dir(&draft, Readers::Owner)?;
    let name = jiff::Timestamp::now().strftime(NAME).to_string();
    let saved = output(cluster.drigs(["cluster", "backup"]).arg(draft.join(DATA))).await;
    if !draft.join(DATA).exists() {
        return saved.map(drop);
    }
    let client = &cluster.machines;
    let keys = client.on_any(|at| client.get_keys(at, &())).await;
    save(&draft.join(KEYS), &keys.clone().unwrap_or_default(), Readers::Owner)?;
    for (from, to) in [(layout.management(), Management::FILE), (layout.state(), STATE)] {
        write(&draft.join(to), fs::read(from)?, Readers::Owner)?;
    }
    let result = saved.and(keys.map(drop).context("the key of the secrets is missing"));
    let suffix = if result.is_ok() { "" } else { INCOMPLETE };
    let path = layout.backups().join(name + suffix);
    rename(&draft, &path)?;
    info!(path = %path.display(), "saved a backup");
    let (times, paths): (Vec<_>, Vec<_>) = list(&layout, suffix).into_iter().unzip();
    paths.iter().take(outdated(&times, every)).try_for_each(|old| remove(old))?;
    result.context(Incomplete)?;
    rotate_future(&layout)
}

/// Counts a new backup against those that are dated in the future. Either clock may be the wrong one, so their dates decide nothing.
fn rotate_future(layout: &Layout) -> anyhow::Result<()> {
    for path in future(layout) {
        match fs::read(path.join(SUCCESSORS)).map_or(0, |it| it.len()) + 1 {
            KEPT.. => remove(&path)?,
            count => write(&path.join(SUCCESSORS), "+".repeat(count), Readers::Owner)?,
        }
    }
    Ok(())
}

fn future(layout: &Layout) -> Vec<PathBuf> {
    let all = [INCOMPLETE, ""].into_iter().flat_map(|suffix| list_all(layout, suffix));
    all.filter(|(at, _)| *at > wall_clock()).map(|(_, path)| path).collect()
}

/// Returns how many of the backups, oldest first, are no longer kept. One that follows a gap, as after a shutdown or a jump of the
/// clock, displaces no other.
fn outdated(times: &[Timestamp], every: Millis) -> usize {
    let is_regular =
        |index: &usize| times[*index].since(times[index - 1]).0 < every.0.saturating_mul(2);
    let oldest_kept = (1..times.len()).rev().filter(is_regular).nth(KEPT - 1);
    oldest_kept.unwrap_or(0).max(times.len().saturating_sub(2 * KEPT))
}

/// Deletes old backups, but never the newest, until the next one fits.
async fn make_space(layout: &Layout, cluster: &Cluster) -> anyhow::Result<()> {
    let usage = cluster.api.storage_usage(Consistency::Linearizable).await?;
    let needed = Bytes(usage.iter().map(|it| it.used.0).sum::<u64>() + RESERVE.0);
    loop {
        let disk = rustix::fs::statvfs(layout.backups())?;
        let free = Bytes(disk.f_bavail.saturating_mul(disk.f_frsize));
        let mut old = list_all(layout, "");
        old.sort_by_key(|(_, path)| !path.join(SUCCESSORS).exists());
        if free >= needed {
            return Ok(());
        }
        ensure!(
            old.len() > 1,
            "it needs {needed} in {}, which has {free} free; make that a link to a larger disk",
            layout.backups().display()
        );
        remove(&old[0].1)?;
    }
}

/// Returns the past backups whose names end with `suffix`, oldest first.
fn list(layout: &Layout, suffix: &str) -> Vec<(Timestamp, PathBuf)> {
    list_all(layout, suffix).into_iter().filter(|(at, _)| *at <= wall_clock()).collect()
}

fn list_all(layout: &Layout, suffix: &str) -> Vec<(Timestamp, PathBuf)> {
    let dated = |entry: fs::DirEntry| {
        let name = entry.file_name();
        let at = jiff::Timestamp::strptime(NAME, name.to_str()?.strip_suffix(suffix)?).ok()?;
        Some((Timestamp(at.as_millisecond().try_into().ok()?), entry.path()))
    };
    let entries = fs::read_dir(layout.backups()).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries.filter_map(dated).collect();
    found.sort();
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_from_the_future_goes_after_three_later_ones() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::at(dir.path().to_owned());
        for name in
            ["20200101T000000+0000", "29990101T000000+0000", "29990102T000000+0000-incomplete"]
        {
            fs::create_dir_all(layout.backups().join(name)).unwrap();
        }
        for left in [2, 2, 0] {
            rotate_future(&layout).unwrap();
            assert_eq!((future(&layout).len(), list(&layout, "").len()), (left, 1));
        }
    }

    /// ossobv/planb#16: the first backup after a pause deleted the older ones.
    #[test]
    fn a_backup_after_a_gap_displaces_none() {
        let cases: [(&[u64], usize); 6] = [
            (&[1, 2, 3], 0),
            (&[1, 2, 3, 4], 1),
            (&[1, 2, 3, 100], 0),
            (&[1, 2, 3, 100, 101], 1),
            (&[3, 100, 101, 102, 103], 2),
            (&[10, 20, 30, 40, 50, 60, 70], 1),
        ];
        for (days, expected) in cases {
            assert_eq!(
                outdated(&Vec::from_iter(days.iter().copied().map(Timestamp)), Millis(1)),
                expected,
                "{days:?}"
            );
        }
    }
}
