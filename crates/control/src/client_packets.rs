//! Finds out when a client's packet last arrived, which shows that a member without peers is not cut off.

use std::time::{Duration, Instant};

/// A switch sends single frames even to a port that it has cut off. A client's connection has at least this many packets.
const MIN_RUN: u64 = 4;

/// A longer gap ends a run of packets. It covers a SYN's first retransmission.
const MAX_GAP: Duration = Duration::from_millis(1_500);

/// Follows the forwarder's count of packets.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientPackets {
    previous: Option<Sample>,
    last: Option<Instant>,
    /// When the links last received packets while the forwarder was busy, and how many without a gap.
    run: Option<(Instant, u64)>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    forwarded: u64,
    of_links: Option<u64>,
}

impl ClientPackets {
    /// A time after which a client's packet has arrived, or `None` if none has been seen.
    pub const fn last(&self) -> Option<Instant> {
        self.last
    }

    /// Takes a sample of two packet counters. `forwarded` counts the packets that the forwarder has handled, without
    /// pings and echoes, and `of_links` those that its interfaces have received.
    ///
    /// Programs on the member's own host use the VIP too, also while the host is unplugged. So a packet counts only if
    /// the links have received one in the same period, as part of a run. Without `of_links`, every packet counts.
    pub fn sample(&mut self, now: Instant, forwarded: u64, of_links: Option<u64>) {
        let Some(previous) = self.previous.replace(Sample { at: now, forwarded, of_links }) else { return };
        let received = match (previous.of_links, of_links) {
            (Some(before), Some(count)) => count.abs_diff(before),
            (None, Some(_)) => 0,
            (_, None) => MIN_RUN,
        };
        if forwarded == previous.forwarded || received == 0 {
            return;
        }
        let earlier = self.run.filter(|(at, _)| now <= *at + MAX_GAP).map_or(0, |(_, count)| count);
        let count = earlier.saturating_add(received);
        self.run = Some((now, count));
        if count >= MIN_RUN {
            // The packets have arrived at some time since the previous sample, so only that time is certain.
            self.last = Some(previous.at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packets_of_the_own_host_are_no_clients() {
        for (forwarded, of_links, is_client) in [
            (9, [Some(5), Some(9)], true),
            (9, [Some(5), Some(6)], false),
            (9, [Some(5), Some(5)], false),
            (9, [None, Some(5)], false),
            (9, [None, None], true),
            (1, [Some(5), Some(9)], false),
        ] {
            let start = crate::test_epoch();
            let mut packets = ClientPackets::default();
            packets.sample(start, 1, of_links[0]);
            packets.sample(start + Duration::from_secs(1), forwarded, of_links[1]);
            assert_eq!(packets.last(), is_client.then_some(start), "{forwarded} {of_links:?}");
        }
    }

    #[test]
    fn single_frames_count_only_in_a_run() {
        for (gap, is_client) in [(1, true), (2, false)] {
            let mut packets = ClientPackets::default();
            for count in 0..10 {
                packets.sample(crate::test_epoch() + Duration::from_secs(gap * count), count, Some(count));
            }
            assert_eq!(packets.last().is_some(), is_client, "{gap} s");
        }
    }
}
