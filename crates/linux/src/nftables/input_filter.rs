//! Finds out whether the host filters or translates the packets that it receives. What a rule says does not matter.
//!
//! The numbers are those of include/uapi/linux/netfilter/nf_tables.h, and for legacy iptables those of
//! include/uapi/linux/netfilter_ipv4/ip_tables.h.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};

use netlink_packet_core::NlasIterator;
use netlink_sys::Socket;
use socket2::{Domain, Protocol, Type};

use crate::Family;
use crate::nftables::{self, OWNED, has_nat_chain, visit_all};

/// Paths of a chain's nested attributes. A base chain's use count is the number of its rules.
const TABLE: &[u16] = &[1];
const HOOK: &[u16] = &[4, 1];
const POLICY: &[u16] = &[5];
const USE_COUNT: &[u16] = &[6];
const KIND: &[u16] = &[7];

/// Paths of a table's attributes.
const NAME: &[u16] = &[1];
const FLAGS: &[u16] = &[2];

/// `NF_INET_INGRESS`.
const INET_INGRESS: i32 = 5;

/// The hooks of each family that a packet for this host passes.
const INPUT_HOOKS: [(i32, &[i32]); 4] = [
    (libc::NFPROTO_INET, &[INET_INGRESS, libc::NF_INET_PRE_ROUTING, libc::NF_INET_LOCAL_IN]),
    (libc::NFPROTO_IPV4, &[libc::NF_INET_PRE_ROUTING, libc::NF_INET_LOCAL_IN]),
    (libc::NFPROTO_IPV6, &[libc::NF_INET_PRE_ROUTING, libc::NF_INET_LOCAL_IN]),
    (libc::NFPROTO_NETDEV, &[libc::NF_NETDEV_INGRESS]),
];

/// `IPT_SO_GET_INFO` and `IPT_SO_GET_ENTRIES`, which IPv6 shares.
const GET_INFO: libc::c_int = 64;
const GET_ENTRIES: libc::c_int = 65;
/// `XT_TABLE_MAXNAMELEN`. Both requests begin with the table's name.
const NAME_BYTES: usize = 32;
/// `struct ipt_getinfo` has these words after the name: the valid hooks, the offsets of five chains' first entries and
/// of their policies, the number of entries, and their size.
const INFO_WORDS: usize = 13;
/// The offset of the entries in `struct ipt_get_entries`.
const ENTRIES_AT: usize = 40;
/// The size of `struct xt_entry_target`, which the verdict of a policy follows.
const TARGET_BYTES: usize = 32;
/// The verdict `ACCEPT` of a standard target: `-NF_ACCEPT - 1`.
const LEGACY_ACCEPT: i32 = -2;

/// Returns true if a chain at `ingress`, `prerouting` or `input` has a rule, or a policy other than accept. The tables
/// that belong to a process, and whose names begin with `own_prefix`, do not count.
pub fn has_input_filter(own_prefix: &str) -> io::Result<bool> {
    if has_legacy_input_filter() {
        return Ok(true);
    }
    let mut found = false;
    for (family, hooks) in INPUT_HOOKS {
        // An operator may well name a table after this program.
        let mut unowned = Vec::new();
        visit_all(libc::NFT_MSG_GETTABLE, family, |table| {
            if find(table, FLAGS).try_into().is_ok_and(|flags| i32::from_be_bytes(flags) & OWNED == 0) {
                unowned.push(find(table, NAME));
            }
        })?;
        visit_all(libc::NFT_MSG_GETCHAIN, family, |chain| {
            let is_at_input = hooks.iter().any(|hook| find(chain, HOOK) == hook.to_be_bytes());
            let table = find(chain, TABLE);
            let is_foreign = !table.starts_with(own_prefix.as_bytes()) || unowned.contains(&table);
            let is_empty =
                find(chain, USE_COUNT) == [0; 4] && find(chain, POLICY) == libc::NF_ACCEPT.to_be_bytes();
            found |= is_at_input && is_foreign && !is_empty && find(chain, KIND) == b"filter\0";
        })?;
    }
    Ok(found)
}

/// Like [`has_input_filter`], for legacy iptables alone, which notifies nobody of its changes.
pub fn has_legacy_input_filter() -> bool {
    [Family::V4, Family::V6].into_iter().any(|family| {
        // A table that cannot be read, as during its replacement, may well filter.
        legacy_tables(family)
            .lines()
            .any(|name| name != "nat" && legacy_table_filters(family, name).unwrap_or(true))
    })
}

/// Returns true if the host has a NAT chain.
pub fn has_nat() -> bool {
    has_legacy_nat() || has_nat_chain().unwrap_or(false)
}

/// Like [`has_nat`], for legacy iptables alone.
pub fn has_legacy_nat() -> bool {
    [Family::V4, Family::V6].into_iter().any(|family| legacy_tables(family).lines().any(|name| name == "nat"))
}

/// Becomes readable when the nftables ruleset changes.
#[derive(Debug)]
pub struct RulesetMonitor(Socket);

impl RulesetMonitor {
    /// Subscribes in the calling thread's network namespace.
    pub fn open() -> io::Result<Self> {
        let socket = nftables::open()?;
        socket.add_membership(libc::NFNLGRP_NFTABLES.cast_unsigned())?;
        Ok(Self(socket))
    }

    /// Returns true if the ruleset has changed since the last call.
    pub fn poll(&self) -> bool {
        let mut has_changed = false;
        loop {
            match self.0.recv(&mut &mut [0; 16][..], 0) {
                Ok(_) => has_changed = true,
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => has_changed = true,
                Err(_) => return has_changed,
            }
        }
    }
}

impl AsFd for RulesetMonitor {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The names of the loaded tables, one in each line. Asking for another table would load it.
fn legacy_tables(family: Family) -> String {
    let prefix = if family == Family::V4 { "ip" } else { "ip6" };
    std::fs::read_to_string(format!("/proc/thread-self/net/{prefix}_tables_names")).unwrap_or_default()
}

fn legacy_table_filters(family: Family, name: &str) -> io::Result<bool> {
    // The last is the size of `struct ipt_entry` or `struct ip6t_entry`.
    let (domain, level, entry_bytes) = match family {
        Family::V4 => (Domain::IPV4, libc::IPPROTO_IP, 112),
        Family::V6 => (Domain::IPV6, libc::IPPROTO_IPV6, 168),
    };
    let socket = socket2::Socket::new(domain, Type::DGRAM, Some(Protocol::UDP))?;
    let get = |option, rest: &[u8], length: usize| {
        let mut buffer = name.as_bytes().to_vec();
        buffer.resize(NAME_BYTES, 0);
        buffer.extend_from_slice(rest);
        buffer.resize(length, 0);
        let mut length = length as libc::socklen_t;
        // SAFETY: the call reads and writes at most `length` bytes, which is the size of `buffer`.
        let result = unsafe {
            libc::getsockopt(socket.as_raw_fd(), level, option, buffer.as_mut_ptr().cast(), &raw mut length)
        };
        if result == 0 { Ok(buffer) } else { Err(io::Error::last_os_error()) }
    };
    let info = get(GET_INFO, &[], NAME_BYTES + 4 * INFO_WORDS)?;
    let words: Vec<u32> = info[NAME_BYTES..].as_chunks().0.iter().copied().map(u32::from_ne_bytes).collect();
    let (valid_hooks, firsts, policies, size) = (words[0], &words[1..6], &words[6..11], words[12]);
    let hooks = [libc::NF_INET_PRE_ROUTING, libc::NF_INET_LOCAL_IN].map(|hook| hook as usize);
    let mut hooks = hooks.into_iter().filter(|hook| valid_hooks >> hook & 1 != 0);
    if hooks.clone().any(|hook| firsts[hook] != policies[hook]) {
        return Ok(true);
    }
    let entries = get(GET_ENTRIES, &size.to_ne_bytes(), ENTRIES_AT + size as usize)?;
    Ok(hooks.any(|hook| {
        let verdict_at = ENTRIES_AT + policies[hook] as usize + entry_bytes + TARGET_BYTES;
        entries.get(verdict_at..verdict_at + 4) != Some(&LEGACY_ACCEPT.to_ne_bytes())
    }))
}

/// Returns the value at a path of nested attributes, or no bytes.
fn find(attributes: &[u8], path: &[u16]) -> Vec<u8> {
    let [kind, rest @ ..] = path else { return attributes.to_vec() };
    let found = NlasIterator::new(attributes).map_while(Result::ok).find(|one| one.kind() == *kind);
    found.map(|one| find(one.value(), rest)).unwrap_or_default()
}
