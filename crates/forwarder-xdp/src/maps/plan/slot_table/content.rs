//! Describes what a block of the slot table holds, so that equal blocks are recognised without computing them.

use std::sync::Arc;

use phalanx_flow::BackendIndex;
use phalanx_forwarder::{PlanService, SlotSet, Slots};

use super::block::Encoded;
use crate::abi::{REMAPPED, pack_slot};

/// Determines every value of a block.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Content {
    slots: Source,
    /// The hash slots in which any two of these differ are marked as remapped.
    remapped: Vec<Source>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Source {
    /// Every hash slot has this backend. Services with the same single backend share such a block.
    Uniform(u32),
    /// The id of a ranking, the kernel's index of each of the backends, and the [pins](Slots::pins).
    Ranked(u64, Vec<u32>, Arc<[(u16, u16)]>),
}

impl Content {
    pub(super) const fn has_remapped(&self) -> bool {
        !self.remapped.is_empty()
    }
}

/// The content that a service needs, and the means to compute its values.
pub(crate) struct Wanted<'a> {
    pub(super) content: Content,
    slots: &'a Slots,
    remapped: Option<&'a SlotSet>,
    numbers: &'a [u32],
}

impl<'a> Wanted<'a> {
    /// `numbers` are the kernel's indexes of the forwarding plan's backends. If all slots are remapped, none is marked:
    /// see [`replicates_every_syn`].
    pub(crate) fn new(slots: &'a Slots, remapped: Option<&'a SlotSet>, numbers: &'a [u32]) -> Self {
        let source = |slots: &Slots| match slots.uniform() {
            Some(backend) => Source::Uniform(number(numbers, backend)),
            None => {
                let backends = slots.backends().iter().map(|backend| number(numbers, *backend));
                Source::Ranked(slots.ranking().id(), backends.collect(), Arc::clone(slots.pins()))
            }
        };
        let remapped = remapped.filter(|set| set.uniform().is_none());
        let versions = remapped.iter().flat_map(|set| set.versions()).map(|slots| source(slots)).collect();
        Self { content: Content { slots: source(slots), remapped: versions }, slots, remapped, numbers }
    }

    /// Computes every hash slot.
    pub(crate) fn encode(&self) -> Encoded {
        let mut values = self.slots.expand(&|backend| number(self.numbers, backend));
        if let Some(set) = self.remapped {
            set.mark(&mut values, REMAPPED);
        }
        Encoded::new(values.into_iter().map(pack_slot).collect())
    }
}

/// Whether the program must replicate every SYN of the service. A remapped slot has the same effect, so a service whose
/// slots are all remapped, as a new one's are, needs no block with marks.
pub(crate) fn replicates_every_syn(service: &PlanService) -> bool {
    service.replicate_syn || service.remapped.as_ref().is_some_and(|set| set.uniform() == Some(true))
}

fn number(numbers: &[u32], backend: BackendIndex) -> u32 {
    numbers.get(backend.0 as usize).copied().unwrap_or(!REMAPPED)
}
