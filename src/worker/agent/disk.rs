//! Checks in the background that the worker's data directory works.

use std::{fs, time::Duration};

use tokio::{sync::watch, task::JoinHandle, time};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use crate::data::attempt_dir::{DataDir, is_full};
use crate::data::room;
use drigs_client::spawn_blocking;

/// The result of the latest check, with the cause of a failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DiskStatus {
    Working,
    /// The disk is full or read-only. No job can start, and running jobs continue.
    Unwritable(String),
    /// The disk hangs or cannot be read, so the shims cannot supervise their jobs. The worker then neither reports nor renews its run
    /// lease, so that the jobs pause and move.
    Unavailable(String),
}

/// A view of the latest [`DiskStatus`].
#[derive(Clone)]
pub struct Disk(watch::Receiver<DiskStatus>);

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A check that takes this many seconds counts as hung. It does not sync, so a disk that is only busy passes.
const HANG_SECONDS: u32 = 5;

impl Disk {
    /// Starts the checks, which run until the returned handle is dropped.
    pub fn monitor(dir: DataDir) -> (Disk, AbortOnDropHandle<()>) {
        let (sender, receiver) = watch::channel(DiskStatus::Working);
        (Disk(receiver), AbortOnDropHandle::new(drigs_client::spawn(run(dir, sender))))
    }

    pub fn problem(&self) -> Option<String> {
        match &*self.0.borrow() {
            DiskStatus::Working => None,
            DiskStatus::Unwritable(cause) | DiskStatus::Unavailable(cause) => Some(cause.clone()),
        }
    }

    pub fn is_available(&self) -> bool {
        is_available(&self.0.borrow())
    }

    /// Waits for a change that this view has not seen yet. Cancel safe.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Waits until the disk is not [`DiskStatus::Unavailable`].
    pub async fn available(&self) {
        // The only possible error is that the worker is shutting down.
        let _ = self.0.clone().wait_for(is_available).await;
    }
}

fn is_available(status: &DiskStatus) -> bool {
    !matches!(status, DiskStatus::Unavailable(_))
}

async fn run(dir: DataDir, sender: watch::Sender<DiskStatus>) {
    let hung = format!(
        "the disk of {} hangs: a write has not completed for more than {HANG_SECONDS}s",
        dir.root().display()
    );
    let mut deletion = None;
    'checks: loop {
        let mut check = spawn_blocking({
            let dir = dir.clone();
            move || check(&dir)
        });
        // Seconds are counted one by one, so that the time for which this process is suspended counts as only one.
        for seconds in 1.. {
            match time::timeout(Duration::from_secs(1), &mut check).await {
                Ok(Ok((status, is_full))) => {
                    if is_full && make_room(&dir, &mut deletion).await {
                        continue 'checks;
                    }
                    publish(&sender, status);
                    break;
                }
                Ok(Err(_)) => return,
                Err(_) if seconds == HANG_SECONDS => {
                    publish(&sender, DiskStatus::Unavailable(hung.clone()));
                }
                Err(_) => {}
            }
        }
        time::sleep(CHECK_INTERVAL).await;
    }
}

/// Returns whether anything was deleted. A slow deletion continues in `running`, and is not a hung disk.
async fn make_room(dir: &DataDir, running: &mut Option<JoinHandle<bool>>) -> bool {
    let dir = dir.clone();
    let task = running.get_or_insert_with(|| spawn_blocking(move || room::for_full_disk(&dir)));
    let Ok(freed) = time::timeout(CHECK_INTERVAL, task).await else { return false };
    *running = None;
    freed.unwrap_or(false)
}

/// Also returns whether the disk is full.
fn check(dir: &DataDir) -> (DiskStatus, bool) {
    let Err(error) = dir.probe() else { return (DiskStatus::Working, false) };
    let path = dir.attempts();
    let status = match fs::read_dir(&path)
        .and_then(|mut entries| entries.try_for_each(|it| it.map(drop)))
    {
        Ok(()) => DiskStatus::Unwritable(format!("cannot write to {}: {error}", path.display())),
        Err(error) => DiskStatus::Unavailable(format!("cannot read {}: {error}", path.display())),
    };
    (status, is_full(&error))
}

fn publish(sender: &watch::Sender<DiskStatus>, status: DiskStatus) {
    if *sender.borrow() == status {
        return;
    }
    sender.send_replace(status.clone());
    // The log may be on the same disk, and must not block the runtime.
    spawn_blocking(move || match status {
        DiskStatus::Working => info!("the worker's disk works again"),
        DiskStatus::Unwritable(cause) => warn!(cause, "marking the worker unhealthy"),
        DiskStatus::Unavailable(cause) => {
            warn!(cause, "marking the worker unhealthy; its jobs will pause and restart elsewhere")
        }
    });
}
