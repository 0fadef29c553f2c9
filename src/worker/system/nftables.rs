//! Loads packet filters into the kernel's nf_tables over netlink, so no `nft` program is needed. The numbers and layouts are those of
//! `linux/netfilter/nf_tables.h`.

use std::{io, os::fd::OwnedFd};

use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};

/// A loaded table, which belongs to a netlink socket (`NFT_TABLE_F_OWNER`, Linux 5.12). No other program can change or flush it, and
/// the kernel deletes it when that socket closes.
#[derive(Debug)]
pub struct Table {
    _socket: OwnedFd,
}

#[derive(Clone, Copy, Debug)]
pub enum Family {
    /// IPv4 and IPv6.
    Inet = 1,
    Bridge = 7,
}

#[derive(Clone, Copy, Debug)]
pub enum Hook {
    Input = 1,
    Output = 3,
    Postrouting = 4,
}

#[derive(Clone, Copy, Debug)]
pub enum Match {
    /// The packet opens a TCP connection to this port.
    ConnectsTo(u16),
    /// The sending socket belongs to this user.
    Uid(u32),
    ToLoopback,
    NotFromLoopback,
    ToMac([u8; 6]),
}

#[derive(Clone, Copy, Debug)]
pub enum Verdict {
    Accept,
    Drop,
    /// Drops the packet, and answers with a TCP reset.
    Reset,
}

/// Of a hook's rules, the first whose conditions all hold decides. A packet that matches none passes.
pub type Rule = (Hook, Vec<Match>, Verdict);

const SUBSYSTEM: u16 = 10;
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;
const NEW_TABLE: u16 = SUBSYSTEM << 8;
const NEW_CHAIN: u16 = SUBSYSTEM << 8 | 3;
const NEW_RULE: u16 = SUBSYSTEM << 8 | 6;
const OWNED_BY_SOCKET: u32 = 2;
/// The size of `nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// Every load and comparison uses this register. Register 0 takes the verdict.
const REGISTER: u32 = 1;
const LOOPBACK_INDEX: u32 = 1;

impl Table {
    /// Loads all `rules` or none. Needs `CAP_NET_ADMIN`.
    pub fn load(name: &str, family: Family, rules: &[Rule]) -> io::Result<Table> {
        let table = text(1, name);
        let mut changes = vec![(NEW_TABLE, [table.clone(), number(2, OWNED_BY_SOCKET)].concat())];
        for (hook, matches, verdict) in rules {
            let chain = format!("{hook:?}").to_lowercase();
            let attachment = nested(4, &[number(1, *hook as u32), number(2, 0)]);
            // Creating a chain again changes nothing.
            let parts = [table.clone(), text(3, &chain), attachment, text(7, "filter")];
            changes.push((NEW_CHAIN, parts.concat()));
            let steps = matches.iter().flat_map(|it| it.encode()).chain([verdict.encode()]);
            let parts = [table.clone(), text(2, &chain), nested(4, &Vec::from_iter(steps))];
            changes.push((NEW_RULE, parts.concat()));
        }
        let mut batch = message(BATCH_BEGIN, 0, (0, SUBSYSTEM), &[]);
        for (kind, body) in &changes {
            let place = if *kind == NEW_RULE { libc::NLM_F_APPEND } else { 0 };
            let flags = libc::NLM_F_CREATE | libc::NLM_F_ACK | place;
            batch.extend(message(*kind, flags, (family as u8, 0), body));
        }
        batch.extend(message(BATCH_END, 0, (0, SUBSYSTEM), &[]));

        let (flags, protocol) = (SocketFlags::CLOEXEC, Some(netlink::NETFILTER));
        let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, protocol)?;
        send(&socket, &batch, SendFlags::empty())?;
        // The kernel queues its answers before `send` returns. An error of the whole batch comes first.
        for _ in &changes {
            let mut answer = [0; HEADER_BYTES + 4];
            recv(&socket, &mut answer, RecvFlags::DONTWAIT)?;
            let [.., a, b, c, d] = answer;
            match i32::from_ne_bytes([a, b, c, d]) {
                0 => {}
                error => return Err(io::Error::from_raw_os_error(-error)),
            }
        }
        Ok(Table { _socket: socket })
    }
}

impl Match {
    fn encode(self) -> Vec<Vec<u8>> {
        const INPUT_INTERFACE: u32 = 4;
        const OUTPUT_INTERFACE: u32 = 5;
        const SOCKET_UID: u32 = 10;
        const PROTOCOL: u32 = 16;
        const LINK_HEADER: u32 = 0;
        const TCP_HEADER: u32 = 2;
        const SYN: u8 = 0x02;
        const ACK: u8 = 0x10;
        let meta = |key| expression("meta", &[number(1, REGISTER), number(2, key)]);
        let load = |header, offset, length| {
            let place = [number(2, header), number(3, offset), number(4, length)].concat();
            expression("payload", &[number(1, REGISTER), place])
        };
        let compare = |operator, bytes: &[u8]| {
            expression("cmp", &[number(1, REGISTER), number(2, operator), data(3, bytes)])
        };
        let (is, is_not) = (|bytes: &[u8]| compare(0, bytes), |bytes: &[u8]| compare(1, bytes));
        let mask = |bits| {
            let registers = [number(1, REGISTER), number(2, REGISTER)].concat();
            expression("bitwise", &[registers, number(3, 1), data(4, &[bits]), data(5, &[0])])
        };
        let loopback = LOOPBACK_INDEX.to_ne_bytes();
        match self {
            Match::ConnectsTo(port) => vec![
                meta(PROTOCOL),
                is(&[libc::IPPROTO_TCP as u8]),
                load(TCP_HEADER, 2, 2),
                is(&port.to_be_bytes()),
                load(TCP_HEADER, 13, 1),
                mask(SYN | ACK),
                is(&[SYN]),
            ],
            Match::Uid(uid) => vec![meta(SOCKET_UID), is(&uid.to_ne_bytes())],
            Match::ToLoopback => vec![meta(OUTPUT_INTERFACE), is(&loopback)],
            Match::NotFromLoopback => vec![meta(INPUT_INTERFACE), is_not(&loopback)],
            Match::ToMac(address) => vec![load(LINK_HEADER, 0, 6), is(&address)],
        }
    }
}

impl Verdict {
    fn encode(self) -> Vec<u8> {
        const TCP_RESET: u32 = 1;
        let decide = |code: i32| {
            let verdict = nested(2, &[number(1, code.cast_unsigned())]);
            expression("immediate", &[number(1, 0), nested(2, &[verdict])])
        };
        match self {
            Verdict::Accept => decide(libc::NF_ACCEPT),
            Verdict::Drop => decide(libc::NF_DROP),
            Verdict::Reset => expression("reject", &[number(1, TCP_RESET)]),
        }
    }
}

/// Encodes a request: `nlmsghdr`, `nfgenmsg` and the attributes in `body`.
fn message(kind: u16, flags: i32, (family, resource): (u8, u16), body: &[u8]) -> Vec<u8> {
    let parts: [&[u8]; 7] = [
        &((HEADER_BYTES + 4 + body.len()) as u32).to_ne_bytes(),
        &kind.to_ne_bytes(),
        &((libc::NLM_F_REQUEST | flags) as u16).to_ne_bytes(),
        &[0; 8], // Sequence number and port id.
        &[family, 0],
        &resource.to_be_bytes(),
        body,
    ];
    parts.concat()
}

fn expression(name: &str, attributes: &[Vec<u8>]) -> Vec<u8> {
    nested(1, &[text(1, name), nested(2, attributes)])
}

fn data(kind: u16, bytes: &[u8]) -> Vec<u8> {
    nested(kind, &[attribute(1, bytes)])
}

fn nested(kind: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    attribute(kind | libc::NLA_F_NESTED as u16, &attributes.concat())
}

fn number(kind: u16, value: u32) -> Vec<u8> {
    attribute(kind, &value.to_be_bytes())
}

fn text(kind: u16, value: &str) -> Vec<u8> {
    attribute(kind, format!("{value}\0").as_bytes())
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let length = (4 + value.len()) as u16;
    let mut bytes = [&length.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}
