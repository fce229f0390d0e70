//! Membership in any number of IPv6 multicast groups.
//!
//! The kernel charges each membership to its socket's `net.core.optmem_max`. At 20,480 bytes, the default before Linux 6.8, a socket
//! holds about 360, so memberships are spread over as many sockets as they need.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv6Addr;

use socket2::{Domain, Socket, Type};

/// An interface index and a multicast address.
pub(crate) type Group = (u32, Ipv6Addr);

/// The groups that have been joined. Dropping it leaves them.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    sockets: Vec<Socket>,
    /// The position in `sockets` that holds each membership.
    joined: BTreeMap<Group, usize>,
}

impl Groups {
    /// Joins and leaves groups until they equal `wanted`. A group that cannot be joined does not stop the others.
    pub(crate) fn set(&mut self, wanted: &BTreeSet<Group>) -> io::Result<()> {
        self.joined.retain(|group @ (index, address), socket| {
            let stays = wanted.contains(group);
            if !stays {
                // This fails only if the membership is gone already.
                let _ = self.sockets[*socket].leave_multicast_v6(address, *index);
            }
            stays
        });
        let mut result = Ok(());
        for group in wanted {
            if !self.joined.contains_key(group) {
                match self.join(*group) {
                    Ok(socket) => drop(self.joined.insert(*group, socket)),
                    Err(error) => result = Err(error),
                }
            }
        }
        result
    }

    /// Joins on the first socket that has room, or on a new one, and returns that socket's position.
    fn join(&mut self, (index, address): Group) -> io::Result<usize> {
        for (position, socket) in self.sockets.iter().enumerate() {
            match socket.join_multicast_v6(&address, index) {
                Err(error) if error.raw_os_error() == Some(libc::ENOMEM) => {}
                result => return result.map(|()| position),
            }
        }
        let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
        socket.join_multicast_v6(&address, index)?;
        self.sockets.push(socket);
        Ok(self.sockets.len() - 1)
    }
}
