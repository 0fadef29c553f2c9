//! The socket on which the agent relays the setups' requests for [package lists](PackageList) to the leader. A connection has one
//! [`Question`] and one [`Reply`], as JSON.

use std::{
    fs,
    io::{self, Write as _},
    net::Shutdown,
    os::unix::{
        fs::PermissionsExt as _,
        net::{UnixListener, UnixStream},
    },
};

use serde::{Deserialize, Serialize};

use super::attempt_dir::DataDir;
use drigs_client::api::blob::PackageAnswer;
use drigs_core::model::{AttemptId, PackageList};

const SOCKET: &str = "packages.sock";

/// See [`PackageQuery`](drigs_client::api::blob::PackageQuery).
#[derive(Debug, Serialize, Deserialize)]
pub struct Question {
    pub attempt: AttemptId,
    pub key: String,
    pub proposal: Option<PackageList>,
}

pub type Reply = Result<PackageAnswer, String>;

/// Binds the socket, replacing an earlier one. The caller must hold the data directory's lock.
pub fn bind(dir: &DataDir) -> io::Result<UnixListener> {
    let path = dir.socket(SOCKET)?;
    let _ = fs::remove_file(&path);
    let listener = UnixListener::bind(&path)?;
    // Anyone who can connect can choose the packages of any job here.
    fs::set_permissions(&path, fs::Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true).map(|()| listener)
}

/// Blocks while the worker has no leader.
///
/// # Errors
/// The agent is not running, or has exited meanwhile.
pub fn ask(dir: &DataDir, question: &Question) -> io::Result<Reply> {
    let mut stream = UnixStream::connect(dir.socket(SOCKET)?)?;
    stream.write_all(&serde_json::to_vec(question)?)?;
    stream.shutdown(Shutdown::Write)?;
    Ok(serde_json::from_str(&io::read_to_string(stream)?)?)
}
