//! A forwarder on `AF_PACKET` sockets. It runs on any Linux with raw sockets.
//!
//! The sockets receive frames before tc ingress, where a filter drops exactly the frames that the member handles.
//! Either the member or the kernel therefore handles each frame (`filter::nat_replies` and `filter::shared_vips` have exceptions for fragments). After a SIGKILL the filter stays in place,
//! because the kernel must not handle these packets even while no member runs. The next start takes it over.
//!
//! Invariant: this crate only moves bytes. [`phalanx_forwarder::rewrite`] and the engine determine what happens to a
//! packet.

mod error;
mod filter;
mod firewall;
mod interfaces;
mod offloads;
mod receive;
mod transmit;
mod worker;

use std::io;
use std::net::{IpAddr, UdpSocket};
use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::Duration;

use phalanx_flow::encap::BareSegment;
use phalanx_flow::{BackendId, FlowKey, MemberSlot, Record};
use phalanx_forwarder::engine::{Engine, TableLimits};
use phalanx_forwarder::firewall::Answers;
use phalanx_forwarder::{
    Counters, FlowTable, Forwarder, ForwarderKind, InstallError, InterfaceFault, NextHops, Plan, SendError,
    delegate_flow_table, delegate_forwarder, rewrite,
};
use phalanx_linux::{FrameSender, RoutedSender};

pub use error::StartError;
use filter::Selection;
use filter::ingress::Ingress;
pub use filter::ingress::{
    STATIC_POD_HANDOFF_PORT, cancel_drop_after_leaving, detach, drop_after_leaving,
    drop_senders_after_leaving, remove_drop_filter,
};
use firewall::Asking;
use interfaces::Interfaces;
use worker::{Worker, WorkerState};

/// The settings of a [`RawsockForwarder`] that are fixed at its start.
#[derive(Clone, Debug)]
pub struct Config {
    /// The interfaces to receive on. The next hops determine the interfaces to send on.
    pub interfaces: Vec<String>,
    /// The number of forwarding threads, each with one socket per interface. More threads than CPUs do not help.
    pub threads: NonZeroUsize,
    /// The capacities of the flow table and the flow cache.
    pub limits: TableLimits,
    /// The local end of the hand-off tunnels. It must be an address of this host, and the local member's address in
    /// every forwarding plan.
    pub data_address: IpAddr,
    /// The size of each socket's receive ring, rounded up to a power of two. It must absorb the traffic of a thread's
    /// longest pause. With 0, the sockets have only their queues, as after a ring has stalled.
    pub ring_bytes: usize,
    /// The host has a firewall, so no first packet is forwarded without its answer, even before [`Forwarder::ask_firewall`].
    pub asks_firewall: bool,
}

impl Config {
    /// The default size of a receive ring: 8 MB, which hold 4,096 frames, or 0.4 s of 10,000 packets per second.
    pub const DEFAULT_RING_BYTES: usize = 8 << 20;

    /// A configuration with one thread and default sizes.
    pub fn new(interfaces: Vec<String>, data_address: IpAddr) -> Self {
        Self {
            interfaces,
            threads: NonZeroUsize::MIN,
            limits: TableLimits::default(),
            data_address,
            ring_bytes: Self::DEFAULT_RING_BYTES,
            asks_firewall: false,
        }
    }
}

/// A running raw-socket forwarder. Dropping it stops it.
#[derive(Debug)]
pub struct RawsockForwarder {
    engine: Arc<Engine>,
    shared: Arc<WorkerState>,
    data_address: IpAddr,
    frames: FrameSender,
    to_clients: Mutex<RoutedSender>,
    reception: Mutex<Reception>,
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// The receive-side state that changes with the forwarding plan and the interfaces.
#[derive(Debug)]
struct Reception {
    ingress: Ingress,
    selection: Selection,
    interfaces: Interfaces,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl RawsockForwarder {
    /// Opens the sockets, installs the drop filter on tc ingress, and starts forwarding by `plan`. It
    /// uses the calling thread's network namespace.
    pub fn start(config: &Config, plan: Plan) -> Result<Self, StartError> {
        let local = plan.members.get(usize::from(plan.local.0));
        if local.is_some_and(|local| local.address != config.data_address) {
            return Err(StartError::OtherAddress(config.data_address));
        }
        if config.interfaces.is_empty() {
            return Err(StartError::NoInterfaces);
        }
        let selection = select(&plan, &NextHops::default(), config.data_address)?;
        let handoff_port = plan.handoff.port;
        let engine = Arc::new(Engine::new(plan, config.limits)?);
        let mut ingress = Ingress::open(selection.hand_off)
            .map_err(|error| StartError::system("open rtnetlink", io::Error::other(error)))?;
        let (new_receivers, inboxes): (Vec<_>, Vec<_>) =
            (0..config.threads.get()).map(|_| mpsc::channel()).unzip();
        let (outbox, old_receivers) = mpsc::channel();
        let (interfaces, receivers) = Interfaces::open(
            ingress.netlink(),
            &config.interfaces,
            config.threads,
            config.ring_bytes,
            &selection,
            (new_receivers, old_receivers),
        )?;
        let to_clients =
            RoutedSender::open().map_err(|error| StartError::system("open raw sockets", error))?.into();
        let frames = FrameSender::open()
            .map_err(|error| StartError::system("open a packet socket for sending", error))?;
        let shared = Arc::new(WorkerState {
            engine: Arc::clone(&engine),
            asking: Asking::default(),
            stop: AtomicBool::new(false),
            discards: AtomicU64::new(0),
            heartbeats: (0..config.threads.get()).map(|_| AtomicU64::new(engine.now_ms())).collect(),
        });
        if config.asks_firewall {
            shared.asking.start();
        }
        let mut workers = Vec::new();
        for (index, (receivers, new_receivers)) in receivers.into_iter().zip(inboxes).enumerate() {
            let clients =
                RoutedSender::open().map_err(|error| StartError::system("open raw sockets", error))?;
            workers.push(Worker {
                shared: Arc::clone(&shared),
                index,
                receivers,
                new_receivers,
                old_receivers: outbox.clone(),
                reassembled: None,
                clients,
            });
        }
        let (address, port) = (config.data_address, handoff_port);
        // A tunnel's socket accepts an address that this host lacks.
        let hand_offs =
            UdpSocket::bind((address, 0)).and_then(|_| phalanx_linux::tunnel_socket(address, port));
        workers[0].reassembled =
            Some(hand_offs.map_err(|source| StartError::DataAddress { address, port, source })?);

        // The sockets are already receiving. A frame may briefly reach both them and the kernel, but none is lost.
        interfaces
            .install_drop_filters(&mut ingress, &selection)
            .map_err(|(name, source)| interfaces::ingress_error(&name, source))?;
        let mut threads = Vec::new();
        for worker in workers {
            let name = format!("phalanx-rx-{}", worker.index);
            let thread = std::thread::Builder::new()
                .name(name)
                .spawn(move || worker.run())
                .map_err(|error| StartError::system("start a thread", error))?;
            threads.push(thread);
        }
        Ok(Self {
            engine,
            shared,
            data_address: config.data_address,
            frames,
            to_clients,
            reception: Mutex::new(Reception { ingress, selection, interfaces }),
            threads: Mutex::new(threads),
        })
    }

    /// The forwarder's engine.
    pub fn engine(&self) -> &Engine {
        &self.engine
    }

    /// Stops forwarding and removes the drop filter, so that the kernel handles these packets again. Further calls do
    /// nothing.
    pub fn shutdown(&self) {
        let mut threads = lock(&self.threads);
        if threads.is_empty() {
            return;
        }
        self.shared.stop.store(true, Ordering::Relaxed);
        for thread in threads.drain(..) {
            if thread.join().is_err() {
                tracing::error!("a forwarding thread panicked");
            }
        }
        let Reception { ingress, interfaces, .. } = &mut *lock(&self.reception);
        interfaces.remove_drop_filters(ingress);
    }
}

impl Reception {
    /// Applies a new selection to the socket filters and tc ingress. On an error the previous selection stays in force.
    fn select(&mut self, selection: Selection) -> Result<(), InstallError> {
        if selection == self.selection {
            return Ok(());
        }
        // While tc changes, the sockets accept what either selection drops, so that no frame is lost.
        let changed = self.attach(&selection.union(&self.selection)).and_then(|()| {
            let changed = self.set_drop(&selection).and_then(|()| self.attach(&selection));
            if changed.is_err()
                && let Err(error) = self.set_drop(&self.selection.clone())
            {
                tracing::error!(%error, "cannot restore the tc ingress drop filter");
            }
            changed
        });
        if let Err(source) = changed {
            // A socket that refuses this as well keeps the previous filter or the union, and both accept all that is needed.
            let _ = self.attach(&self.selection);
            return Err(InstallError::Kernel { table: "filter", source });
        }
        self.selection = selection;
        Ok(())
    }

    fn attach(&self, selection: &Selection) -> io::Result<()> {
        let program = selection.socket_program();
        self.interfaces.sockets().iter().try_for_each(|socket| receive::attach_filter(socket, &program))
    }

    fn set_drop(&mut self, selection: &Selection) -> io::Result<()> {
        self.interfaces
            .install_drop_filters(&mut self.ingress, selection)
            .map_err(|(_, error)| io::Error::other(error))
    }
}

impl Drop for RawsockForwarder {
    fn drop(&mut self) {
        self.shutdown();
    }
}

impl FlowTable for RawsockForwarder {
    delegate_flow_table!(engine);
}

impl Forwarder for RawsockForwarder {
    delegate_forwarder!(engine);

    fn install(&self, plan: Plan) -> Result<(), InstallError> {
        let mut reception = lock(&self.reception);
        let selection = select(&plan, &self.engine.next_hops(), self.data_address)?
            .with_peer_macs(reception.selection.peer_macs.clone())
            .with_remote_vips(reception.selection.remote_vips.clone());
        if plan.handoff.port != reception.selection.hand_off.1 {
            return Err(InstallError::Inconsistent(
                "changing the hand-off port requires a restart".to_owned(),
            ));
        }
        // The kernel goes first: its filters can be rolled back, and the engine's forwarding plan cannot.
        let previous = reception.selection.clone();
        reception.select(selection)?;
        self.engine.install(plan).inspect_err(|_| {
            if let Err(error) = reception.select(previous) {
                tracing::error!(%error, "cannot restore the filters after a rejected forwarding plan");
            }
        })
    }

    fn set_next_hops(&self, next_hops: NextHops) {
        let before = self.engine.next_hops();
        let is_same_for_filters = before.local_addresses == next_hops.local_addresses
            && before.client_subnets == next_hops.client_subnets
            && before.shared_vips == next_hops.shared_vips;
        self.engine.set_next_hops(next_hops);
        if is_same_for_filters {
            return;
        }
        let mut reception = lock(&self.reception);
        let selection =
            reception.selection.clone().with_nat(&self.engine.plan().plan, &self.engine.next_hops());
        if let Err(error) = reception.select(selection) {
            tracing::error!(%error, "cannot update the filters for NAT replies; health checks from a new address of this host will fail");
        }
    }

    fn link_packets(&self) -> Option<u64> {
        lock(&self.reception).interfaces.received_packets()
    }

    fn follow_interfaces(&self) -> Vec<InterfaceFault> {
        let mut reception = lock(&self.reception);
        let Reception { ingress, selection, interfaces } = &mut *reception;
        interfaces.follow(ingress, selection)
    }

    fn set_peer_macs(&self, peer_macs: &[[u8; 6]], remote_vips: &[IpAddr]) -> bool {
        let mut reception = lock(&self.reception);
        let selection = reception
            .selection
            .clone()
            .with_peer_macs(peer_macs.to_vec())
            .with_remote_vips(remote_vips.to_vec());
        match reception.select(selection) {
            Ok(()) => true,
            Err(error) => {
                tracing::warn!(%error, "cannot filter by peer MAC address; packets that peers forward to a backend on this host are treated as client traffic");
                false
            }
        }
    }

    fn ask_firewall(&self) -> io::Result<Option<OwnedFd>> {
        self.shared.asking.start();
        Ok(None)
    }

    fn set_host_addresses(&self, addresses: &[IpAddr]) {
        self.shared.asking.set_host_addresses(addresses);
    }

    fn firewall_answers(&self, service: phalanx_forwarder::ServiceKey) -> Answers {
        self.shared.asking.answers(service)
    }

    fn repair_ingress_filters(&self) -> Vec<String> {
        let Reception { ingress, selection, interfaces } = &mut *lock(&self.reception);
        interfaces.repair_drop_filters(ingress, selection)
    }

    fn send_echo(&self, to: MemberSlot, token: u64) -> Result<(), SendError> {
        let batch = self.engine.batch();
        let frame = rewrite::echo_frame(&batch, to, token)?;
        if frame.needs_own_source(batch.next_hops()) {
            return Ok(self.frames.send_unbalanced(frame.interface, &frame.bytes)?);
        }
        Ok(self.frames.send(frame.interface, &frame.bytes)?)
    }

    fn send_probe(&self, backend: &BackendId, ip_packet: &[u8]) -> Result<(), SendError> {
        let frame = rewrite::probe_frame(&self.engine.batch(), backend, ip_packet)?;
        Ok(self.frames.send(frame.interface, &frame.bytes)?)
    }

    fn send_to_client(&self, segment: &BareSegment) -> io::Result<()> {
        self.to_clients.lock().unwrap_or_else(PoisonError::into_inner).send(&rewrite::bare_packet(segment))
    }

    fn probe_server(&self, flow: &Record, sequence: u32) -> Result<(), SendError> {
        let frame = rewrite::server_probe_frame(&self.engine.batch(), flow, sequence)?;
        Ok(self.frames.send(frame.interface, &frame.bytes)?)
    }

    fn repeat_syn(&self, key: &FlowKey, sequence: u32) -> bool {
        rewrite::repeat_syn(&self.engine.batch(), key, sequence)
            .is_some_and(|frame| self.frames.send(frame.interface, &frame.bytes).is_ok())
    }

    fn discard_backlog(&self) {
        self.shared.discards.fetch_add(1, Ordering::Release);
    }

    fn idle_for(&self) -> Duration {
        let heartbeats = self.shared.heartbeats.iter().map(|heartbeat| heartbeat.load(Ordering::Relaxed));
        let oldest = heartbeats.min().unwrap_or(0);
        Duration::from_millis(self.engine.now_ms().saturating_sub(oldest))
    }

    fn counters(&self) -> Counters {
        let mut counters = self.engine.read_counters();
        self.shared.asking.count_refusals(&mut counters);
        counters
    }
}

/// The filter that selects this member's frames for a forwarding plan. Fails if the plan has too many VIPs.
fn select(plan: &Plan, next_hops: &NextHops, data_address: IpAddr) -> Result<Selection, InstallError> {
    ForwarderKind::Rawsock.check_limits(plan.services.iter().map(|service| service.address))?;
    let selection = Selection::new(plan.addresses(), (data_address, plan.handoff.port));
    Ok(selection.with_nat(plan, next_hops))
}
