//! The records that keep a site's members from starting to serve, until an operator lets them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use phalanx_flow::MemberId;
use serde::{Deserialize, Serialize};

use super::{MAX_NAME, MAX_RECORDS, Overrides, Version, WireSuspension};

/// What a suspension covers within its site. The names of the variants are part of the stored format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Suspension {
    /// The site's last member has retired, so no member puts a service in force.
    Site,
    /// This member has retired, and puts no service in force.
    Member(u32),
    /// Another program had this VIP when a member started, so no member puts its services in force.
    Vip(IpAddr),
}

/// The services that a member leaves out until an operator lets it serve them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Suspended {
    /// The member leaves all services out.
    pub is_retired: bool,
    /// The member leaves out the file's and the applied services on these VIPs.
    pub vips: BTreeSet<IpAddr>,
}

/// Whether a suspension is set or lifted. Of two records, the higher version wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SuspensionRecord {
    version: Version,
    is_set: bool,
}

impl Overrides {
    /// Iterates over the suspensions that are set for `site`.
    pub fn suspensions<'a>(&'a self, site: &'a str) -> impl Iterator<Item = Suspension> + 'a {
        let set = self.suspensions.iter().filter(move |((of, _), record)| of == site && record.is_set);
        set.map(|((_, suspension), _)| *suspension)
    }

    /// Sets or lifts a suspension on `member`. `wall_ms` is the Unix time in milliseconds.
    pub(super) fn set_suspension(
        &mut self,
        wall_ms: u64,
        member: MemberId,
        key: (String, Suspension),
        is_set: bool,
    ) {
        // The new version exceeds the known one, so that it wins even if another member's clock is ahead.
        let after_known = self.suspensions.get(&key).map_or(0, |known| known.version.at_ms.saturating_add(1));
        let version = Version { at_ms: wall_ms.max(after_known), member: member.0 };
        self.suspensions.insert(key, SuspensionRecord { version, is_set });
    }

    pub(super) fn merge_suspensions(&mut self, received: Vec<WireSuspension>) {
        for WireSuspension { site, suspension, version, is_set } in received {
            let key = (site, suspension);
            let is_taken = match self.suspensions.get(&key) {
                Some(known) => known.version < version,
                None => key.0.len() <= MAX_NAME && self.suspensions.len() < MAX_RECORDS,
            };
            if is_taken {
                self.suspensions.insert(key, SuspensionRecord { version, is_set });
            }
        }
    }

    pub(super) fn suspensions_to_wire(&self) -> Vec<WireSuspension> {
        let encode =
            |((site, suspension), record): (&(String, Suspension), &SuspensionRecord)| WireSuspension {
                site: site.clone(),
                suspension: *suspension,
                version: record.version,
                is_set: record.is_set,
            };
        self.suspensions.iter().map(encode).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{OverrideEvent, OverrideExchange};
    use super::*;

    #[test]
    fn suspension_spreads_to_its_site_only_and_stays_lifted_despite_a_slow_clock() {
        let now = crate::test_epoch();
        let of = |member: &OverrideExchange, site| member.overrides().suspensions(site).collect::<Vec<_>>();
        let mut retiring = OverrideExchange::default();
        retiring.suspend(9_000, MemberId(1), "oslo", &[Suspension::Site]);
        let retired = retiring.overrides().to_wire(now);

        let mut peer = OverrideExchange::default();
        peer.handle_request(now, retired.clone());
        assert_eq!(peer.poll_event(), Some(OverrideEvent::Changed), "the peer stores it");
        assert_eq!((of(&peer, "oslo"), of(&peer, "paris")), (vec![Suspension::Site], vec![]));
        peer.handle_request(now, retired.clone());
        assert_eq!(peer.poll_event(), None);

        peer.lift(1_000, MemberId(2), "oslo", &[Suspension::Site]);
        peer.handle_request(now, retired);
        retiring.handle_request(now, peer.overrides().to_wire(now));
        assert_eq!((of(&peer, "oslo"), of(&retiring, "oslo")), (vec![], vec![]));
    }
}
