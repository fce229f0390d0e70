//! A model of the XDP program's microflow cache, which sits in front of the flow tables.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, PoisonError};

use phalanx_flow::decide::{Decision, Outcome, new_flow};
use phalanx_flow::microflow_cache::{Line, MicroflowEntry, MicroflowKey, is_cacheable, is_eligible, line_of};
use phalanx_flow::packet::Packet;
use phalanx_flow::{Arrival, FlowKey, Verdict, flow_hash};
use phalanx_forwarder::engine::Engine;

/// The microflow cache is kept small, so that some lines fill up.
const BITS: u8 = 5;

/// The microflow cache of one simulated forwarder.
pub(crate) struct MicroflowCache {
    lines: Mutex<Vec<Line>>,
    plans: AtomicU32,
    /// A planted fault that stops the microflow cache's clock.
    never_ends: bool,
}

impl MicroflowCache {
    pub(crate) fn new(never_ends: bool) -> Self {
        Self { lines: Mutex::new(vec![Line::default(); 1 << BITS]), plans: AtomicU32::new(0), never_ends }
    }

    /// Invalidates all microflow cache entries, because a new forwarding plan was installed.
    pub(crate) fn start_plan(&self) {
        self.plans.fetch_add(1, Ordering::Relaxed);
    }

    /// Calls `then` with the flow's line of the microflow cache.
    fn line<T>(&self, engine: &Engine, key: &FlowKey, then: impl FnOnce(MicroflowKey, &mut Line) -> T) -> T {
        let hash = flow_hash(engine.plan().plan.seed, key);
        let now_ms = if self.never_ends { 0 } else { engine.now_ms() };
        let sought = MicroflowKey::new(hash, self.plans.load(Ordering::Relaxed), now_ms);
        let mut lines = self.lines.lock().unwrap_or_else(PoisonError::into_inner);
        then(sought, &mut lines[line_of(hash, BITS) as usize])
    }

    /// Evicts a flow.
    pub(crate) fn forget(&self, engine: &Engine, key: &FlowKey) {
        self.line(engine, key, MicroflowKey::remove);
    }

    /// Decides on one packet, from the microflow cache if possible.
    pub(crate) fn decide(&self, engine: &Engine, packet: &Packet, arrival: &Arrival) -> Decision {
        if arrival.hops == 0 && is_eligible(packet) {
            let found = self.line(engine, &packet.key, |sought, line| sought.find(line));
            if found.is_some() {
                let verdict = Verdict::Forward(found.backend);
                return Decision { verdict, outcome: Outcome::Hit, key: packet.key, ..Decision::PASS };
            }
        }
        // A flow without a record has no microflow cache entry, so the path for new connections skips the cache.
        let is_new = arrival.hops == 0 && new_flow(packet, &engine.snapshot(&packet.key)).is_some();
        let decision = engine.batch().decide(packet, arrival);
        if !is_new {
            self.line(engine, &packet.key, |sought, line| match decision.verdict {
                Verdict::Forward(backend) if is_cacheable(packet, arrival, &decision) => {
                    let is_from_cache = decision.outcome == Outcome::CacheHit;
                    sought.insert(line, MicroflowEntry { backend, is_from_cache });
                }
                _ => sought.remove(line),
            });
        }
        decision
    }
}
