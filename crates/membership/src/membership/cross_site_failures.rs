//! Failure detection across sites. A site reports its own members' failures, and ignores remote suspicions of members
//! that it can reach.

use std::time::Instant;

use foca::{Member, State};
use phalanx_flow::MemberId;

use super::Membership;
use crate::echo_history::EchoHistory;
use crate::echoes::LAN_PROBE_PERIOD;

impl Membership {
    /// Gossips a suspicion of a neighbour whose echoes have begun to fail. Remote members would take much longer to
    /// detect the failure with their own probes.
    pub(super) fn report_neighbour(&mut self, now: Instant, peer: MemberId) {
        if self.config.timing.probe_period <= LAN_PROBE_PERIOD
            || !self.view.are_neighbours(self.config.id, peer)
        {
            return;
        }
        let Some(member) = self.swim.0.iter_members().find(|member| member.id().id == peer) else { return };
        let suspect = Member::new(*member.id(), member.incarnation(), State::Suspect);
        self.drive(now, |swim, io| {
            swim.apply_many(std::iter::once(suspect), true, &mut *io)?;
            swim.gossip(io)
        });
    }

    /// Returns true if a suspicion from `sender` is better explained by a bad link between sites, because `suspect`
    /// replies to our echoes.
    pub(super) fn is_contradicted_by_echoes(&self, sender: MemberId, suspect: MemberId) -> bool {
        let answers = |id: MemberId| self.echo_history.get(&id).is_some_and(EchoHistory::is_answering);
        let [ours, senders] = [self.config.id, sender].map(|id| self.view.site_of(id));
        ours != senders
            && answers(suspect)
            && (self.view.are_neighbours(self.config.id, suspect) || !answers(sender))
    }
}
