//! Parses the IPv4 and TCP header fields that the switch needs.

use std::net::Ipv4Addr;

/// Source and destination of a packet. The ports are 0 unless it is TCP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Flow {
    pub from: (Ipv4Addr, u16),
    pub to: (Ipv4Addr, u16),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Packet {
    pub flow: Flow,
    /// Whether this is the initial SYN of a TCP connection.
    pub opens: bool,
}

const TCP: u8 = 6;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

impl Flow {
    /// Returns a key that is the same for both directions of a connection.
    pub fn connection(self) -> Flow {
        if self.from <= self.to { self } else { Flow { from: self.to, to: self.from } }
    }
}

impl Packet {
    /// Returns `None` if the packet is truncated or not IPv4.
    pub fn parse(bytes: &[u8]) -> Option<Packet> {
        let first = *bytes.first()?;
        if first >> 4 != 4 {
            return None;
        }
        let address = |at: usize| {
            let octets: [u8; 4] = bytes.get(at..at + 4)?.try_into().ok()?;
            Some(Ipv4Addr::from(octets))
        };
        let (from, to) = (address(12)?, address(16)?);
        let body = usize::from(first & 0x0f) * 4;
        if bytes[9] != TCP {
            return Some(Packet { flow: Flow { from: (from, 0), to: (to, 0) }, opens: false });
        }
        let port = |at: usize| Some(u16::from_be_bytes(bytes.get(at..at + 2)?.try_into().ok()?));
        let flow = Flow { from: (from, port(body)?), to: (to, port(body + 2)?) };
        let flags = *bytes.get(body + 13)?;
        Some(Packet { flow, opens: flags & SYN != 0 && flags & ACK == 0 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first packet of a connection from 10.0.0.1:4000 to 10.0.0.2:7070.
    fn first() -> Vec<u8> {
        let mut bytes = vec![0; 40];
        bytes[0] = 0x45;
        bytes[9] = TCP;
        bytes[12..16].copy_from_slice(&[10, 0, 0, 1]);
        bytes[16..20].copy_from_slice(&[10, 0, 0, 2]);
        bytes[20..22].copy_from_slice(&4000_u16.to_be_bytes());
        bytes[22..24].copy_from_slice(&7070_u16.to_be_bytes());
        bytes[33] = SYN;
        bytes
    }

    #[test]
    fn parses_addresses_ports_and_syn() {
        let mut bytes = first();
        let packet = Packet::parse(&bytes).unwrap();
        assert_eq!(packet.flow.from, (Ipv4Addr::new(10, 0, 0, 1), 4000));
        assert_eq!(packet.flow.to, (Ipv4Addr::new(10, 0, 0, 2), 7070));
        assert!(packet.opens);
        bytes[33] = SYN | ACK;
        let answer = Packet::parse(&bytes).unwrap();
        assert!(!answer.opens, "a SYN-ACK opens no connection");
        let back = Flow { from: packet.flow.to, to: packet.flow.from };
        assert_eq!(back.connection(), packet.flow.connection());
    }

    #[test]
    fn rejects_truncated_and_non_ipv4_packets() {
        let bytes = first();
        for length in 0..bytes.len() - 6 {
            assert_eq!(Packet::parse(&bytes[..length]), None, "{length} bytes");
        }
        let mut six = first();
        six[0] = 0x60;
        assert_eq!(Packet::parse(&six), None);
    }
}
