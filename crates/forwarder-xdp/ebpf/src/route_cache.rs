//! The next hops towards NAT clients. A FIB lookup costs several times as much as the rest of a reply.
//!
//! All CPUs share the cache without a lock. An entry's first word is a keyed hash of the client, the VIP and the
//! forwarding plan, XORed with the other words. One comparison thus rejects both another client's entry and one that is
//! being overwritten.

use phalanx_flow::encap::LinkHeader;
use phalanx_flow::{FlowSeed, flow_hash};

use crate::abi::{Header, Hop};
use crate::flow_keys::of_words;
use crate::maps::ROUTES;

/// The number of sets. With two entries each, they take 1 MiB.
pub(crate) const SETS: u32 = 1 << 14;
/// A change of a route or a neighbour takes effect within this time, as it does for backends.
const LIFETIME_MS: u32 = 1_000;

/// Two entries, in one CPU cache line. Each is a check word and the three words of a [`Route`].
#[repr(C)]
pub(crate) struct Set([[u64; 4]; 2]);

/// A next hop, in words that stay in registers.
#[derive(Clone, Copy)]
pub(crate) struct Route {
    /// The first eight bytes of the Ethernet header.
    macs: u64,
    /// The next four, and in the high half the [`Hop::interface`].
    interface: u64,
    /// The MTU, and in the high half the time of the FIB lookup.
    mtu: u64,
}

impl Route {
    #[inline(always)]
    pub(crate) fn new(hop: &Hop, now_ms: u64) -> Self {
        let ([a, b, c, d, e, f], [g, h, i, j, k, l]) = (hop.destination_mac, hop.source_mac);
        Self {
            macs: u64::from_ne_bytes([a, b, c, d, e, f, g, h]),
            interface: u64::from(u32::from_ne_bytes([i, j, k, l])) | u64::from(hop.interface) << 32,
            mtu: u64::from(hop.mtu) | now_ms << 32,
        }
    }

    #[inline(always)]
    pub(crate) fn link(self) -> LinkHeader {
        let ([a, b, c, d, e, f, g, h], [i, j, k, l, ..]) =
            (self.macs.to_ne_bytes(), self.interface.to_ne_bytes());
        LinkHeader { destination: [a, b, c, d, e, f], source: [g, h, i, j, k, l] }
    }

    #[inline(always)]
    pub(crate) const fn interface(self) -> u32 {
        (self.interface >> 32) as u32
    }

    #[inline(always)]
    pub(crate) const fn mtu(self) -> u16 {
        self.mtu as u16
    }

    #[inline(always)]
    const fn checksum(self) -> u64 {
        self.macs ^ self.interface ^ self.mtu
    }
}

/// The place of one client's route in the cache.
pub(crate) struct Place {
    set: *mut Set,
    tag: u64,
}

impl Place {
    /// The VIP is part of the key, because policy routing may depend on it. `plans` counts the forwarding plans.
    #[inline(always)]
    pub(crate) fn of(
        header: &Header,
        plans: u32,
        family: u8,
        vip: [u64; 2],
        client: [u64; 2],
    ) -> Option<Self> {
        let hash =
            flow_hash(FlowSeed(header.seed), &of_words([vip[0], vip[1], client[0], client[1], 0], family));
        Some(Self { set: ROUTES.get_ptr_mut((hash >> 32) as u32 % SETS)?, tag: hash ^ u64::from(plans) })
    }

    /// Returns the route, unless it is missing or has expired.
    #[inline(always)]
    pub(crate) fn get(&self, now_ms: u64) -> Option<Route> {
        let (check, mut route) = self.read(0);
        if check ^ route.checksum() != self.tag {
            let check;
            (check, route) = self.read(1);
            if check ^ route.checksum() != self.tag {
                return None;
            }
        }
        (age_ms(route, now_ms) < LIFETIME_MS).then_some(route)
    }

    /// Stores a route over the client's earlier one, or else over the older of the two.
    #[inline(always)]
    pub(crate) fn put(&self, route: Route, now_ms: u64) {
        let ((first_check, first), (second_check, second)) = (self.read(0), self.read(1));
        let is_first = first_check ^ first.checksum() == self.tag
            || second_check ^ second.checksum() != self.tag
                && age_ms(first, now_ms) >= age_ms(second, now_ms);
        let words = [self.tag ^ route.checksum(), route.macs, route.interface, route.mtu];
        // SAFETY: the pointer comes from a map lookup, which the verifier checks.
        unsafe { if is_first { (*self.set).0[0] = words } else { (*self.set).0[1] = words } }
    }

    #[inline(always)]
    fn read(&self, way: usize) -> (u64, Route) {
        // SAFETY: the pointer comes from a map lookup. Each word is read once, because other CPUs may change it.
        let word = |index: usize| unsafe { (&raw const (*self.set).0[way][index]).read_volatile() };
        (word(0), Route { macs: word(1), interface: word(2), mtu: word(3) })
    }
}

#[inline(always)]
const fn age_ms(route: Route, now_ms: u64) -> u32 {
    (now_ms as u32).wrapping_sub((route.mtu >> 32) as u32)
}
