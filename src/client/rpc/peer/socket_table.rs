//! Looks up TCP sockets in the kernel's table.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader},
    net::SocketAddr,
    path::{Path, PathBuf},
};

use procfs_core::{
    ExplicitSystemInfo, FromReadSI as _,
    net::{TcpNetEntries, TcpState},
};

use super::sock_diag;
use super::socket::{Socket, canonical};

/// The sockets of one network namespace.
pub enum Table {
    /// This process's namespace. Its table is read from `/proc` where sock_diag(7) is missing or forbidden.
    Own,
    /// The namespace of the process that has this directory in `/proc`.
    Of(PathBuf),
}

/// The parser needs only the byte order.
const SYSTEM: ExplicitSystemInfo = ExplicitSystemInfo {
    boot_time_secs: 0,
    ticks_per_second: 0,
    page_size: 0,
    is_little_endian: cfg!(target_endian = "little"),
};

impl Table {
    /// # Errors
    /// The table cannot be read.
    pub fn listeners(&self, port: u16) -> io::Result<Vec<Socket>> {
        self.find(|| sock_diag::listeners(port), port, |it| it.is_listening)
    }

    /// Returns the socket at `local` that is connected to `remote`. Both must be [`canonical`].
    ///
    /// # Errors
    /// The table cannot be read.
    pub fn connected(&self, local: SocketAddr, remote: SocketAddr) -> io::Result<Option<Socket>> {
        let ask = || sock_diag::connected(local, remote).map(|it| vec![it]);
        Ok(self.find(ask, local.port(), |it| (it.local, it.remote) == (local, remote))?.pop())
    }

    fn find(
        &self,
        ask: impl FnOnce() -> Option<Vec<Socket>>,
        port: u16,
        matches: impl Fn(&Socket) -> bool,
    ) -> io::Result<Vec<Socket>> {
        let mut sockets = match self {
            Table::Own => ask().map_or_else(|| on_port("/proc/self".as_ref(), port), Ok)?,
            Table::Of(process) => on_port(process, port)?,
        };
        sockets.retain(|it| it.local.port() == port && matches(it));
        Ok(sockets)
    }
}

/// Returns the sockets that have `port` at either end, from `net/tcp` and `net/tcp6` of `process` (proc_net(5)).
fn on_port(process: &Path, port: u16) -> io::Result<Vec<Socket>> {
    let (mut sockets, port_text) = (Vec::new(), format!(":{port:04X} "));
    for name in ["tcp", "tcp6"] {
        let file = match File::open(process.join("net").join(name)) {
            // The kernel has no IPv6.
            Err(error) if name == "tcp6" && error.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        for line in BufReader::new(file).lines() {
            let line = line?;
            if line.contains(&port_text) {
                sockets.extend(parse_line(&line));
            }
        }
    }
    Ok(sockets)
}

fn parse_line(line: &str) -> Option<Socket> {
    // The parser skips a header.
    let entry = TcpNetEntries::from_read(format!("\n{line}").as_bytes(), &SYSTEM).ok()?.0.pop()?;
    Some(Socket {
        local: canonical(entry.local_address),
        remote: canonical(entry.remote_address),
        is_listening: entry.state == TcpState::Listen,
        uid: entry.uid,
        inode: entry.inode,
    })
}
