//! What a member decides alone, as functions of a snapshot and a time. Nothing here reads a clock, sends or waits.

pub mod actions;
pub mod backends;
pub mod firewall;
pub mod members;
pub mod sites;
pub mod status_problems;

#[cfg(test)]
mod tests;

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "an Instant has no other constructor")]
fn test_epoch() -> std::time::Instant {
    std::time::Instant::now()
}
