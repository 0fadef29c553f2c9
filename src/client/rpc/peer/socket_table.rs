//! Reads the kernel's table of TCP sockets from `/proc/PID/net/tcp` and `tcp6` (proc_net(5)).

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader},
    net::{IpAddr, SocketAddr},
    path::Path,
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

const LISTEN_STATE: &str = "0A";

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
    let fields: Vec<&str> = line.split_whitespace().collect();
    let [_, local, remote, state, _, _, _, uid, _, inode, ..] = fields[..] else { return None };
    Some(Socket {
        local: parse_address(local)?,
        remote: parse_address(remote)?,
        is_listening: state == LISTEN_STATE,
        uid: uid.parse().ok()?,
        inode: inode.parse().ok()?,
    })
}

/// Parses a socket address from `/proc/net/tcp`, such as `0100007F:1F40` for 127.0.0.1:8000. The IP address is written as
/// hexadecimal 32-bit words in host byte order.
fn parse_address(text: &str) -> Option<SocketAddr> {
    let (words, port) = text.split_once(':')?;
    let mut octets = Vec::new();
    for start in (0..words.len()).step_by(8) {
        octets.extend(u32::from_str_radix(words.get(start..start + 8)?, 16).ok()?.to_ne_bytes());
    }
    let address = match <[u8; 4]>::try_from(octets) {
        Ok(octets) => IpAddr::from(octets),
        Err(octets) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
    };
    Some(SocketAddr::new(address.to_canonical(), u16::from_str_radix(port, 16).ok()?))
}
