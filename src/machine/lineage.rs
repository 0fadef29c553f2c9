//! The machine's files about its [lineage](drigs_core::model::Lineage), and the data that it keeps from those that gave way.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use tracing::warn;

use crate::{
    agent::{backups, controller},
    jobs::stop_jobs,
    layout::{Layout, Readers, create_dir, load, load_if_present, rename, save, write},
};
use drigs_client::api::machines::{FreshIds, KnownLineage, MachineOrders, Management, files};
use drigs_core::model::{AttemptId, Problem, ProblemKind, contest::Work, revocations::Revocations};
use drigs_worker::agent::connection::identity::Identity;

/// The file in a directory of `set-aside` that says what is there.
pub const NOTE: &str = "README";
/// How long `drigs status` lists a problem after a controller's data was moved to `set-aside`.
const LISTED_FOR: Duration = Duration::from_secs(7 * 24 * 3600);

/// A machine without the file counts as part of the oldest lineage.
pub fn known(layout: &Layout) -> KnownLineage {
    load(&layout.lineage()).unwrap_or_default()
}

pub fn store(layout: &Layout, known: &KnownLineage) -> anyhow::Result<()> {
    save(&layout.lineage(), known, layout.config_readers()).map(drop)
}

/// Returns what the machine has last heard about a cluster's writes.
pub fn work(layout: &Layout) -> Option<Work> {
    load(&layout.lineage().with_file_name(files::WORK)).ok()
}

pub fn store_work(layout: &Layout, work: &Work) -> anyhow::Result<()> {
    save(&layout.lineage().with_file_name(files::WORK), work, layout.config_readers()).map(drop)
}

/// Adds the revocations on this machine, also its controller's, to `all`, and stores the result.
pub fn keep_revocations(layout: &Layout, all: &mut Revocations) -> anyhow::Result<()> {
    let own = layout.lineage().with_file_name(files::REVOCATIONS);
    for path in [&own, &layout.controller().join(files::REVOCATIONS)] {
        match load_if_present::<Revocations>(path) {
            Ok(found) => all.merge(found.unwrap_or_default().list),
            // The cluster and the other machines have them too.
            Err(error) => warn!(error = format!("{error:#}"), "skipping a list of revoked tokens"),
        }
    }
    save(&own, all, Readers::Owner).map(drop)
}

/// Sets the data of a stopped, damaged controller aside.
pub fn set_damaged_aside(layout: &Layout) -> anyhow::Result<()> {
    let dir = new_directory(layout)?.join("controller");
    warn!(path = %dir.display(), "setting the damaged controller's data aside");
    let note = format!(
        "the data of a damaged controller was set aside in {}, and the other controllers went on\n",
        dir.display()
    );
    write(&dir.with_file_name(NOTE), note, Readers::Owner)?;
    rename(&layout.controller(), &dir)
}

/// Sets the data of a stopped controller aside, and returns the note about it. `why` completes that sentence.
pub fn set_aside(layout: &Layout, why: &str) -> anyhow::Result<Option<String>> {
    keep_revocations(layout, &mut Revocations::default())?;
    let Some(cluster_id) = controller::cluster_id(layout) else {
        return controller::retire(layout).map(|()| None);
    };
    let dir = new_directory(layout)?.join("controller");
    let note = format!(
        "the jobs, secrets and job data of cluster {cluster_id} were set aside in {}, because {why}",
        dir.display()
    );
    write(&dir.with_file_name(NOTE), format!("{note}\n"), Readers::Owner)?;
    rename(&layout.controller(), &dir).map(|()| Some(note))
}

/// Returns a problem about the latest data that was set aside.
pub fn problem(layout: &Layout, machine: &str) -> Option<Problem> {
    let notes = fs::read_dir(layout.set_aside()).ok()?.flatten().map(|it| it.path().join(NOTE));
    // A note from the future counts as the oldest that is still listed.
    let dated = |it: PathBuf| {
        Some((it.metadata().ok()?.modified().ok()?.elapsed().unwrap_or(LISTED_FOR), it))
    };
    let (_, note) = notes.filter_map(dated).min().filter(|(age, _)| *age <= LISTED_FOR)?;
    let remedy = format!(
        "if nothing is missing, `drigs cluster set-aside delete {machine} {}` deletes that data for good, and ends this notice; otherwise `drigs cluster backup FILE --data-dir DIR` makes a backup of intact data, and with DRIGS stopped on all machines, `sudo drigs init --restore {}` returns to it and sets the current data aside",
        note.parent()?.strip_prefix(&layout.root).ok()?.display(),
        note.parent()?.display()
    );
    Some(Problem::new(ProblemKind::Lineage, fs::read_to_string(note).ok()?.trim(), remedy))
}

pub fn is_worker_elsewhere(layout: &Layout, cluster_id: &str) -> bool {
    Identity::read(&layout.worker())
        .is_ok_and(|it| it.cluster_id.is_some_and(|own| own != cluster_id))
}

/// Makes the stopped worker one of the cluster that gave the orders. Its attempts stay, except those whose ids that cluster may give
/// to others.
pub async fn move_worker(layout: &Layout, orders: &MachineOrders) -> anyhow::Result<()> {
    let [running, finished] = ["attempts", "finished"].map(|name| layout.worker().join(name));
    if !conflicts(&running, orders.fresh_ids).is_empty() {
        stop_jobs(layout).await?;
    }
    let found = [running, finished].map(|dir| conflicts(&dir, orders.fresh_ids)).concat();
    if !found.is_empty() {
        let aside = layout.set_aside_attempts().join(now());
        create_dir(&aside, Readers::Owner)?;
        for path in found {
            rename(&path, &aside.join(path.file_name().unwrap_or_default()))?;
        }
    }
    let mut identity = Identity::read(&layout.worker())?;
    identity.cluster_id = Some(orders.cluster_id.clone());
    identity.controllers = orders.members.values().cloned().collect();
    (identity.stamp, identity.renewal) = Default::default();
    identity.save(&layout.worker())
}

fn conflicts(dir: &Path, fresh: Option<FreshIds>) -> Vec<PathBuf> {
    let is_fresh = |name: &str| {
        let id = name.parse::<AttemptId>().ok().zip(fresh);
        id.is_some_and(|(id, fresh)| id.task.job.0 >= fresh.job || id.number >= fresh.attempt)
    };
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|it| it.file_name().to_str().is_some_and(is_fresh)).map(|it| it.path()).collect()
}

fn new_directory(layout: &Layout) -> anyhow::Result<PathBuf> {
    let dir = layout.set_aside().join(now());
    create_dir(&layout.set_aside(), Readers::Owner)?;
    create_dir(&dir, Readers::Owner)?;
    make_restorable(layout, &dir).map(|()| dir)
}

/// Adds the files with which a new machine can restore the controller's data in `dir`.
pub fn make_restorable(layout: &Layout, dir: &Path) -> anyhow::Result<()> {
    for (from, to) in [(layout.management(), Management::FILE), (layout.state(), backups::STATE)] {
        if from.exists() {
            write(&dir.join(to), fs::read(from)?, Readers::Owner)?;
        }
    }
    Ok(())
}

fn now() -> String {
    jiff::Timestamp::now().strftime("%Y%m%dT%H%M%S").to_string()
}
