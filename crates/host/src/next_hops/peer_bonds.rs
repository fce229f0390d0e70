//! Remembers the MAC addresses of the other members' bonds.
//!
//! A `balance-alb` or `balance-tlb` bond sends from the address of any port, but the neighbour table has only one of them.
//! A member that missed the others would take a peer's frames to its own `l2` server for a client's, and balance them again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use phalanx_linux::Waker;
use phalanx_status::lock;

/// Any host on the LAN can claim to have a bond, so their number is limited.
const MAX_BONDS: usize = 1024;

/// The addresses of each bond, by the first of them.
pub(super) type Bonds = BTreeMap<[u8; 6], Vec<[u8; 6]>>;

/// Passes the bonds that peers list in their hellos to the next-hop thread. Clones share them.
///
/// A bond is never forgotten, because a peer's kernel keeps forwarding when its daemon has been killed.
#[derive(Clone, Debug, Default)]
pub struct PeerBonds {
    bonds: Arc<Mutex<Bonds>>,
    waker: Option<Waker>,
}

impl PeerBonds {
    pub(super) fn new(waker: Waker) -> Self {
        Self { bonds: Arc::default(), waker: Some(waker) }
    }

    /// Records the MAC addresses of one bond, of which the first is the interface's own.
    pub fn insert(&self, macs: Vec<[u8; 6]>) {
        let Some(&own) = macs.first() else { return };
        let mut bonds = lock(&self.bonds);
        let is_new = match bonds.get(&own) {
            Some(known) => *known != macs,
            None => bonds.len() < MAX_BONDS,
        };
        if is_new {
            bonds.insert(own, macs);
            if let Some(waker) = &self.waker {
                waker.wake();
            }
        }
    }

    pub(super) fn get(&self) -> Bonds {
        lock(&self.bonds).clone()
    }
}

/// Adds to the members' MAC addresses those of the other ports of their bonds.
pub(super) fn add_ports(member_macs: &mut Vec<[u8; 6]>, bonds: &Bonds) {
    let of_members = bonds.values().filter(|ports| ports.iter().any(|port| member_macs.contains(port)));
    let missing: Vec<[u8; 6]> =
        of_members.flatten().filter(|port| !member_macs.contains(port)).copied().collect();
    member_macs.extend(missing);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_bonds_of_members_add_their_ports() {
        let bonds = PeerBonds::default();
        bonds.insert(vec![[1; 6], [9; 6]]);
        bonds.insert(vec![[1; 6], [2; 6], [3; 6]]);
        bonds.insert(vec![[4; 6], [5; 6]]);
        // A `balance-alb` bond may give a neighbour the address of any port.
        let mut member_macs = vec![[2; 6], [7; 6]];
        add_ports(&mut member_macs, &bonds.get());
        assert_eq!(member_macs, [[2; 6], [7; 6], [1; 6], [3; 6]]);
    }
}
