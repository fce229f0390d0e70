//! Decides the weight that a member gossips, and so its share of the flows.

/// What the weight depends on.
#[derive(Clone, Copy, Debug, Default)]
pub struct WeightInputs {
    /// The weight of the file, or of an override.
    pub wanted: u32,
    /// The weight that the member has gossiped last.
    pub gossiped: u32,
    /// The member leaves or its site is drained, and routers may still send packets to it.
    pub is_withdrawing: bool,
    /// A peer reaches backends that this member does not.
    pub is_demoted: bool,
    /// A peer has the better view of Kubernetes, or serves while this member is retired.
    pub defers: bool,
}

/// Returns the weight to gossip.
pub const fn gossiped_weight(inputs: WeightInputs) -> u32 {
    if inputs.is_demoted || inputs.defers {
        0
    } else if inputs.is_withdrawing {
        // The flows move only once their packets enter elsewhere.
        inputs.gossiped
    } else {
        inputs.wanted
    }
}
