//! Finds a packet's service, and checks that its client is allowed.

use crate::abi::{
    FRONT, HAS_BLOCKS, HAS_PORT_RANGES, HAS_SOURCE, HAS_SOURCE_POOLS, Header, NO_BLOCK, SOURCE_ADDRESSES,
    ServiceMapKey, ServiceValue, first_of_eight, front_index, vip_bit,
};
use crate::flow_keys::{Aligned, halves, opaque};
use crate::maps::{EXTENSIONS, FRONT_SERVICES, PORT_RANGES, SERVICES, SOURCES};
use crate::packet_access::read;
use crate::prefix_tries::Query;

/// Returns the service of the flow key `words`.
#[inline(always)]
pub(crate) fn find(header: &Header, plan: u32, words: [u64; 5]) -> Option<&'static ServiceValue> {
    if let Some(value) = find_in_front(plan, words) {
        return Some(value);
    }
    if may_have_ranges(header, plan, words)
        && let Some(value) = find_in_ranges(plan, words)
    {
        return Some(value);
    }
    let key = Aligned([words[2], words[3], u64::from(rest(plan, words))]);
    // SAFETY: the active plan's entries are never changed, and the words begin with the layout of a `ServiceMapKey`.
    unsafe { SERVICES.get(&*(&raw const key).cast::<ServiceMapKey>()) }
        .filter(|value| value.block != NO_BLOCK)
}

/// Returns the port that identifies the flow's service, in memory order. It is the first of a range.
#[inline(always)]
pub(crate) fn identifying_port(header: &Header, plan: u32, words: [u64; 5]) -> u16 {
    if may_have_ranges(header, plan, words)
        && find_in_front(plan, words).is_none()
        && let Some(value) = find_in_ranges(plan, words)
    {
        return u16::from_ne_bytes(value.port_be);
    }
    port(words)
}

/// Returns true if the service accepts packets from the client of the flow key `words`.
#[inline(always)]
pub(crate) fn allows(header: &Header, service: &ServiceValue, plan: u32, words: [u64; 5]) -> bool {
    if header.flags & HAS_BLOCKS != 0 {
        core::hint::cold_path();
        let family = (words[4] >> 40) as u8;
        let query = Query { protocol: family, ..Query::new(plan, [words[0], words[1]]) };
        if query.find(&SOURCES).is_some() {
            return false;
        }
    }
    service.filters_sources == 0
        || Query { service: service.index as u16, ..Query::new(plan, [words[0], words[1]]) }
            .find(&SOURCES)
            .is_some_and(|is_allowed| *is_allowed != 0)
}

/// Returns true if the address is a VIP, a NAT gateway or a source address.
#[inline(always)]
pub(crate) fn is_service_address(address: &[u8; 16], plan: u32) -> bool {
    find_address(address, plan).is_some()
}

/// Returns the entry of such an address.
#[inline(always)]
pub(crate) fn find_address(address: &[u8; 16], plan: u32) -> Option<&'static ServiceValue> {
    let key = ServiceMapKey { address: *address, port_be: [0; 2], protocol: 0, plan: plan as u8 };
    // SAFETY: the active plan's entries are never changed.
    unsafe { SERVICES.get(&key) }
}

/// Returns true if the table in front shows that the flow key `words` is for a source address, or for a service with source NAT.
#[inline(always)]
pub(crate) fn has_source_nat_in_front(header: &Header, plan: u32, words: [u64; 5]) -> bool {
    if header.flags & HAS_SOURCE_POOLS == 0 {
        return false;
    }
    // Otherwise LLVM would keep the intermediate results on the stack, for the lookup of the service that may follow.
    let words = [0, 0, opaque(words[2]), opaque(words[3]), opaque(words[4])];
    find_in_front(plan, words).is_some_and(|service| service.syn_flags & HAS_SOURCE != 0)
        || pool_size_in_front(header, plan, [words[2], words[3]]).is_some()
}

/// Returns the size of the pool that has this address, if the table in front has it. No service has such an address.
#[inline(always)]
pub(crate) fn pool_size_in_front(header: &Header, plan: u32, address: [u64; 2]) -> Option<u8> {
    if header.flags & HAS_SOURCE_POOLS == 0 {
        return None;
    }
    front(plan, first_of_eight(address), 0, u32::from_ne_bytes(SOURCE_ADDRESSES))
        .map(|value| value.index as u8)
}

#[inline(always)]
fn find_in_front(plan: u32, words: [u64; 5]) -> Option<&'static ServiceValue> {
    front(plan, [words[2], words[3]], port(words), rest(plan, words))
}

#[inline(always)]
fn front(plan: u32, [a, b]: [u64; 2], port: u16, rest: u32) -> Option<&'static ServiceValue> {
    let front = FRONT_SERVICES.get(plan.wrapping_mul(FRONT).wrapping_add(front_index(a, b, port)))?;
    (halves(&read(&front.address)) == (a, b) && u32::from_ne_bytes(read(&front.rest)) == rest)
        .then_some(&front.value)
}

#[inline(always)]
fn may_have_ranges(header: &Header, plan: u32, [_, _, a, b, _]: [u64; 5]) -> bool {
    if header.flags & HAS_PORT_RANGES == 0 {
        return false;
    }
    core::hint::cold_path();
    EXTENSIONS.get(plan).is_some_and(|extension| extension.range_vips & vip_bit([a, b]) != 0)
}

#[inline(always)]
fn find_in_ranges(plan: u32, words: [u64; 5]) -> Option<&'static ServiceValue> {
    let [_, _, a, b, tail] = words;
    Query { protocol: (tail >> 32) as u8, port: port(words), ..Query::new(plan, [a, b]) }.find(&PORT_RANGES)
}

/// The destination port.
#[inline(always)]
const fn port(words: [u64; 5]) -> u16 {
    (words[4] >> 16) as u16
}

/// The destination port, the protocol and the forwarding plan, as in a [`ServiceMapKey`].
#[inline(always)]
const fn rest(plan: u32, words: [u64; 5]) -> u32 {
    (words[4] >> 16) as u32 & 0xff_ffff | plan << 24
}
