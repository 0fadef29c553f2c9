//! Reads the kernel's table of TCP sockets from `/proc/PID/net/tcp` and `tcp6` (proc_net(5)).

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader},
    net::SocketAddr,
    path::Path,
};

use procfs_core::{
    ExplicitSystemInfo, FromReadSI as _,
    net::{TcpNetEntries, TcpState},
};

/// A TCP socket. IPv4-mapped addresses appear as IPv4.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Socket {
    pub local: SocketAddr,
    pub remote: SocketAddr,
    pub is_listening: bool,
    pub uid: u32,
    /// The socket's inode number, or 0 for a connection that is closed or not yet accepted.
    pub inode: u64,
}

/// The parser needs only the byte order.
const SYSTEM: ExplicitSystemInfo = ExplicitSystemInfo {
    boot_time_secs: 0,
    ticks_per_second: 0,
    page_size: 0,
    is_little_endian: cfg!(target_endian = "little"),
};

/// Returns the sockets with the local port `port`, in the network namespace of the process whose `/proc` directory is `process`.
///
/// # Errors
/// The table cannot be read.
pub fn on_port(process: &Path, port: u16) -> io::Result<Vec<Socket>> {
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
                sockets.extend(parse_line(&line).filter(|socket| socket.local.port() == port));
            }
        }
    }
    Ok(sockets)
}

fn parse_line(line: &str) -> Option<Socket> {
    // The parser skips a header.
    let entry = TcpNetEntries::from_read(format!("\n{line}").as_bytes(), &SYSTEM).ok()?.0.pop()?;
    let canonical = |it: SocketAddr| SocketAddr::new(it.ip().to_canonical(), it.port());
    Some(Socket {
        local: canonical(entry.local_address),
        remote: canonical(entry.remote_address),
        is_listening: entry.state == TcpState::Listen,
        uid: entry.uid,
        inode: entry.inode,
    })
}
