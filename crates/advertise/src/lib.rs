//! Makes VIPs reachable: the [`L2Announcer`] answers ARP and NDP on a LAN, and [`Routes`] installs the kernel routes that
//! BIRD or FRR advertise. Both compute from [`VipInputs`] which VIPs this member can serve.

mod l2_announcer;
mod routes;
mod vip_states;

pub use l2_announcer::{Candidates, L2Announcer, obstacles};
pub use routes::{Routes, WITHDRAWN_FOR};
pub use vip_states::VipInputs;
