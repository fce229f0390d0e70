//! An nftables table that exempts addresses from the host's destination NAT.
//!
//! Its chains translate each address to itself, before the usual priority. The kernel consults no further NAT chain once
//! a connection has a mapping (`nf_nat_inet_fn` in net/netfilter/nf_nat_core.c), whether of nftables or of iptables.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::nftables::{
    Chain, DESTINATION_MAC, Expression, OwnedTable, arrives_on, compare, compare_mac, has_destination, meta,
    translate_to,
};
use crate::{Mac, Result, has_nat};

/// The exempt addresses.
pub type Exemptions = BTreeMap<IpAddr, Exemption>;

/// The limits of one address's exemption.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Exemption {
    /// The interfaces on which the address's packets are translated all the same.
    pub translated_on: BTreeSet<String>,
    /// The bridges among those, by index, each with the destination MAC addresses of the frames for this host. Other frames
    /// only cross the bridge, and are exempt. With `br_netfilter`, NAT sees them too.
    pub bridges: BTreeMap<u32, Vec<Mac>>,
}

/// Before `dstnat` (-100), and after connection tracking (-200).
const PRIORITY: i32 = -150;

/// Owns the table, which the kernel removes however the process ends.
#[derive(Debug)]
pub struct NatExemptions {
    table: OwnedTable,
    installed: Exemptions,
}

impl NatExemptions {
    /// Changes nothing until [`Self::set`]. `name` is that of the table.
    pub const fn new(name: String) -> Self {
        Self { table: OwnedTable::new(name), installed: Exemptions::new() }
    }

    /// Replaces the exemptions. On a host without NAT it does nothing, because the table would turn connection tracking
    /// on.
    pub fn set(&mut self, wanted: &Exemptions) -> Result<()> {
        if self.installed == *wanted || self.installed.is_empty() && !has_nat() {
            return Ok(());
        }
        self.installed.clear();
        self.table.replace(&chains(wanted))?;
        self.installed.clone_from(wanted);
        Ok(())
    }
}

fn chains(exemptions: &Exemptions) -> Vec<Chain> {
    if exemptions.is_empty() {
        return Vec::new();
    }
    let mut prerouting = Vec::new();
    let mut output = Vec::new();
    for (address, exemption) in exemptions {
        prerouting.push(rule(*address, exemption.translated_on.iter()));
        prerouting
            .extend(exemption.bridges.iter().map(|(index, macs)| crossing_rule(*address, *index, macs)));
        output.push(rule(*address, std::iter::empty()));
    }
    let chain = |name, hook, rules| Chain::nat(name, hook, PRIORITY, rules);
    vec![
        chain("prerouting", libc::NF_INET_PRE_ROUTING, prerouting),
        chain("output", libc::NF_INET_LOCAL_OUT, output),
    ]
}

/// Returns the expressions of `ip daddr ADDRESS iif BRIDGE ether daddr != MAC… dnat to ADDRESS`.
fn crossing_rule(address: IpAddr, bridge: u32, own_macs: &[Mac]) -> Vec<Expression> {
    let mut expressions = has_destination(address);
    expressions.extend(arrives_on(bridge));
    expressions.extend(own_macs.iter().flat_map(|mac| compare_mac(DESTINATION_MAC, libc::NFT_CMP_NEQ, *mac)));
    expressions.extend(translate_to(address));
    expressions
}

/// Returns the expressions of `ip daddr ADDRESS iifname != INTERFACE… dnat to ADDRESS`.
fn rule<'a>(address: IpAddr, interfaces: impl Iterator<Item = &'a String>) -> Vec<Expression> {
    let mut expressions = has_destination(address);
    for interface in interfaces {
        let mut name = interface.clone().into_bytes();
        name.resize(libc::IFNAMSIZ, 0);
        expressions.extend([meta(libc::NFT_META_IIFNAME), compare(libc::NFT_CMP_NEQ, &name)]);
    }
    expressions.extend(translate_to(address));
    expressions
}
