//! Makes VIPs reachable: the [`L2Announcer`] answers ARP and NDP on a LAN, the [`BgpSpeaker`] talks to routers, and
//! [`KernelRoutes`] installs the kernel routes that BIRD or FRR advertise. All follow the [`Advertiser`], which decides what
//! this member can advertise (docs/contributing/design/advertising.md).
//!
//! The floating gateway of NAT backends is treated as a VIP that is advertised only by ARP or NDP, whatever the state
//! of the backends.

mod address_check;
mod address_events;
mod advertisements;
mod advertiser;
mod announcer_election;
mod arp_budget;
mod backend_monitor;
mod better_served;
mod bgp_speaker;
mod client_link;
mod cluster_probe;
mod evaluator;
mod first_election;
mod fitness;
mod gateway_groups;
mod handicap;
mod hook_state;
mod hooks;
mod l2_announcer;
mod member_servers;
mod open_connections;
mod other_sites;
mod pinger;
mod router_evidence;
mod routes;
mod takeover_delay;
mod trackers;
mod vip_offer;
mod vip_state;

pub use address_check::{AddressCheck, AddressReport, ClusterFacts};
pub use advertisements::{Advertisements, LanContact};
pub use advertiser::{Advertiser, Fetch};
pub use arp_budget::ArpBudget;
pub use better_served::{AnycastHealth, BetterServed, WithdrawalDelay, without_local_backends};
pub use bgp_speaker::BgpSpeaker;
pub use client_link::ClientLink;
pub use cluster_probe::ClusterProbe;
pub use fitness::{Fitness, StepDown, StepDownCause};
pub use handicap::ClosedVips;
pub use hooks::Hooks;
pub use l2_announcer::{L2Announcer, VipQuery, obstacles};
pub use member_servers::{OwnServer, ServerOffer};
pub use open_connections::watch_connections;
pub use phalanx_bgp::Shutdown;
pub use phalanx_config::{Placements, Restriction};
pub use phalanx_decisions::backends::ServerState;
pub use pinger::{PingRoute, Pinger};
pub use routes::{KernelRoutes, WITHDRAWN_FOR};
pub use trackers::Trackers;
pub use vip_offer::Offer;
pub use vip_state::LanLink;
