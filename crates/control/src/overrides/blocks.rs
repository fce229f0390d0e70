//! The overrides that block a prefix of clients.

use std::time::Instant;

use phalanx_forwarder::Block;

use super::{MAX_NAME, Override, OverrideSubject, OverrideValue, Overrides, WireBlock};

/// The most active blocks with which a member accepts another. Every exchange carries all of them, so long lists belong
/// in `denied_sources`.
pub const MAX_BLOCKS: usize = 1000;

/// The most records of blocks, including cleared and expired ones. It leaves room for the blocks of both sides of a
/// partition.
pub(super) const MAX_BLOCK_RECORDS: usize = 4 * MAX_BLOCKS;

impl Overrides {
    /// Iterates over the active blocks, in sorted order.
    pub fn blocks(&self, now: Instant) -> impl Iterator<Item = (Block, &Override)> {
        self.active(now).filter_map(|(subject, record)| match subject {
            OverrideSubject::Block(block) => Some((*block, record)),
            _ => None,
        })
    }

    /// Merges another member's blocks, and returns those that changed.
    pub(super) fn merge_blocks(&mut self, now: Instant, received: Vec<WireBlock>) -> Vec<OverrideSubject> {
        let mut changed = Vec::new();
        for WireBlock { prefix, service, version, is_blocked, author, ends_in_ms } in received {
            let subject =
                OverrideSubject::Block(Block { service: service.as_ref().map(|(key, _)| *key), prefix });
            let is_invalid = prefix != prefix.trunc()
                || author.len() > MAX_NAME
                || service.as_ref().is_some_and(|(_, name)| name.len() > MAX_NAME);
            if is_invalid || self.records.get(&subject).is_some_and(|known| known.version >= version) {
                continue;
            }
            if let Some((key, name)) = &service {
                self.names.learn(*key, name);
            }
            let value = if is_blocked { OverrideValue::Block } else { OverrideValue::File };
            let ends = ends_in_ms.map(|ms| self.deadline(now, ms));
            let record = Override { version, value, author, ends, resets: None, replaced: None };
            self.records.insert(subject.clone(), record);
            changed.push(subject);
        }
        changed
    }

    pub(super) fn block_to_wire(
        &self,
        block: Block,
        record: &Override,
        ends_in_ms: Option<u64>,
    ) -> WireBlock {
        WireBlock {
            prefix: block.prefix,
            service: block.service.map(|key| (key, self.names.name(key).to_owned())),
            version: record.version,
            is_blocked: record.value == OverrideValue::Block,
            author: record.author.clone(),
            ends_in_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};
    use std::time::Duration;

    use phalanx_flow::MemberId;
    use phalanx_forwarder::ServiceKey;

    use super::super::OverrideRequest;
    use super::*;

    const WEB: ServiceKey =
        ServiceKey { address: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), port: 80, protocol: 6 };
    const MINUTE: Duration = Duration::from_secs(60);

    fn block(number: u32) -> Block {
        Block { service: Some(WEB), prefix: IpAddr::from(Ipv4Addr::from_bits(number)).into() }
    }

    fn set(
        overrides: &mut Overrides,
        subject: OverrideSubject,
        value: OverrideValue,
        lasts: Option<Duration>,
    ) {
        let request = OverrideRequest { subject, value, author: "alice".to_owned(), lasts, deadline: None };
        overrides.set(crate::test_epoch(), 1, MemberId(1), request);
    }

    fn active(overrides: &Overrides, now: Instant) -> Vec<Block> {
        overrides.blocks(now).map(|(block, _)| block).collect()
    }

    #[test]
    fn block_spreads_ages_and_stays_cleared() {
        let (now, mut sender, mut receiver) =
            (crate::test_epoch(), Overrides::default(), Overrides::default());
        sender.set_services([(WEB, "web".to_owned())]);
        set(&mut sender, OverrideSubject::Block(block(1)), OverrideValue::Block, Some(2 * MINUTE));
        let old = sender.to_wire(now);
        assert!(old.records.is_empty() && old.nat.is_empty(), "a block has a list of its own");
        receiver.merge(now, old.clone().aged(60_000));
        assert_eq!((active(&receiver, now), receiver.service_name(WEB)), (vec![block(1)], "web"));
        assert_eq!(active(&receiver, now + MINUTE + MINUTE / 2), []);

        set(&mut receiver, OverrideSubject::Block(block(1)), OverrideValue::File, None);
        assert_eq!(receiver.merge(now, old), []);
        sender.merge(now, receiver.to_wire(now));
        assert_eq!(active(&sender, now), []);
    }

    #[test]
    fn flood_of_blocks_evicts_only_inactive_blocks() {
        let (now, mut overrides) = (crate::test_epoch(), Overrides::default());
        set(&mut overrides, OverrideSubject::Member(3), OverrideValue::File, None);
        set(&mut overrides, OverrideSubject::Block(block(0)), OverrideValue::Block, None);
        let mut flood = overrides.to_wire(now);
        let template = WireBlock { is_blocked: false, ..flood.blocks[0].clone() };
        flood
            .blocks
            .extend((1..5000).map(|number| WireBlock { prefix: block(number).prefix, ..template.clone() }));
        overrides.merge(now, flood.clone());
        assert_eq!(
            (overrides.to_wire(now).blocks.len(), active(&overrides, now)),
            (MAX_BLOCK_RECORDS, vec![block(0)])
        );
        assert!(overrides.latest(&OverrideSubject::Member(3)).is_some());
        assert_eq!(overrides.merge(now, flood), [], "the evicted records are no news");
    }
}
