//! Backend health checks, which every member sends through the forwarding path.
//!
//! A check is a TCP connection or a UDP exchange with the VIP. The forwarder sends its packets to the checked
//! backend as it would a client's, and the backend replies directly to the member. A backend that is up but lacks the
//! VIP or its decapsulator therefore fails the check, just as it would fail clients.
//!
//! ```text
//!   check task ──► Connection (smoltcp) ──► ProbeSender ──► l2, ipip, gue ──► backend
//!   (one per CheckKey)    ▲                                                      │
//!        │                └── Ports ◄── packet sockets ◄── direct reply from the VIP
//!        └─► Subscriber of each service (in `phalanx_decisions`) ──► HealthChange
//! ```
//!
//! Checks bypass the kernel's routing. The VIP may therefore be a local address, as it is with BIRD or keepalived, and
//! replies may arrive on any interface. No kernel state outlives the process.
//!
//! The exceptions are checks of a backend's own address, which use ordinary sockets, and scripts.
//!
//! The driver owns a thread with the packet sockets and one task per distinct check. Services whose checks have the same
//! [`phalanx_config::CheckKey`] share a task, and each keeps its own state. The driver reports changes through an
//! unbounded channel, which is safe because each backend changes at most twice per `interval × min(rise, fall)`.

mod change_user;
mod check;
mod check_failure;
mod check_task;
mod check_thread;
mod connection;
mod datagram;
mod dns;
mod driver;
mod exchange;
mod failure_diagnosis;
mod firewall;
mod grpc;
mod http;
mod local_error;
mod mysql;
mod network;
mod ports;
mod postgres;
mod response_check;
mod schedule;
mod script;
mod tap;
mod tcp_stack;
mod tls;
mod udp;

use std::sync::{Mutex, MutexGuard, PoisonError};

pub use change_user::execute_script_if_asked;
pub use driver::{HealthDriver, HealthError};
pub use script::run_program;

use phalanx_flow::BackendId;
use phalanx_forwarder::SendError;

/// The lowest source port. It is above Linux's default ephemeral range (32,768 to 60,999).
const FIRST_PORT: u16 = 61_440;

/// Sends packets to a backend by its forwarding method. The forwarder implements this.
pub trait ProbeSender: Send + Sync + 'static {
    /// Sends `ip_packet`, a complete IPv4 or IPv6 packet from this member to a VIP, to `backend` in the frame or tunnel
    /// of its method. Must not block.
    fn send_probe(&self, backend: BackendId, ip_packet: &[u8]) -> Result<(), SendError>;

    /// Returns true if `backend` is on a link of this host, and has stopped answering ARP or NDP. Packets then still go to its
    /// last MAC address, so sending them does not fail.
    fn is_host_silent(&self, backend: BackendId) -> bool;
}

/// Locks a mutex and ignores poisoning. The guarded data is valid after every statement, so a panic cannot corrupt it.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
