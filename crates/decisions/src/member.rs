//! Decides how a member takes part in the cluster: its fitness, its weight, its views of the others, and its leave.

pub mod firewall;
pub mod fitness;
pub mod gossiped_weight;
pub mod leave;
pub mod lost_members;
pub mod membership_rounds;
pub mod planned_withdrawal;
pub mod superseded_views;
pub mod suspension;
