//! UDP checks, and the meaning of silence.

use std::time::Duration;

use phalanx_config::Exchange;
use tokio::time::Instant;

use super::check_failure::{CheckFailure, IcmpError};
use super::exchange;
use super::network::Network;

/// For this long after an ICMP error, silence repeats the failure. Linux sends one error per second to each address
/// (`icmp_ratelimit` in Documentation/networking/ip-sysctl.rst), and all checks of a host compete for it.
const ICMP_MEMORY: Duration = Duration::from_secs(10);

/// Sends the request once, and waits for the first reply. The caller must apply a timeout.
pub(super) async fn check(exchange: &Exchange, network: &impl Network) -> Result<(), CheckFailure> {
    let reply = network.exchange(exchange.request(), |_| true).await?;
    let reason = exchange::mismatch(exchange, &reply);
    reason.map_or(Ok(()), |reason| Err(CheckFailure::Content(reason)))
}

/// Decides what silence means for a check that expects no reply.
#[derive(Debug, Default)]
pub(super) struct Silence {
    last_error: Option<(Instant, IcmpError)>,
}

impl Silence {
    /// Returns the verdict on a check that ended at `now` with `result`.
    pub(super) fn judge(
        &mut self,
        now: Instant,
        result: Result<(), CheckFailure>,
    ) -> Result<(), CheckFailure> {
        match result {
            Ok(()) => self.last_error = None,
            Err(CheckFailure::Icmp(error)) => self.last_error = Some((now, error)),
            Err(CheckFailure::Timeout(_)) => {
                let recent = self.last_error.filter(|(at, _)| now - *at < ICMP_MEMORY);
                return recent.map_or(Ok(()), |(_, error)| Err(CheckFailure::Icmp(error)));
            }
            Err(_) => {}
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_passes_unless_an_icmp_error_is_recent() {
        let silent = || Err(CheckFailure::Timeout(Duration::ZERO));
        let refused = || Err(CheckFailure::Icmp(IcmpError::Port));
        let start = Instant::now();
        let mut silence = Silence::default();
        for (second, result, passes) in [
            (0, silent(), true),
            (1, refused(), false),
            (10, silent(), false),
            (11, silent(), true),
            (12, refused(), false),
            (13, Ok(()), true),
            (14, silent(), true),
            (15, Err(CheckFailure::WrongSource([10, 0, 2, 21].into())), false),
        ] {
            assert_eq!(
                silence.judge(start + Duration::from_secs(second), result).is_ok(),
                passes,
                "{second}"
            );
        }
    }
}
