//! Tests the gossip path to each member on request. SWIM alone cannot, because its indirect probes hide a blocked pair.

use std::collections::BTreeMap;

use phalanx_flow::MemberId;

use super::Membership;
use crate::wire::Contact;

/// What has arrived from a member since the test began.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum GossipPath {
    /// Nothing.
    #[default]
    Silent,
    /// Its own datagrams, but no reply to this member's.
    InboundOnly,
    /// A reply, so datagrams pass in both directions.
    BothWays,
}

impl Membership {
    /// Forgets the results of the previous test, and begins one of the current members.
    pub fn begin_path_test(&mut self) {
        let peers = self.view.members.iter().filter(|member| member.id != self.config.id);
        self.tested_paths = peers.map(|member| (member.id, GossipPath::Silent)).collect();
    }

    /// Sends a hello to each tested member that has not replied yet. All versions reply to it.
    pub fn probe_paths(&mut self) {
        let nonce = self.new_nonce();
        let open = self.tested_paths.iter().filter(|(_, path)| **path != GossipPath::BothWays);
        let targets: Vec<_> = open.filter_map(|(id, _)| Some(self.view.get(*id)?.address)).collect();
        for target in targets {
            let hello = Contact::Hello(self.greeting(nonce, target, None));
            self.send_contact(target, &hello);
        }
    }

    /// The results of the test so far.
    pub const fn tested_paths(&self) -> &BTreeMap<MemberId, GossipPath> {
        &self.tested_paths
    }

    pub(super) fn record_path(&mut self, peer: MemberId, seen: GossipPath) {
        self.tested_paths.entry(peer).and_modify(|path| *path = seen.max(*path));
    }
}
