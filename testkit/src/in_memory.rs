//! A forwarder without sockets, for tests and the simulator. Frames go in and out through function calls.

use std::io;
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use phalanx_flow::encap::BareSegment;
use phalanx_flow::packet::{FrameBuf, HEADROOM, Link};
use phalanx_flow::{BackendId, FlowKey, MemberSlot, Record};
use phalanx_forwarder::engine::{Clock, Engine, TableLimits};
use phalanx_forwarder::plan::{NextHops, Plan};
use phalanx_forwarder::rewrite::{self, LocalFrame, Offload, Scratch, Sink};
use phalanx_forwarder::{
    Counters, FlowTable, Forwarder, InstallError, SendError, delegate_flow_table, delegate_forwarder,
};

/// An output of the forwarder for an injected frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// An Ethernet frame to send.
    Frame {
        /// The index of the egress interface.
        interface: u32,
        /// The whole frame.
        bytes: Vec<u8>,
        /// The work that is left to the NIC.
        offload: Offload,
    },
    /// An IP packet to a client, for the kernel to route.
    ToClient(Vec<u8>),
    /// The frame is left to the kernel.
    Pass,
}

/// An [`Engine`] with packet rewriting, and no I/O.
#[derive(Debug)]
pub struct MemoryForwarder {
    engine: Engine,
    sent: Mutex<Vec<Output>>,
    client_mtu: AtomicU16,
}

impl MemoryForwarder {
    /// Creates a forwarder for `plan`, with empty flow tables and no lease.
    pub fn new(plan: Plan, limits: TableLimits) -> Result<Self, InstallError> {
        Self::with_clock(plan, limits, Clock::started_now())
    }

    /// Like [`Self::new`], but with the given clock.
    pub fn with_clock(plan: Plan, limits: TableLimits, clock: Clock) -> Result<Self, InstallError> {
        Ok(Self {
            engine: Engine::with_clock(plan, limits, clock)?,
            sent: Mutex::default(),
            client_mtu: u16::MAX.into(),
        })
    }

    /// Sets the MTU of the route to the clients, which is otherwise unlimited.
    pub fn set_client_mtu(&self, mtu: u16) {
        self.client_mtu.store(mtu, Ordering::Relaxed);
    }

    /// The forwarder's engine.
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Processes a frame as if it had arrived on the interface `ingress`, and returns the outputs.
    pub fn inject(&self, frame: &[u8], link: Link, ingress: u32) -> Vec<Output> {
        self.inject_with_offload(frame, link, ingress, Offload::NONE)
    }

    /// Like [`Self::inject`], for a merged frame or one with a partial checksum.
    pub fn inject_with_offload(
        &self,
        frame: &[u8],
        link: Link,
        ingress: u32,
        offload: Offload,
    ) -> Vec<Output> {
        let mut bytes = vec![0; HEADROOM];
        bytes.extend_from_slice(frame);
        let mut outputs = Outputs(Vec::new(), self.client_mtu.load(Ordering::Relaxed));
        if let Some(mut frame) = FrameBuf::new(&mut bytes, HEADROOM, frame.len()) {
            let mut scratch = Scratch::default();
            let batch = self.engine.batch();
            rewrite::process(&batch, &mut scratch, &mut frame, link, ingress, offload, &mut outputs);
        }
        outputs.0
    }

    /// Takes the packets that the daemon has sent through the forwarder since the last call.
    pub fn take_sent(&self) -> Vec<Output> {
        std::mem::take(&mut *self.sent.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn send(&self, frame: LocalFrame) {
        let LocalFrame { interface, bytes } = frame;
        let output = Output::Frame { interface, bytes, offload: Offload::NONE };
        self.sent.lock().unwrap_or_else(PoisonError::into_inner).push(output);
    }
}

/// The outputs so far, and the MTU of the route to the clients.
struct Outputs(Vec<Output>, u16);

impl Sink for Outputs {
    fn frame(&mut self, interface: u32, frame: &mut FrameBuf<'_>, offload: Offload) {
        self.0.push(Output::Frame { interface, bytes: frame.bytes().to_vec(), offload });
    }

    fn copy(&mut self, interface: u32, frame: &[u8]) {
        self.0.push(Output::Frame { interface, bytes: frame.to_vec(), offload: Offload::NONE });
    }

    fn to_client(&mut self, ip_packet: &[u8]) -> io::Result<()> {
        if ip_packet.len() > usize::from(self.1) {
            return Err(io::Error::from_raw_os_error(libc::EMSGSIZE));
        }
        self.0.push(Output::ToClient(ip_packet.to_vec()));
        Ok(())
    }

    fn path_mtu(&mut self, _ip_packet: &[u8]) -> io::Result<u16> {
        Ok(self.1)
    }

    fn pass(&mut self) {
        self.0.push(Output::Pass);
    }
}

impl FlowTable for MemoryForwarder {
    delegate_flow_table!(engine);
}

impl Forwarder for MemoryForwarder {
    delegate_forwarder!(engine);

    fn install(&self, plan: Plan) -> Result<(), InstallError> {
        self.engine.install(plan)
    }

    fn set_next_hops(&self, next_hops: NextHops) {
        self.engine.set_next_hops(next_hops);
    }

    fn send_echo(&self, to: MemberSlot, token: u64) -> Result<(), SendError> {
        let frame = rewrite::echo_frame(&self.engine.batch(), to, token)?;
        self.send(frame);
        Ok(())
    }

    fn send_probe(&self, backend: &BackendId, ip_packet: &[u8]) -> Result<(), SendError> {
        let frame = rewrite::probe_frame(&self.engine.batch(), backend, ip_packet)?;
        self.send(frame);
        Ok(())
    }

    fn send_to_client(&self, segment: &BareSegment) -> io::Result<()> {
        let output = Output::ToClient(rewrite::bare_packet(segment));
        self.sent.lock().unwrap_or_else(PoisonError::into_inner).push(output);
        Ok(())
    }

    fn probe_server(&self, flow: &Record, sequence: u32) -> Result<(), SendError> {
        self.send(rewrite::server_probe_frame(&self.engine.batch(), flow, sequence)?);
        Ok(())
    }

    fn repeat_syn(&self, key: &FlowKey, sequence: u32) -> bool {
        let Some(frame) = rewrite::repeat_syn(&self.engine.batch(), key, sequence) else { return false };
        self.send(frame);
        true
    }

    fn discard_backlog(&self) {}

    fn idle_for(&self) -> Duration {
        Duration::ZERO
    }

    fn counters(&self) -> Counters {
        self.engine.read_counters()
    }
}
