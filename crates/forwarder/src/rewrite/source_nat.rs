//! The packets that the daemon sends to a server in a client's name: a SYN that is tried again, and a probe.

use std::io;

use phalanx_flow::encap::{self, BareSegment, Outer};
use phalanx_flow::key::octets;
use phalanx_flow::packet::{FrameBuf, HEADROOM, Link, parse, tcp_flags};
use phalanx_flow::{FlowKey, Method, Record, flow_hash};

use super::resets::packet_with_headroom;
use super::{
    LocalFrame, Offload, Scratch, Sink, finish_partial_checksum, link_header, process, with_headroom,
};
use crate::SendError;
use crate::engine::Batch;

/// Builds a SYN from the flow's source to its server.
///
/// A socket answers it with an ACK, and does not change (RFC 5961 §4.2). Without one, the server answers with a SYN-ACK or
/// a RST that acknowledges `sequence`. A bare ACK would not do: connection tracking takes it for invalid and does not
/// translate it, so the host of a container answers with a RST although the container has the socket.
pub fn server_probe_frame(batch: &Batch<'_>, flow: &Record, sequence: u32) -> Result<LocalFrame, SendError> {
    let plan = batch.plan();
    let index = plan.backend_index(&flow.backend).ok_or(SendError::Unknown)?;
    let source = plan.source_socket(flow).ok_or(SendError::Unknown)?;
    let next_hop =
        batch.next_hops().backends.get(index.0 as usize).copied().flatten().ok_or(SendError::NoNextHop)?;
    let next_hop = batch.next_hops().of_flow(next_hop, flow_hash(plan.plan.seed, &flow.key));
    let key = FlowKey {
        source: octets(source.ip()).0,
        source_port: source.port().to_be_bytes(),
        destination: flow.backend.address,
        destination_port: flow.backend.port,
        ..flow.key
    };
    let probe = BareSegment { key, sequence, acknowledgment: 0, flags: tcp_flags::SYN };
    let outer = Outer::new(Method::L2, key.family, key.source, key.destination, 0, 0);
    let mut sent = Err(SendError::TooBig);
    with_headroom(&mut packet_with_headroom(&probe), |frame| {
        if let Ok(packet) = parse(frame, Link::Ip)
            && encap::encapsulate(frame, &packet, &outer, next_hop.mtu, &link_header(&next_hop)).is_ok()
        {
            sent = Ok(LocalFrame { interface: next_hop.interface, bytes: frame.bytes().to_vec() });
        }
    });
    sent
}

/// Returns the IP packet in a forwarder's copy of a SYN, if it has this sequence number. An earlier connection of the
/// tuple may have left the copy.
pub fn syn_in_copy(copy: &[u8], sequence: u32) -> Option<Vec<u8>> {
    let packet = parse(copy, Link::Ip).ok().filter(|packet| packet.tcp_sequence == sequence)?;
    let mut syn = copy.get(..packet.l3_length.into())?.to_vec();
    finish_partial_checksum(&mut syn, Link::Ip);
    Some(syn)
}

/// Does the work of [`Forwarder::repeat_syn`](crate::Forwarder::repeat_syn) in user space, and returns the frame to send.
pub fn repeat_syn(batch: &Batch<'_>, key: &FlowKey, sequence: u32) -> Option<LocalFrame> {
    let syn = syn_in_copy(&batch.engine().syn_copy(key)?, sequence)?;
    let mut sent = OneFrame(None);
    with_headroom(&mut [&[0; HEADROOM], &syn[..]].concat(), |frame| {
        process(batch, &mut Scratch::default(), frame, Link::Ip, 0, Offload::NONE, &mut sent);
    });
    sent.0
}

/// Keeps the frame for a member or a backend. An error for the client waits for the client's own retransmission.
struct OneFrame(Option<LocalFrame>);

impl Sink for OneFrame {
    fn frame(&mut self, interface: u32, frame: &mut FrameBuf<'_>, _plain: Offload) {
        self.copy(interface, frame.bytes());
    }

    fn copy(&mut self, interface: u32, frame: &[u8]) {
        self.0 = Some(LocalFrame { interface, bytes: frame.to_vec() });
    }

    fn to_client(&mut self, _: &[u8]) -> io::Result<()> {
        Ok(())
    }

    fn path_mtu(&mut self, _: &[u8]) -> io::Result<u16> {
        Ok(u16::MAX)
    }

    fn pass(&mut self) {}
}
