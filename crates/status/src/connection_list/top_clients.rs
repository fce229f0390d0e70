//! Counts connections by the client's prefix, for `/v1/top`.
//!
//! A client's connections are spread evenly over the members, so the largest prefixes of the cluster are also the largest
//! of each member.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::net::IpAddr;

use ipnet::IpNet;
use phalanx_admin::{TopClient, TopClients, TopQuery};
use phalanx_flow::FlowState;
use serde::{Deserialize, Serialize};

use super::{Share, WORDING};
use crate::member_reports::MemberReplies;

/// The most prefixes that a scan counts at a time, in about 10 MB. A flood with forged addresses has one per flow.
const MAX_COUNTED: usize = 100_000;

/// The most prefixes in a member's reply.
const MAX_REPORTED: usize = 10 * TopQuery::MAX_LIMIT as usize;

/// The prefix lengths for IPv4 and IPv6 by which clients are grouped.
pub type Grouping = (u8, u8);

/// A prefix's established, half-open and closed connections.
type Counts = [u64; 3];

/// One member's largest prefixes. The order of the fields is the wire format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefixTally {
    prefixes: HashMap<IpNet, Counts>,
    /// Prefixes were dropped.
    is_approximate: bool,
}

impl PrefixTally {
    pub(super) fn add(&mut self, client: IpAddr, (ipv4, ipv6): Grouping, state: FlowState) {
        let Ok(prefix) = IpNet::new(client, if client.is_ipv4() { ipv4 } else { ipv6 }) else { return };
        if self.prefixes.len() >= MAX_COUNTED {
            self.keep_largest(MAX_COUNTED / 2);
        }
        let index = match state {
            FlowState::Established => 0,
            FlowState::HalfOpen => 1,
            FlowState::Closing | FlowState::Reset => 2,
        };
        self.prefixes.entry(prefix.trunc()).or_default()[index] += 1;
    }

    pub(super) fn finish(mut self) -> Self {
        self.keep_largest(MAX_REPORTED);
        self
    }

    fn keep_largest(&mut self, count: usize) {
        if self.prefixes.len() > count {
            self.is_approximate = true;
            self.prefixes = largest(std::mem::take(&mut self.prefixes), count).into_iter().collect();
        }
    }
}

/// Adds up the members' tallies, and lists the `limit` largest prefixes.
pub fn top_clients(reports: MemberReplies<(Share, PrefixTally)>, limit: u32) -> TopClients {
    let coverage = reports.coverage(&WORDING, |(share, _)| (share.age_ms, share.settled_view));
    let (mut sum, mut connections, mut approximate) = (HashMap::<IpNet, Counts>::new(), 0_u64, false);
    for (share, tally) in reports.received.into_values() {
        connections = connections.saturating_add(share.matched);
        approximate |= tally.is_approximate;
        for (prefix, counts) in tally.prefixes {
            let total = sum.entry(prefix).or_default();
            *total = std::array::from_fn(|index| total[index].saturating_add(counts[index]));
        }
    }
    let client = |(prefix, [established, half_open, closed]): (IpNet, Counts)| TopClient {
        prefix,
        established,
        half_open,
        closed,
    };
    let clients = largest(sum, limit as usize).into_iter().map(client).collect();
    TopClients { clients, connections, approximate, coverage }
}

fn largest(prefixes: HashMap<IpNet, Counts>, count: usize) -> Vec<(IpNet, Counts)> {
    let mut all: Vec<(IpNet, Counts)> = prefixes.into_iter().collect();
    all.sort_unstable_by_key(|(prefix, counts)| {
        (Reverse(counts.iter().copied().fold(0, u64::saturating_add)), *prefix)
    });
    all.truncate(count);
    all
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::net::Ipv4Addr;

    use phalanx_flow::MemberId;

    use super::*;

    #[test]
    fn heavy_client_is_found_in_a_flood_of_forged_addresses() {
        let mut tally = PrefixTally::default();
        for number in 0..3 * MAX_COUNTED as u32 / 2 {
            tally.add(Ipv4Addr::from_bits(number).into(), (32, 64), FlowState::HalfOpen);
            if number % 1000 == 0 {
                let host = [0x2001, 0xdb8, 0, 0, 0, 0, 0, number as u16];
                tally.add(host.into(), (32, 64), FlowState::Established);
            }
        }
        assert!(tally.prefixes.len() <= MAX_COUNTED);
        let share = (Share::default(), tally.finish());
        let received = BTreeMap::from([(MemberId(1), share.clone()), (MemberId(2), share)]);
        let top = top_clients(
            MemberReplies {
                received,
                absent: BTreeSet::new(),
                has_hidden_rows: false,
                other_sites: crate::OtherSites::default(),
            },
            1,
        );
        let prefix = "2001:db8::/64".parse().unwrap();
        assert_eq!(top.clients, [TopClient { prefix, established: 300, half_open: 0, closed: 0 }]);
        assert!(top.approximate);
    }
}
