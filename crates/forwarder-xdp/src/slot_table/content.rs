//! Describes what a block of the slot table holds, so that equal blocks are recognised without computing them.

use phalanx_flow::BackendIndex;
use phalanx_forwarder::{SlotSet, Slots};

use crate::abi::REMAPPED;

/// Determines every value of a block.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Content {
    slots: Source,
    remapped: Remapped,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Source {
    /// Every hash slot has this backend. Services with the same single backend share such a block.
    Uniform(u32),
    /// The id of a ranking, and the kernel's index of each of its backends.
    Ranked(u64, Vec<u32>),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Remapped {
    None,
    All,
    /// The hash slots in which any two of these differ.
    Between(Vec<Source>),
}

impl Content {
    pub(super) fn has_remapped(&self) -> bool {
        self.remapped != Remapped::None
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
    /// `numbers` are the kernel's indexes of the forwarding plan's backends.
    pub(crate) fn new(slots: &'a Slots, remapped: Option<&'a SlotSet>, numbers: &'a [u32]) -> Self {
        let source = |slots: &Slots| match slots.uniform() {
            Some(backend) => Source::Uniform(number(numbers, backend)),
            None => {
                let backends = slots.backends().iter().map(|backend| number(numbers, *backend));
                Source::Ranked(slots.ranking().id(), backends.collect())
            }
        };
        let flags = remapped.map_or(Remapped::None, |set| match set.uniform() {
            Some(false) => Remapped::None,
            Some(true) => Remapped::All,
            None => Remapped::Between(set.versions().iter().map(|slots| source(slots)).collect()),
        });
        Self { content: Content { slots: source(slots), remapped: flags }, slots, remapped, numbers }
    }

    /// The value of every hash slot.
    pub(crate) fn values(&self) -> Vec<u32> {
        let flag = if self.content.remapped == Remapped::All { REMAPPED } else { 0 };
        let mut values = self.slots.expand(&|backend| number(self.numbers, backend) | flag);
        if let (Remapped::Between(_), Some(set)) = (&self.content.remapped, self.remapped) {
            set.mark(&mut values, REMAPPED);
        }
        values
    }
}

fn number(numbers: &[u32], backend: BackendIndex) -> u32 {
    numbers.get(backend.0 as usize).copied().unwrap_or(!REMAPPED)
}
