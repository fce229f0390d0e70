//! Stage 5: chooses the rule that applies to the packet. In each function the first guard that is true wins.

use super::next_member::Route;
use super::record_lookup::Source;
use super::stage_results::Facts;
use crate::FlowFlags;
use crate::decide::{Tables, is_unreported};

/// What this member does with a packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Step {
    /// Classification has completed the decision.
    None,
    /// Rule 1: forward by the newest record, and update it.
    Use,
    /// Rule 1: forward by the newest record, and record nothing. For an ICMP error, or a SYN that this member may not record.
    ForwardStateless,
    /// Rule 2: hand the packet off to the next hop.
    HandOff,
    /// Rule 2: hand the packet off with the record that it came with, whose backend this member does not know.
    Return,
    /// Rule 3: like `Use`, because no member is left to ask.
    Decide,
    /// Rule 4: pick a backend for a flow that no member knows.
    Pick,
    /// Rule 4: pick a backend for the first datagram of a flow.
    PickFirst,
    /// Rule 5: create the record for a SYN. Rule 6 follows if the tuple had a record.
    Begin,
    /// Rule 6: store the record that the other holder (owner or backup) has created for a SYN.
    TakeOver,
    /// Rule 10: drop the packet, because this member may not decide and no member is left to ask.
    Refuse,
    /// Rule 12: hand the packet off, to show the owner that the flow is active.
    Report,
    /// Hand a datagram whose backend has failed off to the acting owner.
    ReferToOwner,
    /// Replace the failed backend of a UDP flow.
    Reselect,
}

impl Step {
    /// The number that `phalanx explain` prints.
    pub(super) const fn rule(self) -> u8 {
        match self {
            Self::None | Self::ReferToOwner | Self::Reselect => 0,
            Self::Use | Self::ForwardStateless => 1,
            Self::HandOff | Self::Return => 2,
            Self::Decide => 3,
            Self::Pick | Self::PickFirst => 4,
            Self::Begin => 5,
            Self::TakeOver => 6,
            Self::Refuse => 10,
            Self::Report => 12,
        }
    }
}

impl<T: Tables> Facts<'_, T> {
    /// Chooses what this member does with the packet. `route` has the next hop, if any member is left to ask.
    ///
    /// In the first case, the packet came with a record whose backend this member's plan lacks, so only another member
    /// can forward it.
    #[inline(always)]
    pub(super) fn step(&self, route: &Route) -> Step {
        if self.records.backend_unknown {
            if route.next.is_some() { Step::Return } else { Step::Refuse }
        } else if self.env.is_syn() {
            self.step_for_syn(route)
        } else if self.env.input.service.has_source && self.records.newest.awaits_answer() {
            // Rule 14: until the backend has sent its SYN-ACK, a record with source NAT passes only the SYN. Another
            // holder may have seen that SYN-ACK.
            if route.next.is_some() { Step::HandOff } else { Step::Refuse }
        } else if self.records.newest.is_some() {
            self.step_for_known_flow(route)
        } else {
            self.step_for_unknown_flow(route)
        }
    }

    /// Rule 10: this member may choose a backend. A member that is alone in its row needs no lease,
    /// because no other member chooses there.
    #[inline(always)]
    pub(super) const fn may_pick(&self, route: &Route) -> bool {
        let row = &self.holders.row;
        let is_only_holder = self.env.is_local(row.owner()) && !row.backup().is_some();
        row.owner().is_some() && (route.has_authority || is_only_holder)
    }

    /// Rules 5 and 6: the acting owner creates a SYN's record, and the other holder stores the record that the SYN then
    /// carries.
    #[inline(always)]
    fn step_for_syn(&self, route: &Route) -> Step {
        let newest = &self.records.newest;
        if self.env.input.meta_in.renewed && newest.is_some() {
            Step::TakeOver
        } else if !self.is_acting_owner() && route.next.is_some() {
            Step::HandOff
        } else if self.is_retransmitted_syn(route) {
            Step::Use
        } else if self.may_pick(route) && !self.cannot_reach_holders() {
            Step::Begin
        } else if self.records.binds_syn {
            Step::ForwardStateless
        } else {
            Step::Refuse
        }
    }

    /// Rules 1 to 3: a member uses a record that it can trust, or else asks the next member. The last member decides by
    /// the newest record.
    #[inline(always)]
    fn step_for_known_flow(&self, route: &Route) -> Step {
        let is_authoritative = self.is_authoritative(route);
        if self.owner_must_reselect() {
            Step::ReferToOwner
        } else if !is_authoritative && route.next.is_some() {
            Step::HandOff
        } else if self.env.is_icmp_error() {
            Step::ForwardStateless
        } else if self.has_failed_udp_backend() && self.is_acting_owner() {
            Step::Reselect
        } else if is_authoritative {
            if self.is_report_due() { Step::Report } else { Step::Use }
        } else if self.may_decide_last(route) {
            Step::Decide
        } else {
            Step::Refuse
        }
    }

    /// Rules 2 and 4: a packet without a record visits every member that may have one, and the last member picks a
    /// backend.
    #[inline(always)]
    fn step_for_unknown_flow(&self, route: &Route) -> Step {
        if self.starts_udp_flow(route) {
            Step::PickFirst
        } else if route.next.is_some() {
            Step::HandOff
        } else {
            Step::Pick
        }
    }

    /// Whether this member may use the newest record without asking another member.
    #[inline(always)]
    fn is_authoritative(&self, route: &Route) -> bool {
        if !self.records.newest.is_live() {
            return self.may_use_ended_record();
        }
        (self.is_fresh_and_confirmed() || self.is_kept_current(route))
            && !self.needs_acting_owner()
            && !self.backup_may_have_newer_record()
    }

    /// Rule 1, for any member: whether the newest record is fresh, and so still right. A guess in a hand-off does not
    /// count while another site may have the real record.
    #[inline(always)]
    fn is_fresh_and_confirmed(&self) -> bool {
        let newest = &self.records.newest;
        let is_unconfirmed = newest.source == Source::HandOff
            && newest.entry.flags.has(FlowFlags::RECOVERED)
            && !self.records.sees_all_sites;
        // Rule 16: the holders check the replies, and need this segment's numbers if their block may be as old as ours.
        let needs_holder = self.env.input.service.has_source
            && !self.holders.is_holder
            && newest.entry.position.needs_holder(self.env.packet, newest.idle_time_ms);
        newest.is_fresh() && !is_unconfirmed && !needs_holder
    }

    /// Rules 1 and 10, for an owner or backup with a lease: replication keeps its record current however long the flow
    /// is idle.
    #[inline(always)]
    fn is_kept_current(&self, route: &Route) -> bool {
        let newest = &self.records.newest;
        newest.source == Source::FlowTable
            && self.holders.is_holder
            && route.has_authority
            && !self.records.may_miss_updates(newest)
    }

    /// Rules 5 and 8: only the acting owner handles a FIN, a RST, or a segment that may follow a retransmitted SYN.
    #[inline(always)]
    const fn needs_acting_owner(&self) -> bool {
        !self.is_acting_owner()
            && (self.env.is_fin_or_rst() || self.records.may_follow_retransmitted_syn(&self.env))
    }

    /// Rule 8: only the acting owner uses the record of an ended connection, and only if it would know of the tuple's next use.
    #[inline(always)]
    const fn may_use_ended_record(&self) -> bool {
        let (input, newest) = (self.env.input, &self.records.newest);
        let sees_entry_site = self.records.sees_all_sites || input.entry_site == input.local.site;
        // The ACK of the server's FIN belongs to the record's connection however late it is. No other member would recognize it.
        let is_same_connection = newest.is_fresh() || newest.entry.is_closed_by(self.env.packet);
        self.is_acting_owner() && is_same_connection && !newest.is_stale() && sees_entry_site
    }

    /// Rules 3 and 10: without a lease the last member does not use an ended record, because the tuple may be in use again.
    #[inline(always)]
    const fn may_decide_last(&self, route: &Route) -> bool {
        self.holders.row.owner().is_some() && (route.has_authority || self.records.newest.is_live())
    }

    /// Rule 5: a SYN that is retransmitted promptly changes nothing, unless its backend has failed. With source NAT it
    /// must pass both holders again.
    #[inline(always)]
    fn is_retransmitted_syn(&self, route: &Route) -> bool {
        let newest = &self.records.newest;
        newest.source == Source::FlowTable
            && !self.env.input.service.has_source
            && newest.is_opening()
            && self.records.binds_syn
            && self.is_authoritative(route)
    }

    /// Rule 6: whether the tuple has a record, and the SYN has no hop left to carry a new one to the holders (owner and
    /// backups). They would forward the next packet by the old record.
    #[inline(always)]
    const fn cannot_reach_holders(&self) -> bool {
        self.records.newest.is_some() && !self.holders.is_holder && !self.env.has_hops_left()
    }

    /// Rule 12: this member forwards a flow of which it is neither owner nor backup, and has not reported it for a
    /// quarter of its timeout.
    #[inline(always)]
    const fn is_report_due(&self) -> bool {
        let Self { env, records, holders } = self;
        !holders.is_holder
            && holders.acting.is_some()
            && env.arrival.hops == 0
            && is_unreported(&records.newest.entry, &env.input.service, env.input.local.now_ms)
    }

    #[inline(always)]
    const fn has_failed_udp_backend(&self) -> bool {
        self.records.backend_evicted && self.env.is_udp()
    }

    /// Whether the datagram's backend has failed, and another member within reach is the acting owner. Only the acting
    /// owner moves a UDP flow off a failed backend.
    #[inline(always)]
    const fn owner_must_reselect(&self) -> bool {
        self.has_failed_udp_backend()
            && !self.is_acting_owner()
            && self.holders.acting.is_some()
            && self.env.has_hops_left()
    }

    /// Whether this datagram of an unknown UDP flow creates the flow here. Outside a handover, the acting owner does
    /// that. With several sites the flow may have begun elsewhere, so the last owner or backup on the packet's route
    /// does.
    #[inline(always)]
    const fn starts_udp_flow(&self, route: &Route) -> bool {
        let Self { env, holders, .. } = self;
        let starts_here = match env.input.local.site {
            0 => self.is_acting_owner(),
            _ => holders.is_holder && !route.next.is_some(),
        };
        env.is_udp() && !env.is_icmp_error() && !holders.in_handover && starts_here
    }
}
