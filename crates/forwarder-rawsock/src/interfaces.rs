//! The interfaces that we receive on: bound by name, so that one which is made again is bound to again.
//!
//! The kernel binds a packet socket to an interface's number. Who restarts a bond, a VLAN or a driver gets a new interface of the old
//! name, and the sockets stay deaf. Members of a fan-out group cannot be bound anew (`packet_do_bind` in net/packet/af_packet.c), so the
//! threads get new rings.

use std::io;
use std::num::NonZeroUsize;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};

use phalanx_forwarder::{Deaf, Deafness};
use phalanx_netlink::{Link, Netlink, has_lro, nics};

use crate::error::StartError;
use crate::filter::Selection;
use crate::filter::ingress::Ingress;
use crate::ring::{self, Ring};

/// The least MTU of an interface: IPv6's (RFC 8200 §5).
const LEAST_MTU: u32 = 1280;

/// The rings of one thread, each with its interface's number.
type OfThread = Vec<(u32, Ring)>;

/// A ring that takes the place of a thread's ring at this position.
pub(crate) struct NewRing {
    pub(crate) place: usize,
    pub(crate) interface: u32,
    pub(crate) ring: Ring,
}

/// One interface.
#[derive(Debug)]
struct Interface {
    name: String,
    /// The number of the one that the rings are bound to.
    index: u32,
    /// One socket a thread.
    sockets: Vec<Arc<OwnedFd>>,
}

/// All of them, in the order of the configuration; so are each thread's rings.
#[derive(Debug)]
pub(crate) struct Interfaces {
    all: Vec<Interface>,
    ring_bytes: usize,
    /// To the threads.
    fresh: Vec<Sender<NewRing>>,
    /// What they have laid down. Closing a packet socket takes tens of milliseconds, which no thread has.
    stale: Receiver<Ring>,
}

impl Interfaces {
    /// Binds to every interface; and the rings of each thread, with the interfaces' numbers.
    pub(crate) fn open(
        netlink: &mut Netlink,
        names: &[String],
        threads: NonZeroUsize,
        ring_bytes: usize,
        selection: &Selection,
        channels: (Vec<Sender<NewRing>>, Receiver<Ring>),
    ) -> Result<(Self, Vec<OfThread>), StartError> {
        let links = names.iter().map(|name| usable(netlink, name)).collect::<Result<Vec<_>, _>>()?;
        let mut of_threads: Vec<OfThread> = (0..threads.get()).map(|_| Vec::new()).collect();
        let mut all = Vec::new();
        for link in links {
            let rings = open_rings(&link, threads.get(), ring_bytes, selection)?;
            let sockets = rings.iter().map(|ring| Arc::clone(ring.socket())).collect();
            for (thread, ring) in of_threads.iter_mut().zip(rings) {
                thread.push((link.index, ring));
            }
            all.push(Interface { name: link.name, index: link.index, sockets });
        }
        let (fresh, stale) = channels;
        Ok((Self { all, ring_bytes, fresh, stale }, of_threads))
    }

    /// All sockets.
    pub(crate) fn sockets(&self) -> Vec<Arc<OwnedFd>> {
        self.all.iter().flat_map(|interface| &interface.sockets).cloned().collect()
    }

    /// Puts the drop of what the sockets take on tc ingress of every interface that is there.
    pub(crate) fn drop_on_ingress(
        &self,
        ingress: &mut Ingress,
        selection: &Selection,
    ) -> Result<(), (String, phalanx_netlink::Error)> {
        for interface in &self.all {
            match ingress.put(interface.index, selection) {
                // One that has gone gets it when it is back.
                Err(error) if error.is_not_found() => {}
                done => done.map_err(|error| (interface.name.clone(), error))?,
            }
        }
        Ok(())
    }

    /// Looks whether the drop is where it was put, and who comes before it all the same.
    pub(crate) fn keep_drop(&self, ingress: &mut Ingress, selection: &Selection) -> Vec<String> {
        let mut before = Vec::new();
        for Interface { name, index, .. } in &self.all {
            match ingress.keep(*index, selection) {
                Ok(others) => before.extend(others.into_iter().map(|other| format!("{other} on {name}"))),
                Err(error) if error.is_not_found() => {}
                Err(error) => tracing::warn!(interface = name, %error, "cannot look at tc ingress"),
            }
        }
        before
    }

    /// Takes the drop off tc ingress.
    pub(crate) fn pass_on_ingress(&self, ingress: &mut Ingress) {
        for interface in &self.all {
            pass_on_ingress(ingress, interface.index);
        }
    }

    /// Binds anew where there is another interface of the name than before; and who receives nothing.
    pub(crate) fn follow(&mut self, ingress: &mut Ingress, selection: &Selection) -> Vec<Deaf> {
        // Closes them.
        self.stale.try_iter().for_each(drop);
        let before: Vec<u32> = self.all.iter().map(|interface| interface.index).collect();
        let mut deaf = Vec::new();
        for place in 0..self.all.len() {
            if let Err(why) = self.follow_one(place, ingress, selection) {
                deaf.push(Deaf { interface: self.all[place].name.clone(), why });
            }
        }
        // One that was renamed is still there, and the kernel has its packets again.
        for index in before {
            if self.all.iter().all(|interface| interface.index != index) {
                pass_on_ingress(ingress, index);
            }
        }
        deaf
    }

    fn follow_one(
        &mut self,
        place: usize,
        ingress: &mut Ingress,
        selection: &Selection,
    ) -> Result<(), Deafness> {
        let unfit = |error: StartError| match error {
            StartError::NoInterface(_) => Deafness::Gone,
            other => Deafness::Unfit(other.to_string()),
        };
        let link = usable(ingress.netlink(), &self.all[place].name).map_err(unfit)?;
        // An interface that left for another namespace and came back has its old number, and the sockets have none.
        let is_bound =
            self.all[place].sockets.iter().all(|socket| ring::interface_of(socket) == Some(link.index));
        if !is_bound {
            self.bind_anew(place, &link, ingress, selection).map_err(unfit)?;
            tracing::info!(
                interface = link.name,
                index = link.index,
                "bound to the interface that has the name now"
            );
        }
        match link {
            Link { up: false, .. } => Err(Deafness::Down),
            Link { running: false, .. } => Err(Deafness::NoCarrier),
            _ => Ok(()),
        }
    }

    fn bind_anew(
        &mut self,
        place: usize,
        link: &Link,
        ingress: &mut Ingress,
        selection: &Selection,
    ) -> Result<(), StartError> {
        let rings = open_rings(link, self.fresh.len(), self.ring_bytes, selection)?;
        // The sockets listen by now: a frame may be seen twice for a moment, but none is lost.
        ingress.put(link.index, selection).map_err(|source| ingress_error(&link.name, source))?;
        let interface = &mut self.all[place];
        interface.index = link.index;
        interface.sockets = rings.iter().map(|ring| Arc::clone(ring.socket())).collect();
        for (thread, ring) in self.fresh.iter().zip(rings) {
            // A thread that has ended takes nothing more.
            let _ = thread.send(NewRing { place, interface: link.index, ring });
        }
        Ok(())
    }
}

/// A ring for each thread on one interface, which share its flows.
fn open_rings(
    link: &Link,
    threads: usize,
    ring_bytes: usize,
    selection: &Selection,
) -> Result<Vec<Ring>, StartError> {
    let program = selection.socket_program();
    let open = |_| {
        Ring::open(link.index, ring_bytes, &program)
            .map_err(|error| StartError::system(format!("open a packet socket on {}", link.name), error))
    };
    let rings = (0..threads).map(open).collect::<Result<Vec<_>, _>>()?;
    ring::fan_out(&rings)
        .map_err(|error| StartError::system(format!("share {} out to threads", link.name), error))?;
    Ok(rings)
}

/// The interface of that name, if we can work with it.
fn usable(netlink: &mut Netlink, name: &str) -> Result<Link, StartError> {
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
    if link.mtu < LEAST_MTU {
        return Err(StartError::Mtu { name: name.to_owned(), mtu: link.mtu });
    }
    // LRO does not record how it merged packets, so they cannot be segmented again as those of GRO can.
    let links = netlink.links().unwrap_or_else(|_| vec![link.clone()]);
    if let Some(nic) = nics(&links, link.index).into_iter().find(|nic| has_lro(&nic.name)) {
        return Err(StartError::LargeReceive(nic.name.clone()));
    }
    Ok(link)
}

fn pass_on_ingress(ingress: &mut Ingress, index: u32) {
    if let Err(error) = ingress.take_away(index)
        && !error.is_not_found()
    {
        tracing::warn!(index, %error, "the drop on tc ingress stays");
    }
}

pub(crate) fn ingress_error(name: &str, source: phalanx_netlink::Error) -> StartError {
    if source.is_permission() {
        StartError::Permission
    } else {
        StartError::Ingress { name: name.to_owned(), source }
    }
}
