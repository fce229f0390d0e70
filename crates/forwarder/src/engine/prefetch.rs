//! Prefetches the flow entries of upcoming frames while earlier frames are processed.
//!
//! When the flow table outgrows the CPU caches, the cache miss on the entry is the largest cost of a packet.
//! Independent loads can overlap, so frames are prefetched in groups, in stages that do not wait for memory:
//!
//! ```text
//!  note: hash each frame, prefetch its tags ──► fetch: lock, read tags, collect candidate slots ──► prefetch them
//! ```

use phalanx_flow::key::{TCP, UDP, mapped};
use phalanx_flow::{FlowKey, FlowSeed, flow_hash};

use super::Engine;
use super::flow_table::{CandidateSlots, GROUP};

/// Collects upcoming frames and prefetches their entries. It affects only speed, never a decision.
#[derive(Debug)]
pub struct Prefetcher<'e> {
    engine: &'e Engine,
    seed: FlowSeed,
    hashes: [u64; GROUP],
    count: usize,
    found: CandidateSlots,
}

impl<'e> Prefetcher<'e> {
    /// Creates a prefetcher for `engine`, whose flow hash uses `seed`.
    pub fn new(engine: &'e Engine, seed: FlowSeed) -> Self {
        Self { engine, seed, hashes: [0; GROUP], count: 0, found: CandidateSlots::default() }
    }

    /// Adds an Ethernet frame to the current group. Ignores it if the group is full.
    #[inline]
    pub fn push(&mut self, frame: &[u8]) {
        if let Some(place) = self.hashes.get_mut(self.count)
            && let Some(key) = probable_key(frame)
        {
            *place = flow_hash(self.seed, &key);
            self.engine.table.prefetch_tags(*place);
            self.count += 1;
        }
    }

    /// Prefetches the entries of the current group, and starts a new group.
    #[inline]
    pub fn fetch(&mut self) {
        self.engine.table.prefetch_entries(&self.hashes[..self.count], &mut self.found);
        self.count = 0;
    }
}

/// The flow key of a common frame: untagged, without IPv4 options or IPv6 extension headers. It may be wrong for other
/// frames.
#[inline]
fn probable_key(frame: &[u8]) -> Option<FlowKey> {
    let ip = frame.get(14..)?;
    let (protocol, family, source, destination, ports) = match (frame.get(12..14)?, ip.first()?) {
        ([0x08, 0x00], 0x45) => {
            let header = ip.first_chunk::<24>()?;
            let [s0, s1, s2, s3, d0, d1, d2, d3] = *header[12..].first_chunk()?;
            let ports: [u8; 4] = *header[20..].first_chunk()?;
            (header[9], 4, mapped([s0, s1, s2, s3]), mapped([d0, d1, d2, d3]), ports)
        }
        ([0x86, 0xdd], _) => {
            let header = ip.first_chunk::<44>()?;
            let (source, destination) = (*header[8..].first_chunk()?, *header[24..].first_chunk()?);
            (header[6], 6, source, destination, *header[40..].first_chunk()?)
        }
        _ => return None,
    };
    let [s0, s1, d0, d1] = ports;
    matches!(protocol, TCP | UDP).then_some(FlowKey {
        source,
        destination,
        source_port: [s0, s1],
        destination_port: [d0, d1],
        protocol,
        family,
        reserved: [0; 2],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(ethertype: [u8; 2], ip: &[u8]) -> Vec<u8> {
        [&[2; 12], &ethertype[..], ip].concat()
    }

    fn v4(first: u8, protocol: u8) -> Vec<u8> {
        let mut ip = vec![0; 28];
        (ip[0], ip[9]) = (first, protocol);
        ip[12..20].copy_from_slice(&[198, 18, 0, 1, 192, 0, 2, 1]);
        ip[20..24].copy_from_slice(&[0x12, 0x34, 0, 80]);
        frame([8, 0], &ip)
    }

    #[test]
    fn key_matches_the_flow() {
        let expected = |source: &str, destination: &str| {
            FlowKey::new(
                TCP,
                (source.parse().expect("an address"), 0x1234),
                (destination.parse().expect("an address"), 80),
            )
        };
        assert_eq!(probable_key(&v4(0x45, TCP)), expected("198.18.0.1", "192.0.2.1"));
        let mut ip = vec![0; 44];
        (ip[0], ip[6], ip[8], ip[23], ip[24], ip[39]) = (0x60, TCP, 0xfd, 1, 0xfd, 2);
        ip[40..44].copy_from_slice(&[0x12, 0x34, 0, 80]);
        assert_eq!(probable_key(&frame([0x86, 0xdd], &ip)), expected("fd00::1", "fd00::2"));
    }

    #[test]
    fn unusual_and_truncated_frames_have_no_key() {
        for other in [v4(0x46, TCP), v4(0x45, 1), frame([0x81, 0], &v4(0x45, TCP)[14..])] {
            assert_eq!(probable_key(&other), None);
        }
        let whole = v4(0x45, UDP);
        assert!(probable_key(&whole[..38]).is_some());
        for length in 0..38 {
            assert_eq!(probable_key(&whole[..length]), None);
        }
    }
}
