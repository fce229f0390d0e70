//! Remembers when this member had no contact with each peer, and with each other site.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use phalanx_flow::MemberId;

/// A returned member's overrides have arrived within this time: it covers a failed exchange and the next periodic one.
const RETURN_TIME: Duration = Duration::from_secs(10);

/// The peers that this member has been in contact with.
#[derive(Default)]
pub(super) struct Contacts {
    peers: BTreeMap<MemberId, Peer>,
    /// The latest silence of each other site.
    silences: BTreeMap<String, Silence>,
    started_at: Option<Instant>,
}

struct Peer {
    site: String,
    met_at: Instant,
    /// Its current absence, or one that has ended within [`RETURN_TIME`].
    absence: Option<Gap>,
}

/// A time without contact to one peer.
#[derive(Clone, Copy)]
pub(super) struct Gap {
    pub(super) since: Instant,
    pub(super) last: Instant,
}

/// A time in which no member of a site responded.
#[derive(Clone, Copy)]
pub(super) struct Silence {
    pub(super) since: Instant,
    pub(super) ended_at: Option<Instant>,
}

impl Contacts {
    /// Notes the peers that respond, each with its site, and drops those that are not `known` any more.
    pub(super) fn update(
        &mut self,
        now: Instant,
        own_site: &str,
        responsive: &BTreeMap<MemberId, &str>,
        known: &BTreeSet<MemberId>,
    ) {
        self.started_at.get_or_insert(now);
        // A responding peer ends its site's silence. Its own absence is remembered until its overrides must have arrived.
        for (id, site) in responsive {
            let new = || Peer { site: String::new(), met_at: now, absence: None };
            let peer = self.peers.entry(*id).or_insert_with(new);
            (*site).clone_into(&mut peer.site);
            peer.absence.take_if(|absence| now >= absence.last + RETURN_TIME);
            if let Some(silence) = self.silences.get_mut(*site) {
                silence.ended_at.get_or_insert(now);
            }
        }
        // A peer's absence grows while it is still a member or lost. A site falls silent with its last peer.
        for (id, peer) in self.peers.iter_mut().filter(|(id, _)| !responsive.contains_key(id)) {
            let absence = peer.absence.get_or_insert(Gap { since: now, last: now });
            if known.contains(id) {
                absence.last = now;
            }
            let is_other_site = !peer.site.is_empty() && peer.site != own_site;
            let is_noted = self.silences.get(&peer.site).is_some_and(|silence| silence.ended_at.is_none());
            if is_other_site && !is_noted && responsive.values().all(|site| *site != peer.site) {
                self.silences.insert(peer.site.clone(), Silence { since: now, ended_at: None });
            }
        }
        // A failed member leaves the view a moment before it is listed as lost.
        self.peers.retain(|_, peer| peer.absence.is_none_or(|absence| now < absence.last + RETURN_TIME));
    }

    pub(super) fn silence_of(&self, site: &str) -> Option<Silence> {
        self.silences.get(site).copied()
    }

    pub(super) fn absence_of(&self, id: MemberId) -> Option<Gap> {
        self.peers.get(&id)?.absence
    }

    /// Returns since when a partition may have separated this member from `author`. An author that it has only just met
    /// may have joined the other side of any partition. Otherwise another member's absence is no partition.
    pub(super) fn partitioned_since(&self, now: Instant, author: MemberId) -> Option<Instant> {
        if let Some(absence) = self.absence_of(author) {
            return Some(absence.since);
        }
        self.time_before_meeting(now, author)?;
        self.peers.values().filter_map(|peer| peer.absence).map(|absence| absence.since).min()
    }

    /// Returns the time in which `author` may have set overrides that did not reach this member.
    pub(super) fn gap_to(&self, now: Instant, author: MemberId) -> Option<Gap> {
        self.absence_of(author).or_else(|| self.time_before_meeting(now, author))
    }

    /// Returns `None` unless this member has not met the peer, or only just.
    fn time_before_meeting(&self, now: Instant, id: MemberId) -> Option<Gap> {
        let last = self.peers.get(&id).map_or(now, |peer| peer.met_at);
        (now < last + RETURN_TIME).then_some(Gap { since: self.started_at?, last })
    }
}
