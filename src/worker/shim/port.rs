//! Connects to a TCP port of a job, and makes sure that the connection cannot reach another service on the worker.
//!
//! Before connecting, checks that the job owns every listening socket that could receive the connection. Another process could take
//! over the port just after that, so the accepted socket is checked too, before any data is sent.

use std::{
    collections::BTreeMap,
    fs::File,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream},
    os::fd::AsFd as _,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::data::attempt_dir::Launch;
use crate::system::account::Account;
use crate::system::docker::Contained;
use crate::system::process::{Process, Stat, descendants};
use crate::system::sockets::{OpenSockets, listeners_for};
use drigs_client::api::{ApiError, ErrorKind};
use drigs_client::rpc::peer::{socket::Socket, socket_table::Table};

/// Decides which sockets belong to an attempt.
enum Owner {
    /// The attempt owns the sockets of all descendants of its supervisor process (shim). That includes processes that have
    /// daemonized.
    ProcessTree { shim: Process, account: Option<Account> },
    /// The attempt runs in a container that shares the host's network, and owns the sockets of that container's processes. The
    /// value is the container's id.
    Container(String),
    /// The attempt runs in a container with a private network namespace, and owns all sockets in it. The value is the container's
    /// init process.
    Network(Process),
}

/// A running container, as Docker describes it.
#[derive(Clone)]
struct Container {
    id: String,
    init: Process,
    has_own_network: bool,
    address: Option<IpAddr>,
}

/// Shorter than the gateway's timeout, so that it can tell a busy job from an unreachable worker. TCP retries after 1, 3 and 7 s.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(3500);
/// How long to look for the process that accepted a connection. One scan can miss a socket that passes between processes.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(2);
const VERIFY_INTERVAL: Duration = Duration::from_millis(20);
const LOOPBACK: [IpAddr; 2] = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];

/// Connects to `port` of the attempt that `shim` supervises. Blocks the thread.
///
/// # Errors
/// `Overloaded` if the port's listen queue is full. `NotFound` if the attempt does not listen on the port, or the connection fails.
pub fn connect(launch: &Launch, shim: Process, port: u16) -> Result<TcpStream, ApiError> {
    let connected = match &launch.container {
        Some(container) => Container::find(container, shim).and_then(|it| it.connect(port)),
        None => Owner::ProcessTree { shim, account: launch.account.clone() }.connect(port, None),
    };
    connected.map_err(|error| {
        let job = launch.attempt.task.job;
        let message = format!("cannot connect to port {port} of job {job}: {error}");
        let is_busy = error.kind() == io::ErrorKind::ResourceBusy;
        ApiError::new(if is_busy { ErrorKind::Overloaded } else { ErrorKind::NotFound }, message)
    })
}

impl Container {
    /// Looks up the running container of the job that the process `shim` supervises. The result is cached while the container runs.
    fn find(container: &Contained, shim: Process) -> io::Result<Container> {
        static CACHE: Mutex<BTreeMap<Process, Container>> = Mutex::new(BTreeMap::new());
        let cache = || CACHE.lock();
        cache().retain(|_, cached| cached.init.is_alive());
        if let Some(cached) = cache().get(&shim) {
            return Ok(cached.clone());
        }
        let found = Container::inspect(container)?;
        cache().insert(shim, found.clone());
        Ok(found)
    }

    fn inspect(container: &Contained) -> io::Result<Container> {
        let format = "{{.Id}} {{.State.Pid}} {{.HostConfig.NetworkMode}} {{range .NetworkSettings.Networks}}{{.IPAddress}} {{end}}";
        let text = container.inspect(format)?;
        Container::parse(&text).ok_or_else(|| {
            io::Error::other(
                "the job's container is not running, or the worker cannot see its processes",
            )
        })
    }

    fn parse(text: &str) -> Option<Container> {
        let mut words = text.split_whitespace();
        let id = words.next()?.to_owned();
        // Docker's pid means another process if the daemon runs in another pid namespace than the worker.
        let init = Process::with_pid(words.next()?.parse().ok()?);
        let init = init.filter(|init| init.is_in_container(&id))?;
        let has_own_network = matches!(words.next()?, "default" | "bridge" | "none");
        Some(Container { id, init, has_own_network, address: words.find_map(|it| it.parse().ok()) })
    }

    fn connect(self, port: u16) -> io::Result<TcpStream> {
        if !self.has_own_network {
            return Owner::Container(self.id).connect(port, None);
        }
        let owner = Owner::Network(self.init);
        let connect = move || match (enter_network(self.init), self.address) {
            (Ok(()), _) => owner.connect(port, None),
            (Err(_), Some(address)) => owner.connect(port, Some(address)),
            (Err(_), None) => Err(io::Error::other(
                "the job's container has no IP address, so only a worker that runs as root can reach it",
            )),
        };
        // Connect on a new thread, because the thread stays in the container's network namespace.
        let connecting = thread::Builder::new().spawn(connect)?;
        connecting.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Owner {
    /// Connects to a TCP port on which the attempt listens. By default, tries the loopback addresses, then the other local
    /// addresses that the job has bound. To reach a container from outside its network namespace, pass the container's address as
    /// `only`.
    fn connect(&self, port: u16, only: Option<IpAddr>) -> io::Result<TcpStream> {
        let on_port = self.table().listeners(port)?;
        let processes = on_port.first().map(|_| self.processes()).unwrap_or_default();
        let open = self.open_sockets(&processes);
        let own = on_port.iter().filter(|socket| self.owns(socket, &open));
        let bound: Vec<IpAddr> = own.map(|socket| socket.local.ip()).collect();
        let mut failure = io::Error::other(match (bound.is_empty(), only) {
            (true, _) if open.is_incomplete => {
                "the worker cannot verify that the port belongs to the job, because it lacks permission to inspect some of the job's processes"
            }
            (true, _) => "no process of the job listens on that port",
            (false, Some(_)) => {
                "a worker that does not run as root cannot reach a container's loopback address; make the job listen on 0.0.0.0"
            }
            (false, None) => {
                "the job shares the port with another process, or listens on an address that the worker does not have; make the job listen on 127.0.0.1 with another port"
            }
        });
        let addresses = match only {
            Some(address) => vec![address],
            None => LOOPBACK.into_iter().chain(bound.into_iter().filter(is_other_local)).collect(),
        };
        for address in addresses {
            let listeners = listeners_for(&on_port, address);
            if listeners.is_empty() || !listeners.iter().all(|socket| self.owns(socket, &open)) {
                continue;
            }
            let server = SocketAddr::new(address, port);
            match TcpStream::connect_timeout(&server, CONNECT_TIMEOUT) {
                Ok(stream) => {
                    return self.verify(&stream, server, &listeners, processes).map(|()| stream);
                }
                Err(error) if error.kind() == io::ErrorKind::TimedOut && only.is_none() => {
                    let cause = "the job is busy, and its listen queue is full; retry later";
                    return Err(io::Error::new(io::ErrorKind::ResourceBusy, cause));
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Checks that a new TCP connection, `stream`, has reached the attempt and not another program that took over the port.
    /// `listeners` and `processes` are the attempt's listening sockets and processes from just before the connection was made.
    fn verify(
        &self,
        stream: &TcpStream,
        server: SocketAddr,
        listeners: &[Socket],
        mut processes: Vec<Process>,
    ) -> io::Result<()> {
        let (client, deadline) = (stream.local_addr()?, Instant::now() + VERIFY_TIMEOUT);
        loop {
            let is_last_try = Instant::now() >= deadline;
            let end = self.table().connected(server, client)?;
            let current = listeners_for(&self.table().listeners(server.port())?, server.ip());
            let open = self.open_sockets(&processes);
            let kept_port = !current.is_empty() && current.iter().all(|it| listeners.contains(it));
            let is_verified = end.is_some_and(|end| {
                // No process is seen to hold a connection that waits in the listener's backlog, was closed already, or was
                // passed to a hidden process.
                let is_hidden = open.is_incomplete && current.iter().any(|it| it.uid == end.uid);
                self.owns(&end, &open) || (kept_port && (end.inode == 0 || is_hidden))
            });
            if is_verified {
                return Ok(());
            }
            if let Some(error) = stream.take_error()? {
                return Err(error);
            }
            if is_last_try {
                return Err(io::Error::other("no process of the job accepted the connection"));
            }
            thread::sleep(VERIFY_INTERVAL);
            processes = self.processes();
        }
    }

    fn table(&self) -> Table {
        match self {
            Owner::Network(init) => Table::Of(init.proc_dir()),
            Owner::ProcessTree { .. } | Owner::Container(_) => Table::Own,
        }
    }

    fn processes(&self) -> Vec<Process> {
        match self {
            Owner::ProcessTree { shim, .. } => {
                descendants(&Stat::read_all(), &[*shim], Process::is_there)
            }
            Owner::Container(id) => {
                let all = Stat::read_all().into_iter().map(|stat| stat.process);
                all.filter(|process| process.is_in_container(id)).collect()
            }
            Owner::Network(_) => Vec::new(),
        }
    }

    fn open_sockets(&self, processes: &[Process]) -> OpenSockets {
        match self {
            Owner::ProcessTree { account, .. } => OpenSockets::of(processes, account.as_ref()),
            Owner::Container(_) | Owner::Network(_) => OpenSockets::of(processes, None),
        }
    }

    fn owns(&self, socket: &Socket, open: &OpenSockets) -> bool {
        match self {
            // The worker's prolog also runs below the shim, but not as the job's user.
            Owner::ProcessTree { account: Some(account), .. } if socket.uid != account.uid => false,
            Owner::ProcessTree { .. } | Owner::Container(_) => open.inodes.contains(&socket.inode),
            Owner::Network(init) => init.is_alive(),
        }
    }
}

/// Whether `address` is one of this machine's own addresses, other than 127.0.0.1 and ::1. A job's listening address needs this
/// check, because `IP_FREEBIND` lets a job bind another machine's address.
fn is_other_local(address: &IpAddr) -> bool {
    !address.is_unspecified()
        && !LOOPBACK.contains(address)
        && std::net::UdpSocket::bind((*address, 0)).is_ok()
}

/// Moves the calling thread into the network namespace of `process`, which needs `CAP_SYS_ADMIN`.
fn enter_network(process: Process) -> io::Result<()> {
    let namespace = File::open(process.proc_dir().join("ns/net"))?;
    Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    /// The test's own listener stands for a service that took the port between the first check and the connection.
    #[test]
    fn a_connection_that_another_process_received_is_rejected() {
        let job = Owner::Container("a container without processes".into());
        let listeners =
            |at: SocketAddr| listeners_for(&job.table().listeners(at.port()).unwrap(), at.ip());
        let service = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = service.local_addr().unwrap();
        let stream = TcpStream::connect(server).unwrap();
        let unchanged = listeners(server);
        let replaced = [Socket { inode: unchanged[0].inode + 1, ..unchanged[0] }];
        let verify = |listeners: &[Socket]| job.verify(&stream, server, listeners, Vec::new());

        assert!(verify(&unchanged).is_ok(), "in a checked listener's backlog");
        assert!(verify(&replaced).is_err(), "in another listener's backlog");
        let _accepted = service.accept().unwrap();
        assert!(verify(&unchanged).is_err(), "accepted by another process");
    }
}
