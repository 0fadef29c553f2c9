//! `drigs cluster backup|inspect-backup|restore`.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use clap::Args;
use futures::StreamExt as _;

use crate::api::{
    ApiError,
    offline::{BackupView, LostMember, RestoreRequest, RestoredView},
};
use crate::cli::{Failure, Screen, Session, cluster::recover};
use crate::model::counted;

#[derive(Args, Clone, Debug)]
pub struct BackupArgs {
    /// Output file, or - for stdout
    file: PathBuf,
    /// Back up a stopped controller from its data directory
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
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

pub async fn backup(args: BackupArgs, session: &mut Session<'_>) -> Result<(), Failure> {
    let to_stdout = args.file.as_os_str() == "-";
    match args.data_dir {
        Some(_) if to_stdout => Err(Failure::usage(
            "--data-dir needs an output file, because a backup on stdout cannot be verified",
        )),
        Some(data_dir) => {
            let view = session.offline.backup(&data_dir, &args.file)?;
            show(&view, session)
        }
        None if to_stdout => {
            let mut chunks = session.api.backup().await?;
            while let Some(chunk) = chunks.next().await {
                session.screen.write(&chunk?)?;
            }
            session.screen.note(
                "backup complete; verify the saved file with `drigs cluster inspect-backup FILE`",
            );
            Ok(())
        }
        None => {
            let view = fetch(&args.file, session).await?;
            show(&view, session)
        }
    }
}

pub fn inspect(file: &Path, session: &mut Session<'_>) -> Result<(), Failure> {
    let view = session.offline.inspect(file)?;
    show(&view, session)
}

/// Downloads a backup to a temporary file, which replaces `file` only after it has been verified.
async fn fetch(file: &Path, session: &Session<'_>) -> Result<BackupView, Failure> {
    let temp = session.offline.draft_of(file)?;
    let fetched = fetch_into(&temp, file, session).await;
    if fetched.is_err() {
        let _ = fs::remove_file(&temp);
    }
    fetched
}

async fn fetch_into(
    temp: &Path,
    file: &Path,
    session: &Session<'_>,
) -> Result<BackupView, Failure> {
    let to_failure = |error| Failure::cannot_write(file, error);
    // Mode 0600, because job commands and environment variables can contain secrets.
    let private = File::options().write(true).create(true).truncate(true).mode(0o600).open(temp);
    let mut out = private.map_err(to_failure)?;
    let mut chunks = session.api.backup().await?;
    while let Some(chunk) = chunks.next().await {
        out.write_all(&chunk.map_err(interrupted)?).map_err(to_failure)?;
    }
    out.sync_all().map_err(to_failure)?;
    Ok(session.offline.keep(temp, file)?)
}

fn interrupted(error: ApiError) -> Failure {
    ApiError::new(error.kind, format!("the backup was interrupted; try again: {}", error.message))
        .into()
}

fn show(view: &BackupView, session: &mut Session<'_>) -> Result<(), Failure> {
    session.screen.show(view, |screen| text(view, screen))
}

fn text(view: &BackupView, screen: &Screen<'_>) -> String {
    let BackupView { file, cluster_id, controller, version, state_hash, .. } = view;
    let missing = match view.entries_beyond {
        0 => String::new(),
        count => format!(
            "\nMissing      {} that this controller had not applied; start it and repeat the backup",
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

/// Refuses to restore a backup onto a controller address of the backed-up cluster while that cluster is still running. Its
/// clients would submit to the restored cluster by mistake, and those jobs would be lost.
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
            format!("Workers of cluster {} will be adopted when they connect", backup.cluster_id)
        }
        false => format!(
            "Workers of cluster {} are rejected, because it may still be running. If it is permanently gone, restore with --adopt-workers",
            backup.cluster_id
        ),
    };
    format!(
        "Restored new cluster {cluster_id} in {data_dir} from {}, taken {}.\n\n\
         Changes made after the backup are lost:\n\
         - Work that was running ({}) stays RECOVERING, without a timeout, until its worker reconnects\n  \
         or you run `drigs worker forget NAME`.\n\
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
