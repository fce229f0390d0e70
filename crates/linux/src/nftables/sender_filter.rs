//! An nftables table that lets only some senders on the LAN reach some ports of this host.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use crate::nftables::{
    Chain, DESTINATION_MAC, Expression, OwnedTable, SOURCE_MAC, arrives_on, compare, compare_mac,
    has_destination, meta, no_tracking, payload, verdict,
};
use crate::{Mac, Result};

/// Before connection tracking (-200) and the host's own chains, which may reject a packet with a RST.
const PRIORITY: i32 = -310;

/// Ports of one address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct AddressPorts {
    /// The destination address.
    pub address: IpAddr,
    /// The IP protocol number of TCP or UDP.
    pub protocol: u8,
    /// The destination ports.
    pub range: RangeInclusive<u16>,
}

/// What a [`SenderFilter`] drops.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SenderRules {
    /// The filter applies to the frames that arrive on the interface with this index, for this MAC address.
    pub interfaces: Vec<(u32, Mac)>,
    /// Those of the interfaces that are bridges. The filter also hides their frames from connection tracking and NAT.
    pub bridges: Vec<(u32, Mac)>,
    /// It drops the frames to these ports.
    pub ports: Vec<AddressPorts>,
    /// The frames of these senders pass.
    pub senders: Vec<Mac>,
}

/// Owns the table, which the kernel removes however the process ends.
#[derive(Debug)]
pub struct SenderFilter {
    table: OwnedTable,
    rules: Option<SenderRules>,
}

impl SenderFilter {
    /// Changes nothing until [`Self::set`]. `name` is that of the table.
    pub const fn new(name: String) -> Self {
        Self { table: OwnedTable::new(name), rules: None }
    }

    /// Replaces the rules, if they have changed. After an error nothing is dropped.
    pub fn set(&mut self, rules: Option<SenderRules>) -> Result<()> {
        if self.rules == rules {
            return Ok(());
        }
        self.rules = rules;
        self.table.replace(&self.rules.as_ref().map(chains).unwrap_or_default())
    }
}

fn chains(wanted: &SenderRules) -> Vec<Chain> {
    let chain = |name, hook, rules| Chain::filter(name, hook, PRIORITY, rules);
    // With `br_netfilter`, `prerouting` runs before a bridge's tc hook and packet sockets. A drop there would take their
    // packets too, and destination NAT there would lead the packets past them to a container.
    let dropping = rules(wanted, &wanted.interfaces, &verdict(libc::NF_DROP));
    let mut chains = vec![chain("input", libc::NF_INET_LOCAL_IN, dropping)];
    if !wanted.bridges.is_empty() {
        chains.push(chain(
            "prerouting",
            libc::NF_INET_PRE_ROUTING,
            rules(wanted, &wanted.bridges, &no_tracking()),
        ));
    }
    chains
}

/// Returns the rules that apply `action` to the frames of other senders on these interfaces.
fn rules(wanted: &SenderRules, interfaces: &[(u32, Mac)], action: &Expression) -> Vec<Vec<Expression>> {
    let accept = |sender: &Mac| {
        [compare_mac(SOURCE_MAC, libc::NFT_CMP_EQ, *sender), vec![verdict(libc::NF_ACCEPT)]].concat()
    };
    let mut rules: Vec<_> = wanted.senders.iter().map(accept).collect();
    for (index, mac) in interfaces {
        for AddressPorts { address, protocol, range } in &wanted.ports {
            let mut rule = has_destination(*address);
            rule.extend(arrives_on(*index));
            rule.extend(compare_mac(DESTINATION_MAC, libc::NFT_CMP_EQ, *mac));
            rule.extend([
                meta(libc::NFT_META_L4PROTO),
                compare(libc::NFT_CMP_EQ, &[*protocol]),
                payload(libc::NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2),
                compare(libc::NFT_CMP_GTE, &range.start().to_be_bytes()),
                compare(libc::NFT_CMP_LTE, &range.end().to_be_bytes()),
                action.clone(),
            ]);
            rules.push(rule);
        }
    }
    rules
}
