//! Sends files of a running job's working directory to `drigs cp`.

use std::path::{Path, PathBuf};

use tokio_util::io::SyncIoBridge;

use super::{
    plan::Plan,
    user::{self, io_error},
};
use crate::api::{ApiError, stream::Duplex};
use crate::blob::{self, Dir};
use crate::worker::attempt_dir::AttemptDir;

const FRAME_BYTES: usize = 256 << 10;

/// Writes `path`, which is relative to the job's working directory, to `stream`.
pub async fn serve(dir: AttemptDir, path: String, stream: Duplex) -> Result<(), ApiError> {
    let mut writer = std::io::BufWriter::with_capacity(FRAME_BYTES, SyncIoBridge::new(stream));
    let send = move || {
        let sent = blob::serve_files(&enter_working_dir(&dir)?, Path::new(&path), &mut writer);
        sent.and_then(|()| std::io::Write::flush(&mut writer)).map_err(io_error("send", &path))
    };
    Ok(blob::on_thread(send).await?)
}

/// Switches the calling thread to the job's user, and opens the job's working directory.
fn enter_working_dir(dir: &AttemptDir) -> blob::Result<Dir> {
    let plan = Plan::read(dir).map_err(io_error("read", dir.path()))?;
    if let Some(Plan { account, working_dir: Some(path), .. }) = &plan {
        user::switch_thread(account.as_ref())?;
        return user::open_dir(path);
    }
    let launch = dir.prepared().map_err(io_error("read", dir.path()))?.launch;
    if launch.container.is_some() {
        return Err(blob::Error::Refused(String::from(
            "the job's working directory exists only inside its container; use `drigs exec JOB -- tar c PATH`, or submit with --artifacts",
        )));
    }
    user::switch_thread(launch.account.as_ref())?;
    let preferred = launch.preferred_dir.map(PathBuf::from).filter(|it| it.join(".").is_dir());
    user::open_dir(&preferred.unwrap_or_else(|| launch.working_dir.into()))
}
