//! Builds the frames of scripted connections, and recognises them at the sink.
//!
//! A connection's number determines its client address and port. A packet's step in the script is its IP identification.
//! Checksums and sequence numbers are valid, because conntrack checks them.

/// The space for one frame. The longest is a TCP segment with [`PAYLOAD`].
pub(super) const MAX_FRAME: usize = ETHERNET + IP + TCP + PAYLOAD;
/// The clients' network, which is shared address space (RFC 6598), and its prefix length.
pub(super) const CLIENTS: ([u8; 4], u8) = ([100, 64, 0, 0], 10);

/// The prefix that a service with source NAT must have, so that the sink recognises its packets.
pub const SOURCE_PREFIX: &str = "10.0.1.224/28";
const FIRST_SOURCE: [u8; 4] = [10, 0, 1, 224];
const SOURCES: u32 = 16;

const ETHERNET: usize = 14;
const IP: usize = 20;
const TCP: usize = 20;
const UDP: usize = 8;
/// Makes a data segment a 66-byte frame, as in the other benchmarks.
const PAYLOAD: usize = 12;
/// Each client uses 256 ports, starting here.
const FIRST_PORT: u16 = 0x8000;

const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;
/// The step of the first data segment, after the handshake.
const FIRST_DATA: u16 = 2;

/// What a client sends at each step of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Script {
    /// SYN, ACK, and then data segments.
    Open,
    /// Like `Open`, with a FIN at the given step and ACKs after it.
    FinAt(u16),
    /// UDP datagrams.
    Datagrams,
}

impl Script {
    /// The client's packet at `step`.
    pub(super) const fn request(self, step: u16) -> Segment {
        let fin = match self {
            Self::Open => u16::MAX,
            Self::FinAt(fin) => fin,
            Self::Datagrams => return Segment::Udp,
        };
        if step == 0 {
            return Segment::Tcp { flags: SYN, seq: 0, ack: 0, payload: 0 };
        }
        // The server echoes everything, so both directions have the same sequence numbers.
        let data = if step < fin { step } else { fin }.saturating_sub(FIRST_DATA);
        let seq = 1 + data as u32 * PAYLOAD as u32 + (step > fin) as u32;
        let flags = if step == fin { FIN | ACK } else { ACK };
        Segment::Tcp {
            flags,
            seq,
            ack: seq,
            payload: if step >= FIRST_DATA && step < fin { PAYLOAD } else { 0 },
        }
    }

    /// The server's reply to the client's packet at `step`. A bare ACK has none.
    pub(super) const fn reply(self, step: u16) -> Option<Segment> {
        match self.request(step) {
            Segment::Udp => Some(Segment::Udp),
            Segment::Tcp { flags: ACK, payload: 0, .. } => None,
            Segment::Tcp { flags, seq, payload, .. } => {
                let length = if payload == 0 { 1 } else { payload as u32 };
                Some(Segment::Tcp { flags: flags | ACK, seq, ack: seq + length, payload })
            }
        }
    }
}

/// The transport layer of a packet. Payloads are zeros.
#[derive(Clone, Copy, Debug)]
pub(super) enum Segment {
    Tcp { flags: u8, seq: u32, ack: u32, payload: usize },
    Udp,
}

/// An IPv4 address and a port.
pub(super) type Endpoint = ([u8; 4], u16);

/// Returns the client of a connection.
pub(super) const fn client(connection: u32) -> Endpoint {
    (
        (u32::from_be_bytes(CLIENTS.0) + (connection >> 8)).to_be_bytes(),
        FIRST_PORT + (connection & 0xff) as u16,
    )
}

/// Writes a frame that starts with the destination and source addresses `macs`, and returns its length.
pub(super) fn write(
    frame: &mut [u8; MAX_FRAME],
    macs: &[u8; 12],
    (from, to): (Endpoint, Endpoint),
    step: u16,
    segment: Segment,
) -> usize {
    *frame = [0; MAX_FRAME];
    let (ethernet, packet) = frame.split_at_mut(ETHERNET);
    let (ip, transport) = packet.split_at_mut(IP);
    ethernet[..12].copy_from_slice(macs);
    ethernet[12] = 0x08;
    transport[..2].copy_from_slice(&from.1.to_be_bytes());
    transport[2..4].copy_from_slice(&to.1.to_be_bytes());
    let (protocol, length, checksum_at) = match segment {
        Segment::Tcp { flags, seq, ack, payload } => {
            transport[4..8].copy_from_slice(&seq.to_be_bytes());
            transport[8..12].copy_from_slice(&ack.to_be_bytes());
            transport[12..16].copy_from_slice(&[0x50, flags, 0xff, 0xff]);
            (6, TCP + payload, 16)
        }
        Segment::Udp => {
            transport[5] = (UDP + PAYLOAD) as u8;
            (17, UDP + PAYLOAD, 6)
        }
    };
    let [high, low] = step.to_be_bytes();
    ip[..10].copy_from_slice(&[0x45, 0, 0, (IP + length) as u8, high, low, 0x40, 0, 64, protocol]);
    ip[12..16].copy_from_slice(&from.0);
    ip[16..].copy_from_slice(&to.0);
    let pseudo_header = sum(&ip[12..]) + u32::from(protocol) + length as u32;
    let checksum = fold(pseudo_header + sum(&transport[..TCP]));
    transport[checksum_at..checksum_at + 2].copy_from_slice(&checksum);
    let checksum = fold(sum(ip));
    ip[10..12].copy_from_slice(&checksum);
    ETHERNET + IP + length
}

/// A packet that has reached the sink.
#[derive(Clone, Copy, Debug)]
pub(super) enum Arrival {
    /// A client's packet. `backend` is the destination address of its outermost IP header.
    Request { connection: u32, step: u16, backend: [u8; 4] },
    /// A client's TCP segment after source NAT, which hides its connection.
    Translated { source: Endpoint, backend: Endpoint, is_syn: bool },
    /// A server's reply, with its source address.
    Reply { from: [u8; 4] },
}

/// Recognises a frame that [`write()`] has built, also after NAT or IP-in-IP encapsulation.
pub(super) fn parse(frame: &[u8]) -> Option<Arrival> {
    let outer = frame.get(ETHERNET..).filter(|outer| frame[12..14] == [0x08, 0] && outer.len() >= IP)?;
    let packet = if outer[9] == 4 { &outer[IP..] } else { outer };
    if packet.len() < IP + UDP || !matches!(packet[9], 6 | 17) {
        return None;
    }
    let address = |header: &[u8], at: usize| [header[at], header[at + 1], header[at + 2], header[at + 3]];
    let client_number = |at| {
        let number = u32::from_be_bytes(address(packet, at)).wrapping_sub(u32::from_be_bytes(CLIENTS.0));
        (number >> (32 - CLIENTS.1) == 0).then_some(number)
    };
    let source_number =
        u32::from_be_bytes(address(packet, 12)).wrapping_sub(u32::from_be_bytes(FIRST_SOURCE));
    if source_number < SOURCES {
        let port = |at: usize| u16::from_be_bytes([packet[IP + at], packet[IP + at + 1]]);
        return Some(Arrival::Translated {
            source: (address(packet, 12), port(0)),
            backend: (address(packet, 16), port(2)),
            is_syn: packet.get(IP + 13)? & SYN != 0,
        });
    }
    match client_number(12) {
        Some(number) => Some(Arrival::Request {
            connection: number << 8 | u32::from(packet[IP + 1]),
            step: u16::from_be_bytes([packet[4], packet[5]]),
            backend: address(outer, 16),
        }),
        None => client_number(16).map(|_| Arrival::Reply { from: address(packet, 12) }),
    }
}

/// Adds 16-bit words (RFC 1071). A plain loop is fast enough in the tests, where this crate is not optimised.
const fn sum(mut bytes: &[u8]) -> u32 {
    let mut sum = 0;
    while let [high, low, rest @ ..] = bytes {
        sum += (*high as u32) << 8 | *low as u32;
        bytes = rest;
    }
    sum
}

const fn fold(sum: u32) -> [u8; 2] {
    let sum = (sum & 0xffff) + (sum >> 16);
    (!(((sum & 0xffff) + (sum >> 16)) as u16)).to_be_bytes()
}
