//! Faults that switch one rule off, to show that the checkers notice.

/// A rule that is switched off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Planted {
    /// Nothing yet.
    Nothing,
}
