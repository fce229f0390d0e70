//! Member metadata. Each member publishes a versioned item through foca's custom broadcasts, and the last writer wins.

use std::{
    cmp::Ordering,
    collections::BTreeMap,
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use phalanx_flow::MemberId;
use serde::{Deserialize, Serialize};

use crate::wire::encode;
use crate::{
    digest::Digest,
    identity::{Identity, member_id},
    release::Release,
};

/// The maximum size of an encoded item. Several must fit into one datagram.
pub const MAX_ITEM_BYTES: usize = 400;

/// The maximum number of items kept, including those of dead members. It bounds the memory that a faulty peer can use
/// up.
pub const MAX_ITEMS: usize = 8192;

/// The maximum number of VIPs that a member can exclude from its ARP and NDP replies. The list must fit into an item.
pub const MAX_EXCEPTIONS: usize = 12;

/// The maximum length of a member's or a site's name, in bytes. Several metadata items must fit into one gossip datagram.
pub const MAX_NAME_BYTES: usize = 64;

/// The maximum length of a version, in bytes, with which the longest item is within [`MAX_ITEM_BYTES`].
pub const MAX_VERSION_BYTES: usize = 24;

/// The metadata that a member publishes. The driver provides it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metadata {
    /// The member's relative share of the rows. A member with weight 0 is a director, which forwards but owns no rows.
    ///
    /// The driver sets the desired weight. In a view this field has the effective weight, and
    /// [`crate::MemberView::change_request`] has the desired one.
    pub weight: u32,
    /// The name of its site, at most [`MAX_NAME_BYTES`] bytes.
    pub site: String,
    /// The address of its admin REST API, if it is published.
    pub admin_address: Option<SocketAddr>,
    /// Its QUIC address, for transfers and for push-pull.
    pub transfer_address: Option<SocketAddr>,
    /// SHA-256 of its QUIC certificate, which its peers pin.
    pub fingerprint: [u8; 32],
    /// True if it caches the records of all flows (`cache = "all"`).
    pub cache: bool,
    /// Its software version; at most [`MAX_VERSION_BYTES`] bytes.
    pub version: String,
    /// The digest of its backend lists. A difference causes a warning on every member.
    pub backends: Digest,
    /// The number of flows that it holds.
    pub flows: u64,
    /// The number of flows that it owns and whose backup has not acknowledged them.
    pub unprotected: u64,
    /// The VIPs for which it replies to ARP and NDP requests. `None` means no VIP. `Some` means all VIPs except the
    /// listed ones, which are at most [`MAX_EXCEPTIONS`] identifiers chosen by the driver.
    // Encoded after the item.
    #[serde(skip)]
    pub answers: Option<Vec<u32>>,
    /// Identifies its complete list of VIPs, which peers fetch over QUIC. `None` until its item is known.
    // Encoded after `answers`.
    #[serde(skip)]
    pub offer: Option<OfferSummary>,
    /// The state of its service catalog. `None` until its item is known.
    // Encoded after `offer`.
    #[serde(skip)]
    pub catalog: Option<CatalogSummary>,
    /// The digest of its list of NAT backends, which peers fetch over QUIC. `None` if the list is empty.
    // Encoded after `catalog`.
    #[serde(skip)]
    pub nat_replies: Option<u32>,
    /// True if it replicates connections only after `replicate_after`, so that its loss leaves some without a record.
    // Encoded after `nat_replies`.
    #[serde(skip)]
    pub has_young_flows: bool,
    /// Its name, at most [`MAX_NAME_BYTES`] bytes. Empty if the item has no room for it.
    // Encoded after `has_young_flows`.
    #[serde(skip)]
    pub name: String,
    /// Its latest pause, which [`crate::Membership::report_pause`] sets. `None` if it has had none, and if the item has no room for it.
    // Encoded after `name`.
    #[serde(skip)]
    pub pause: Option<Pause>,
}

/// A time in which a member did not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pause {
    /// Differs from that of the member's previous pause.
    pub serial: u8,
    /// The length of its longest recent pause.
    pub longest_ms: u32,
}

/// The gossiped state of a member's service catalog, whose records peers fetch over QUIC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogSummary {
    /// Members with equal digests have the same catalog.
    pub digest: u64,
    /// The Unix time of the latest change that the member has.
    pub latest_ms: u64,
    /// False if the member could not put the catalog's services in force.
    pub is_in_force: bool,
    /// True if the member could not write the catalog to its state directory.
    pub is_store_failing: bool,
    /// True once the member has had the active members' catalog in force. It does not request to join before.
    pub has_caught_up: bool,
}

/// The gossiped part of a member's offer, which lists the VIPs that it can advertise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferSummary {
    /// Increases with each change of the offer, within one process.
    pub serial: u32,
    /// True if the member can answer ARP or NDP for at least one VIP.
    pub answers_any: bool,
}

impl Metadata {
    /// Returns true if `other` differs in anything but the counters, which need not be published at once.
    pub(crate) fn differs_from(&self, other: &Self) -> bool {
        // The pattern is exhaustive, so that adding a field causes a compile error here.
        let Self {
            weight,
            site,
            admin_address,
            transfer_address,
            fingerprint,
            cache,
            version,
            backends,
            flows: _,
            unprotected: _,
            answers,
            offer,
            catalog,
            nat_replies,
            has_young_flows,
            name,
            pause,
        } = self;
        *weight != other.weight
            || *site != other.site
            || *admin_address != other.admin_address
            || *transfer_address != other.transfer_address
            || *fingerprint != other.fingerprint
            || *cache != other.cache
            || *version != other.version
            || *backends != other.backends
            || *answers != other.answers
            || *offer != other.offer
            || *catalog != other.catalog
            || *nat_replies != other.nat_replies
            || *has_young_flows != other.has_young_flows
            || *name != other.name
            || *pause != other.pause
    }
}

/// A member's stage in its life cycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum MemberState {
    /// The member is known and probed, but owns no rows yet.
    Joining,
    /// The member is ranked for rows, if its weight is above 0.
    Active,
    /// The member is no longer ranked, and is handing over its records.
    Leaving,
}

/// A member's request for a planned change: a join, a leave or a new weight.
///
/// The member applies the change itself, once every active member has finished the resulting transfers
/// (docs/contributing/design/membership.md).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ChangeRequest {
    /// True for a join or a new weight, and false for a leave.
    pub active: bool,
    /// The requested weight.
    pub weight: u32,
    /// Unique within a boot, so that a repeated request counts as a new change.
    pub serial: u64,
}

/// The wire format of one member's state and metadata.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Item {
    pub(crate) head: ItemHead,
    pub(crate) state: MemberState,
    /// The serial of the last [`ChangeRequest`] that took effect.
    pub(crate) serial: u64,
    pub(crate) change_request: Option<ChangeRequest>,
    pub(crate) view_digest: Digest,
    /// The pending view for which the member has finished its transfers, or 0.
    pub(crate) done: Digest,
    pub(crate) metadata: Metadata,
}

impl Item {
    /// Encodes the item, followed by its optional fields. A member ignores the trailing bytes that it does not know, but
    /// relays them unchanged.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = encode(self);
        let Metadata { answers, offer, catalog, nat_replies, has_young_flows, name, pause, .. } =
            &self.metadata;
        let fields = [
            encode(answers),
            encode(offer),
            encode(catalog),
            encode(nat_replies),
            encode(has_young_flows),
            encode(name),
            encode(pause),
        ];
        let fits =
            |fields: &[Vec<u8>]| bytes.len() + fields.iter().map(Vec::len).sum::<usize>() <= MAX_ITEM_BYTES;
        let has_name = !name.is_empty() && fits(&fields[..6]);
        let has_pause = pause.is_some() && fits(&fields);
        // Absent fields at the end are left out.
        let last = [
            answers.is_some(),
            offer.is_some(),
            catalog.is_some(),
            nat_replies.is_some(),
            *has_young_flows,
            has_name,
            has_pause,
        ]
        .iter()
        .rposition(|is_present| *is_present);
        bytes.extend(fields.into_iter().take(last.map_or(0, |last| last + 1)).flatten());
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, ItemError> {
        let (mut item, more): (Self, &[u8]) = postcard::take_from_bytes(bytes).map_err(|_| ItemError)?;
        // Ignore trailing bytes that do not decode. They may come from a later version.
        let (answers, more) = postcard::take_from_bytes::<Option<Vec<u32>>>(more).unwrap_or_default();
        let (offer, more) = postcard::take_from_bytes(more).unwrap_or_default();
        item.metadata.offer = offer;
        let (catalog, more) = postcard::take_from_bytes(more).unwrap_or_default();
        item.metadata.catalog = catalog;
        let (nat_replies, more) = postcard::take_from_bytes(more).unwrap_or_default();
        item.metadata.nat_replies = nat_replies;
        let (has_young_flows, more) = postcard::take_from_bytes(more).unwrap_or_default();
        item.metadata.has_young_flows = has_young_flows;
        let (name, more) = postcard::take_from_bytes(more).unwrap_or_default();
        item.metadata.name = name;
        item.metadata.pause = postcard::from_bytes(more).unwrap_or_default();
        item.metadata.answers = answers.filter(|exceptions| exceptions.len() <= MAX_EXCEPTIONS);
        Ok(item)
    }
}

/// The header of an item. It is decoded first, because most received items are already known.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ItemHead {
    #[serde(with = "member_id")]
    pub(crate) id: MemberId,
    pub(crate) boot: u64,
    pub(crate) session: u64,
    pub(crate) version: u64,
}

impl ItemHead {
    fn age(&self) -> (u64, u64, u64) {
        (self.boot, self.session, self.version)
    }

    fn is_newer_than(&self, other: &Self) -> bool {
        self.age().cmp(&other.age()) == Ordering::Greater
    }
}

impl foca::Invalidates for ItemHead {
    fn invalidates(&self, other: &Self) -> bool {
        self.id == other.id && !other.is_newer_than(self)
    }
}

/// A decoded item, with its original bytes for relaying.
#[derive(Clone, Debug)]
pub(crate) struct StoredItem {
    pub(crate) head: ItemHead,
    pub(crate) state: MemberState,
    pub(crate) serial: u64,
    pub(crate) change_request: Option<ChangeRequest>,
    pub(crate) view_digest: Digest,
    pub(crate) done: Digest,
    pub(crate) metadata: Arc<Metadata>,
    pub(crate) bytes: Arc<[u8]>,
    /// The member's release, if this member refuses it.
    pub(crate) refused_release: Option<Release>,
}

/// The newest item of every member, including this one.
#[derive(Debug)]
pub(crate) struct Items {
    own: MemberId,
    own_release: Option<Release>,
    has_refused_any: bool,
    known: BTreeMap<MemberId, StoredItem>,
    changed: Vec<MemberId>,
    /// The highest boot and session that peers have relayed in items with our ID.
    relayed: (u64, u64),
}

impl Items {
    pub(crate) fn new(own: MemberId, own_release: Option<Release>) -> Self {
        Self {
            own,
            own_release,
            has_refused_any: false,
            known: BTreeMap::new(),
            changed: Vec::new(),
            relayed: (0, 0),
        }
    }

    pub(crate) fn get(&self, id: MemberId) -> Option<&StoredItem> {
        self.known.get(&id)
    }

    /// Returns the newest item of `id`, if it is of a refused release.
    pub(crate) fn refused(&self, id: MemberId) -> Option<&StoredItem> {
        self.get(id).filter(|item| item.refused_release.is_some())
    }

    /// Like [`Self::refused`], for the process that has published `bytes`.
    pub(crate) fn refused_like(&self, bytes: &[u8]) -> Option<&StoredItem> {
        let (head, _) = postcard::take_from_bytes::<ItemHead>(bytes).ok()?;
        self.refused_process(head.id, head.boot)
    }

    /// Like [`Self::refused`], for the process with this boot number.
    pub(crate) fn refused_process(&self, id: MemberId, boot: u64) -> Option<&StoredItem> {
        self.refused(id).filter(|item| item.head.boot == boot)
    }

    /// Returns false if no item has ever been of a refused release.
    pub(crate) const fn has_refused_any(&self) -> bool {
        self.has_refused_any
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &StoredItem> {
        self.known.values()
    }

    /// Returns the members whose items have changed since the last call.
    pub(crate) fn take_changed(&mut self) -> Vec<MemberId> {
        std::mem::take(&mut self.changed)
    }

    /// Returns the highest boot of the items with our ID that have arrived since the last call, and their highest session
    /// that is later than the current one. Each is 0 if there is none.
    pub(crate) fn take_relayed(&mut self) -> (u64, u64) {
        std::mem::take(&mut self.relayed)
    }

    /// Drops the items of all other members for which `keep` returns false.
    pub(crate) fn retain(&mut self, keep: impl Fn(MemberId) -> bool) {
        let own = self.own;
        self.known.retain(|id, _| *id == own || keep(*id));
    }

    /// Stores an item if it is newer than the known one. `ours` is true if this member has just published it.
    pub(crate) fn receive(&mut self, bytes: &[u8], ours: bool) -> Result<Option<ItemHead>, ItemError> {
        if bytes.len() > MAX_ITEM_BYTES {
            return Err(ItemError);
        }
        let (head, _) = postcard::take_from_bytes::<ItemHead>(bytes).map_err(|_| ItemError)?;
        if head.id == self.own && !ours {
            let session = self.known.get(&head.id).map_or(0, |known| known.head.session);
            if head.session > session {
                self.relayed.1 = self.relayed.1.max(head.session);
            }
            self.relayed.0 = self.relayed.0.max(head.boot);
            return Ok(None);
        }
        match self.known.get(&head.id) {
            Some(known) if !head.is_newer_than(&known.head) => return Ok(None),
            None if self.known.len() >= MAX_ITEMS => return Ok(None),
            _ => {}
        }
        let item = Item::decode(bytes)?;
        item.metadata.validate().map_err(|_| ItemError)?;
        let release = Release::of(&item.metadata.version);
        let refused_release = release.filter(|peer| self.own_release.is_some_and(|own| own.refuses(*peer)));
        self.has_refused_any |= refused_release.is_some();
        self.known.insert(
            head.id,
            StoredItem {
                head,
                state: item.state,
                serial: item.serial,
                change_request: item.change_request,
                view_digest: item.view_digest,
                done: item.done,
                metadata: Arc::new(item.metadata),
                bytes: bytes.into(),
                refused_release,
            },
        );
        self.changed.push(head.id);
        Ok(Some(head))
    }
}

/// An item could not be decoded. The rest of its datagram is dropped too.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("cannot decode a metadata item")]
pub(crate) struct ItemError;

/// The items, shared with foca, which gives no access to its broadcast handler. The lock is never contended, because
/// both handles belong to one [`crate::Membership`].
#[derive(Clone, Debug)]
pub(crate) struct SharedItems(Arc<Mutex<Items>>);

impl SharedItems {
    pub(crate) fn new(own: MemberId, own_release: Option<Release>) -> Self {
        Self(Arc::new(Mutex::new(Items::new(own, own_release))))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Items> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl foca::BroadcastHandler<Identity> for SharedItems {
    type Key = ItemHead;
    type Error = ItemError;

    fn receive_item(
        &mut self,
        data: &[u8],
        sender: Option<&Identity>,
    ) -> Result<Option<ItemHead>, ItemError> {
        self.lock().receive(data, sender.is_none())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(answers: Option<Vec<u32>>) -> Item {
        let name = "n".repeat(MAX_NAME_BYTES);
        let socket = Some(SocketAddr::from(([0xffff; 8], u16::MAX)));
        Item {
            head: ItemHead { id: MemberId(u32::MAX), boot: u64::MAX, session: u64::MAX, version: u64::MAX },
            state: MemberState::Leaving,
            serial: u64::MAX,
            change_request: Some(ChangeRequest { active: true, weight: u32::MAX, serial: u64::MAX }),
            view_digest: Digest(u64::MAX),
            done: Digest(u64::MAX),
            metadata: Metadata {
                weight: u32::MAX,
                site: name,
                admin_address: socket,
                transfer_address: socket,
                fingerprint: [0xff; 32],
                cache: true,
                version: "v".repeat(MAX_VERSION_BYTES),
                backends: Digest(u64::MAX),
                flows: u64::MAX,
                unprotected: u64::MAX,
                answers,
                offer: None,
                catalog: None,
                nat_replies: None,
                has_young_flows: false,
                name: String::new(),
                pause: None,
            },
        }
    }

    fn with_summaries(mut item: Item) -> Item {
        item.metadata.offer = Some(OfferSummary { serial: u32::MAX, answers_any: true });
        item.metadata.catalog = Some(CatalogSummary {
            digest: u64::MAX,
            latest_ms: u64::MAX,
            is_in_force: true,
            is_store_failing: true,
            has_caught_up: true,
        });
        item.metadata.nat_replies = Some(u32::MAX);
        item.metadata.has_young_flows = true;
        item
    }

    #[test]
    fn name_follows_absent_fields() {
        let mut named = item(None);
        named.metadata.name = "lb1".to_owned();
        assert_eq!(Item::decode(&named.encode()).unwrap(), named);
    }

    #[test]
    fn pause_follows_the_other_fields() {
        for name in ["", "lb1"] {
            let mut paused = item(None);
            paused.metadata.name = name.to_owned();
            let before = paused.encode();
            paused.metadata.pause = Some(Pause { serial: 1, longest_ms: 3000 });
            assert!(paused.encode().starts_with(&before));
            assert_eq!(Item::decode(&paused.encode()).unwrap(), paused);
        }
    }

    #[test]
    fn the_longest_item_fits() {
        let mut longest = with_summaries(item(Some(vec![u32::MAX; MAX_EXCEPTIONS])));
        longest.metadata.name = "n".repeat(MAX_NAME_BYTES);
        longest.metadata.pause = Some(Pause { serial: u8::MAX, longest_ms: u32::MAX });
        assert!(longest.metadata.validate().is_ok());
        assert!(longest.encode().len() <= MAX_ITEM_BYTES, "{}", longest.encode().len());
        assert!(item(Some(vec![0; MAX_EXCEPTIONS + 1])).metadata.validate().is_err());
    }

    #[test]
    fn item_without_optional_fields_is_read_so_that_any_release_can_be_refused() {
        for answers in [None, Some(vec![]), Some(vec![7, 8])] {
            let published = item(answers);
            assert_eq!(Item::decode(&published.encode()).unwrap(), published);
        }
        let old = postcard::to_stdvec(&item(Some(vec![7]))).unwrap();
        assert_eq!(Item::decode(&old).unwrap(), item(None));
        // Unknown trailing bytes do not invalidate the item.
        assert_eq!(Item::decode(&[old, vec![0xff; 9]].concat()).unwrap(), item(None));
    }
}
