//! What a member decides alone, as functions of a snapshot and a time. Nothing here reads a clock, sends or waits.

pub mod actions;
mod blocks;
pub mod configured_value;
pub mod ejection;
pub mod gossiped_weight;
pub mod handshakes;
pub mod leave;
pub mod local_sites;
pub mod lost_members;
pub mod membership_rounds;
pub mod name_lookup;
pub mod pins;
pub mod planned_withdrawal;
pub mod rebalance;
pub mod server_roles;
pub mod service_health;
mod site_drain;
pub mod site_events;
pub mod site_reach;
pub mod site_replies;
pub mod site_results;
pub mod site_return;
pub mod sources;
pub mod status_problems;
pub mod superseded_views;
mod undrain;

#[cfg(test)]
mod tests;

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "an Instant has no other constructor")]
fn test_epoch() -> std::time::Instant {
    std::time::Instant::now()
}
