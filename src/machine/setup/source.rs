//! What `drigs init --restore` reads: a daily backup, or a controller's data that was set aside. It changes neither.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use tokio::process::Command;

use super::files;
use crate::{
    agent::backups,
    cluster::Cluster,
    layout::{Layout, Readers, create_dir, load, remove, rename, write},
    note,
    process::output,
    records::State,
};
use drigs_client::api::machines::{KeyFiles, Management};
use drigs_core::model::{Millis, counted};

pub struct Source {
    /// The directory with the lab's keys and addresses.
    dir: PathBuf,
    /// The data directory, unless the source is a backup.
    controller: Option<PathBuf>,
}

pub const RESTORED_ID: u64 = 1;
const NODE: &str = "node.json";
const SECRET_KEYS: &str = "secret-keys";

impl Source {
    pub fn at(layout: &Layout, path: &Path) -> anyhow::Result<Source> {
        let holds_it = |dir: &PathBuf| {
            dir.canonicalize()
                .is_ok_and(|dir| path.canonicalize().is_ok_and(|it| it.starts_with(dir)))
        };
        ensure!(
            ![layout.restoring(), layout.restore_source()].iter().any(holds_it),
            "a restore overwrites {}; move it elsewhere first",
            path.display()
        );
        let found = [path.join("controller"), path.to_owned()]
            .into_iter()
            .find(|it| it.join(NODE).exists());
        let controller = found.map(|it| it.canonicalize()).transpose()?;
        ensure!(
            controller.is_none() || controller != layout.controller().canonicalize().ok(),
            "that is the current data of this machine's controller; use --recover"
        );
        Ok(Source {
            dir: controller.as_deref().and_then(Path::parent).unwrap_or(path).to_owned(),
            controller,
        })
    }

    pub fn management(&self) -> anyhow::Result<Management> {
        let file = self.dir.join(Management::FILE);
        match self.controller.as_ref().filter(|_| !file.exists()) {
            // This is a link to the machine's own file.
            Some(dir) => load(&dir.join(Management::FILE))
                .context("this data lacks the lab's keys; restore it on a machine of the lab that may run a controller"),
            None => load(&file).context(
                "--restore takes one of the directories in a machine's /var/lib/drigs/backups or /var/lib/drigs/set-aside",
            ),
        }
    }

    pub fn state(&self) -> anyhow::Result<State> {
        load(&self.dir.join(backups::STATE))
    }

    /// Creates a controller's data directory beside the current one. Says where its data ends.
    pub async fn unpack(
        &self,
        layout: &Layout,
        cluster: &Cluster,
        address: &str,
    ) -> anyhow::Result<String> {
        ensure!(
            self.management()?.ca == fs::read_to_string(layout.ca())?,
            "this machine belongs to another cluster than the backup; run `drigs leave` first"
        );
        note(format!("reading {}", self.controller.as_ref().unwrap_or(&self.dir).display()));
        let (dir, scratch) = (layout.restoring(), layout.restore_source());
        let unpack = async {
            remove(&dir).and(remove(&scratch))?;
            create_dir(&scratch, Readers::Owner)?;
            create_dir(&scratch.join(SECRET_KEYS), Readers::Owner)?;
            let (backup, end) = match &self.controller {
                Some(data) => (&scratch, Some(back_up(cluster, data, &scratch).await?)),
                None => (&self.dir, self.write_keys(&scratch).map(|()| None)?),
            };
            let mut restore = cluster.drigs(["cluster", "restore", "--adopt-workers"]);
            restore
                .args([format!("--id={RESTORED_ID}"), format!("--peers={RESTORED_ID}={address}")]);
            let restored = run_on(&dir, restore.arg(backup.join(backups::DATA))).await?;
            rename(&scratch.join(SECRET_KEYS), &dir.join(SECRET_KEYS))?;
            files::hand_to_controller(&dir).await?;
            Ok(end.unwrap_or_else(|| {
                format!("The backup was taken at {}.", age(&restored["backup"]["taken_at"]))
            }))
        };
        let result = unpack.await;
        remove(&scratch).and(result)
    }

    fn write_keys(&self, target: &Path) -> anyhow::Result<()> {
        for (name, text) in load::<KeyFiles>(&self.dir.join(backups::KEYS))?.files {
            ensure!(!name.contains('/'), "{} in the backup is damaged", backups::KEYS);
            write(&target.join(SECRET_KEYS).join(name), text, Readers::Owner)?;
        }
        Ok(())
    }
}

/// Describes a time in a command's JSON output.
pub fn age(time: &Value) -> String {
    let time = time.as_str().unwrap_or("its last entry");
    let then = time.parse::<jiff::Timestamp>().map(|it| it.as_second());
    match then.map(|it| u64::try_from(jiff::Timestamp::now().as_second() - it)) {
        Ok(Ok(seconds)) => format!("{time}, {} ago", Millis::from_secs(seconds)),
        Ok(Err(_)) => format!("{time}, which is ahead of this machine's clock"),
        Err(_) => time.to_owned(),
    }
}

/// Puts a backup of a controller's `data` and the keys of its secrets into `target`. Says where the data ends.
async fn back_up(cluster: &Cluster, data: &Path, target: &Path) -> anyhow::Result<String> {
    // Opening a data directory changes it.
    let copy = target.join("controller");
    output(Command::new("cp").args(["-a", "--reflink=auto"]).arg(data).arg(&copy)).await?;
    // A copy refuses to open, so that it cannot vote twice. No controller runs on this one.
    files::forget_home(&copy.join(NODE))?;
    let program = std::env::current_exe()?;
    let log =
        run_on(&copy, &mut cluster.run_program(&program, ["cluster", "recover", "--dry-run"]))
            .await?;
    // The whole log, because a controller that lost power does not know which of its last entries were acknowledged.
    let end = log["last_index"].as_u64().context("the data has no log")? + 1;
    let mut backup =
        cluster.run_program(&program, ["cluster", "backup", "--before-entry", &end.to_string()]);
    let saved = run_on(&copy, backup.arg(target.join(backups::DATA))).await?;
    if let Some(count @ 1..) = saved["job_data"]["incomplete_uploads"].as_u64() {
        note(format!(
            "warning: this data lacks files of {}; another machine may have set aside more",
            counted(count, "upload")
        ));
    }
    for file in fs::read_dir(data.join(SECRET_KEYS)).into_iter().flatten() {
        let file = file?;
        write(
            &target.join(SECRET_KEYS).join(file.file_name()),
            fs::read(file.path())?,
            Readers::Owner,
        )?;
    }
    remove(&copy)?;
    Ok(format!("The data that was set aside ends at {}.", age(&log["last_written_at"])))
}

async fn run_on(data: &Path, command: &mut Command) -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&output(command.args(["-o", "json", "--data-dir"]).arg(data)).await?)?)
}
