//! A lock-free copy of the member's lease, so that health queries never wait for the membership thread.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// The member's latest lease: its time-limited right to act as the owner of flows.
#[derive(Debug)]
pub struct Lease {
    begin: Instant,
    /// The expiry time. Both times are in milliseconds since `begin`.
    until_ms: AtomicU64,
    heartbeat_ms: AtomicU64,
    /// The longest time between two heartbeats since [`Self::take_longest_pause`].
    longest_pause_ms: AtomicU64,
}

impl Default for Lease {
    fn default() -> Self {
        Self {
            begin: Instant::now(),
            until_ms: AtomicU64::new(0),
            heartbeat_ms: AtomicU64::new(0),
            longest_pause_ms: AtomicU64::new(0),
        }
    }
}

impl Lease {
    /// Makes the member's lease, its right to own flows, valid for `left` from now. Zero revokes the lease.
    pub fn renew(&self, left: Duration) {
        let now = self.begin.elapsed().as_millis() as u64;
        if left.is_zero() {
            // Keep the earliest expiry, so that repeated revocations do not reset `missing_for`.
            self.until_ms.fetch_min(now, Ordering::Relaxed);
        } else {
            self.until_ms.store(now + left.as_millis() as u64, Ordering::Relaxed);
        }
    }

    /// Records that the membership thread has completed a round, whether or not it renews the lease.
    pub fn heartbeat(&self) {
        // The pause is stored first, so that a reader that sees the new heartbeat also sees the pause.
        self.longest_pause_ms.fetch_max(self.idle_for().as_millis() as u64, Ordering::Relaxed);
        self.heartbeat_ms.store(self.begin.elapsed().as_millis() as u64, Ordering::Release);
    }

    /// The longest time without a heartbeat since the last call. A pause of the whole process shows here, but a busy
    /// control task does not.
    pub fn take_longest_pause(&self) -> Duration {
        let current = self.idle_for();
        current.max(Duration::from_millis(self.longest_pause_ms.swap(0, Ordering::Relaxed)))
    }

    /// The time since the membership thread's last heartbeat.
    pub fn idle_for(&self) -> Duration {
        self.begin.elapsed().saturating_sub(Duration::from_millis(self.heartbeat_ms.load(Ordering::Acquire)))
    }

    /// The time since the lease expired, or zero while it is valid.
    pub fn missing_for(&self) -> Duration {
        self.begin.elapsed().saturating_sub(Duration::from_millis(self.until_ms.load(Ordering::Relaxed)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_revocation_keeps_the_expiry_time() {
        let lease = Lease { begin: Instant::now() - Duration::from_secs(100), ..Lease::default() };
        assert!(lease.missing_for() >= Duration::from_secs(100), "the lease was never valid");
        lease.renew(Duration::from_secs(1000));
        assert_eq!(lease.missing_for(), Duration::ZERO);
        lease.renew(Duration::ZERO);
        std::thread::sleep(Duration::from_millis(20));
        lease.renew(Duration::ZERO);
        let missing = lease.missing_for();
        assert!(missing >= Duration::from_millis(20) && missing < Duration::from_secs(100), "{missing:?}");
    }
}
