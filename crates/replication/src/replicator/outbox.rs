//! The send queue of one peer, with one slot per flow.
//!
//! A flow takes one slot however long the peer is disconnected. A newer record replaces an older one, an end cancels
//! the record that it ends, and an end is sent before the record of the tuple's next connection.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::time::Instant;

use phalanx_flow::{FlowKey, Record};

use super::aged;
use crate::codec::Item;
use crate::flow_map::{FlowMap, KEPT_CAPACITY};

/// The queued items of one flow, in sending order.
#[derive(Debug, Default)]
struct Slot {
    end: Option<End>,
    associate: Option<Associate>,
    /// The creation time, the idle time in milliseconds, and when the idle time was read.
    touch: Option<(u64, u32, Instant)>,
}

#[derive(Clone, Copy, Debug)]
struct End {
    created_at: u64,
    /// The idle time as of `at`.
    idle_ms: u32,
    at: Instant,
    cache: bool,
}

#[derive(Clone, Copy, Debug)]
struct Associate {
    record: Record,
    /// When the record's idle time was read.
    at: Instant,
    purpose: Purpose,
}

/// The receiver's use of a record. When two are merged, the first variant wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Hold,
    Cache,
}

#[derive(Debug)]
pub(super) struct Outbox {
    slots: FlowMap<Slot>,
    order: VecDeque<FlowKey>,
    capacity: usize,
}

impl Outbox {
    pub(super) fn new(capacity: usize) -> Self {
        Self { slots: FlowMap::default(), order: VecDeque::new(), capacity }
    }

    /// The number of queued flows.
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    /// The number of objects kept in memory.
    pub(super) fn object_count(&self) -> usize {
        self.slots.len() + self.order.len()
    }

    /// The queued records for the peer's flow table.
    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        let waiting = self.slots.values().filter_map(|slot| slot.associate.as_ref());
        waiting.filter(|waiting| waiting.purpose == Purpose::Hold).map(|waiting| &waiting.record)
    }

    pub(super) fn clear(&mut self) {
        self.slots.clear();
        self.order.clear();
    }

    /// Queues an item whose idle time is as of `at`. Returns `false` if the outbox is full and the item was dropped.
    pub(super) fn push(&mut self, at: Instant, item: Item) -> bool {
        let full = self.slots.len() >= self.capacity;
        let slot = match self.slots.entry(*item.key()) {
            Entry::Occupied(slot) => slot.into_mut(),
            Entry::Vacant(_) if full => return false,
            Entry::Vacant(slot) => {
                self.order.push_back(*item.key());
                slot.insert(Slot::default())
            }
        };
        slot.merge(at, item);
        true
    }

    /// Requeues an unacknowledged item at the front. Items queued for its flow since then take precedence.
    pub(super) fn push_back_unacknowledged(&mut self, at: Instant, item: Item) {
        // No capacity check: the item had a place in the queue before, and the window in flight is bounded.
        let slot = match self.slots.entry(*item.key()) {
            Entry::Occupied(slot) => slot.into_mut(),
            Entry::Vacant(slot) => {
                self.order.push_front(*item.key());
                slot.insert(Slot::default())
            }
        };
        let newer = std::mem::take(slot);
        slot.merge(at, item);
        newer.for_each_item(*item.key(), |at, item| slot.merge(at, item));
    }

    /// Drops the queued record and touch of `key` up to `created_at`, because the flow has ended.
    pub(super) fn forget(&mut self, key: &FlowKey, created_at: u64) {
        if let Some(slot) = self.slots.get_mut(key) {
            slot.drop_up_to(created_at);
        }
    }

    /// The next items, at most `max`, with idle times as of `now`.
    pub(super) fn take(&mut self, now: Instant, max: usize) -> Vec<Item> {
        let mut items = Vec::new();
        // A flow's slot in the queue has up to three items.
        while items.len() + 3 <= max
            && let Some(key) = self.order.pop_front()
        {
            let Some(slot) = self.slots.remove(&key) else { continue };
            slot.for_each_item(key, |at, item| items.push(aged_item(item, at, now)));
        }
        if self.order.is_empty() {
            self.order.shrink_to(KEPT_CAPACITY);
            self.slots.shrink_to(KEPT_CAPACITY);
        }
        items
    }
}

impl Slot {
    fn merge(&mut self, at: Instant, item: Item) {
        match item {
            Item::Associate { record, cache } => {
                self.associate(Associate {
                    record,
                    at,
                    purpose: if cache { Purpose::Cache } else { Purpose::Hold },
                });
            }
            Item::End { created_at, idle_ms, cache, .. } => {
                self.drop_up_to(created_at);
                let new = End { created_at, idle_ms, at, cache };
                self.end = Some(match self.end {
                    Some(known) if known.created_at > created_at => {
                        End { cache: known.cache && cache, ..known }
                    }
                    Some(known) => End { cache: known.cache && cache, ..new },
                    None => new,
                });
            }
            Item::Touch { created_at, idle_ms, .. } => self.touch = Some((created_at, idle_ms, at)),
            // Queries and replies have their own queue, and are not retransmitted.
            Item::IdleQuery { .. } | Item::IdleReply { .. } | Item::CacheFill { .. } => {}
        }
    }

    fn associate(&mut self, new: Associate) {
        let created_at = new.record.created_at;
        if created_at != 0 && self.end.is_some_and(|end| created_at <= end.created_at) {
            return;
        }
        match &mut self.associate {
            Some(known) => {
                let purpose = known.purpose.min(new.purpose);
                if !new.record.is_replaced_by(&known.record) {
                    *known = new;
                }
                known.purpose = purpose;
            }
            None => self.associate = Some(new),
        }
    }

    fn drop_up_to(&mut self, created_at: u64) {
        if self.associate.is_some_and(|known| known.record.created_at <= created_at) {
            self.associate = None;
        }
        if self.touch.is_some_and(|(touched, ..)| touched <= created_at) {
            self.touch = None;
        }
    }

    /// Calls `f` for the slot's items in the order in which they must be applied, with the time when each idle time was
    /// read.
    fn for_each_item(self, key: FlowKey, mut f: impl FnMut(Instant, Item)) {
        if let Some(End { created_at, idle_ms, at, cache }) = self.end {
            f(at, Item::End { key, created_at, idle_ms, cache });
        }
        if let Some(Associate { record, at, purpose }) = self.associate {
            f(
                at,
                match purpose {
                    Purpose::Hold => Item::Associate { record, cache: false },
                    Purpose::Cache => Item::Associate { record, cache: true },
                },
            );
        }
        if let Some((created_at, idle_ms, at)) = self.touch {
            f(at, Item::Touch { key, created_at, idle_ms });
        }
    }
}

/// Advances the idle time of `item` from `at` to `now`.
pub(super) fn aged_item(mut item: Item, at: Instant, now: Instant) -> Item {
    match &mut item {
        Item::Associate { record, .. } | Item::CacheFill { record, .. } => {
            record.idle_ms = aged(record.idle_ms, at, now)
        }
        Item::Touch { idle_ms, .. } | Item::End { idle_ms, .. } => *idle_ms = aged(*idle_ms, at, now),
        Item::IdleQuery { .. } | Item::IdleReply { .. } => {}
    }
    item
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::testing::{epoch, key, record};

    fn associate(n: u16, created_at: u64, update: u32) -> Item {
        let mut record = record(n, 1);
        (record.created_at, record.update) = (created_at, update);
        Item::Associate { record, cache: false }
    }

    fn end(n: u16, created_at: u64) -> Item {
        Item::End { key: key(n), created_at, idle_ms: 0, cache: false }
    }

    fn outbox(items: &[Item]) -> (Instant, Outbox) {
        let now = epoch();
        let mut outbox = Outbox::new(10);
        for &item in items {
            assert!(outbox.push(now, item));
        }
        (now, outbox)
    }

    #[test]
    fn newer_record_replaces_older_one_in_either_order() {
        for items in [[associate(1, 5, 1), associate(1, 5, 2)], [associate(1, 5, 2), associate(1, 5, 1)]] {
            let (now, mut outbox) = outbox(&items);
            assert_eq!(outbox.take(now, 100), [associate(1, 5, 2)]);
        }
    }

    #[test]
    fn end_cancels_its_record_and_precedes_the_next_connection() {
        let (now, mut outbox) =
            outbox(&[associate(1, 5, 1), end(1, 5), associate(1, 5, 2), associate(1, 6, 0)]);
        assert_eq!(outbox.take(now, 100), [end(1, 5), associate(1, 6, 0)]);
    }

    #[test]
    fn record_of_an_ended_flow_is_not_queued() {
        let (now, mut outbox) = outbox(&[end(1, 5), associate(1, 5, 2)]);
        assert_eq!(outbox.take(now, 100), [end(1, 5)]);
    }

    #[test]
    fn requeued_items_go_first_and_overwrite_nothing_newer() {
        let (now, mut outbox) = outbox(&[associate(1, 5, 3), associate(3, 5, 1), end(4, 5)]);
        // A disconnect requeues items in reverse sending order.
        for item in [associate(4, 5, 2), associate(1, 5, 2), associate(2, 5, 1)] {
            outbox.push_back_unacknowledged(now, item);
        }
        let sent = outbox.take(now, 100);
        assert_eq!(sent, [associate(2, 5, 1), associate(1, 5, 3), associate(3, 5, 1), end(4, 5)]);
    }

    #[test]
    fn requeued_end_does_not_cancel_the_next_connection() {
        let (now, mut outbox) = outbox(&[associate(1, 6, 1)]);
        outbox.push_back_unacknowledged(now, end(1, 5));
        outbox.push_back_unacknowledged(now, associate(1, 5, 4));
        assert_eq!(outbox.take(now, 100), [end(1, 5), associate(1, 6, 1)]);
    }

    #[test]
    fn flow_table_record_wins_over_cache_record() {
        let Item::Associate { record, .. } = associate(1, 5, 1) else { unreachable!("an association") };
        let cache = Item::Associate { record, cache: true };
        for items in [[cache, associate(1, 5, 1)], [associate(1, 5, 1), cache]] {
            let (now, mut outbox) = outbox(&items);
            assert_eq!(outbox.take(now, 100), [associate(1, 5, 1)]);
        }
        let (now, mut outbox) = outbox(&[cache]);
        assert_eq!(outbox.take(now, 100), [cache], "negative control: a cache record alone is sent");
    }

    #[test]
    fn records_age_while_they_wait() {
        let (now, mut outbox) =
            outbox(&[associate(1, 5, 1), Item::Touch { key: key(2), created_at: 5, idle_ms: 7 }]);
        let sent = outbox.take(now + Duration::from_millis(1_500), 100);
        assert!(matches!(sent[0], Item::Associate { record, .. } if record.idle_ms == 1_500));
        assert!(matches!(sent[1], Item::Touch { idle_ms: 1_507, .. }));
    }

    #[test]
    fn full_outbox_rejects_new_flows_but_updates_queued_ones() {
        let items: Vec<_> = (0..10).map(|n| associate(n, 5, 1)).collect();
        let (now, mut outbox) = outbox(&items);
        assert!(!outbox.push(now, associate(10, 5, 1)));
        assert!(outbox.push(now, associate(9, 5, 2)));
        assert_eq!(outbox.take(now, 6).len(), 4, "room is kept for a slot's three items");
        assert!(outbox.push(now, associate(10, 5, 1)));
    }
}
