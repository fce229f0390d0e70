//! Keeps a wrong clock from stamping an edit. A stamp from the future would win against every edit on the other side of
//! a partition, until that time has come.

use std::time::Duration;

/// Clocks that differ by more than this disagree.
pub const CLOCK_TOLERANCE: Duration = Duration::from_secs(60);

/// This member's clock disagrees with its peers'.
#[derive(Debug, PartialEq, Eq)]
pub struct WrongClock {
    /// One of those peers.
    pub peer: u32,
    /// How far this member's clock is ahead of that peer's, or behind it if negative.
    pub ahead_ms: i64,
}

/// Compares this member's Unix time with its peers'. `latest_ms` is the time of the catalog's latest write.
///
/// The majority is right. In a tie, a clock that is behind the latest write is wrong, and otherwise the one that is ahead.
pub(crate) fn check(own_ms: u64, peers: &[(u32, u64)], latest_ms: u64) -> Result<(), WrongClock> {
    let tolerance_ms = CLOCK_TOLERANCE.as_millis() as u64;
    let far: Vec<(u32, u64)> =
        peers.iter().copied().filter(|(_, ms)| ms.abs_diff(own_ms) > tolerance_ms).collect();
    let Some(&(peer, peer_ms)) = far.iter().min_by_key(|(_, ms)| ms.abs_diff(own_ms)) else { return Ok(()) };
    let is_stale = |ms: u64| ms + tolerance_ms < latest_ms;
    let loses_tie = if is_stale(own_ms) == is_stale(peer_ms) { own_ms > peer_ms } else { is_stale(own_ms) };
    let near = 1 + peers.len() - far.len();
    if far.len() > near || far.len() == near && loses_tie {
        return Err(WrongClock { peer, ahead_ms: own_ms.wrapping_sub(peer_ms).cast_signed() });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_member_with_the_wrong_clock_is_refused() {
        const NOW: u64 = 1_800_000_000_000;
        const DAY: u64 = 86_400_000;
        let is_refused = |own, peers: &[u64], latest| {
            check(own, &(2..).zip(peers.iter().copied()).collect::<Vec<_>>(), latest).is_err()
        };
        assert!(!is_refused(NOW + 59_000, &[NOW], NOW) && !is_refused(NOW + DAY, &[], NOW));
        for wrong in [NOW + DAY, NOW - DAY] {
            for peers in [&[NOW][..], &[NOW, NOW]] {
                assert!(is_refused(wrong, peers, NOW));
                assert!(!is_refused(NOW, &[&peers[1..], &[wrong]].concat(), NOW));
            }
        }
        // Without a recent write, nothing shows which of two clocks is right.
        assert!(is_refused(NOW, &[NOW - DAY], 0) && !is_refused(NOW - DAY, &[NOW], 0));
    }
}
