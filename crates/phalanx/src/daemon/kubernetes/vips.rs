//! Finds out who advertises each VIP, for the Services' conditions and Events.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::VipStatus;
use phalanx_advertise::Advertisements;
use phalanx_flow::MemberId;
use phalanx_kubernetes::Advertisement;
use phalanx_membership::{MemberState, View};

/// A VIP counts as not advertised after this time. A new one waits for all members, and a failover takes a few seconds.
const GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct VipWatch {
    /// What `known` was computed from.
    seen: Arc<Advertisements>,
    known: BTreeMap<IpAddr, Advertisement>,
    /// The VIPs that no member advertises, each with the reason of this member and since when.
    missing: BTreeMap<IpAddr, (String, Instant)>,
}

impl VipWatch {
    /// Returns what is known. A member that is not active knows nothing, because it may lack its peers' offers.
    pub(super) fn update(
        &mut self,
        now: Instant,
        local: MemberId,
        view: &View,
        advertisements: &Arc<Advertisements>,
    ) -> BTreeMap<IpAddr, Advertisement> {
        if view.get(local).is_none_or(|own| own.state != MemberState::Active) {
            *self = Self::default();
        } else if !Arc::ptr_eq(&self.seen, advertisements) {
            self.seen = Arc::clone(advertisements);
            self.read(now, advertisements.statuses(), |id| Some(view.get(MemberId(id))?.address.ip()));
        }
        self.current(now)
    }

    fn read(&mut self, now: Instant, vips: Vec<VipStatus>, address_of: impl Fn(u32) -> Option<IpAddr>) {
        let (mut known, missing) = (std::mem::take(&mut self.known), std::mem::take(&mut self.missing));
        for vip in vips {
            let routed_by: Vec<IpAddr> = vip.routed_by.into_iter().filter_map(&address_of).collect();
            let advertisement = match vip.answered_by.and_then(&address_of) {
                Some(member) if self.seen.is_lan_guessed(vip.address) => {
                    Some(Advertisement::AnsweredEverywhere(member))
                }
                Some(member) => Some(Advertisement::Answered(member)),
                None if !routed_by.is_empty() => Some(Advertisement::Routed(routed_by)),
                None => {
                    let since = missing.get(&vip.address).map_or(now, |(_, since)| *since);
                    self.missing.insert(vip.address, (vip.reason.unwrap_or_default(), since));
                    known.remove(&vip.address)
                }
            };
            self.known.extend(advertisement.map(|advertisement| (vip.address, advertisement)));
        }
    }

    fn current(&self, now: Instant) -> BTreeMap<IpAddr, Advertisement> {
        let mut vips = self.known.clone();
        for (vip, (why, _)) in self.missing.iter().filter(|(_, (_, since))| now - *since >= GRACE) {
            vips.insert(*vip, Advertisement::Missing(why.clone()));
        }
        vips
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_gap_is_reported() {
        let (start, mut watch, address) = (Instant::now(), VipWatch::default(), IpAddr::from([192, 0, 2, 1]));
        let (answered, missing) =
            (Advertisement::Answered(address), Advertisement::Missing("why".to_owned()));
        for (seconds, answered_by, expected) in [
            (0, None, None),
            (1, Some(1), Some(&answered)),
            (9, None, Some(&answered)),
            (14, None, Some(&missing)),
        ] {
            let (now, reason) = (start + Duration::from_secs(seconds), Some("why".to_owned()));
            let vip = VipStatus {
                by_hook: false,
                awaits_hook: false,
                hooks_pending_on: Vec::new(),
                address,
                gateway: false,
                source_prefix: None,
                answered_by,
                routed_by: Vec::new(),
                advertised: false,
                reason,
            };
            watch.read(now, vec![vip], |_| Some(address));
            assert_eq!(watch.current(now).get(&address), expected, "after {seconds} s");
        }
    }
}
