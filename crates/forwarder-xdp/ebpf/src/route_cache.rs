//! The next hops towards NAT clients. A FIB lookup costs several times as much as the rest of a reply.
//!
//! ```text
//!  client and VIP ─► a word of the microflow cache ─► an entry of NEXT_HOPS, which clients share
//! ```
//! The word expires within a second and with its forwarding plan. An entry is reused for another next hop only after
//! all words that refer to it have expired, so readers need no lock.

use core::arch::asm;

use phalanx_flow::encap::LinkHeader;
use phalanx_flow::microflow_cache::{MicroflowEntry, MicroflowKey};
use phalanx_flow::{BackendIndex, FlowSeed, flow_hash};

use crate::abi::{Header, ResolvedHop, mix};
use crate::flow_keys::of_words;
use crate::maps::NEXT_HOPS;
use crate::stages::{SharedLine, line};

/// The number of entries in `NEXT_HOPS`. A next hop that collides with another one is not cached.
pub(crate) const ENTRIES: u32 = 1 << 13;
/// An entry is free this long after a word last began to refer to it. That is well beyond a word's lifetime.
const REUSE_MS: u64 = 3_000;
/// The [`Entry::used_ms`] of an entry that a CPU is changing.
const BUSY: u64 = u64::MAX >> 1;
/// The interval at which a next hop is reported as in use. The kernel considers a neighbour stale after 15 to 45 s.
const REPORT_MS: u64 = 10_000;

/// An entry of `NEXT_HOPS`.
#[repr(C)]
pub(crate) struct Entry {
    route: Route,
    /// The time at which a word last began to refer to the entry.
    used_ms: u64,
    /// The time at which the next hop was last reported as in use.
    reported_ms: u64,
}

/// A next hop, in words that stay in registers.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Route {
    /// The first eight bytes of the Ethernet header.
    macs: u64,
    /// The next four, and in the high half the [`ResolvedHop::interface`].
    interface: u64,
    /// The MTU, and in the high half the [`Self::next_hop`].
    mtu: u64,
}

impl Route {
    #[inline(always)]
    pub(crate) fn new(hop: &ResolvedHop) -> Self {
        let ([a, b, c, d, e, f], [g, h, i, j, k, l]) = (hop.destination_mac, hop.source_mac);
        Self {
            macs: u64::from_ne_bytes([a, b, c, d, e, f, g, h]),
            interface: u64::from(u32::from_ne_bytes([i, j, k, l])) | u64::from(hop.interface) << 32,
            mtu: hop.mtu.into(),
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

    /// Returns this route with the IPv4 address whose MAC address the kernel fills in.
    #[inline(always)]
    pub(crate) const fn via(self, next_hop: u32) -> Self {
        Self { mtu: self.mtu | (next_hop as u64) << 32, ..self }
    }

    /// That address, or [`crate::abi::ANY_NEXT_HOP`].
    #[inline(always)]
    pub(crate) const fn next_hop(self) -> u32 {
        (self.mtu >> 32) as u32
    }

    /// The route's position in `NEXT_HOPS`.
    #[inline(always)]
    const fn index(self) -> u32 {
        (mix(mix(self.macs ^ self.mtu) ^ self.interface) >> (u64::BITS - ENTRIES.ilog2())) as u32
    }
}

/// The place of one client's route in the cache, at one moment.
pub(crate) struct Place {
    line: SharedLine,
    key: MicroflowKey,
}

impl Place {
    /// The VIP is part of the key, because policy routing may depend on it. So is `scope`, in the place of the ports.
    /// `plans` counts the forwarding plans.
    #[inline(always)]
    pub(crate) fn of(
        header: &Header,
        plans: u32,
        now_ms: u64,
        family: u8,
        [vip, client]: [[u64; 2]; 2],
        scope: u32,
    ) -> Option<Self> {
        // No flow has this key, because its protocol is zero.
        let hash = flow_hash(
            FlowSeed(header.seed),
            &of_words([vip[0], vip[1], client[0], client[1], scope.into()], family),
        );
        Some(Self { line: line(hash, header)?, key: MicroflowKey::new(hash, plans, now_ms) })
    }

    /// Returns the route, unless it is missing or has expired.
    #[inline(always)]
    pub(crate) fn get(&self) -> Option<Route> {
        // The index of a miss is out of range.
        NEXT_HOPS.get(self.key.find(&self.line).backend.0).map(|entry| entry.route)
    }

    /// Caches the route if there is room. Returns true if the caller should report its next hop as in use.
    #[inline(always)]
    pub(crate) fn put(&mut self, route: Route, now_ms: u64) -> bool {
        let index = route.index();
        let Some(entry) = NEXT_HOPS.get_ptr_mut(index) else { return false };
        // SAFETY: the pointer comes from a map lookup, which the verifier checks. Only the CPU that has made the entry
        // busy writes to it.
        let is_due = unsafe {
            let used_ms = (&raw const (*entry).used_ms).read_volatile();
            let Route { macs, interface, mtu } = (&raw const (*entry).route).read_volatile();
            let is_same = macs ^ route.macs | interface ^ route.interface | mtu ^ route.mtu == 0;
            if used_ms == BUSY || !is_same && now_ms < used_ms.wrapping_add(REUSE_MS) {
                return false;
            }
            // A router's entry is shared by all CPUs, so write it only once per clock tick.
            let is_changing = now_ms > used_ms;
            if is_changing && !replace(&raw mut (*entry).used_ms, used_ms, BUSY) {
                return false;
            }
            let is_due = is_changing && (!is_same || now_ms >= (*entry).reported_ms.wrapping_add(REPORT_MS));
            if is_due {
                (&raw mut (*entry).route).write_volatile(route);
                (*entry).reported_ms = now_ms;
            }
            if is_changing {
                replace(&raw mut (*entry).used_ms, BUSY, now_ms);
            }
            is_due
        };
        self.key
            .insert(&mut self.line, MicroflowEntry { backend: BackendIndex(index), is_from_cache: false });
        is_due
    }
}

/// Atomically replaces the word with `new` if it is `old`, and returns true then. This is a full memory barrier.
///
/// # Safety
/// The pointer must be valid for reads and writes.
#[inline(always)]
unsafe fn replace(word: *mut u64, old: u64, new: u64) -> bool {
    let found: u64;
    // SAFETY: the caller guarantees that the word is writable.
    unsafe {
        asm!("r0 = cmpxchg_64({0} + 0, r0, {1})", in(reg) word, in(reg) new, inout("r0") old => found, options(nostack))
    };
    found == old
}
