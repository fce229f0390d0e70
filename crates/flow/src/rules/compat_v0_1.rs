//! Interoperation with legacy members, which run version 0.1.
//!
//! A legacy member hands a packet off at most twice, and sends only a record's [`WireVersion`]. It returns a packet to the
//! member named in [`Arrival::bypassed`](crate::Arrival::bypassed) if that member has the newer record.

use super::classify_packet::Env;
use super::next_member::{Hop, HopReason};
use super::record_lookup::Source;
use super::stage_results::Facts;
use crate::WireVersion;
use crate::decide::Tables;

/// The hop limit of legacy (version 0.1) members.
const LEGACY_MAX_HAND_OFFS: u8 = 2;

impl<T: Tables> Env<'_, T> {
    #[inline(always)]
    pub(super) const fn is_at_legacy_hop_limit(&self) -> bool {
        self.is_from_legacy() && self.arrival.hops >= LEGACY_MAX_HAND_OFFS
    }

    /// Whether a legacy (version 0.1) member has handed the packet off. Such a member sends no metadata.
    #[inline(always)]
    const fn is_from_legacy(&self) -> bool {
        self.arrival.hops > 0 && !self.input.meta_in.is_present
    }

    /// Whether the legacy (version 0.1) protocol decides where this packet goes. Fragments are exempt, because their
    /// ports take the place of the record's version in the header.
    #[inline(always)]
    const fn follows_legacy_protocol(&self) -> bool {
        self.is_from_legacy() && self.arrival.ports.is_none() && self.has_hops_left()
    }
}

impl<T: Tables> Facts<'_, T> {
    /// The hop to the member that asked for the packet back, if its record is newer than this member's. A record that
    /// it created for a SYN always counts as newer.
    #[inline(always)]
    pub(super) fn legacy_sender_with_newer_record(&self) -> Hop {
        let (env, own) = (&self.env, &self.records.own);
        if !env.follows_legacy_protocol() || !env.arrival.known {
            return Hop::NONE;
        }
        let Some(id) = env.arrival.bypassed else { return Hop::NONE };
        let sender = env.tables.slot_of(id);
        let is_newer = env.is_syn()
            || !own.is_some()
            || WireVersion::of(&own.entry).is_replaced_by(env.arrival.wire_version);
        if is_newer && !env.is_local(sender) { Hop::new(sender, HopReason::NewerRecord) } else { Hop::NONE }
    }

    /// An owner or backup of version 0.1 has returned the SYN that this member recorded and sent to it (rule 6).
    #[inline(always)]
    pub(super) const fn is_syn_returned_by_legacy(&self) -> bool {
        let (env, own) = (&self.env, &self.records.own);
        env.follows_legacy_protocol()
            && env.is_syn()
            && env.arrival.hops > 1
            && own.is_live()
            && own.is_fresh()
    }

    /// Whether a legacy (version 0.1) receiver should return the packet unless it has a newer record than this member.
    #[inline(always)]
    pub(super) fn wants_packet_back(&self) -> bool {
        let Self { env, records, .. } = self;
        let was_returned = env.is_from_legacy() && env.arrival.known;
        let own_is_superseded = records.newest.source == Source::HandOff || records.backend_unknown;
        records.own.is_some() && !own_is_superseded && !was_returned && !env.is_syn()
    }
}
