//! Lists the machine's [set-aside directories](SetAside), and deletes those that an admin names.

use std::{
    cmp::Reverse,
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use tokio::{task::JoinHandle, time::timeout};
use tracing::info;

use crate::{
    layout::{Layout, remove},
    lineage::NOTE,
};
use drigs_client::api::machines::{MachineReport, SetAside};
use drigs_core::model::Bytes;

/// Measures and deletes in the background, because a directory can hold millions of files.
#[derive(Default)]
pub struct Inventory {
    /// Largest first.
    listed: Vec<SetAside>,
    found: Vec<Directory>,
    task: Option<JoinHandle<Vec<SetAside>>>,
}

#[derive(PartialEq)]
struct Directory {
    name: String,
    /// Shows that another directory has taken the name.
    changed_at: i64,
    default_note: &'static str,
}

/// Time for which a round of the agent waits for the result.
const WAIT: Duration = Duration::from_millis(100);

impl Inventory {
    pub fn list(&self) -> Vec<SetAside> {
        self.listed.iter().take(MachineReport::MAX_LISTED).cloned().collect()
    }

    /// Follows changes on the disk, and begins a `deletion`. While it is busy it ignores that order, which the admin's command repeats.
    pub async fn update(
        &mut self,
        layout: &Layout,
        deletion: Option<String>,
    ) -> anyhow::Result<()> {
        let found = find(layout);
        if self.task.is_none() && (deletion.is_some() || found != self.found) {
            self.found = found;
            for entry in self.listed.iter_mut().filter(|it| Some(&it.name) == deletion.as_ref()) {
                entry.error = None;
            }
            let (layout, previous) = (layout.clone(), self.listed.clone());
            self.task = Some(drigs_client::spawn_blocking(move || {
                scan(&layout, deletion.as_deref(), &previous)
            }));
        }
        if let Some(task) = &mut self.task
            && let Ok(listed) = timeout(WAIT, task).await
        {
            self.task = None;
            self.listed = listed?;
        }
        Ok(())
    }
}

fn scan(layout: &Layout, deletion: Option<&str>, previous: &[SetAside]) -> Vec<SetAside> {
    let cut = |text: &str| String::from_iter(text.trim().chars().take(MachineReport::MAX_TEXT));
    let mut listed = Vec::new();
    for Directory { name, default_note, .. } in find(layout) {
        let path = layout.root.join(&name);
        let mut error = previous.iter().find(|it| it.name == name).and_then(|it| it.error.clone());
        if deletion == Some(&name) {
            info!(name, "deleting set-aside data, as an admin has ordered");
            // A restore may be reading it.
            match layout.lock_for_command().and_then(|_lock| remove(&path)) {
                Ok(()) => continue,
                Err(cause) => error = Some(cut(&format!("{cause:#}"))),
            }
        }
        let note = cut(fs::read_to_string(path.join(NOTE)).as_deref().unwrap_or(default_note));
        listed.push(SetAside { name, size: size(&path), note, error });
    }
    listed.sort_by_key(|it| Reverse(it.size));
    listed
}

fn find(layout: &Layout) -> Vec<Directory> {
    let controllers =
        children(&layout.set_aside()).map(|it| (it, "the data of a damaged controller"));
    let attempts = children(&layout.set_aside_attempts())
        .map(|it| (it, "the files of jobs that ran in a cluster which gave way"));
    let retired = (layout.retired(), "the data of a controller that the cluster has replaced");
    let describe = |(path, default_note): (PathBuf, _)| {
        let name = path.strip_prefix(&layout.root).ok()?.to_str()?.to_owned();
        Some(Directory { name, changed_at: path.symlink_metadata().ok()?.ctime(), default_note })
    };
    controllers.chain(attempts).chain([retired]).filter_map(describe).collect()
}

/// Returns the disk space of what can be read, without following links.
fn size(path: &Path) -> Bytes {
    Bytes(drigs_client::walk_dir(path).flatten().map(|(_, it)| it.blocks() * 512).sum())
}

fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|it| it.path())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_listed_directory_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::at(dir.path().to_owned());
        let listed = ["set-aside/1", "set-aside/10", "worker/set-aside/1", "controller-retired"];
        let others = ["controller", "backups/1", "left-1", "worker/finished"];
        for name in listed.iter().chain(&others) {
            fs::create_dir_all(dir.path().join(name).join("data")).unwrap();
        }
        std::os::unix::fs::symlink(layout.controller(), layout.retired().join("link")).unwrap();
        for name in others.into_iter().chain(["", ".", "set-aside", "set-aside/../controller"]) {
            assert_eq!(scan(&layout, Some(name), &[]).len(), listed.len(), "{name}");
        }
        let restoring = layout.lock_for_command().unwrap();
        assert!(scan(&layout, Some(listed[0]), &[]).iter().any(|it| it.error.is_some()));
        restoring.unlock().unwrap();
        for (left, name) in listed.into_iter().enumerate().rev() {
            assert_eq!(scan(&layout, Some(name), &[]).len(), left);
            assert!(!dir.path().join(name).exists());
        }
        assert!(others.iter().all(|it| dir.path().join(it).join("data").exists()));
    }
}
