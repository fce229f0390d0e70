//! Caches the path MTUs to members and backends that routers have reported.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use phalanx_status::lock;

/// A reported MTU expires after this time, and the interface's MTU is tried again (RFC 1191 §6.3, RFC 8201 §5.3).
pub const KEPT: Duration = Duration::from_secs(600);

/// The current path MTUs, shared between the ICMP listener and the next-hop resolver.
#[derive(Debug, Default)]
pub struct PathMtus {
    learned: Mutex<HashMap<IpAddr, Learned>>,
    changes: AtomicU64,
}

#[derive(Clone, Copy, Debug)]
struct Learned {
    mtu: u16,
    until: Instant,
}

impl PathMtus {
    /// Records that the path to `destination` carries at most `mtu` bytes. Returns true if that changes its MTU. A
    /// report never raises an MTU; only expiry does.
    pub fn learn(&self, destination: IpAddr, mtu: u16, now: Instant) -> bool {
        let mut learned = lock(&self.learned);
        learned.retain(|_, path| path.until > now);
        let known = learned.get(&destination).map(|path| path.mtu);
        if known.is_some_and(|known| known < mtu) {
            return false;
        }
        learned.insert(destination, Learned { mtu, until: now + KEPT });
        let changed = known != Some(mtu);
        if changed {
            self.changes.fetch_add(1, Ordering::Relaxed);
        }
        changed
    }

    /// Returns the reported MTU of the path to `destination` in bytes, unless it has expired.
    pub fn to(&self, destination: IpAddr, now: Instant) -> Option<u16> {
        lock(&self.learned).get(&destination).filter(|path| path.until > now).map(|path| path.mtu)
    }

    /// A counter that increases whenever an ICMP error changes a path's MTU.
    pub fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATH: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 7));

    #[test]
    fn path_mtu_is_the_lowest_report_of_the_last_ten_minutes() {
        let paths = PathMtus::default();
        let start = Instant::now();
        assert_eq!(paths.to(PATH, start), None);
        assert!(paths.learn(PATH, 1400, start));
        assert!(paths.learn(PATH, 1300, start + Duration::from_secs(1)));
        assert!(!paths.learn(PATH, 1400, start + Duration::from_secs(2)), "a report must not raise the MTU");
        assert!(!paths.learn(PATH, 1300, start + Duration::from_secs(60)), "an equal report is not a change");
        assert_eq!(paths.changes(), 2);
        let end = start + Duration::from_secs(60) + KEPT;
        assert_eq!(paths.to(PATH, end - Duration::from_secs(1)), Some(1300));
        assert_eq!(paths.to(PATH, end), None, "the entry has expired");
        assert!(paths.learn(PATH, 1400, end), "an expired entry does not block a higher MTU");
        assert_eq!(paths.to(IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), end), None);
    }
}
