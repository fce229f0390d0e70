//! The services in force on a member, and how operators change them without editing files.
//!
//! ```text
//!   admin API ─► CatalogHandle ─► CatalogDriver ◄─► the peers' drivers
//!                                   │        │
//!                      state directory       applied services ─┐
//!                                            file's services ──┼─► Configured ─► overrides ─► control task
//!                                        Kubernetes services ──┘
//! ```
//! [`CatalogDriver`] owns the member's replica of the catalog (`phalanx-catalog`), and sees the rest of the daemon only
//! through [`Daemon`]. `docs/contributing/design/catalog.md` describes the design.

mod allowed_vips;
mod applied;
mod catalog_store;
mod configured;
mod difference;
mod driver;
mod edit;
mod effective;
mod event_store;
mod exit_grace;
mod handle;
mod history;
mod kubernetes;
mod lag;
mod memory_limit;
mod override_store;
pub mod placements;
mod protocol;
mod resolution;
mod store;
mod successors;
mod surprises;
mod writer;

#[cfg(test)]
mod site_tests;

pub use configured::{Configured, PeerServers};
pub use driver::{AddressFindings, CatalogDriver, Daemon};
pub use effective::Effective;
pub use event_store::EventStore;
pub use exit_grace::retry_while_running;
pub use handle::CatalogHandle;
pub use kubernetes::KubernetesServices;
pub use memory_limit::check_memory;
pub use override_store::OverrideStore;
pub use protocol::CatalogRequest;
pub use store::StateDirectory;
