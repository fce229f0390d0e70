//! A site judges its own members: it tells the others of a death, and does not take their word for one.

use std::time::Instant;

use foca::{Member, State};
use phalanx_flow::MemberId;

use super::Membership;
use crate::echoes::QUICK;

impl Membership {
    /// The echoes of `peer` have begun to fail. If it is a neighbour, members far away hear of that long before their own probes would tell.
    pub(super) fn report_neighbour(&mut self, now: Instant, peer: MemberId) {
        if self.config.timing.probe_period <= QUICK || !self.view.are_neighbours(self.config.id, peer) {
            return;
        }
        let Some(member) = self.swim.0.iter_members().find(|member| member.id().id == peer) else { return };
        let suspect = Member::new(*member.id(), member.incarnation(), State::Suspect);
        self.drive(now, |swim, io| {
            swim.apply_many(std::iter::once(suspect), true, &mut *io)?;
            swim.gossip(io)
        });
    }

    /// Whether a suspicion that `sender` tells of says more about a link between sites than about the `suspect`, who answers our echoes.
    pub(super) fn knows_better(&self, sender: MemberId, suspect: MemberId) -> bool {
        let answers = |id: MemberId| self.echo_losses.get(&id) == Some(&0);
        let [ours, senders] = [self.config.id, sender].map(|id| self.view.site_of(id));
        ours != senders
            && answers(suspect)
            && (self.view.are_neighbours(self.config.id, suspect) || !answers(sender))
    }
}
