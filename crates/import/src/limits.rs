//! The limits that bound the memory and the time of an import. The input of the largest cluster is below each.

pub(crate) use phalanx_config::MAX_SERVICES;

use crate::notes::{ImportError, Location};

/// The longest line, in bytes. keepalived reads at most 1,024 (`MAXBUF`).
pub(crate) const MAX_LINE_BYTES: usize = 8192;

/// The most lines that are processed.
pub(crate) const MAX_LINES: usize = 1_000_000;

/// The most words and braces that are kept. A real server with an HTTP check has about 25.
pub(crate) const MAX_WORDS: usize = 2_000_000;

/// The most services and backends together. More would not fit in a configuration file.
pub(crate) const MAX_ENTRIES: usize = 150_000;

/// The most bytes of text in the checks of all backends. Each service of a virtual server has a copy.
pub(crate) const MAX_CHECK_BYTES: usize = 50_000_000;

/// The most floating addresses of machines that run the servers themselves. Each has its own script checks.
pub(crate) const MAX_ADDRESSES_ON_MEMBERS: usize = 256;

/// The most distinct notes: three for each of XDP's 32,767 backends.
pub(crate) const MAX_NOTES: usize = 100_000;

/// The most bytes of configuration that are validated in search of the invalid parts. That is enough for 2,048 services
/// with an invalid backend each.
pub(crate) const MAX_VALIDATED_BYTES: usize = 40_000_000;

/// The most words and address ranges that HAProxy's rules are evaluated on, for all services together. That is enough for
/// 100 services with a list of 10,000 clients each.
pub(crate) const MAX_RULE_STEPS: usize = 10_000_000;

/// Refuses the input if `count` is above `limit`. `unit` says what they count.
pub(crate) fn check(count: usize, limit: usize, unit: &str, location: &Location) -> Result<(), ImportError> {
    if count > limit {
        return Err(location.refuse(format!("the input expands to more than {limit} {unit}")));
    }
    Ok(())
}
