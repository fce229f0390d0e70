//! Notifications of changes to links, addresses, routes and neighbours.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io::Errno;

use crate::rtnetlink::neighbour::{Neighbour, parse_notification};
use crate::{Error, Result};

/// Multicast groups, include/uapi/linux/rtnetlink.h.
const RTNLGRP_LINK: u32 = 1;
const RTNLGRP_NEIGH: u32 = 3;
const RTNLGRP_IPV4_IFADDR: u32 = 5;
const RTNLGRP_IPV4_ROUTE: u32 = 7;
const RTNLGRP_IPV4_RULE: u32 = 8;
const RTNLGRP_IPV6_IFADDR: u32 = 9;
const RTNLGRP_IPV6_ROUTE: u32 = 11;
const RTNLGRP_IPV6_RULE: u32 = 19;
const RTNLGRP_NEXTHOP: u32 = 32;
/// Message types from include/uapi/linux/rtnetlink.h: `RTM_NEWLINK` to `RTM_SETLINK`, and so on in groups of four.
const LINK_MESSAGES: std::ops::RangeInclusive<u16> = 16..=19;
const ADDRESS_MESSAGES: std::ops::RangeInclusive<u16> = 20..=22;
const ROUTE_MESSAGES: std::ops::RangeInclusive<u16> = 24..=26;
const NEIGHBOUR_MESSAGES: std::ops::RangeInclusive<u16> = 28..=30;
const RULE_MESSAGES: std::ops::RangeInclusive<u16> = 32..=34;
const NEXTHOP_MESSAGES: std::ops::RangeInclusive<u16> = 104..=106;
/// Size of `struct nlmsghdr`.
const HEADER_BYTES: usize = 16;

/// The most datagrams to read before returning. On a host whose tables change constantly, the socket may never be
/// empty.
const MAX_DATAGRAMS: usize = 4096;

/// The changes since the previous call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkChanges {
    /// An interface was added or removed, or changed its state, name, MTU or MAC address.
    pub links: bool,
    /// An address was added or removed.
    pub addresses: bool,
    /// Routing changed: a route in any table, a policy rule or a nexthop object.
    pub routes: bool,
    /// The current state of each changed neighbour, by interface and address.
    pub neighbours: HashMap<(u32, IpAddr), Neighbour>,
    /// The socket's buffer overflowed and the kernel dropped messages. Anything may have changed, including neighbours.
    pub overrun: bool,
}

impl NetworkChanges {
    /// Whether anything changed.
    pub fn any(&self) -> bool {
        self.links || self.addresses || self.routes || self.overrun || !self.neighbours.is_empty()
    }
}

/// Listens for changes in the network namespace in which it was opened. Needs no privilege.
#[derive(Debug)]
pub struct Monitor {
    socket: Socket,
    waker: Waker,
}

/// Interrupts a wait, such as [`Monitor::wait`], from another thread.
#[derive(Clone, Debug)]
pub struct Waker(Arc<OwnedFd>);

impl Waker {
    /// Creates a waker without a pending wake-up.
    pub fn new() -> io::Result<Self> {
        Ok(Self(Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?)))
    }

    /// Waits for a wake-up, a signal, or one of `others` to become readable, at most for `timeout`. Returns whether
    /// one of `others` is readable or has an error.
    pub fn wait(&self, others: &[BorrowedFd<'_>], timeout: Duration) -> io::Result<bool> {
        let descriptors = [self.0.as_fd()].into_iter().chain(others.iter().copied());
        let mut polled: Vec<_> = descriptors.map(|fd| PollFd::from_borrowed_fd(fd, PollFlags::IN)).collect();
        // A timeout beyond the range of `Timespec` is as good as none.
        match poll(&mut polled, Timespec::try_from(timeout).as_ref().ok()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        if !polled[0].revents().is_empty() {
            // One read consumes all pending wake-ups.
            let _ = rustix::io::read(&self.0, &mut [0; 8]);
        }
        Ok(polled[1..].iter().any(|fd| !fd.revents().is_empty()))
    }

    /// Interrupts the current wait, or the next one if none is in progress.
    pub fn wake(&self) {
        // The write fails only if 2^64 wake-ups are pending.
        let _ = rustix::io::write(&self.0, &1_u64.to_ne_bytes());
    }
}

impl Monitor {
    /// Starts to subscribe to rtnetlink notifications of links, addresses, routes and neighbours.
    pub fn open() -> Result<Self> {
        Self::of(&[
            RTNLGRP_LINK,
            RTNLGRP_NEIGH,
            RTNLGRP_IPV4_IFADDR,
            RTNLGRP_IPV4_ROUTE,
            RTNLGRP_IPV4_RULE,
            RTNLGRP_IPV6_IFADDR,
            RTNLGRP_IPV6_ROUTE,
            RTNLGRP_IPV6_RULE,
            RTNLGRP_NEXTHOP,
        ])
    }

    /// Starts to subscribe to rtnetlink notifications of links and addresses only. These are rare even where routes and neighbours change
    /// often.
    pub fn open_for_links() -> Result<Self> {
        Self::of(&[RTNLGRP_LINK, RTNLGRP_IPV4_IFADDR, RTNLGRP_IPV6_IFADDR])
    }

    /// Like [`Self::open`], without the neighbours.
    pub fn open_for_routes() -> Result<Self> {
        Self::of(&[
            RTNLGRP_LINK,
            RTNLGRP_IPV4_IFADDR,
            RTNLGRP_IPV4_ROUTE,
            RTNLGRP_IPV4_RULE,
            RTNLGRP_IPV6_IFADDR,
            RTNLGRP_IPV6_ROUTE,
            RTNLGRP_IPV6_RULE,
        ])
    }

    fn of(groups: &[u32]) -> Result<Self> {
        let open = || -> io::Result<Self> {
            let mut socket = Socket::new(NETLINK_ROUTE)?;
            socket.bind(&SocketAddr::new(0, 0))?;
            for group in groups {
                let joined = socket.add_membership(*group);
                // Kernels before 5.3 have neither nexthop objects nor their group.
                if *group != RTNLGRP_NEXTHOP {
                    joined?;
                }
            }
            socket.set_non_blocking(true)?;
            Ok(Self { socket, waker: Waker::new()? })
        };
        open().map_err(|source| Error::Socket {
            operation: "subscribe to rtnetlink notifications".to_owned(),
            source,
        })
    }

    /// A handle that interrupts [`Self::wait`] from another thread.
    pub fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// Waits for a change or a wake-up, at most for `timeout`, and returns the changes.
    ///
    /// If messages were lost to an overflow, everything counts as changed.
    pub fn wait(&mut self, timeout: Duration) -> Result<NetworkChanges> {
        let error =
            |source| Error::Socket { operation: "subscribe to rtnetlink notifications".to_owned(), source };
        self.waker.wait(&[self.socket.as_fd()], timeout).map_err(error)?;
        self.drain().map_err(error)
    }

    /// Returns the changes since the previous call, without waiting.
    pub fn poll(&mut self) -> Result<NetworkChanges> {
        self.drain().map_err(|source| Error::Socket {
            operation: "subscribe to rtnetlink notifications".to_owned(),
            source,
        })
    }

    fn drain(&mut self) -> io::Result<NetworkChanges> {
        let mut changes = NetworkChanges::default();
        let mut buffer = [0; 32 * 1024];
        for _ in 0..MAX_DATAGRAMS {
            match self.socket.recv(&mut &mut buffer[..], 0) {
                Ok(length) => record_changes(&buffer[..length.min(buffer.len())], &mut changes),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => {
                    changes.overrun = true;
                    (changes.links, changes.addresses, changes.routes) = (true, true, true);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(changes)
    }
}

impl AsFd for Monitor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the descriptor is owned by `socket`, which lives as long as the borrow of `self`.
        unsafe { BorrowedFd::borrow_raw(self.socket.as_raw_fd()) }
    }
}

/// Adds a datagram's messages to `changes`. Neighbour messages are parsed, and of all others only the type is read.
fn record_changes(mut datagram: &[u8], changes: &mut NetworkChanges) {
    while let [a, b, c, d, e, f, ..] = *datagram {
        let length = u32::from_ne_bytes([a, b, c, d]) as usize;
        match u16::from_ne_bytes([e, f]) {
            kind if LINK_MESSAGES.contains(&kind) => changes.links = true,
            kind if ADDRESS_MESSAGES.contains(&kind) => changes.addresses = true,
            kind if [ROUTE_MESSAGES, RULE_MESSAGES, NEXTHOP_MESSAGES]
                .iter()
                .any(|kinds| kinds.contains(&kind)) =>
            {
                changes.routes = true;
            }
            kind if NEIGHBOUR_MESSAGES.contains(&kind) => {
                if let Some(neighbour) = datagram.get(..length).and_then(neighbour_in) {
                    changes.neighbours.insert((neighbour.index, neighbour.address), neighbour);
                }
            }
            _ => {}
        }
        // A length below the header's is invalid, and 0 would loop forever.
        let next = if length < HEADER_BYTES { usize::MAX } else { length.saturating_add(3) & !3 };
        datagram = datagram.get(next..).unwrap_or_default();
    }
}

/// The neighbour in a message. Returns `None` for bridge FDB entries, which arrive in the same group.
fn neighbour_in(message: &[u8]) -> Option<Neighbour> {
    match NetlinkMessage::<RouteNetlinkMessage>::deserialize(message).ok()?.payload {
        NetlinkPayload::InnerMessage(inner) => parse_notification(inner),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use netlink_packet_route::RouteNetlinkMessage;

    use super::*;
    use crate::rtnetlink::neighbour::Reachability;
    use crate::rtnetlink::neighbour::tests::message_of;
    use crate::rtnetlink::socket::serialize;

    fn message(kind: u16, length: u32) -> Vec<u8> {
        let mut bytes = length.to_ne_bytes().to_vec();
        bytes.extend_from_slice(&kind.to_ne_bytes());
        bytes.resize(16, 0);
        bytes
    }

    #[test]
    fn every_message_of_a_datagram_is_recorded() {
        let mut changes = NetworkChanges::default();
        record_changes(&[message(24, 16), message(20, 16)].concat(), &mut changes);
        assert_eq!(changes, NetworkChanges { routes: true, addresses: true, ..NetworkChanges::default() });
    }

    #[test]
    fn rules_and_nexthop_objects_count_as_route_changes() {
        for (kind, changed) in
            [(24, true), (32, true), (33, true), (104, true), (105, true), (16, false), (36, false)]
        {
            let mut changes = NetworkChanges::default();
            record_changes(&message(kind, 16), &mut changes);
            assert_eq!(changes.routes, changed, "{kind}");
        }
    }

    #[test]
    fn neighbour_is_reported_in_its_latest_state() {
        let mut changes = NetworkChanges::default();
        let update = message_of("10.0.0.9", Reachability::Reachable);
        record_changes(&serialize(RouteNetlinkMessage::NewNeighbour(update.clone()), 0, 0), &mut changes);
        let [neighbour] = changes.neighbours.values().copied().collect::<Vec<_>>()[..] else {
            panic!("expected one neighbour")
        };
        assert!(neighbour.usable_mac().is_some());
        // If the neighbour is deleted afterwards, only the deletion is reported.
        record_changes(&serialize(RouteNetlinkMessage::DelNeighbour(update), 0, 0), &mut changes);
        let [neighbour] = changes.neighbours.values().copied().collect::<Vec<_>>()[..] else {
            panic!("expected one neighbour")
        };
        assert_eq!((neighbour.usable_mac(), neighbour.state), (None, Reachability::Unknown));
    }

    #[test]
    fn invalid_length_ends_the_datagram() {
        for length in [0, 3, 15, 17, u32::MAX - 3] {
            let mut changes = NetworkChanges::default();
            record_changes(&[message(16, length), message(20, 16)].concat(), &mut changes);
            assert!(changes.links, "{length}");
            assert!(!changes.addresses, "{length}");
        }
        let mut changes = NetworkChanges::default();
        record_changes(&[1, 2, 3], &mut changes);
        record_changes(&message(28, 4000), &mut changes);
        assert!(!changes.any());
    }

    #[test]
    fn pending_wake_ups_interrupt_one_wait() {
        let mut monitor = Monitor::open_for_links().unwrap();
        let waker = monitor.waker();
        waker.wake();
        waker.wake();
        let start = std::time::Instant::now();
        monitor.wait(Duration::from_secs(60)).unwrap();
        assert!(start.elapsed() < Duration::from_secs(30));
        // Both wake-ups are consumed, so this wait times out unless a link of this host happens to change.
        let start = std::time::Instant::now();
        if !monitor.wait(Duration::from_millis(50)).unwrap().any() {
            assert!(start.elapsed() >= Duration::from_millis(50));
        }
    }
}
