//! The flow table as the replicator reads and changes it.
//!
//! Backends that nobody here knew get a place in the plan first. What no table gives us is marked as such, and stays for a while.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use phalanx_flow::{FlowFlags, FlowKey, MemberId, Record, Upserted};
use phalanx_forwarder::Forwarder;
use phalanx_replication::{FlowVersion, Flows, Replicator};

use super::aftermath::Aftermath;
use super::{Control, Event};
use crate::planner::Planner;

/// What the replicator needs of a [`Control`] to change flows.
pub(super) struct OwnFlows<'a> {
    now: Instant,
    local: MemberId,
    forwarder: &'a dyn Forwarder,
    planner: &'a mut Planner,
    events: &'a mut VecDeque<Event>,
    /// Whether the cache takes anything: not once we are about to leave.
    caches: bool,
    aftermath: &'a mut Aftermath,
    busy: &'a mut Option<Instant>,
}

impl Control {
    /// The replicator, and what it reads and changes.
    pub(super) fn with_flows(&mut self, now: Instant) -> (&mut Replicator, OwnFlows<'_>) {
        let flows = OwnFlows {
            now,
            local: self.settings.local,
            forwarder: &*self.forwarder,
            planner: &mut self.planner,
            events: &mut self.events,
            caches: !self.leave.is_over(),
            aftermath: &mut self.aftermath,
            busy: &mut self.busy,
        };
        (&mut self.replicator, flows)
    }
}

/// Puts the planner's plan in force.
pub(super) fn install(forwarder: &dyn Forwarder, planner: &Planner, events: &mut VecDeque<Event>) {
    events.push_back(match forwarder.install(planner.plan()) {
        Ok(()) => Event::Installed(planner.destinations()),
        Err(error) => Event::NotInstalled(error),
    });
}

impl OwnFlows<'_> {
    /// The forwarder, to be changed.
    fn change(&mut self) -> &dyn Forwarder {
        *self.busy = Some(self.now);
        self.forwarder
    }

    /// Gives the backends of these records a place in the plan.
    fn register(&mut self, records: &[Record]) {
        let mut is_new = false;
        for record in records {
            is_new |= self.planner.register(record.backend);
        }
        if is_new {
            install(self.forwarder, self.planner, self.events);
        }
    }

    /// Records have come: those that neither the table in force nor the pending one gives us are not believed, and those that no table at
    /// all gives us stay for a while. That a table before gave us the row is no reason to believe it: not everybody who records what becomes
    /// of the flow knows of that table, a member that has just started least of all.
    fn mark_strangers(&mut self, records: &[Record]) {
        let mut former = Vec::new();
        let mut has_strangers = false;
        for Record { key, created_at, .. } in records {
            if !self.planner.rows.gives_from_now_on(self.local, key, *created_at) {
                former.push(*key);
                has_strangers |= !self.planner.rows.gives(self.local, key, *created_at);
            }
        }
        if !former.is_empty() {
            self.forwarder.set_former(&former, true);
        }
        if has_strangers {
            self.aftermath.note_strangers(self.now);
        }
    }

    /// Somebody tells our cache of a flow of which we have something from former times, too: whatever of that `is_over` goes, before it could
    /// take the place of what the cache knows.
    fn forget_former(&self, key: &FlowKey, is_over: impl FnOnce(&Record) -> bool) {
        if let Some(former) = self.forwarder.get(key)
            && former.flags.has(FlowFlags::STALE)
            && !self.planner.rows.gives_from_now_on(self.local, key, former.created_at)
            && is_over(&former)
        {
            self.forwarder.remove(key, former.created_at, Duration::ZERO);
        }
    }
}

impl Flows for OwnFlows<'_> {
    fn get(&self, key: &FlowKey) -> Option<Record> {
        self.forwarder.get(key)
    }

    fn upsert(&mut self, records: &[Record]) -> Vec<Upserted> {
        let mut answers = self.change().upsert(records);
        if answers.contains(&Upserted::UnknownBackend) {
            self.register(records);
            let second = self.forwarder.upsert(records);
            // What the first round applied is stale in the second, and applied all the same.
            let is_unknown = |answer: &Upserted| *answer == Upserted::UnknownBackend;
            answers = second
                .into_iter()
                .zip(answers)
                .map(|(second, first)| if is_unknown(&first) { second } else { first })
                .collect();
        }
        // Whoever has an older record may have seen a later packet.
        let stale = answers.iter().zip(records).filter(|(answer, _)| **answer == Upserted::Stale);
        let seen: Vec<(FlowKey, u32)> = stale.map(|(_, record)| (record.key, record.idle_ms)).collect();
        if !seen.is_empty() {
            self.forwarder.touch(&seen);
        }
        self.mark_strangers(records);
        answers
    }

    fn remove(&mut self, key: &FlowKey, created_at: u64, min_idle_ms: u32) -> bool {
        self.change().remove(key, created_at, Duration::from_millis(min_idle_ms.into()))
    }

    fn touch(&mut self, key: &FlowKey, idle_ms: u32) {
        self.change().touch(&[(*key, idle_ms)]);
    }

    fn stamp(&mut self, key: &FlowKey, created_at: u64) {
        self.change().stamp(key, created_at);
    }

    fn protect(&mut self, (key, created_at, update): &FlowVersion) {
        self.change().protect(key, *created_at, *update);
    }

    fn cache(&mut self, record: &Record) {
        self.register(&[*record]);
        if self.caches {
            self.forget_former(&record.key, |former| former.is_replaced_by(record));
            self.change().upsert_cache(&[*record]);
        }
    }

    fn learn(&mut self, record: &Record, token: u16) {
        self.register(&[*record]);
        if self.caches {
            self.change().learn(&[(*record, token)]);
        }
    }

    fn uncache(&mut self, key: &FlowKey, min_idle_ms: u32) {
        self.forget_former(key, |former| former.idle_ms >= min_idle_ms);
        self.change().remove_cache(&[*key]);
    }
}
