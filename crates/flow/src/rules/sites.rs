//! Where owners stand at the site of entry: whose row a connection has, and who knows it that entered elsewhere.
//!
//! ```text
//!   row of site 1: best of site 1, best of the others        The best of all is one of the two in each,
//!   row of site 2: best of site 2, best of the others        and hears of every connection: the row of site 0 names it.
//! ```

use super::records::{Met, Source};
use super::{MAX_HAND_OFFS, Rules};
use crate::decide::Tables;
use crate::entry::{FlowFlags, SITES, site_of};
use crate::key::{FlowKey, UDP};
use crate::member::{Liveness, MemberSlot};
use crate::row::Row;

impl<T: Tables> Rules<'_, T> {
    /// Where the connection of this birth entered; 0 if sites do not count.
    #[inline(always)]
    pub(super) const fn site_of(&self, created_at: u64) -> u8 {
        if self.case.local.site == 0 { 0 } else { site_of(created_at) }
    }

    /// The site whose row the connection has: that where it began; if it begins now, or nobody has said yet, that where the packet entered.
    #[inline(always)]
    pub(super) const fn site_of_row(&self) -> u8 {
        let case = &*self.case;
        if self.is_syn() {
            case.site
        } else if case.is_strange {
            case.carried.site
        } else if case.newest.is_some() {
            self.site_of(case.newest.entry.created_at)
        } else {
            case.site
        }
    }

    /// A tuple may be used again by way of another site, of which only the best member of all hears for certain: it holds the rows of every
    /// site. That of no site names it.
    #[inline(always)]
    pub(super) fn find_best(&mut self, key: &FlowKey, hash: u64) {
        let number = self.tables.row_of(key, hash, 0);
        let local = &self.case.local;
        if local.site != 0 {
            let is_best = |row: &Row| self.acting(row) == local.slot;
            let was_best = match self.tables.previous_row(number) {
                Some(before) => is_best(&before),
                None => true,
            };
            self.case.hears_all = was_best && is_best(&self.tables.row(number));
        } else {
            self.case.hears_all = true;
        }
    }

    /// The acting owner of a site's row.
    #[inline(always)]
    fn acting(&self, row: &Row) -> MemberSlot {
        self.first_alive([row.owner(), row.backup()])
    }

    /// Whether we are where an unknown datagram begins a flow. It may have entered at another site before: then that is the last place.
    #[inline(always)]
    pub(super) fn is_first_at_last(&self) -> bool {
        if self.case.local.site == 0 { self.is_ours() } else { !self.case.next.is_some() && self.case.holds }
    }

    /// Whether a datagram is taken for a first one, since both holders have said that they do not know its flow. A segment is never a first
    /// one, and may be faster than the word of its SYN.
    #[inline(always)]
    fn is_answered(&self) -> bool {
        let case = &*self.case;
        let [owner, backup, _] = case.row.ranks;
        self.packet.key.protocol == UDP && !case.in_change && self.has_said(owner) && self.has_said(backup)
    }

    /// Whether we would know of a later connection of the tuple that began where the packet entered.
    #[inline(always)]
    pub(super) const fn hears_of_entry(&self) -> bool {
        self.case.hears_all || self.case.site == self.case.local.site
    }

    /// Whether the connection may have begun anew at our backup: its SYN has long had no answer, and a site without owners sends the next one
    /// there if it hears ours no more. We keep our lease meanwhile.
    #[inline(always)]
    pub(super) fn may_be_overtaken(&self) -> bool {
        let case = &*self.case;
        case.site != case.local.site && case.row.owner() == case.local.slot && self.may_have_begun_anew()
    }

    /// Rule 7: whether the packet entered here, or at our site. A token goes one hand-off far, so a site's owner that asks abroad learns first.
    #[inline(always)]
    pub(super) const fn is_at_entry(&self) -> bool {
        self.arrival.hops == 0 || self.case.site != 0 && self.case.site == self.case.local.site
    }

    /// While the owner is suspected connections begin at its heir, who chooses among the same backends: after the backup, who may know an earlier
    /// connection of the tuple.
    #[inline(always)]
    pub(super) fn find_heir(&mut self) {
        let (row, site_standby, acting) = (&self.case.row, self.case.row.site_standby(), self.case.acting);
        let acts = site_standby.is_some() && acting != row.owner() && self.is_alive(site_standby);
        self.case.site_standby = if acts { site_standby } else { MemberSlot::NONE };
        let is_asked = acting == self.case.local.slot || self.is_among(acting, self.case.carried.asked);
        if acts && self.is_syn() && (is_asked || !acting.is_some()) {
            self.case.acting = site_standby;
        }
    }

    /// Whether nobody is asked next, and the connection may be known abroad.
    #[inline(always)]
    fn may_be_abroad(&self) -> bool {
        let case = &*self.case;
        let is_known = case.newest.is_some() || case.is_strange;
        case.local.site != 0 && !(case.next.is_some() || is_known || self.is_syn() || self.is_error())
    }

    /// Rule 13: the owner of the next site that was not asked yet. Each backup is some site's owner, and has its turn as that.
    #[inline(always)]
    pub(super) fn find_next_abroad(&mut self, key: &FlowKey, hash: u64) {
        let asked = if self.case.carried.backend == 0 { self.case.carried.update } else { 0 };
        // Wherever the packet goes next, no site is asked twice.
        self.case.carries.update = asked;
        if !self.may_be_abroad() || self.arrival.hops >= MAX_HAND_OFFS || self.is_answered() {
            return;
        }
        let case = &*self.case;
        for site in 1..=SITES as u8 {
            if site > asked && site != case.site {
                let slot = self.owner_at(key, hash, site);
                if self.is_alive(slot) && slot != case.local.slot && !self.is_among(slot, case.carried.asked)
                {
                    self.case.carries.update = site;
                    self.case.next = slot;
                    return;
                }
            }
        }
    }

    /// Rule 13: while the best member of all and the owner of another site are both suspected, they may be the two that have the record.
    #[inline(always)]
    pub(super) fn find_suspect_abroad(&mut self, key: &FlowKey, hash: u64) {
        let (case, newest) = (&*self.case, &self.case.newest);
        // Who may have missed what followed an end knows no more than who has no record.
        let is_known = newest.is_live() || newest.is_some() && !newest.is_marked();
        if case.local.site == 0 || case.next.is_some() || is_known || self.is_syn() || self.is_error() {
            return;
        }
        let is_suspected = |slot| self.tables.liveness(slot) == Liveness::Suspect;
        let best = self.owner_at(key, hash, 0);
        if !is_suspected(best) || self.has_said(best) || self.arrival.hops >= MAX_HAND_OFFS {
            return;
        }
        // A site that is cut off must take first datagrams: it is not, if it hears a suspect's neighbour.
        let (mut is_second, mut may_wait) = (false, self.may_wait());
        for site in 1..=SITES as u8 {
            let row = self.tables.row(self.tables.row_of(key, hash, site));
            if is_suspected(row.owner()) {
                is_second |= row.owner() != best;
                may_wait |= self.is_alive(row.site_standby());
            }
        }
        if is_second && may_wait {
            self.case.next = best;
        }
    }

    /// Who owns the connection if it begins at this site; at site 0 the best member of all.
    #[inline(always)]
    fn owner_at(&self, key: &FlowKey, hash: u64, site: u8) -> MemberSlot {
        self.tables.row(self.tables.row_of(key, hash, site)).owner()
    }

    /// Rule 9: whether this is a record of the tuple's use by way of another site, whose holders hear nothing of the SYN.
    #[inline(always)]
    pub(super) const fn began_elsewhere(&self, met: &Met) -> bool {
        met.is_some() && self.site_of(met.entry.created_at) != self.case.site
    }

    /// Rule 2: where a packet enters, a record of another site's connection does not say whether the next one has begun here. The owner here
    /// knows that; its backup does if it was away.
    #[inline(always)]
    pub(super) fn find_next_at_home(&mut self, key: &FlowKey, hash: u64) {
        let case = &*self.case;
        if self.arrival.hops > 1 || case.carries.site == case.site || case.local.site != case.site {
            return;
        }
        let home = self.tables.row(self.tables.row_of(key, hash, case.site));
        let was_away = home.owner() == case.local.slot && case.own.entry.flags.has(FlowFlags::STALE);
        let next = if was_away && self.is_alive(home.backup()) { home.backup() } else { self.acting(&home) };
        if next.is_some()
            && next != case.local.slot
            && (self.arrival.hops == 0 || home.owner() == case.local.slot)
        {
            self.case.next = next;
        }
    }

    /// Whether our cache is all that is left of the record: the holders were asked, and would go on without it.
    #[inline(always)]
    fn is_last_copy(&self) -> bool {
        let case = &*self.case;
        case.local.site != 0 && !case.next.is_some() && !case.holds && case.newest.source == Source::Cache
    }

    /// What nobody knows goes back to the site where it entered, however far it has gone: others would guess among other backends. That site
    /// then asks those that we suspect and it does not. A SYN goes to the heir that acts there, and a record's last copy to its acting owner.
    #[inline(always)]
    pub(super) fn find_way_home(&mut self) {
        let (site_standby, local) = (self.case.site_standby, self.case.local.slot);
        if self.is_syn() {
            let acts = site_standby.is_some() && self.case.acting == site_standby;
            if acts && site_standby != local && self.arrival.hops < MAX_HAND_OFFS {
                self.case.next = site_standby;
            }
        } else if self.may_be_abroad() && self.case.site != self.case.local.site {
            let owner = self.case.row.owner();
            let last_resort = if self.may_wait() { owner } else { self.case.acting };
            let stand_in = if site_standby.is_some() { site_standby } else { last_resort };
            // An owner that has just handed us the packet lives, whatever we suspect: the link may carry one way only.
            let home = if self.has_said(owner) { owner } else { stand_in };
            if home != local && self.arrival.hops <= MAX_HAND_OFFS {
                self.case.next = home;
            }
        } else if self.is_last_copy() && self.arrival.hops < MAX_HAND_OFFS {
            self.case.next = self.case.acting;
        }
    }
}
