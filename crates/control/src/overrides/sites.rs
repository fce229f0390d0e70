//! The overrides that drain a whole site.

use std::time::Instant;

use super::{MAX_NAME, Override, OverrideSubject, OverrideValue, Overrides, WireSite};

impl Overrides {
    /// Iterates over the names of the drained sites, in sorted order.
    pub fn drained_sites(&self, now: Instant) -> impl Iterator<Item = &str> {
        self.active(now).filter_map(|(subject, _)| match subject {
            OverrideSubject::Site(name) => Some(name.as_str()),
            _ => None,
        })
    }

    /// Returns true if the site is drained.
    pub fn is_site_drained(&self, now: Instant, site: &str) -> bool {
        self.get(now, &OverrideSubject::Site(site.to_owned())).is_some()
    }

    /// Merges another member's records of sites, and returns those that changed.
    pub(super) fn merge_sites(&mut self, now: Instant, received: Vec<WireSite>) -> Vec<OverrideSubject> {
        let mut changed = Vec::new();
        for WireSite { name, version, is_drained, author, ends_in_ms } in received {
            let is_invalid = !(1..=MAX_NAME).contains(&name.len()) || author.len() > MAX_NAME;
            let subject = OverrideSubject::Site(name);
            if is_invalid || self.records.get(&subject).is_some_and(|known| known.version >= version) {
                continue;
            }
            let value = if is_drained { OverrideValue::Drain } else { OverrideValue::File };
            let ends = ends_in_ms.map(|ms| self.deadline(now, ms));
            let record = Override { version, value, author, ends, resets: None, replaced: None };
            self.records.insert(subject.clone(), record);
            changed.push(subject);
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use phalanx_flow::MemberId;

    use super::super::OverrideRequest;
    use super::*;

    #[test]
    fn site_drain_spreads_ages_and_stays_cleared() {
        let (now, minute) = (crate::test_epoch(), Duration::from_secs(60));
        let set = |overrides: &mut Overrides, value, lasts| {
            let subject = OverrideSubject::Site("oslo".to_owned());
            overrides.set(
                now,
                1,
                MemberId(1),
                OverrideRequest { subject, value, author: "a".into(), lasts, deadline: None },
            );
        };
        let (mut sender, mut receiver) = (Overrides::default(), Overrides::default());
        set(&mut sender, OverrideValue::Drain, Some(2 * minute));
        let old = sender.to_wire(now);
        assert!(old.records.is_empty() && !old.is_empty(), "a site has a list of its own");
        receiver.merge(now, old.clone().aged(60_000));
        assert!(receiver.is_site_drained(now, "oslo") && !receiver.is_site_drained(now, "paris"));
        assert_eq!(receiver.drained_sites(now + minute).count(), 0);
        set(&mut receiver, OverrideValue::File, None);
        assert_eq!(receiver.merge(now, old), []);
        sender.merge(now, receiver.to_wire(now));
        assert!(!sender.is_site_drained(now, "oslo"));
    }
}
