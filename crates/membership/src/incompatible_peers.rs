//! Tracks incompatible peers (wrong key, cluster name, version or settings) and seeds that do not reply.
//!
//! Each side of such a mismatch can form a healthy cluster of its own, so nothing else would alert the operator.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, SocketAddr},
    time::{Duration, Instant},
};

use phalanx_flow::MemberId;

use crate::{config::SharedField, crypto::VERSION, release::Release};

/// The maximum number of tracked peers, apart from seeds. Unauthenticated traffic must not fill memory or the log.
const MAX_TRACKED_PEERS: usize = 16;

/// A peer is reported after this many datagrams and [`REPORT_AFTER`]. A single datagram may be corrupt, or come from a
/// process that has exited.
const REPORT_AFTER_DATAGRAMS: u32 = 3;
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// An incompatible peer is forgotten after this long without a datagram.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(60);

/// A seed is reported after this many unanswered hellos and [`SILENT_AFTER`], which allows for a staggered start.
const SILENT_AFTER_HELLOS: u32 = 5;
const SILENT_AFTER: Duration = Duration::from_secs(10);

/// One in this many undecryptable datagrams gets a hello in reply, so that the peer detects the mismatch too. Replying
/// to each one would cause an endless exchange.
const DATAGRAMS_PER_HELLO: u32 = 2;

const NAT_REMEDY: &str = "members must reach each other at their member.address, so exempt them from NAT or connect the sites by a tunnel";

/// The way out for a member of a refused release.
pub(crate) const UPGRADE_REMEDY: &str = "this version forms a cluster only with 0.9 and later, so upgrade all members to 0.9 first, or stop that member";

/// The reason why this member cannot communicate with a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incompatibility {
    /// The peer encrypts with a key that is not in our key ring.
    OtherKey,
    /// The key is known but decryption fails, which indicates another cluster name.
    OtherCluster,
    /// The peer uses another version of the gossip format.
    OtherVersion(u8),
    /// The peer has this ID, and runs a release before 0.9.
    OldRelease(MemberId, Release),
    /// A seed's address sends something other than Phalanx gossip.
    OtherProgram,
    /// The peer uses the ID of this member or of another live one.
    IdInUse(MemberId),
    /// The peer differs in a setting that must be equal on all members.
    Differs(SharedField),
    /// The peer has this address, but its hellos arrive from another one.
    BehindNat(IpAddr),
    /// This member's hellos reach the peer from this address instead of its own.
    SeesTranslated(IpAddr),
    /// A seed sends nothing.
    Silent,
    /// A seed's gossip arrives, but the seed does not reply to our hellos.
    OneWay,
}

impl Incompatibility {
    /// Returns true if the peer is a member whose gossip this member cannot decrypt.
    pub(crate) const fn is_undecryptable(self) -> bool {
        matches!(self, Self::OtherKey | Self::OtherCluster | Self::OtherVersion(_))
    }
}

/// A peer that this member cannot communicate with. It displays as one sentence for the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IncompatiblePeer {
    /// The peer's gossip address.
    pub address: SocketAddr,
    /// True if the address is one of this member's seeds.
    pub is_seed: bool,
    /// The cause.
    pub why: Incompatibility,
}

impl fmt::Display for IncompatiblePeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { address, is_seed, why } = self;
        let who = if *is_seed { "the seed" } else { "the member at" };
        match why {
            Incompatibility::OtherKey => write!(
                f,
                "{who} {address} uses a different cluster key, so it cannot form a cluster with this member; copy the same cluster.key_file to all members (run `phalanx keygen` only once per cluster)"
            ),
            Incompatibility::OtherCluster => write!(
                f,
                "{who} {address} uses the same key but a different cluster.name, so it cannot form a cluster with this member; give all members the same name, or give each cluster its own key"
            ),
            Incompatibility::OtherVersion(version) => write!(
                f,
                "{who} {address} uses version {version} of the gossip protocol and this member uses version {VERSION}, so they cannot form a cluster; run compatible versions of phalanx"
            ),
            Incompatibility::OldRelease(id, release) => write!(
                f,
                "{who} {address} (member.id {id}) runs version {release}, and this member ignores it; {UPGRADE_REMEDY}"
            ),
            Incompatibility::OtherProgram => write!(
                f,
                "a program other than phalanx replies at the seed {address}; correct member.seeds, or move one of the two programs to another port (cluster.gossip_port)"
            ),
            Incompatibility::IdInUse(id) => write!(
                f,
                "{who} {address} and another live member both have member.id {id}; give every member a unique id"
            ),
            Incompatibility::Differs(SharedField::Release) => write!(
                f,
                "the cluster of {who} {address} has a member of version 0.1 or 0.2, which `phalanx members` shows there; {UPGRADE_REMEDY}"
            ),
            Incompatibility::Differs(field @ SharedField::BackupSite) => write!(
                f,
                "{} of {who} {address} differs from this member's, so they cannot form a cluster; make it the same on every member. With owner_site = \"local\", member.site must be the same too: list the members of other sites in member.remote_seeds, and not in member.seeds",
                field.name()
            ),
            Incompatibility::Differs(field) => write!(
                f,
                "{} of {who} {address} differs from this member's, so they cannot form a cluster; make it the same on every member",
                field.name()
            ),
            Incompatibility::BehindNat(own) => write!(
                f,
                "the gossip of the member with address {own} arrives from {}, so it is behind NAT and cannot join; {NAT_REMEDY}",
                address.ip()
            ),
            Incompatibility::SeesTranslated(source) => write!(
                f,
                "{who} {address} receives this member's gossip from {source}, so this member is behind NAT and cannot join it; {NAT_REMEDY}"
            ),
            Incompatibility::Silent => write!(
                f,
                "no reply from the seed {address}; check that a member is running with this address and cluster.gossip_port, and that firewalls allow UDP on that port in both directions"
            ),
            Incompatibility::OneWay => write!(
                f,
                "the seed {address} sends gossip but does not reply to this member; check that its cluster.key_file contains this member's first key, and that firewalls allow UDP in both directions"
            ),
        }
    }
}

/// The rejected datagrams from one address.
#[derive(Debug)]
struct RejectedDatagrams {
    why: Incompatibility,
    datagrams: u32,
    first: Instant,
    last: Instant,
}

/// The unanswered hellos to one seed.
#[derive(Debug)]
struct UnansweredHellos {
    since: Instant,
    unanswered: u32,
    /// The seed has sent a valid datagram. The other fields then count from its first one.
    heard: bool,
}

/// The state of all incompatible peers and unresponsive seeds.
#[derive(Debug, Default)]
pub(crate) struct IncompatiblePeers {
    heard: BTreeMap<SocketAddr, RejectedDatagrams>,
    asked: BTreeMap<SocketAddr, UnansweredHellos>,
}

impl IncompatiblePeers {
    /// Records a rejected datagram from `address`. Returns true if the caller should reply with a hello.
    pub(crate) fn record_rejected(
        &mut self,
        now: Instant,
        address: SocketAddr,
        is_seed: bool,
        why: Incompatibility,
    ) -> bool {
        self.heard.retain(|_, heard| now.saturating_duration_since(heard.last) < FORGOTTEN_AFTER);
        // Ignore other programs' traffic unless it comes from a seed.
        let is_known = self.heard.contains_key(&address);
        if !is_seed
            && (why == Incompatibility::OtherProgram || !is_known && self.heard.len() >= MAX_TRACKED_PEERS)
        {
            return false;
        }
        // The address is not silent.
        self.asked.remove(&address);
        let new = RejectedDatagrams { why, datagrams: 0, first: now, last: now };
        let heard = self.heard.entry(address).or_insert(new);
        heard.why = why;
        heard.last = now;
        heard.datagrams = heard.datagrams.saturating_add(1);
        // Hellos stop when the counter saturates, which takes years.
        why.is_undecryptable() && heard.datagrams.is_multiple_of(DATAGRAMS_PER_HELLO)
    }

    /// Records a hello to a seed.
    pub(crate) fn record_hello(&mut self, now: Instant, seed: SocketAddr) {
        let asked =
            self.asked.entry(seed).or_insert(UnansweredHellos { since: now, unanswered: 0, heard: false });
        asked.unanswered = asked.unanswered.saturating_add(1);
    }

    /// Records a valid datagram from `address`.
    pub(crate) fn record_valid(&mut self, now: Instant, address: SocketAddr) {
        self.heard.remove(&address);
        // A seed that has just started could not answer the earlier hellos.
        if let Some(asked) = self.asked.get_mut(&address).filter(|asked| !asked.heard) {
            *asked = UnansweredHellos { since: now, unanswered: 0, heard: true };
        }
    }

    /// Records any reply from `address` to a hello.
    pub(crate) fn record_reply(&mut self, address: SocketAddr) {
        self.asked.remove(&address);
    }

    /// Extends the running waits by the length of a pause.
    pub(crate) fn postpone(&mut self, by: Duration) {
        self.asked.values_mut().for_each(|asked| asked.since += by);
        for heard in self.heard.values_mut() {
            heard.first += by;
            heard.last += by;
        }
    }

    /// Returns the peers that should be reported now.
    pub(crate) fn list(&self, now: Instant, is_seed: impl Fn(&SocketAddr) -> bool) -> Vec<IncompatiblePeer> {
        let lasts = |since: Instant, long: Duration| now.saturating_duration_since(since) >= long;
        let is_silent = |asked: &UnansweredHellos| {
            asked.unanswered >= SILENT_AFTER_HELLOS && lasts(asked.since, SILENT_AFTER)
        };
        let heard = self.heard.iter().filter(|(address, heard)| {
            heard.datagrams >= REPORT_AFTER_DATAGRAMS
                && lasts(heard.first, REPORT_AFTER)
                && !lasts(heard.last, FORGOTTEN_AFTER)
                // A seed that has since gone silent is listed as silent below.
                && !self.asked.get(*address).is_some_and(is_silent)
        });
        let heard = heard.map(|(address, heard)| (*address, heard.why));
        let silent = self.asked.iter().filter(|(_, asked)| is_silent(asked)).map(|(address, asked)| {
            (*address, if asked.heard { Incompatibility::OneWay } else { Incompatibility::Silent })
        });
        heard
            .chain(silent)
            .map(|(address, why)| IncompatiblePeer { address, is_seed: is_seed(&address), why })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_that_starts_late_gets_time_to_reply() {
        #[expect(clippy::disallowed_methods, reason = "virtual time needs an arbitrary starting instant")]
        let start = Instant::now();
        let seed = SocketAddr::from(([192, 0, 2, 1], 7946));
        let mut peers = IncompatiblePeers::default();
        // The seed sends its own hellos from second 20 on, and never replies.
        for second in 0..40 {
            let now = start + Duration::from_secs(second);
            peers.record_hello(now, seed);
            if second >= 20 {
                peers.record_valid(now, seed);
            }
            let expected = match second {
                10..20 => Some(Incompatibility::Silent),
                30.. => Some(Incompatibility::OneWay),
                _ => None,
            };
            assert_eq!(peers.list(now, |_| true).first().map(|peer| peer.why), expected, "second {second}");
        }
    }
}
