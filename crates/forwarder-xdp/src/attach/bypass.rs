//! Tells whether a tc program in front of the forwarder's takes its packets.
//!
//! The forwarder's program answers every unpadded hand-off echo itself. If such an echo reaches the daemon's UDP socket,
//! that program did not run.

use std::time::{Duration, Instant};

use phalanx_forwarder::Bypass;

/// A bypass is reported for this long after it was last seen. One that is seen again within this time lasts.
const REPORTED_FOR: Duration = Duration::from_secs(20);

/// A larger echo is padded, and may have been fragmented. The kernel reassembles those for the socket.
const MAX_PLAIN_ECHO: usize = 256;

/// The evidence of a bypass, and the last one that was found.
#[derive(Debug, Default)]
pub(crate) struct BypassWatch {
    has_evidence: bool,
    last: Option<(Instant, Bypass)>,
}

impl BypassWatch {
    /// Handles an echo of this many bytes that has arrived at the UDP socket.
    pub(crate) const fn handle_echo(&mut self, length: usize) {
        self.has_evidence |= length <= MAX_PLAIN_ECHO;
    }

    /// Returns true if an echo has passed the program by since the last call.
    pub(crate) fn take_evidence(&mut self) -> bool {
        std::mem::take(&mut self.has_evidence)
    }

    /// Notes that these programs were in front at the time of that evidence.
    pub(crate) fn note(&mut self, now: Instant, programs: String) {
        self.last = Some((now, Bypass { programs, lasts: self.current(now).is_some() }));
    }

    pub(crate) fn current(&self, now: Instant) -> Option<Bypass> {
        let (at, bypass) = self.last.as_ref()?;
        (now.saturating_duration_since(*at) < REPORTED_FOR).then(|| bypass.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bypass_lasts_if_it_recurs_while_it_is_reported() {
        let (mut watch, start) = (BypassWatch::default(), Instant::now());
        let lasts = |watch: &BypassWatch, at| watch.current(at).map(|bypass| bypass.lasts);
        assert_eq!(lasts(&watch, start), None);
        watch.note(start, String::new());
        assert_eq!([start, start + REPORTED_FOR].map(|at| lasts(&watch, at)), [Some(false), None]);
        for (at, expected) in [(start + REPORTED_FOR, false), (start + REPORTED_FOR * 3 / 2, true)] {
            watch.note(at, String::new());
            assert_eq!(lasts(&watch, at), Some(expected));
        }
    }

    #[test]
    fn padded_echo_is_no_evidence() {
        let mut watch = BypassWatch::default();
        watch.handle_echo(1_500);
        assert!(!watch.take_evidence());
        watch.handle_echo(40);
        assert!(watch.take_evidence() && !watch.take_evidence());
    }
}
