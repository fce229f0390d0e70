//! What keeps an active member from serving, as its detectors have last observed it.
//!
//! Decisions read this, and never the list of problems, whose delays and omissions serve its readers.

use std::sync::Arc;

use arc_swap::ArcSwap;

/// A kind of reason not to be ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Impediment {
    /// The member lacks an interface, its address or its services.
    Host,
    /// It reaches no backend, or has stepped aside for a peer that reaches more.
    Backends,
    /// It has stepped aside for a peer that reaches its clients.
    Clients,
    /// It has stepped aside because packets bypass its forwarder, or its hand-offs reach no peer.
    HandOffs,
}

/// The impediments of all detectors. Clones share them, and reads are lock-free.
#[derive(Clone, Debug, Default)]
pub struct Impediments(Arc<ArcSwap<Vec<Arc<Observed>>>>);

/// One detector's current reasons, as sentences.
#[derive(Debug)]
pub(crate) struct Observed {
    kind: Impediment,
    pub(crate) reasons: ArcSwap<Vec<String>>,
}

impl Impediments {
    pub(crate) fn add_detector(&self, kind: Impediment) -> Arc<Observed> {
        let observed = Arc::new(Observed { kind, reasons: ArcSwap::default() });
        self.0.rcu(|all| all.iter().chain([&observed]).cloned().collect::<Vec<_>>());
        observed
    }

    /// Returns true if any detector observes this kind.
    pub fn has(&self, kind: Impediment) -> bool {
        self.0.load().iter().any(|one| one.kind == kind && !one.reasons.load().is_empty())
    }

    /// Lists the reasons of all kinds.
    pub fn reasons(&self) -> Vec<String> {
        self.0.load().iter().flat_map(|one| one.reasons.load().to_vec()).collect()
    }
}
