//! The daemon's decisions, as functions of a snapshot and a time. Nothing here reads a clock, sends or waits.

pub(super) mod actions;
mod blocks;
pub(super) mod ejection;
pub(super) mod eviction;
pub(super) mod failing_open;
pub(super) mod gossiped_weight;
pub(super) mod handshakes;
pub(super) mod leave;
pub(super) mod local_sites;
pub(super) mod lost_members;
pub(super) mod manual_recovery;
pub(super) mod membership_rounds;
pub(super) mod name_lookup;
pub(super) mod pins;
pub(super) mod placements;
pub(super) mod planned_withdrawal;
pub(super) mod provisional_drains;
pub(super) mod rebalance;
pub(super) mod server_roles;
pub(super) mod service_health;
mod site_drain;
pub(super) mod site_events;
pub(super) mod site_reach;
pub(super) mod site_results;
pub(super) mod site_return;
pub(super) mod sources;
pub(super) mod status_problems;
pub(super) mod superseded_views;
mod undrain;

#[cfg(test)]
mod tests;
