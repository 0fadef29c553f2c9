//! The process that serves one SSH connection.

use std::{io, os::fd::AsFd as _, sync::Arc};

use anyhow::Context as _;
use russh::{
    keys::ssh_key::private::Ed25519Keypair,
    server::{Config, start_stream},
};
use rustix::{
    process::{DumpableBehavior, Signal, Uid, getppid, getuid, set_dumpable_behavior},
    thread::set_name,
};
use tokio::net::unix::pipe::{Receiver, Sender};
use tokio_util::task::TaskTracker;

use super::{handler::Handler, wait};
use crate::data::attempt_dir::Launch;
use crate::shim::{exec::command::Command, start::StartError};
use crate::system::process::Process;
use crate::system::sys::{self, SingleThreaded};
use drigs_client::api::exec::EXEC_FAILED;
use drigs_client::telemetry::print_stderr;

/// Maximum number of sessions and forwarded connections in one SSH connection.
const MAX_CHANNELS: usize = 256;
/// Maximum number of messages that wait behind a channel's unread input. The channel's window bounds their data. A full queue stops
/// the whole connection, so this is far more than a client sends.
const MAX_QUEUED_MESSAGES: usize = 1 << 20;

/// Starts a server in `job`. Call it in a child of the job's shim.
pub fn start(proof: &SingleThreaded, job: &Launch) -> Result<Command, StartError> {
    let shim = getppid().and_then(|pid| Process::with_pid(pid.as_raw_nonzero().get()));
    let shim = shim.ok_or_else(|| io::Error::other("the job has ended"))?;
    let (mut server, mut commands) = (job.clone(), job.clone());
    if job.is_contained() {
        // Each command switches the user, and does its own setup.
        (server.account, server.dirs) = (None, None);
    } else {
        // The commands inherit these from the server, which has no rights to set them up.
        commands.account = None;
        commands.groups.clear();
        commands.setup.iter_mut().for_each(|setup| setup.datasets.clear());
    }
    let worker = getuid();
    Command::fork(proof, &server, || match run(commands, shim, worker) {
        Ok(()) => 0,
        Err(error) => {
            print_stderr(format_args!("drigs: the job's SSH server failed: {error:#}"));
            EXEC_FAILED
        }
    })
}

fn run(job: Launch, shim: Process, worker: Uid) -> anyhow::Result<()> {
    // The job's stop and checkpoint signals are meant for the commands.
    sys::block_signals();
    set_name(c"drigs-ssh")?;
    // This process has a copy of the shim's memory.
    if getuid() != worker {
        set_dumpable_behavior(DumpableBehavior::NotDumpable)?;
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let sessions = TaskTracker::new();
        let served = tokio::select! {
            biased;
            // The session sends this when the job ends.
            result = wait::signal(Signal::HUP) => result.context("cannot receive signals"),
            result = serve(Handler::new(job, shim, sessions.clone())) => result,
        };
        // The kernel would kill the remaining commands with this process, even those that ignore SIGHUP.
        sessions.close();
        sessions.wait().await;
        served
    })
}

/// Serves the client on stdin and stdout until it disconnects.
async fn serve(handler: Handler) -> anyhow::Result<()> {
    let mut config = Config::default();
    config.keys = vec![Ed25519Keypair::from_seed(&rand::random()).into()];
    config.inactivity_timeout = None;
    config.max_channels = MAX_CHANNELS;
    config.channel_buffer_size = MAX_QUEUED_MESSAGES;
    let input = Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    let output = Sender::from_owned_fd(io::stdout().as_fd().try_clone_to_owned()?)?;
    let stream = tokio::io::join(input, output);
    match async { start_stream(Arc::new(config), stream, handler).await?.1.await }.await {
        Ok(()) | Err(russh::Error::IO(_) | russh::Error::Disconnect) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
