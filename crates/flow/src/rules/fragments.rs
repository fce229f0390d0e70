//! Finds the ports of a fragment.
//!
//! All fragments of a packet go to the acting owner of the row for hash(source, destination, protocol,
//! id). That member learns the ports from the first fragment, and includes them in any further hand-off.

use super::classify_packet::Env;
use super::hand_off_metadata::HandOffMeta;
use super::owner_and_backups::{acting_pair, row_names};
use crate::decide::{Decision, HandOff, Outcome, ServiceMatch, Tables, Verdict};
use crate::hash::flow_hash;
use crate::packet::Fragment;
use crate::{FlowKey, Row};

impl<T: Tables> Env<'_, T> {
    /// Returns the source and destination ports of the packet that this fragment belongs to.
    ///
    /// With `None`, `decision` is complete: the fragment passes to the kernel, is handed off, or waits for the first
    /// fragment.
    #[inline(always)]
    pub(super) fn fragment_ports(&self, decision: &mut Decision) -> Option<[[u8; 2]; 2]> {
        let fragment_key = self.packet.fragment_key()?;
        if matches!(self.tables.service(&decision.key), ServiceMatch::Foreign) {
            return None;
        }
        if self.arrival.ports.is_some() {
            return self.arrival.ports;
        }
        // A router may spread a packet's fragments over several members, so they first meet at one of them.
        if self.arrival.hops == 0
            && let Some(hand_off) = self.hand_off_to_collector(&fragment_key)
        {
            decision.end(Verdict::HandOff(hand_off), Outcome::FragmentHandedOff);
            return None;
        }
        if matches!(self.packet.fragment, Fragment::First { .. }) {
            decision.store_fragment_ports = true;
            return Some([self.packet.key.source_port, self.packet.key.destination_port]);
        }
        // A later fragment may overtake the first one. It is then held until the ports are known.
        let ports = self.tables.fragment_ports(&fragment_key);
        if ports.is_none() {
            decision.end(Verdict::Hold, Outcome::Held);
        }
        ports
    }

    /// The hand-off to the member that collects the packet's fragments, unless that is this member.
    #[inline(always)]
    fn hand_off_to_collector(&self, fragment_key: &FlowKey) -> Option<HandOff> {
        let site = self.input.entry_site;
        let number = self.tables.row_of(fragment_key, flow_hash(self.input.local.seed, fragment_key), site);
        let row = self.tables.row(number);
        let collector = self.first_alive(acting_pair(self, &row));
        if !collector.is_some() || self.is_local(collector) {
            return None;
        }
        // This is not the flow's row, so no owner or backup of the flow counts as visited.
        let (meta, wire_version) =
            HandOffMeta { entry_site: site, row_site: site, ..HandOffMeta::EMPTY }.encode();
        let rows = row_names(&row, &self.tables.previous_row(number).unwrap_or(Row::EMPTY));
        Some(HandOff { meta, wire_version, rows, ..HandOff::new(collector, 1, None) })
    }
}
