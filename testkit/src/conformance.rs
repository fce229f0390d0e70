//! The conformance suite that every forwarder must pass. It uses only input frames, output frames and the [`Forwarder`]
//! trait.
//!
//! An implementation provides a [`Harness`] and calls [`run`]. It must also pass the packet table of [`fixtures`].

pub mod fixtures;
pub mod frames;
mod suite;
pub mod world;

use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::{Forwarder, Plan};

/// A packet that the forwarder under test sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Emitted {
    /// An Ethernet frame towards the router.
    Frame(Vec<u8>),
    /// An IP packet that the forwarder generated and the kernel routed to a client.
    ToClient(Vec<u8>),
}

/// A forwarder under test, with the means to inject and capture frames on its interface.
pub trait Harness {
    /// The forwarder under test.
    fn forwarder(&self) -> &dyn Forwarder;

    /// The interface's index, for next hops.
    fn interface(&self) -> u32;

    /// Sends frames to the forwarder's interface and returns its output. Waits for `expected` packets, and also returns
    /// any others that arrive with them.
    fn exchange(&mut self, frames: &[Vec<u8>], expected: usize) -> Vec<Emitted>;
}

/// Starts a new forwarder with a forwarding plan.
pub type Start<'a> = dyn FnMut(Plan, TableLimits) -> Box<dyn Harness> + 'a;

/// Runs the whole suite, and prints the name of each case before running it.
///
/// # Panics
/// If the forwarder does not conform.
pub fn run(start: &mut Start<'_>) {
    for (claim, test) in suite::ALL {
        println!("conformance: {claim}");
        test(start);
    }
}
