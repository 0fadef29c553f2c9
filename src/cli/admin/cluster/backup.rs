//! `drigs cluster backup|inspect-backup|restore`.

use std::{
    fs::{self, File},
    io::Write,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    pin::pin,
};

use clap::Args;
use futures::StreamExt as _;
use serde::Serialize;
use tempfile::NamedTempFile;

use crate::{Failure, Screen, Session, admin::cluster::recover, screen::Format};
use drigs_client::api::{
    Api, ApiError, BackupStream,
    blob::MAX_PAUSE,
    offline::{
        BackupView, ChunkSource, JobDataView, LostMember, Offline, RestoreRequest, RestoredView,
    },
};
use drigs_core::model::{Bytes, counted};

#[derive(Args, Clone, Debug)]
pub struct BackupArgs {
    /// Output file, or - for stdout
    file: PathBuf,
    /// Back up a stopped controller from its data directory
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Leave out stored files, artifacts, checkpoints and logs
    #[arg(long)]
    state_only: bool,
    /// With --data-dir, end the backup before this log entry, on which the controllers panic
    #[arg(long, value_name = "INDEX", requires = "data_dir")]
    before_entry: Option<u64>,
}

#[derive(Args, Clone, Debug)]
pub struct RestoreArgs {
    /// Backup file
    file: PathBuf,
    /// Data directory of the new cluster's first controller; must be empty or not exist
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// ID of the first controller
    #[arg(long)]
    id: u64,
    /// ID and address of the restored cluster's first controller, such as 1=host:7070. Once it runs, add more controllers with
    /// `drigs cluster add`
    #[arg(long)]
    peers: String,
    /// Let the original cluster's workers join. Use only if that cluster is permanently gone
    #[arg(long)]
    adopt_workers: bool,
    /// Reuse a controller address of the original cluster even if that cluster is still running
    #[arg(long, visible_alias = "force")]
    abandon_majority: bool,
}

/// The summary of a backup, as printed in JSON and YAML output.
#[derive(Serialize)]
struct Summary<'a> {
    #[serde(flatten)]
    state: &'a BackupView,
    job_data: JobDataView,
}

pub async fn backup(args: BackupArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let BackupArgs { file, data_dir, state_only, before_entry } = args;
    let offline = session.offline;
    let back_up = |dir: &Path, target: &Path| match before_entry {
        Some(entry) => offline.backup_before(dir, target, entry),
        None => offline.backup(dir, target),
    };
    let to_stdout = file.as_os_str() == "-";
    let view = match data_dir {
        Some(_) if to_stdout => {
            return Err(Failure::usage(
                "--data-dir needs an output file, because a backup on stdout cannot be verified",
            ));
        }
        // An invalid output path also goes here, so that the error is the same with and without job data.
        Some(dir)
            if state_only
                || !dir.join("blobs").exists()
                || session.offline.draft_of(&file).is_err() =>
        {
            back_up(&dir, &file)?
        }
        Some(dir) => {
            let draft = Draft::create(&file, session.offline)?;
            let state = temporary_file(file.parent())?;
            let entries_beyond = back_up(&dir, state.path())?.entries_beyond;
            let source = ChunkSource::DataDir(dir);
            let incomplete =
                session.offline.add_job_data(state.path(), source, &mut &draft.file).await?;
            // Missing data is expected here: a stopped controller may lack recent uploads, and has no copy of data in S3.
            if let Err(failure) = check_complete(incomplete) {
                session.screen.note(format!("warning: {}", failure.message));
            }
            BackupView { entries_beyond, ..draft.keep(&file, session.offline)? }
        }
        None if to_stdout => {
            let download =
                Download { api: session.api, offline: session.offline, target: None, state_only };
            session.screen.document.begin_data();
            let incomplete = download.write(session.screen.out).await?;
            session.screen.out.flush()?;
            check_complete(incomplete)?;
            session.screen.note(
                "backup complete; verify the saved file with `drigs cluster inspect-backup FILE`",
            );
            return Ok(());
        }
        None => {
            let draft = Draft::create(&file, session.offline)?;
            let download = Download {
                api: session.api,
                offline: session.offline,
                target: Some(&file),
                state_only,
            };
            let incomplete = download.write(&mut &draft.file).await?;
            show(&draft.keep(&file, session.offline)?, &file, session)?;
            return check_complete(incomplete);
        }
    };
    show(&view, &file, session)
}

pub fn inspect(file: &Path, session: &mut Session<'_>) -> Result<(), Failure> {
    let view = session.offline.inspect(file)?;
    show(&view, file, session)
}

/// A backup file that is being written. It is removed on drop, unless it has been verified and renamed.
struct Draft {
    file: File,
    path: PathBuf,
}

impl Draft {
    fn create(target: &Path, offline: &dyn Offline) -> Result<Draft, Failure> {
        let path = offline.draft_of(target)?;
        // Mode 0600, because job commands and environment variables can contain secrets.
        let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
        Ok(Draft { file: file.map_err(|error| Failure::cannot_write(target, error))?, path })
    }

    fn keep(self, target: &Path, offline: &dyn Offline) -> Result<BackupView, Failure> {
        self.file.sync_all().map_err(|error| Failure::cannot_write(target, error))?;
        Ok(offline.keep(&self.path, target)?)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Downloads a backup from a running cluster.
struct Download<'a> {
    api: &'a dyn Api,
    offline: &'a dyn Offline,
    /// The output file, or `None` for stdout.
    target: Option<&'a Path>,
    state_only: bool,
}

impl Download<'_> {
    /// Writes the backup to `out`. If it includes stored job data, garbage collection is paused meanwhile. Returns the number of
    /// uploads, such as checkpoints, whose data is partly missing from the backup.
    async fn write(&self, out: &mut dyn Write) -> Result<u64, Failure> {
        let (blobs, id) = (self.api.blobs(), rand::random());
        let state = self.api.backup();
        if self.state_only {
            return copy(state.await?, out, self.target).await.map(|()| 0);
        }
        blobs.pause_collection(id, true).await?;
        let mut writing = pin!(async {
            let file = temporary_file(self.target.and_then(Path::parent))?;
            copy(state.await?, &mut file.as_file(), self.target.or(Some(file.path()))).await?;
            let source = ChunkSource::Cluster(blobs.clone());
            self.offline.add_job_data(file.path(), source, out).await.map_err(|error| {
                let message =
                    format!("cannot back up the stored job data (--state-only skips it): {error}");
                Failure::from(ApiError::new(error.kind, message))
            })
        });
        loop {
            let finished = tokio::time::timeout(MAX_PAUSE / 20, &mut writing).await;
            // If this fails, the pause ends by itself, and any chunk that is then deleted is reported.
            let _ = blobs.pause_collection(id, finished.is_err()).await;
            if let Ok(result) = finished {
                return result;
            }
        }
    }
}

/// Copies the downloaded backup of the cluster state to `out`, which is the file `path` or stdout.
async fn copy(
    mut state: BackupStream,
    out: &mut dyn Write,
    path: Option<&Path>,
) -> Result<(), Failure> {
    while let Some(chunk) = state.next().await {
        out.write_all(&chunk.map_err(interrupted)?).map_err(|error| match path {
            Some(path) => Failure::cannot_write(path, error),
            None => error.into(),
        })?;
    }
    Ok(())
}

fn temporary_file(dir: Option<&Path>) -> Result<NamedTempFile, Failure> {
    let dir = dir.map_or_else(std::env::temp_dir, Path::to_owned);
    NamedTempFile::with_prefix_in(".drigs-backup-", &dir)
        .map_err(|error| Failure::cannot_write(&dir, error))
}

fn check_complete(incomplete_uploads: u64) -> Result<(), Failure> {
    match incomplete_uploads {
        0 => Ok(()),
        count => Err(Failure::failed(format!(
            "the backup lacks data of {} (job files, artifacts, checkpoints or logs); the rest of the backup is complete; see `drigs storage status`",
            counted(count, "upload")
        ))),
    }
}

fn interrupted(error: ApiError) -> Failure {
    ApiError::new(error.kind, format!("the backup was interrupted; try again: {}", error.message))
        .into()
}

fn show(view: &BackupView, file: &Path, session: &mut Session<'_>) -> Result<(), Failure> {
    // Scripts rely on the positions of the CSV columns.
    let Some(job_data) =
        session.offline.job_data(file)?.filter(|_| session.screen.format != Format::Csv)
    else {
        return session.screen.show(view, |screen| text(view, screen));
    };
    let incomplete = match job_data.incomplete_uploads {
        0 => String::new(),
        count => format!("; {} incomplete", counted(count, "upload")),
    };
    let (size, chunks) = (Bytes(job_data.bytes), counted(job_data.chunks, "chunk"));
    session.screen.show(&Summary { state: view, job_data }, |screen| {
        format!("{}Job data     {size} in {chunks}{incomplete}\n", text(view, screen))
    })
}

fn text(view: &BackupView, screen: &Screen<'_>) -> String {
    let BackupView { file, cluster_id, controller, version, state_hash, .. } = view;
    let missing = match view.entries_beyond {
        0 => String::new(),
        count => format!(
            "\nMissing      {} that this controller had not applied, so the backup lacks the newest changes; start the controller and repeat the backup",
            match count {
                1 => String::from("1 log entry"),
                many => format!("{many} log entries"),
            }
        ),
    };
    format!(
        "Backup       {file}, {} bytes, verified\n\
         Cluster      {cluster_id}\n\
         Taken        {} by controller {controller}, version {version}\n\
         State        entry {} of term {}, hash {}, feature level {}\n\
         Jobs         {} submitted; {} running; {} registered{missing}\n",
        view.file_bytes,
        screen.time_and_age(view.taken_at),
        view.applied_index,
        view.applied_term,
        state_hash.get(..10).unwrap_or(state_hash),
        view.feature_level,
        view.jobs_submitted,
        counted(view.active_tasks, "task"),
        counted(view.workers, "worker"),
    )
}

pub async fn restore(args: RestoreArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let RestoreArgs { file, data_dir, id, peers, adopt_workers, abandon_majority } = args;
    let address = address_of(id, &peers)?;
    if !abandon_majority {
        check_address_unused(&file, &address, session).await?;
    }
    let request = RestoreRequest { file, data_dir, id, address, adopt_workers };
    let restored = session.offline.restore(request)?;
    session.screen.show(&restored, |screen| restored_text(&restored, adopt_workers, screen))
}

/// Fails if the restored controller would reuse a controller address of the original cluster while that cluster is still running.
/// The original cluster's clients could then submit jobs to the restored cluster by mistake, and those jobs would be lost.
async fn check_address_unused(
    file: &Path,
    address: &str,
    session: &Session<'_>,
) -> Result<(), Failure> {
    let backup = session.offline.inspect(file)?;
    if backup.members.iter().all(|member| member.address != address) {
        return Ok(());
    }
    match recover::find_quorum(&backup.cluster_id, &backup.members, session).await {
        None => Ok(()),
        Some((LostMember { id, address: peer }, _)) => Err(Failure::failed(format!(
            "restore aborted: the original cluster is still running (controller {id} at {peer} responded), and its clients use {address}, \
                 so they would submit to the restored cluster. Choose another address, or pass --abandon-majority"
        ))),
    }
}

fn address_of(id: u64, peers: &str) -> Result<String, Failure> {
    let own = peers.split(',').filter_map(|part| part.trim().split_once('='));
    let mut own = own.filter(|(number, _)| number.parse() == Ok(id));
    match own.next() {
        Some((_, address)) if address.contains(':') => Ok(address.to_owned()),
        _ => Err(Failure::usage(format!(
            "--peers {peers} has no address for controller {id}; add {id}=HOST:PORT"
        ))),
    }
}

fn restored_text(restored: &RestoredView, adopts: bool, screen: &Screen<'_>) -> String {
    let RestoredView { cluster_id, controller, address, data_dir, backup } = restored;
    let workers = match adopts {
        true => {
            format!("Workers of cluster {} can join the restored cluster", backup.cluster_id)
        }
        false => format!(
            "Workers of cluster {} are rejected, because that cluster may still be running. If it is permanently gone, restore with --adopt-workers",
            backup.cluster_id
        ),
    };
    format!(
        "Restored new cluster {cluster_id} in {data_dir} from {}, taken {}.\n\n\
         Changes made after the backup are lost:\n\
         - Work that was running ({}) stays RECOVERING, without a timeout, until its worker reconnects\n  \
         or you run `drigs worker delete NAME`.\n\
         - Jobs that were waiting may have run since. They start only after every worker in the backup ({}) has\n  \
         reconnected or been forgotten. Jobs that finished in the meantime run again.\n\
         - Jobs submitted after the backup are unknown. Workers stop them on reconnecting.\n\
         - {workers}.\n\n\
         Next:\n  \
           drigs-controller --id {controller} --peers {controller}={address} --data-dir {data_dir} …\n  \
           drigs cluster add ID HOST:7070      for each additional controller, started with an empty data directory\n",
        backup.file,
        screen.time(backup.taken_at),
        counted(backup.active_tasks, "task"),
        backup.workers,
    )
}
