//! The ingress interfaces. They are tracked by name, so that the forwarder rebinds to one that is recreated.
//!
//! The kernel binds a packet socket to an interface index. Restarting a bond, a VLAN or a driver creates a new
//! interface with the old name, and the old sockets receive nothing. Sockets in a fanout group cannot be rebound
//! (`packet_do_bind` in net/packet/af_packet.c), so the threads get new sockets.

use std::io;
use std::num::NonZeroUsize;
use std::sync::{Arc, mpsc};

use phalanx_forwarder::{FaultCause, InterfaceFault};
use phalanx_linux::{Netlink, NetworkLink, PacketSocket, switch_lro_off_below};
use rustix::net::sockopt::socket_recv_buffer_size;

use crate::error::StartError;
use crate::filter::Selection;
use crate::filter::ingress::Ingress;
use crate::receive::{QUEUE_BYTES, Receiver};

/// The minimum MTU of an interface, which is that of IPv6 (RFC 8200 §5).
const MIN_MTU: u32 = 1280;

/// A replacement for the socket at `position` in a thread's list.
pub(crate) struct NewReceiver {
    pub(crate) position: usize,
    pub(crate) receiver: Receiver,
}

/// One interface.
#[derive(Debug)]
struct Interface {
    name: String,
    /// The index of the interface that the sockets are bound to.
    index: u32,
    /// One socket per thread.
    sockets: Vec<Arc<PacketSocket>>,
}

/// All ingress interfaces, in the order of the configuration. Each thread's sockets have the same order.
#[derive(Debug)]
pub(crate) struct Interfaces {
    all: Vec<Interface>,
    ring_bytes: usize,
    /// Sends replacement sockets to each thread.
    new_receivers: Vec<mpsc::Sender<NewReceiver>>,
    /// Receives the replaced sockets. Closing a packet socket takes tens of milliseconds, too long for a
    /// forwarding thread.
    old_receivers: mpsc::Receiver<Receiver>,
}

impl Interfaces {
    /// Binds to every interface. Also returns the sockets of each thread.
    pub(crate) fn open(
        netlink: &mut Netlink,
        names: &[String],
        threads: NonZeroUsize,
        ring_bytes: usize,
        selection: &Selection,
        channels: (Vec<mpsc::Sender<NewReceiver>>, mpsc::Receiver<Receiver>),
    ) -> Result<(Self, Vec<Vec<Receiver>>), StartError> {
        let links = names.iter().map(|name| prepare(netlink, name)).collect::<Result<Vec<_>, _>>()?;
        let mut thread_receivers: Vec<_> = (0..threads.get()).map(|_| Vec::new()).collect();
        let mut all = Vec::new();
        for link in links {
            let receivers = open_receivers(&link, threads.get(), ring_bytes, selection)?;
            let sockets = sockets_of(&receivers);
            for (thread, receiver) in thread_receivers.iter_mut().zip(receivers) {
                thread.push(receiver);
            }
            all.push(Interface { name: link.name, index: link.index, sockets });
        }
        let (new_receivers, old_receivers) = channels;
        Ok((Self { all, ring_bytes, new_receivers, old_receivers }, thread_receivers))
    }

    /// All sockets.
    pub(crate) fn sockets(&self) -> Vec<Arc<PacketSocket>> {
        self.all.iter().flat_map(|interface| &interface.sockets).cloned().collect()
    }

    /// The packets that the interfaces have received from their links.
    pub(crate) fn received_packets(&self) -> Option<u64> {
        phalanx_linux::received_packets(|name| self.all.iter().any(|interface| interface.name == name))
    }

    /// Installs the drop filter on tc ingress of every interface that exists.
    pub(crate) fn install_drop_filters(
        &self,
        ingress: &mut Ingress,
        selection: &Selection,
    ) -> Result<(), (String, phalanx_linux::Error)> {
        for interface in &self.all {
            match ingress.install(interface.index, selection) {
                // A missing interface gets the filter when it reappears.
                Err(error) if error.is_not_found() => {}
                done => done.map_err(|error| (interface.name.clone(), error))?,
            }
        }
        Ok(())
    }

    /// Repairs the drop filter on every interface. Returns the programs that still run before it.
    pub(crate) fn repair_drop_filters(&self, ingress: &mut Ingress, selection: &Selection) -> Vec<String> {
        let mut before = Vec::new();
        for Interface { name, index, .. } in &self.all {
            match ingress.repair(*index, selection) {
                Ok(others) => before.extend(others.into_iter().map(|other| format!("{other} on {name}"))),
                Err(error) if error.is_not_found() => {}
                Err(error) => {
                    tracing::warn!(interface = name, %error, "cannot check the tc ingress drop filter")
                }
            }
        }
        before
    }

    /// Removes the drop filter from every interface.
    pub(crate) fn remove_drop_filters(&self, ingress: &mut Ingress) {
        for interface in &self.all {
            remove_drop_filter(ingress, &interface.name, interface.index);
        }
    }

    /// Rebinds to interfaces that were recreated. Returns those on which the forwarder cannot receive.
    pub(crate) fn follow(&mut self, ingress: &mut Ingress, selection: &Selection) -> Vec<InterfaceFault> {
        // Close the sockets that the threads have replaced.
        self.old_receivers.try_iter().for_each(drop);
        let before: Vec<u32> = self.all.iter().map(|interface| interface.index).collect();
        let mut faults = Vec::new();
        for position in 0..self.all.len() {
            if let Err(why) = self.follow_one(position, ingress, selection) {
                faults.push(InterfaceFault { interface: self.all[position].name.clone(), why });
            }
        }
        // An interface that was renamed still exists. Remove its drop filter, so that the kernel gets its packets
        // again.
        for (index, Interface { name, .. }) in before.into_iter().zip(&self.all) {
            if self.all.iter().all(|interface| interface.index != index) {
                remove_drop_filter(ingress, name, index);
            }
        }
        faults
    }

    fn follow_one(
        &mut self,
        position: usize,
        ingress: &mut Ingress,
        selection: &Selection,
    ) -> Result<(), FaultCause> {
        let to_fault = |error: StartError| match error {
            StartError::NoInterface(_) => FaultCause::Gone,
            other => FaultCause::Unusable(other.to_string()),
        };
        let link = prepare(ingress.netlink(), &self.all[position].name).map_err(to_fault)?;
        // An interface that moved to another namespace and back has its old index, but the sockets are no longer bound
        // to it.
        let is_bound = self.all[position]
            .sockets
            .iter()
            .all(|socket| socket.bound_address().is_some_and(|address| address.interface() == link.index));
        if !is_bound {
            self.rebind(position, &link, ingress, selection).map_err(to_fault)?;
            tracing::info!(
                interface = link.name,
                index = link.index,
                "interface was recreated; sockets rebound"
            );
        }
        match link {
            NetworkLink { up: false, .. } => Err(FaultCause::Down),
            NetworkLink { running: false, .. } => Err(FaultCause::NoCarrier),
            _ => Ok(()),
        }
    }

    fn rebind(
        &mut self,
        position: usize,
        link: &NetworkLink,
        ingress: &mut Ingress,
        selection: &Selection,
    ) -> Result<(), StartError> {
        let receivers = open_receivers(link, self.new_receivers.len(), self.ring_bytes, selection)?;
        // The sockets are already receiving. A frame may briefly reach both them and the kernel, but none is lost.
        ingress.install(link.index, selection).map_err(|source| ingress_error(&link.name, source))?;
        let interface = &mut self.all[position];
        interface.index = link.index;
        interface.sockets = sockets_of(&receivers);
        for (thread, receiver) in self.new_receivers.iter().zip(receivers) {
            // The send fails only if the thread has exited.
            let _ = thread.send(NewReceiver { position, receiver });
        }
        Ok(())
    }
}

/// Opens one socket per thread on an interface, in a fanout group that distributes flows among them.
fn open_receivers(
    link: &NetworkLink,
    threads: usize,
    ring_bytes: usize,
    selection: &Selection,
) -> Result<Vec<Receiver>, StartError> {
    let program = selection.socket_program();
    let open = |_| {
        Receiver::open(link.index, ring_bytes, &program)
            .map_err(|error| StartError::system(format!("open a packet socket on {}", link.name), error))
    };
    let receivers = (0..threads).map(open).collect::<Result<Vec<_>, _>>()?;
    let sockets = sockets_of(&receivers);
    PacketSocket::fan_out(&sockets)
        .map_err(|error| StartError::system(format!("set up packet fanout on {}", link.name), error))?;
    if let Some(Ok(granted)) = sockets.first().map(socket_recv_buffer_size)
        && granted / 2 < QUEUE_BYTES
    {
        tracing::warn!(
            interface = link.name,
            rmem_max = granted / 2,
            needed = QUEUE_BYTES,
            "receive buffer is limited, so bulk transfers may lose packets; raise net.core.rmem_max on the host"
        );
    }
    Ok(receivers)
}

fn sockets_of(receivers: &[Receiver]) -> Vec<Arc<PacketSocket>> {
    receivers.iter().map(|receiver| Arc::clone(&receiver.socket)).collect()
}

/// Looks up an interface by name, checks that the forwarder can use it, and turns LRO off below it.
fn prepare(netlink: &mut Netlink, name: &str) -> Result<NetworkLink, StartError> {
    let link = netlink.link(name).map_err(|error| {
        if error.is_not_found() {
            StartError::NoInterface(name.to_owned())
        } else if error.is_permission() {
            StartError::Permission
        } else {
            StartError::System { operation: format!("look up {name}"), source: io::Error::other(error) }
        }
    })?;
    if !link.ethernet {
        return Err(StartError::NotEthernet(name.to_owned()));
    }
    if link.mtu < MIN_MTU {
        return Err(StartError::Mtu { name: name.to_owned(), mtu: link.mtu });
    }
    switch_lro_off_below(netlink, &link)?;
    Ok(link)
}

fn remove_drop_filter(ingress: &mut Ingress, name: &str, index: u32) {
    if let Err(error) = ingress.remove(index)
        && !error.is_not_found()
    {
        tracing::warn!(interface = name, index, %error, "cannot remove the tc ingress drop filter");
    }
}

pub(crate) fn ingress_error(name: &str, source: phalanx_linux::Error) -> StartError {
    if source.is_permission() {
        StartError::Permission
    } else {
        StartError::Ingress { name: name.to_owned(), source }
    }
}
