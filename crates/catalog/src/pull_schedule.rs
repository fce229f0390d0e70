//! Decides from which peer a replica pulls next.

use std::collections::{BTreeMap, VecDeque};

/// The number of its own earlier digests that a replica remembers. Gossip lags behind by only a few changes.
const EARLIER_DIGESTS: usize = 32;

/// Selects the peers to pull from, by the digests that they gossip.
///
/// The caller runs one such pull at a time, so that a large change is transferred once and not from every peer.
#[derive(Debug, Default)]
pub(crate) struct PullSchedule {
    /// For each peer, its digest and ours after the last pull. While both stay the same, only the peer has to act.
    pulled: BTreeMap<u32, (u64, u64)>,
    /// Our latest digests. A peer that gossips one of them has nothing new.
    earlier: VecDeque<u64>,
    /// The peer that was selected last. Peers take turns, so one that fails does not starve the others.
    last: Option<u32>,
}

impl PullSchedule {
    /// Returns the peer to pull from, if any. `own` is this replica's digest, and `peers` are the IDs and digests of
    /// the reachable peers, sorted by ID.
    pub(crate) fn poll_peer(&mut self, own: u64, peers: &[(u32, u64)]) -> Option<u32> {
        self.pulled.retain(|id, _| peers.binary_search_by_key(id, |(peer, _)| *peer).is_ok());
        if self.earlier.front() != Some(&own) {
            self.earlier.push_front(own);
            self.earlier.truncate(EARLIER_DIGESTS);
        }
        let is_known =
            |id, digest| self.earlier.contains(&digest) || self.pulled.get(&id) == Some(&(digest, own));
        let due = peers.iter().filter(|(id, digest)| !is_known(*id, *digest));
        let due: Vec<u32> = due.map(|(id, _)| *id).collect();
        let next = due.iter().find(|id| Some(**id) > self.last).or(due.first()).copied();
        self.last = next.or(self.last);
        next
    }

    /// Notes a completed pull. `digest` is what the peer gossiped before it, and `own` is this replica's digest after it.
    pub(crate) fn handle_pulled(&mut self, peer: u32, digest: u64, own: u64) {
        self.pulled.insert(peer, (digest, own));
    }

    /// Returns true if this replica has what each of these peers had at some time since it started.
    pub(crate) fn has_caught_up(&self, own: u64, peers: &[(u32, u64)]) -> bool {
        peers.iter().all(|(id, digest)| {
            *digest == own || self.earlier.contains(digest) || self.pulled.contains_key(id)
        })
    }
}
