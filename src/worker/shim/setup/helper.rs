//! A child of the setup that keeps the worker's rights during the build. It mounts overlays, and talks to the agent.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    net::Shutdown,
    os::{fd::AsFd as _, unix::net::UnixStream},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::process::{Pid, WaitOptions, waitpid};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::overlay::Overlay;
use crate::data::attempt_dir::given::setup::ended_at;
use crate::data::attempt_dir::{DataDir, Launch};
use crate::data::package_socket::{self, Question, Reply};
use crate::data::settings::setup::SETUP_LOCK;
use crate::system::sys::{self, Fork, SingleThreaded};
use drigs_core::model::PackageList;

/// Time between two tries to reach an agent that restarts.
const AGENT_RETRY: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub struct Helper(Pid, UnixStream);

#[derive(Serialize, Deserialize)]
enum Request {
    Mount(Option<PathBuf>),
    Unmount,
    Ask(String, Option<PackageList>),
}

impl Helper {
    /// Returns `None` unless an environment is still to be built.
    pub fn start(proof: &SingleThreaded, launch: &Launch) -> io::Result<Option<Helper>> {
        let is_built = |env: &Path| ended_at(&env.with_file_name(SETUP_LOCK)).is_some();
        let setup =
            launch.setup.as_ref().filter(|it| it.environment.is_some() && !is_built(&it.dir));
        let Some((setup, dirs)) = setup.zip(launch.dirs.as_ref()) else { return Ok(None) };
        let (ours, theirs) = UnixStream::pair()?;
        if let Fork::Parent(child) = proof.fork()? {
            return Ok(Some(Helper(child, ours)));
        }
        sys::close_from_all_but(3, &[theirs.as_fd()]);
        let data = setup.data_dir();
        let overlay = Overlay::new(&setup.dir, dirs);
        while let Ok(request) = receive(&theirs) {
            let _ = match request {
                Request::Mount(below) => send(&theirs, &overlay.mount(below.as_deref()).is_ok()),
                Request::Unmount => send(&theirs, &overlay.unmount().is_ok()),
                Request::Ask(key, proposal) => {
                    send(&theirs, &ask(&data, &Question { attempt: launch.attempt, key, proposal }))
                }
            };
        }
        sys::exit_now(0)
    }

    /// See [`Overlay::mount`]. Returns whether the worker could.
    pub fn mount(&self, below: Option<&Path>) -> bool {
        self.call(&Request::Mount(below.map(Path::to_owned))).unwrap_or(false)
    }

    pub fn unmount(&self) -> io::Result<()> {
        match self.call(&Request::Unmount)? {
            true => Ok(()),
            false => Err(io::Error::other("its overlay cannot be unmounted")),
        }
    }

    /// Asks the leader for the job's list with this key; see [`PackageQuery`](drigs_client::api::blob::PackageQuery).
    pub fn ask(&self, key: &str, proposal: Option<PackageList>) -> Reply {
        self.call(&Request::Ask(key.to_owned(), proposal)).map_err(|it| it.to_string())?
    }

    fn call<T: DeserializeOwned>(&self, request: &Request) -> io::Result<T> {
        send(&self.1, request).and_then(|()| receive(&self.1))
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.1.shutdown(Shutdown::Both);
        let _ = waitpid(Some(self.0), WaitOptions::empty());
    }
}

/// Waits for the agent until the attempt is stopped, which kills this process.
pub(super) fn ask(data: &DataDir, question: &Question) -> Reply {
    loop {
        match package_socket::ask(data, question) {
            Ok(reply) => return reply,
            Err(_) => std::thread::sleep(AGENT_RETRY),
        }
    }
}

fn send(mut stream: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&[serde_json::to_vec(message)?, vec![b'\n']].concat())
}

/// Only one message is under way at a time, so the buffer takes nothing of another.
fn receive<T: DeserializeOwned>(stream: &UnixStream) -> io::Result<T> {
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}
