//! Finds a flow's record after a route change has moved its client to another site.
//!
//! These hops exist only with `owner_site = "entry"`. A flow is then owned at its *entry site*, where its packets reach
//! the cluster, so each site has its own row for the flow.
//!
//! ```text
//!   row at site 1: owner = best member of site 1, backup = best member of the other sites
//!   row at site 2: owner = best member of site 2, backup = best member of the other sites
//! ```
//! The best member of all sites is the *global owner*. It is a holder in each of these rows, so it has the flow's record wherever the
//! flow began. The row at site 0 names it.

use super::MAX_HAND_OFFS;
use super::next_member::{Hop, HopReason};
use super::owner_and_backups::{BACKUP, PREVIOUS_SHIFT};
use super::record_lookup::Source;
use super::stage_results::Facts;
use crate::decide::Tables;
use crate::entry::{FlowFlags, SITES};
use crate::member::Liveness;

impl<T: Tables> Facts<'_, T> {
    /// The hop to a holder of the entry site's row, for a packet whose record began at another site.
    ///
    /// A record from another site does not show whether the client has since reused the tuple at the entry site. The
    /// owner of the entry site's row knows that. If that owner was absent, its backup does.
    #[inline(always)]
    pub(super) fn entry_site_holder(&self) -> Hop {
        let Self { env, records, holders } = self;
        let entry_site = env.input.entry_site;
        if env.arrival.hops > 1 || holders.site == entry_site || env.input.local.site != entry_site {
            return Hop::NONE;
        }
        let row = env.row_at(entry_site);
        let is_owner = env.is_local(row.owner());
        if env.arrival.hops != 0 && !is_owner {
            return Hop::NONE;
        }
        // An owner's record is stale after its absence, during which the backup took its new connections.
        let was_absent = is_owner && records.own.entry.flags.has(FlowFlags::STALE);
        let holder = if was_absent && env.is_alive(row.backup()) {
            row.backup()
        } else {
            env.first_alive([row.owner(), row.backup()])
        };
        if env.is_local(holder) { Hop::NONE } else { Hop::new(holder, HopReason::EntrySiteHolder) }
    }

    /// The hop of a SYN to the site standby, once the standby is the acting owner. It prefers the same backends as the
    /// suspected owner.
    #[inline(always)]
    pub(super) fn site_standby(&self) -> Hop {
        let (env, standby) = (&self.env, self.holders.site_standby);
        if env.is_syn() && self.holders.acting == standby && !env.is_local(standby) && env.has_hops_left() {
            Hop::new(standby, HopReason::SiteStandby)
        } else {
            Hop::NONE
        }
    }

    /// Rule 13: the hop to the flow's owner at the next site that has not been asked, for a flow that may have begun
    /// there. Backups need no hop of their own, because each is some site's owner.
    #[inline(always)]
    pub(super) fn remote_owner(&self) -> Hop {
        let Self { env, holders, .. } = self;
        if !self.may_be_remote_flow() || !env.has_hops_left() || self.is_first_datagram() {
            return Hop::NONE;
        }
        // Sites are asked in ascending order, so the site cursor is enough to ask none twice.
        for site in 1..=SITES as u8 {
            if site > env.input.meta_in.site_cursor && site != env.input.entry_site {
                let owner = env.row_at(site).owner();
                if env.is_alive(owner) && !env.is_local(owner) && !holders.is_in(owner, holders.visited) {
                    return Hop { to: owner, reason: HopReason::RemoteOwner, remote_site: site };
                }
            }
        }
        Hop::NONE
    }

    /// Rule 13: the hop to the global owner, if that member and another site's owner are both suspected. They may be
    /// the only two members with the record.
    #[inline(always)]
    pub(super) fn suspected_global_owner(&self) -> Hop {
        let Self { env, records, holders } = self;
        // A stale record of an ended connection is worth no more than no record: its member may have missed the next connection.
        let is_known = records.newest.is_live() || records.newest.is_some() && !records.newest.is_stale();
        if env.input.local.site == 0
            || is_known
            || env.is_syn()
            || env.is_icmp_error()
            || !env.has_hops_left()
        {
            return Hop::NONE;
        }
        let is_suspected = |slot| env.tables.liveness(slot) == Liveness::Suspect;
        let global_owner = env.row_at(0).owner();
        if !is_suspected(global_owner) || holders.has_answered(env, global_owner) {
            return Hop::NONE;
        }
        // A site that is cut off must still serve new UDP flows, so a datagram normally skips suspected members. But a
        // site that reaches a suspect's site standby is not cut off.
        let (mut other_is_suspected, mut may_try) = (false, self.may_try_suspect());
        for site in 1..=SITES as u8 {
            let row = env.row_at(site);
            if is_suspected(row.owner()) {
                other_is_suspected |= row.owner() != global_owner;
                may_try |= env.is_alive(row.site_standby());
            }
        }
        if other_is_suspected && may_try {
            Hop::new(global_owner, HopReason::SuspectedGlobalOwner)
        } else {
            Hop::NONE
        }
    }

    /// The hop back to the entry site, for a flow that no member knows. Other sites would guess among other backends,
    /// so this hop may exceed the hop limit. The entry site then asks the members that only this site suspects.
    #[inline(always)]
    pub(super) fn return_to_entry_site(&self) -> Hop {
        let Self { env, holders, .. } = self;
        let is_at_entry_site = env.input.entry_site == env.input.local.site;
        if !self.may_be_remote_flow() || is_at_entry_site || env.arrival.hops > MAX_HAND_OFFS {
            return Hop::NONE;
        }
        let owner = holders.row.owner();
        // An owner that has just sent the packet is alive even if we suspect it: the link may work in one direction only.
        let member = if holders.has_answered(env, owner) {
            owner
        } else if holders.site_standby.is_some() {
            holders.site_standby
        } else if self.may_try_suspect() {
            owner
        } else {
            holders.acting
        };
        if env.is_local(member) { Hop::NONE } else { Hop::new(member, HopReason::ReturnToEntrySite) }
    }

    /// The hop back to the acting owner, if the holders lack the record that this member has cached. The acting owner
    /// then stores the record, because the flow would otherwise have no holder.
    #[inline(always)]
    pub(super) fn owner_for_last_copy(&self) -> Hop {
        let Self { env, records, holders } = self;
        let is_last_copy =
            env.input.local.site != 0 && !holders.is_holder && records.newest.source == Source::Cache;
        if is_last_copy && !env.is_syn() && env.has_hops_left() {
            Hop::new(holders.acting, HopReason::LastCopy)
        } else {
            Hop::NONE
        }
    }

    /// Whether this member owns a half-open record whose SYN may have been retransmitted to the backup. A site without
    /// owners sends the SYN there when it loses contact with the owner's site, although the owner keeps its lease.
    #[inline(always)]
    pub(super) const fn backup_may_have_newer_record(&self) -> bool {
        let env = &self.env;
        env.input.entry_site != env.input.local.site
            && env.is_local(self.holders.row.owner())
            && self.records.may_follow_retransmitted_syn(env)
    }

    /// Rule 13: the backups that an unknown datagram skips, as a holder mask. A third site may reach a backup that the
    /// owner suspects, but that backup could not return the datagram.
    #[inline(always)]
    pub(super) fn backups_out_of_reach(&self) -> u8 {
        let Self { env, holders, .. } = self;
        if !self.may_be_remote_flow() || self.may_try_suspect() || !env.is_local(holders.row.owner()) {
            return 0;
        }
        let mut mask = 0;
        if env.tables.liveness(holders.row.backup()) == Liveness::Suspect {
            mask |= BACKUP;
        }
        if env.tables.liveness(holders.previous.backup()) == Liveness::Suspect {
            mask |= BACKUP << PREVIOUS_SHIFT;
        }
        mask
    }

    /// The packet has met no record, and its flow may have begun at another site.
    #[inline(always)]
    const fn may_be_remote_flow(&self) -> bool {
        let Self { env, records, .. } = self;
        let is_known = records.newest.is_some() || records.backend_unknown;
        env.input.local.site != 0 && !is_known && !env.is_syn() && !env.is_icmp_error()
    }

    /// A datagram is the first of its flow if neither holder (owner or backup) knows the flow. A TCP segment never is:
    /// it may have overtaken the replication of its SYN.
    ///
    /// During a handover the other sites' owners are asked too. The entry site begins that search, because only it knows
    /// which of them can return the datagram.
    #[inline(always)]
    fn is_first_datagram(&self) -> bool {
        let Self { env, holders, .. } = self;
        let input = env.input;
        let may_search = input.entry_site == input.local.site || input.meta_in.site_cursor != 0;
        env.is_udp()
            && !(holders.in_handover && may_search)
            && holders.has_answered(env, holders.row.owner())
            && holders.has_answered(env, holders.row.backup())
    }
}
