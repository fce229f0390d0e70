//! The daemon's part in source NAT (docs/contributing/design/source-nat.md).
//!
//! Each connection occupies a *source*, the address and port that replace its client's. The daemon retries failed SYNs,
//! frees the sources of dead connections, and keeps a source from being reused while a missing member may still know
//! it.
//!
//! Like a scan, each concern is a type that owns its state. It sees the member through a [`Context`], and changes records
//! only through [`Action`](super::scans::Action)s.

use phalanx_flow::{FlowEvent, FlowEventKind, Method, Record};

use super::scans::Context;

mod discarded_ends;
pub(super) mod drain_probes;
pub(super) mod held_sources;
pub(super) mod reply_check;
pub(super) mod server_probes;
pub(super) mod syn_retries;
pub(super) mod withheld_refusals;

use drain_probes::DrainProbes;
use held_sources::HeldSources;
use reply_check::ReplyCheck;
use server_probes::ServerProbes;
use syn_retries::SynRetries;

/// All concerns of source NAT.
#[derive(Default)]
pub(super) struct SourceNat {
    pub(super) retries: SynRetries,
    pub(super) probes: ServerProbes,
    pub(super) drains: DrainProbes,
    pub(super) held: HeldSources,
    pub(super) check: ReplyCheck,
}

impl SourceNat {
    /// Handles an event [about a reply](FlowEventKind::is_about_reply).
    pub(super) fn handle_reply(&mut self, context: &mut Context<'_>, event: &FlowEvent) {
        match event.kind {
            FlowEventKind::Refused => self.retries.handle_refusal(context, event),
            FlowEventKind::Occupied => self.retries.handle_occupied_source(context, event),
            FlowEventKind::ServerReset => self.probes.handle_server_reset(context, &event.record),
            FlowEventKind::ServerGone => self.probes.handle_server_gone(context, event),
            FlowEventKind::ServerAlive => self.drains.handle_server_alive(context, &event.record),
            FlowEventKind::Misfit => self.check.probe_client(context, &event.record),
            FlowEventKind::StepSkipped => self.check.replicate_soon(context.now, event.record.key),
            FlowEventKind::StrayReset => {
                self.check.probe_client(context, &event.record);
                self.probes.handle_stray_reset(context, &event.record);
                // A holder that has handed the RST off distrusts its record until it gets it again.
                self.check.replicate_soon(context.now, event.record.key);
            }
            _ => {}
        }
    }

    /// Handles a new version of a record, from the packet path or from a peer.
    pub(super) fn handle_record(&mut self, record: &Record) {
        if record.backend.uses(Method::Snat) {
            self.retries.handle_record(record);
            self.probes.handle_record(record);
            self.drains.handle_record(record);
        }
    }

    pub(super) fn handle_timeout(&mut self, context: &mut Context<'_>) {
        self.retries.handle_timeout(context);
        self.probes.handle_timeout(context);
        self.drains.handle_timeout(context, &mut self.probes.counters);
        self.held.ends.handle_timeout(context);
        self.check.handle_timeout(context);
    }
}
