//! The events in the simulator's queue.

use std::cmp::Ordering;
use std::time::Duration;

use phalanx_flow::Arrival;
use phalanx_forwarder::NatReply;

use super::byte_streams::Numbers;
use super::source_nat::{Segment, Source};
use super::{catalog_driver, coordination};
use crate::member::gossip;

/// The kind of a client's packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// TCP with SYN.
    Syn,
    /// TCP with ACK and no data.
    Ack,
    /// TCP with data.
    Data,
    /// TCP with FIN.
    Fin,
    /// TCP with RST.
    Rst,
    /// UDP.
    Datagram,
    /// An ICMP error about a backend's reply, sent to the VIP by a router on the path to the client.
    IcmpError,
}

/// A packet on its way from a client to a backend.
#[derive(Clone, Debug)]
pub struct Packet {
    /// The index of its flow.
    pub flow: usize,
    /// The number of its connection on the flow's tuple.
    pub life: u32,
    /// Its kind.
    pub kind: Kind,
    /// The client's sequence number, which replies echo.
    pub sequence: u32,
    /// The nodes that it has visited.
    pub path: Vec<u16>,
    /// The source that source NAT has given it.
    pub source: Option<Source>,
    /// Its TCP numbers.
    pub(super) numbers: Numbers,
    /// The bytes of the client that the server has once the packet arrives.
    pub(super) bytes: u64,
}

impl Packet {
    /// A packet that leaves its sender, without data.
    pub(super) const fn new(flow: usize, life: u32, kind: Kind, sequence: u32, numbers: Numbers) -> Self {
        Self { flow, life, kind, sequence, path: Vec::new(), source: None, numbers, bytes: 0 }
    }
}

/// A backend's reply, which goes directly to the client (DSR), or with NAT through a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    SynAck,
    Ack,
    Reset,
    /// With source NAT: the RST that refuses a SYN.
    Refusal,
    /// With source NAT: the ICMP error that refuses a SYN.
    Rejection,
    /// With source NAT: the server's FIN, which also acknowledges the client's.
    Fin,
}

/// An event in virtual time.
#[derive(Clone, Debug)]
pub(crate) enum Event {
    Change(usize),
    /// Ends the extra loss (`None`) or a node's stream delay.
    EndImpairment(Option<usize>),
    Sample,

    // Members.
    Wake {
        node: usize,
        life: u64,
    },
    Tick {
        node: usize,
        life: u64,
    },
    Second {
        node: usize,
        life: u64,
    },
    /// Applies the membership view changes that have accumulated.
    View {
        node: usize,
        life: u64,
    },
    EchoTurn {
        node: usize,
        life: u64,
    },
    Resume {
        node: usize,
        stall: u64,
    },
    Gossip {
        to: usize,
        message: gossip::Message,
    },
    Echo {
        from: usize,
        to: usize,
        token: u64,
    },
    EchoBack {
        to: usize,
        token: u64,
    },
    Dial {
        node: usize,
        peer: usize,
    },
    Up {
        node: usize,
        peer: usize,
        link: u64,
    },
    Lost {
        node: usize,
        peer: usize,
        link: u64,
    },
    Break {
        link: u64,
        silence: Option<u64>,
    },
    Flush {
        link: u64,
    },
    Bytes {
        link: u64,
        from: usize,
        to: usize,
        bytes: Vec<u8>,
    },
    /// A member's check of a healthy backend fails for the first time.
    FailedCheck {
        node: usize,
        backend: usize,
    },
    Health {
        node: usize,
        backend: usize,
        usable: bool,
    },
    Catalog {
        node: usize,
        life: u64,
        input: Box<catalog_driver::Input>,
    },
    Coordination {
        node: usize,
        life: u64,
        input: Box<coordination::Input>,
    },
    /// A peer's list of NAT reply entries arrives.
    NatList {
        node: usize,
        life: u64,
        digest: u32,
        list: Vec<NatReply>,
    },

    // Traffic.
    RouterSees {
        node: usize,
        up: bool,
        life: u64,
    },
    AtRouter(Packet),
    AtMember {
        node: usize,
        packet: Packet,
        arrival: Arrival,
    },
    AtBackend {
        backend: usize,
        packet: Packet,
    },
    AtClient {
        flow: usize,
        life: u32,
        sequence: u32,
        backend: usize,
        source: Option<Source>,
        reply: Reply,
    },
    /// A backend's segment to a source address reaches a member.
    SegmentAtMember {
        node: usize,
        segment: Segment,
        arrival: Arrival,
    },
    /// A server retransmits data that the members have dropped.
    ServerRetransmits {
        segment: Segment,
        tries: u32,
    },
    /// A server sends data to a source address.
    ServerSends {
        backend: usize,
        source: Source,
        flow: usize,
        life: u32,
    },
    Client {
        flow: usize,
        token: u64,
    },
    /// A router on the path to a client sends an ICMP error.
    IcmpTurn,
    /// A client gives up its connection to a dead backend.
    Retry {
        flow: usize,
        life: u32,
    },
    /// A backend retransmits its SYN-ACK if the handshake is still incomplete.
    SynAckRetransmit {
        flow: usize,
        life: u32,
        sequence: u32,
        backend: usize,
        source: Option<Source>,
        tries: u32,
    },
}

impl Event {
    /// Returns the bytes that the event carries between members.
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::Gossip { message, .. } => message.bytes(),
            Self::Bytes { bytes, .. } => bytes,
            _ => &[],
        }
    }

    /// Returns the node that handles the event. The event waits while that node is paused.
    pub(crate) fn node(&self) -> Option<usize> {
        match self {
            Self::Wake { node, .. }
            | Self::Tick { node, .. }
            | Self::Second { node, .. }
            | Self::View { node, .. }
            | Self::EchoTurn { node, .. }
            | Self::Dial { node, .. }
            | Self::Up { node, .. }
            | Self::Lost { node, .. }
            | Self::Health { node, .. }
            | Self::Catalog { node, .. }
            | Self::Coordination { node, .. }
            | Self::NatList { node, .. }
            | Self::SegmentAtMember { node, .. }
            | Self::AtMember { node, .. } => Some(*node),
            Self::Gossip { to, .. }
            | Self::Echo { to, .. }
            | Self::EchoBack { to, .. }
            | Self::Bytes { to, .. } => Some(*to),
            _ => None,
        }
    }
}

/// An event with its time. The sequence number orders events with equal times.
#[derive(Debug)]
pub(crate) struct Timed {
    pub(crate) at: Duration,
    pub(crate) sequence: u64,
    pub(crate) event: Event,
}

impl PartialEq for Timed {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Timed {}

impl PartialOrd for Timed {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Timed {
    /// Reverses the order, because `BinaryHeap` is a max-heap.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.sequence).cmp(&(self.at, self.sequence))
    }
}
