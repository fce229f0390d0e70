//! Decides what a member makes of other sites: whether it reaches them, how their replies combine, and when its own site serves.

pub mod dead_sites;
pub mod local_sites;
pub mod service_health;
pub mod site_events;
pub mod site_reach;
pub mod site_replies;
pub mod site_results;
pub mod site_return;
pub mod standby_paths;
pub mod used_paths;
