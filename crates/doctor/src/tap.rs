//! Sockets that receive copies of selected packets, before or after the host's firewall.

use std::io::{self, Read as _};
use std::net::IpAddr;
use std::os::fd::OwnedFd;

use phalanx_flow::key::{ICMP, ICMPV6, TCP, UDP};
use phalanx_linux::classic_bpf::{JEQ, LD_B_ABS, LD_H_ABS, LD_W_ABS, RET, instruction};
use phalanx_linux::{BpfInstruction, Framing, PacketSocket, attach_filter};
use socket2::{Domain, Protocol, Socket, Type};

use crate::packets::{Label, header_bytes};
use crate::rounds::PACKETS_AT_ONCE;

/// The captured bytes of a packet, which cover its headers and a [`Label`].
const CAPTURE_BYTES: usize = 64;

/// The conditions that a packet without IP options must meet.
#[derive(Clone, Debug)]
pub(crate) struct Selector {
    is_ipv6: bool,
    protocol: u8,
    /// Each condition has the load instruction, the offset from the IP header, and the value.
    conditions: Vec<(u16, u32, u32)>,
    /// The index of the interface on which the packet must arrive.
    interface: Option<u32>,
}

impl Selector {
    /// Selects UDP datagrams to a port.
    pub(crate) fn udp(is_ipv6: bool, port: u16) -> Self {
        Self::new(is_ipv6, UDP).with(LD_H_ABS, 2, port.into())
    }

    /// Selects the TCP segments to a port that have this sequence number.
    pub(crate) fn tcp(is_ipv6: bool, port: u16, sequence: u32) -> Self {
        Self::new(is_ipv6, TCP).with(LD_H_ABS, 2, port.into()).with(LD_W_ABS, 4, sequence)
    }

    /// Selects all TCP segments to a port.
    pub(crate) fn tcp_to(is_ipv6: bool, port: u16) -> Self {
        Self::new(is_ipv6, TCP).with(LD_H_ABS, 2, port.into())
    }

    /// Selects all TCP segments from a port.
    pub(crate) fn tcp_from(is_ipv6: bool, port: u16) -> Self {
        Self::new(is_ipv6, TCP).with(LD_H_ABS, 0, port.into())
    }

    /// Selects the packets that arrive on the interface with this index.
    pub(crate) fn on_interface(self, index: u32) -> Self {
        Self { interface: Some(index), ..self }
    }

    /// Selects the datagrams whose payload starts with `token`.
    pub(crate) fn carrying(self, token: u32) -> Self {
        self.with(LD_W_ABS, 8, token)
    }

    /// Selects the packets that `source` has sent.
    pub(crate) fn sent_by(mut self, source: IpAddr) -> Self {
        let (start, octets) = match source {
            IpAddr::V4(source) => (12, source.octets().to_vec()),
            IpAddr::V6(source) => (8, source.octets().to_vec()),
        };
        let words = octets.as_chunks::<4>().0.iter().zip((start..).step_by(4));
        self.conditions.extend(words.map(|(word, offset)| (LD_W_ABS, offset, u32::from_be_bytes(*word))));
        self
    }

    fn new(is_ipv6: bool, protocol: u8) -> Self {
        let conditions = vec![(LD_B_ABS, if is_ipv6 { 6 } else { 9 }, protocol.into())];
        Self { is_ipv6, protocol, conditions, interface: None }
    }

    /// Adds a condition at an offset from the transport header.
    fn with(mut self, load: u16, offset: u32, value: u32) -> Self {
        self.conditions.push((load, header_bytes(self.is_ipv6) as u32 + offset, value));
        self
    }

    fn filter(&self) -> Vec<BpfInstruction> {
        let mut filter = Vec::new();
        for &(load, offset, value) in &self.conditions {
            // A raw IPv6 socket gets no IP header, but a filter can still address it (include/uapi/linux/filter.h).
            filter.push(instruction(load, 0, 0, libc::SKF_NET_OFF.cast_unsigned() + offset));
            filter.extend([instruction(JEQ, 1, 0, value), instruction(RET, 0, 0, 0)]);
        }
        if let Some(index) = self.interface {
            filter.push(instruction(
                LD_W_ABS,
                0,
                0,
                (libc::SKF_AD_OFF + libc::SKF_AD_IFINDEX).cast_unsigned(),
            ));
            filter.extend([instruction(JEQ, 1, 0, index), instruction(RET, 0, 0, 0)]);
        }
        filter.push(instruction(RET, 0, 0, CAPTURE_BYTES as u32));
        filter
    }
}

/// A non-blocking socket that receives the selected packets. The kernel processes them as usual.
#[derive(Debug)]
pub(crate) struct Tap(Socket);

impl Tap {
    /// Receives on all interfaces, before routing and the firewall (packet(7)).
    pub(crate) fn before_firewall(selector: &Selector) -> io::Result<Self> {
        let ethertype = if selector.is_ipv6 { libc::ETH_P_IPV6 } else { libc::ETH_P_IP } as u16;
        Self::with_filter(PacketSocket::listen(Framing::Payload, ethertype)?, selector)
    }

    /// Receives on all interfaces and on the ports of bridges, before their tc programs.
    pub(crate) fn before_forwarder(selector: &Selector) -> io::Result<Self> {
        let tap =
            Self::with_filter(PacketSocket::listen(Framing::Payload, libc::ETH_P_ALL as u16)?, selector)?;
        phalanx_linux::set_option(&tap.0, libc::SOL_PACKET, libc::PACKET_IGNORE_OUTGOING, &1_i32)?;
        Ok(tap)
    }

    /// Receives what the firewall lets through to local sockets (raw(7)).
    pub(crate) fn after_firewall(selector: &Selector) -> io::Result<Self> {
        let domain = if selector.is_ipv6 { Domain::IPV6 } else { Domain::IPV4 };
        let protocol = Protocol::from(i32::from(selector.protocol));
        Self::with_filter(Socket::new(domain, Type::RAW.nonblocking(), Some(protocol))?, selector)
    }

    /// Returns true if a packet is waiting.
    pub(crate) fn has_packet(&self) -> bool {
        self.0.peek(&mut [std::mem::MaybeUninit::uninit()]).is_ok()
    }

    /// Returns the beginnings of the packets that have arrived.
    pub(crate) fn packets(&self) -> impl Iterator<Item = Vec<u8>> {
        let read = || {
            let mut packet = [0; CAPTURE_BYTES];
            let length = (&self.0).read(&mut packet).ok()?;
            Some(packet[..length].to_vec())
        };
        std::iter::from_fn(read).take(PACKETS_AT_ONCE)
    }

    fn with_filter(socket: impl Into<OwnedFd>, selector: &Selector) -> io::Result<Self> {
        let socket = Socket::from(socket.into());
        // Packets arrive unfiltered until a filter is attached, so they are discarded first.
        attach_filter(&socket, &[instruction(RET, 0, 0, 0)])?;
        while (&socket).read(&mut [0]).is_ok() {}
        attach_filter(&socket, &selector.filter())?;
        Ok(Self(socket))
    }
}

/// Receives the replies to one check's pings, whatever the host's firewall and routes would do with them.
#[derive(Debug)]
pub(crate) struct PingReplies {
    pub(crate) token: u32,
    taps: [Tap; 2],
}

impl PingReplies {
    pub(crate) fn open() -> io::Result<Self> {
        let token = rand::random();
        let open = |is_ipv6, protocol| {
            Tap::before_firewall(&Selector::new(is_ipv6, protocol).with(LD_W_ABS, Label::TOKEN_OFFSET, token))
        };
        Ok(Self { token, taps: [open(false, ICMP)?, open(true, ICMPV6)?] })
    }

    /// Returns the labels of the replies that have arrived.
    pub(crate) fn receive(&self) -> Vec<Label> {
        self.taps.iter().flat_map(Tap::packets).filter_map(|packet| Label::of_reply(&packet)).collect()
    }
}
