//! Stage 7: fills in the header of an outgoing hand-off.

use super::apply_rule::Resolution;
use super::hand_off_metadata::HandOffMeta;
use super::owner_and_backups::{OWNER_AND_BACKUP, PREVIOUS_SHIFT, row_names};
use super::record_lookup::Source;
use super::select_rule::Step;
use crate::decide::{Decision, Tables, Verdict};
use crate::source_nat::number_of;
use crate::{FlowEntry, MemberSlot};

impl<T: Tables> Resolution<'_, T> {
    /// Adds to an outgoing hand-off the newest record, and the holders that the packet has visited. Does nothing for
    /// any other verdict.
    #[inline(always)]
    pub(super) fn complete_hand_off(&self, decision: &mut Decision) {
        let Verdict::HandOff(hand_off) = &mut decision.verdict else { return };
        let (input, holders) = (self.facts.env.input, self.facts.holders);

        let local = holders.holder_mask(input.local.slot);
        // A member that lacks the record's backend or a lease cannot decide, so its visit is no answer.
        let abstains = self.step == Step::Return || !self.route.has_authority;
        // A previous owner or backup that has restarted has no records, and is missing from our row. The receiver may
        // not know of the restart yet, so that member is marked as visited.
        let restarted = if holders.in_handover {
            holders.holder_mask(MemberSlot::NONE) & OWNER_AND_BACKUP << PREVIOUS_SHIFT
        } else {
            0
        };
        let skipped = restarted | self.facts.backups_out_of_reach();
        let meta_out = HandOffMeta {
            visited: holders.visited | skipped | local,
            abstained: holders.abstained | skipped | if abstains { local } else { 0 },
            entry_site: input.entry_site,
            ..self.outgoing_record(&decision.entry)
        };
        (hand_off.meta, hand_off.wire_version) = meta_out.encode();
        hand_off.rows = row_names(&holders.row, &holders.previous);
        if self.step == Step::Begin || self.has_own_record() {
            (hand_off.bypassed, hand_off.known) = (input.local.slot, true);
        }
    }

    /// Whether the hand-off names this member as one that has the flow's record. A reply with source NAT returns to that
    /// member if no later one has a record.
    #[inline(always)]
    fn has_own_record(&self) -> bool {
        let (env, records) = (&self.facts.env, self.facts.records);
        let is_superseded = records.newest.source == Source::HandOff || records.backend_unknown;
        records.own.is_some() && !is_superseded && !env.is_syn()
    }

    /// The record to send, or the site cursor if there is none. `created` is the record that [`Step::Begin`] has created.
    #[inline(always)]
    fn outgoing_record(&self, created: &FlowEntry) -> HandOffMeta {
        let (env, newest) = (&self.facts.env, &self.facts.records.newest);
        let (row_site, renewed) = (self.facts.holders.site, self.step == Step::Begin);
        // This member cannot name the record's backend, so it passes the record on as it arrived.
        if self.step == Step::Return {
            return env.input.meta_in;
        }
        if !renewed && !newest.is_some() {
            return HandOffMeta { site_cursor: self.route.site_cursor, row_site, ..HandOffMeta::EMPTY };
        }
        let (entry, idle_time_ms) = if renewed { (created, 0) } else { (&newest.entry, newest.idle_time_ms) };
        let record = HandOffMeta::from_record(env.tables.name_of(entry.backend), entry, idle_time_ms);
        // Source NAT excludes rows by site, so the field carries the record's source number instead.
        let row_site = if env.input.service.has_source { number_of(entry.created_at) } else { row_site };
        HandOffMeta { renewed, row_site, ..record }
    }
}
