//! Client affinity, and the mapping from a flow to its hash slot.

use crate::hash::{halves, prefix_hash};
use crate::{FlowKey, FlowSeed};

/// The part of a flow that selects its hash slot, and so its backend.
///
/// The byte is 0 without affinity. Otherwise it is one more than the number of low bits of the client's address that
/// are ignored. BPF maps store it in that form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(transparent)]
pub struct Affinity(pub u8);

impl Affinity {
    /// No affinity: the five-tuple selects the slot.
    pub const NONE: Self = Self(0);

    /// The affinity of a service whose VIP is of `family` (4 or 6). `prefix_length` is `None` without affinity.
    pub const fn new(prefix_length: Option<u8>, family: u8) -> Self {
        let Some(prefix_length) = prefix_length else { return Self::NONE };
        let bits: u8 = if family == 4 { 32 } else { 128 };
        Self(bits.saturating_sub(prefix_length).wrapping_add(1))
    }

    /// The hash slot of the flow `key`, where `hash` has the [`slot_bits`] of its [`flow_hash`](crate::flow_hash).
    ///
    /// With affinity it depends only on the client's prefix, so a client has the same slot in all such services.
    #[inline(always)]
    pub const fn slot(self, seed: FlowSeed, key: &FlowKey, hash: u64) -> u16 {
        let Some(ignored) = self.0.checked_sub(1) else { return hash as u16 };
        let (high, low) = halves(key.source);
        let high = high.swap_bytes() & without_low_bits(ignored.saturating_sub(64));
        let low = low.swap_bytes() & without_low_bits(ignored);
        prefix_hash(seed, high, low) as u16
    }
}

/// The bits of a flow's hash that [`Affinity::slot`] takes as the slot of a service without affinity.
///
/// The low bits are the flow's row. Source NAT has a few sources for each row and backend, so a backend must occur in every
/// row to get all of its sources, and the slot comes from the top bits instead.
#[inline(always)]
pub const fn slot_bits(hash: u64, has_source: bool) -> u64 {
    if has_source { hash >> 48 } else { hash }
}

/// A mask that clears the low `count` bits of a word.
#[inline(always)]
const fn without_low_bits(count: u8) -> u64 {
    if count >= 64 { 0 } else { u64::MAX << count }
}

#[cfg(test)]
mod tests {
    use core::net::{IpAddr, Ipv4Addr, Ipv6Addr};

    use super::*;
    use crate::flow_hash;
    use crate::key::{TCP, UDP};

    const SEED: FlowSeed = FlowSeed([1, 2]);

    fn slot(prefix_length: Option<u8>, key: &FlowKey) -> u16 {
        Affinity::new(prefix_length, key.family).slot(SEED, key, flow_hash(SEED, key))
    }

    fn from(client: impl Into<IpAddr>) -> FlowKey {
        let client = client.into();
        FlowKey::new(TCP, (client, 40_000), (client, 80)).unwrap()
    }

    #[test]
    fn slot_without_affinity_is_the_low_bits_of_the_flow_hash() {
        let key = from([10, 9, 0, 1]);
        assert_eq!(slot(None, &key), flow_hash(SEED, &key) as u16);
    }

    #[test]
    fn slot_with_source_nat_is_the_top_bits_of_the_flow_hash() {
        let key = from([10, 9, 0, 1]);
        let slot = |has_source| Affinity::NONE.slot(SEED, &key, slot_bits(0x1234_0000_0000_5678, has_source));
        assert_eq!([slot(true), slot(false)], [0x1234, 0x5678]);
    }

    #[test]
    fn slot_ignores_vip_ports_and_protocol() {
        let key = from([10, 9, 0, 1]);
        let other = FlowKey::new(UDP, (key.source_address(), 1), (IpAddr::from([192, 0, 2, 7]), 53)).unwrap();
        assert_eq!(slot(Some(32), &key), slot(Some(32), &other));
        assert_ne!(slot(None, &key), slot(None, &other));
    }

    #[test]
    fn slot_depends_on_exactly_the_bits_of_the_prefix() {
        for length in 0..=32 {
            let of = |bits: u32| slot(Some(length), &from(Ipv4Addr::from_bits(0x0a09_0001 ^ bits)));
            for bit in 0..32 {
                assert_eq!(of(0) != of(1 << 31 >> bit), bit < length, "bit {bit} of /{length}");
            }
        }
        for length in 0..=128 {
            let of = |bits: u128| slot(Some(length), &from(Ipv6Addr::from_bits((0x2001_0db8 << 96) ^ bits)));
            for bit in 0..128 {
                assert_eq!(of(0) != of(1 << 127 >> bit), bit < length, "bit {bit} of /{length}");
            }
        }
    }

    #[test]
    fn consecutive_prefixes_spread_evenly() {
        let mut counts = [0_u32; 16];
        for network in 0..16_000 {
            counts[usize::from(slot(Some(24), &from(Ipv4Addr::from_bits(network << 8))) % 16)] += 1;
        }
        assert!(counts.iter().all(|count| (850..1150).contains(count)), "{counts:?}");
    }

    /// All members must compute the same slot, so changing these values breaks a running cluster.
    #[test]
    fn slots_are_stable() {
        let v6 = Ipv6Addr::from_bits(0x2001_0db8 << 96 | 9);
        assert_eq!([slot(Some(24), &from([10, 9, 0, 1])), slot(Some(128), &from(v6))], [61_625, 51_874]);
    }
}
