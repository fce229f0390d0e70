//! Finds out when a client's packet last arrived, which shows that a member without peers is not cut off.

use std::time::Instant;

/// Follows the forwarder's count of packets.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClientPackets {
    previous: Option<Sample>,
    last: Option<Instant>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    forwarded: u64,
    of_links: Option<u64>,
}

impl ClientPackets {
    /// A packet has arrived after this time.
    pub const fn last(&self) -> Option<Instant> {
        self.last
    }

    /// Takes the counts of the packets that the forwarder has handled, without pings and echoes, and of those that its links
    /// have received.
    ///
    /// Programs on the member's own host use the VIP too, also while the host is unplugged. So a packet counts only if the
    /// links have received one in the same period. Without `of_links`, every packet counts.
    pub fn sample(&mut self, now: Instant, forwarded: u64, of_links: Option<u64>) {
        let Some(previous) = self.previous.replace(Sample { at: now, forwarded, of_links }) else { return };
        let have_links_received = match (previous.of_links, of_links) {
            (Some(before), Some(count)) => count != before,
            (None, Some(_)) => false,
            (_, None) => true,
        };
        if forwarded != previous.forwarded && have_links_received {
            self.last = Some(previous.at);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn packets_of_the_own_host_are_no_clients() {
        for (forwarded, of_links, is_client) in [
            (9, [Some(5), Some(6)], true),
            (9, [Some(5), Some(5)], false),
            (9, [None, Some(5)], false),
            (9, [None, None], true),
            (1, [Some(5), Some(6)], false),
        ] {
            let start = crate::test_epoch();
            let mut packets = ClientPackets::default();
            packets.sample(start, 1, of_links[0]);
            packets.sample(start + Duration::from_secs(1), forwarded, of_links[1]);
            assert_eq!(packets.last(), is_client.then_some(start), "{forwarded} {of_links:?}");
        }
    }
}
