//! The values that keepalived 2.2 uses for settings that a file lacks.
//!
//! Its sources are `alloc_vs` and `validate_check_config` in `check_data.c`, `queue_checker` in `check_api.c`, and each
//! checker's handler. The defaults that `ipvsadm` shares are in [`crate::ipvs::VirtualServer`].

use std::time::Duration;

use phalanx_config::Protocol;

use crate::ipvs::Method;

/// The protocol of a virtual server that has an address. A firewall mark has none.
pub(super) const PROTOCOL: Protocol = Protocol::Udp;
pub(super) const METHOD: Method = Method::Nat;
pub(super) const WEIGHT: u32 = 1;
pub(super) const DELAY_LOOP: Duration = Duration::from_secs(60);
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const STATUSES: (u16, u16) = (200, 299);

/// Returns a checker's `retry`.
pub(super) fn retry(checker: &str) -> u32 {
    match checker {
        "misc_check" => 0,
        "dns_check" => 3,
        _ => 1,
    }
}

/// Returns a checker's `delay_before_retry`.
pub(super) fn delay_before_retry(checker: &str, delay_loop: Duration) -> Duration {
    match checker {
        "http_get" | "ssl_get" => Duration::from_secs(3),
        "dns_check" => delay_loop,
        _ => Duration::from_secs(1),
    }
}
