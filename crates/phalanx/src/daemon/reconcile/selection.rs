//! A *selection*: the backends that take new connections. It remembers the inputs that it was made from, so that the
//! member can tell when it is outdated.

use std::sync::Arc;
use std::time::Instant;

use phalanx_decisions::backends::Verdicts;

use super::inputs::Revision;
use super::{Inputs, Overlay};

/// The backends for new flows at one time.
pub(in crate::daemon) struct Selection {
    /// The services that the backends were selected for.
    pub(in crate::daemon) overlay: Arc<Overlay>,
    pub(in crate::daemon) backends: phalanx_decisions::backends::Selection,
    /// The member was joining, so new backends count as at a start.
    pub(super) is_joining: bool,
    /// The [`Inputs::health`] that the selection includes.
    revision: Revision,
}

impl Selection {
    /// Selects the backends that need no check, because a starting member has no result yet.
    pub(super) fn first(now: Instant, overlay: &Arc<Overlay>, inputs: &Inputs) -> Self {
        Self::new(overlay, inputs, phalanx_decisions::backends::Selection::first(now, &overlay.services))
    }

    /// Returns the selection that succeeds this one.
    pub(super) fn next(
        &self,
        now: Instant,
        overlay: &Arc<Overlay>,
        inputs: &Inputs,
        verdicts: &Verdicts,
    ) -> Self {
        let is_reload = !Arc::ptr_eq(&self.overlay.configuration, &overlay.configuration);
        Self::new(overlay, inputs, verdicts.select(now, &overlay.services, is_reload))
    }

    /// Returns true if [`Self::next`] may select other backends, or evict the flows of others.
    pub(super) fn is_outdated(&self, now: Instant, overlay: &Arc<Overlay>, inputs: &Inputs) -> bool {
        !Arc::ptr_eq(&self.overlay, overlay)
            || self.revision != inputs.health
            || self.backends.slow_start.poll_timeout().is_some_and(|step| step <= now)
    }

    fn new(
        overlay: &Arc<Overlay>,
        inputs: &Inputs,
        backends: phalanx_decisions::backends::Selection,
    ) -> Self {
        let is_joining = !inputs.view.has_joined(inputs.sources.file.member.id);
        Self { overlay: Arc::clone(overlay), backends, is_joining, revision: inputs.health }
    }
}
