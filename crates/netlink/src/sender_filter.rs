//! An nftables table that lets only some senders on the LAN reach some ports of this host.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use crate::nftables::{Chain, Expression, OwnedTable, compare, has_destination, meta, payload, verdict};
use crate::{Mac, Result};

/// Before the host's own chains, which may reject a packet with a RST.
const PRIORITY: i32 = -310;

/// The offsets of the addresses in an Ethernet header.
const DESTINATION: i32 = 0;
const SOURCE: i32 = 6;

/// Ports of one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ports {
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
    /// It drops those to these ports.
    pub ports: Vec<Ports>,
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
        self.table.replace(self.rules.as_ref().map(chain).as_slice())
    }
}

fn chain(wanted: &SenderRules) -> Chain {
    let accept = |sender: &Mac| [has_mac(SOURCE, *sender), vec![verdict(libc::NF_ACCEPT)]].concat();
    let mut rules: Vec<_> = wanted.senders.iter().map(accept).collect();
    for (index, mac) in &wanted.interfaces {
        for Ports { address, protocol, range } in &wanted.ports {
            let mut rule = has_destination(*address);
            rule.extend([meta(libc::NFT_META_IIF), compare(libc::NFT_CMP_EQ, &index.to_ne_bytes())]);
            rule.extend(has_mac(DESTINATION, *mac));
            rule.extend([
                meta(libc::NFT_META_L4PROTO),
                compare(libc::NFT_CMP_EQ, &[*protocol]),
                payload(libc::NFT_PAYLOAD_TRANSPORT_HEADER, 2, 2),
                compare(libc::NFT_CMP_GTE, &range.start().to_be_bytes()),
                compare(libc::NFT_CMP_LTE, &range.end().to_be_bytes()),
                verdict(libc::NF_DROP),
            ]);
            rules.push(rule);
        }
    }
    // With `br_netfilter`, `prerouting` runs before a bridge's tc hook and packet sockets, and would drop their packets too.
    Chain { name: "input", kind: "filter", hook: libc::NF_INET_LOCAL_IN, priority: PRIORITY, rules }
}

fn has_mac(offset: i32, mac: Mac) -> Vec<Expression> {
    vec![
        meta(libc::NFT_META_IIFTYPE),
        compare(libc::NFT_CMP_EQ, &libc::ARPHRD_ETHER.to_ne_bytes()),
        payload(libc::NFT_PAYLOAD_LL_HEADER, offset, mac.0.len()),
        compare(libc::NFT_CMP_EQ, &mac.0),
    ]
}
