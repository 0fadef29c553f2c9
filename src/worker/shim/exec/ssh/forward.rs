//! A connection that the client forwards into the job with `ssh -L`, `-D` or `-W`.

use std::{
    collections::VecDeque,
    io::{self, Read as _, Write as _},
    net::{self, IpAddr},
    os::fd::{AsFd as _, OwnedFd},
    os::unix::net::UnixStream,
    sync::Arc,
};

use russh::{
    Channel, ChannelOpenFailure,
    server::{ChannelOpenHandle, Msg},
};
use rustix::io::ioctl_fionbio;
use tokio::{net::TcpStream, sync::Notify};
use tokio_util::either::Either;

use super::{channel, wait};
use crate::data::attempt_dir::Launch;
use crate::shim::{port, start};
use crate::system::account::switch_user;
use crate::system::descriptors;
use crate::system::process::Process;
use crate::system::sys::{self, SingleThreaded, error_text};
use drigs_client::telemetry::print_stderr;

pub enum Destination {
    Tcp(String, u16),
    Unix(String),
}

/// `SSH_OPEN_CONNECT_FAILED` of RFC 4254, section 5.1.
const CONNECT_FAILED: u32 = 2;

/// Connects to `to`, answers the client, and relays until both directions have ended.
pub async fn run(
    job: Arc<Launch>,
    shim: Process,
    to: Destination,
    channel: Channel<Msg>,
    reply: ChannelOpenHandle,
) {
    if let Some(refusal) = to.refusal(&job) {
        // `ssh` does not print a channel's failure at the log level of `drigs ssh-config`.
        print_stderr(format_args!("drigs: {refusal}"));
        return reply.reject(ChannelOpenFailure::AdministrativelyProhibited).await;
    }
    let (reader, writer) = match open(&job, shim, &to).await {
        Ok(socket) => tokio::io::split(socket),
        Err(error) => {
            let reason = error_text(&error);
            return reply.reject(ChannelOpenFailure::Other { code: CONNECT_FAILED, reason }).await;
        }
    };
    reply.accept().await;
    let ((mut input, output), input_ended) = (channel.split(), Notify::new());
    let receiving = async {
        channel::receive(&mut input, writer).await;
        input_ended.notify_one();
        channel::closed(&mut input).await;
    };
    let sending = async {
        if channel::send(reader, &output, None).await.is_ok() && output.eof().await.is_ok() {
            input_ended.notified().await;
        }
    };
    tokio::select! {
        () = receiving => {}
        () = sending => drop(output.close().await),
    }
}

impl Destination {
    /// Returns why the job cannot forward to this destination.
    ///
    /// The server is outside a job's container, so it sees none of its files. In Docker's network, it reaches only what
    /// `drigs port-forward` does.
    fn refusal(&self, job: &Launch) -> Option<&'static str> {
        let is_loopback = |host: &str| {
            host.eq_ignore_ascii_case("localhost")
                || host.parse().is_ok_and(|it: IpAddr| it.is_loopback())
        };
        match self {
            Destination::Tcp(host, _) if job.container.is_some() && !is_loopback(host) => Some(
                "a job in Docker forwards only to its own TCP ports; use localhost:PORT, and run a proxy in the job for anything else",
            ),
            Destination::Unix(_) if job.is_contained() => {
                Some("cannot forward to a Unix socket in a container; listen on a TCP port")
            }
            Destination::Unix(path) if !path.starts_with('/') => {
                Some("cannot forward to a relative socket path; give an absolute one")
            }
            Destination::Tcp(..) | Destination::Unix(_) => None,
        }
    }

    /// Becomes the job's user, and blocks until the connection is made.
    fn connect(&self, job: &Launch, shim: Process) -> io::Result<OwnedFd> {
        switch_user(job.account.as_ref())?;
        let socket = match self {
            Destination::Unix(path) => return Ok(UnixStream::connect(path)?.into()),
            Destination::Tcp(_, port) if job.container.is_some() => {
                port::connect(job, shim, *port).map_err(|error| io::Error::other(error.message))?
            }
            Destination::Tcp(host, port) => net::TcpStream::connect((host.as_str(), *port))?,
        };
        socket.set_nodelay(true)?;
        Ok(socket.into())
    }
}

/// Connects in a child process, because resolving a name or asking Docker blocks. The child sends back the socket or its error.
async fn open(
    job: &Launch,
    shim: Process,
    to: &Destination,
) -> io::Result<Either<TcpStream, tokio::net::UnixStream>> {
    let (ours, mut theirs) = UnixStream::pair()?;
    let helper = start::fork_helper(&SingleThreaded::prove()?, move || {
        // A copy of a command's stdin would keep that command from seeing its end.
        sys::close_from_all_but(3, &[theirs.as_fd()]);
        match to.connect(job, shim) {
            Ok(socket) => descriptors::send(theirs.as_fd(), b"\n", socket.as_fd()).map(|_| 0),
            Err(error) => theirs.write_all(error_text(&error).as_bytes()).map(|()| 1),
        }
    });
    let pid = helper.map_err(|error| io::Error::other(error.message().to_owned()))?.process.pid;
    wait::child(pid).await?;
    let mut answer = descriptors::Reader { socket: &ours, descriptors: VecDeque::new() };
    let mut error = String::new();
    answer.read_to_string(&mut error)?;
    let socket = answer.descriptors.pop_front().ok_or_else(|| io::Error::other(error))?;
    ioctl_fionbio(&socket, true)?;
    Ok(match to {
        Destination::Tcp(..) => Either::Left(TcpStream::from_std(socket.into())?),
        Destination::Unix(_) => Either::Right(tokio::net::UnixStream::from_std(socket.into())?),
    })
}
