//! The MAC addresses of the members whose frames the tc hook leaves to a backend on this host, and the VIPs that have no
//! such backend.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;

use aya::Ebpf;
use phalanx_flow::key::octets;

use crate::maps;
use crate::maps::mirror::HashMirror;
use crate::maps::syscalls::Map;

/// The maps `PEER_MACS` and `REMOTE_VIPS`, and what they contain.
#[derive(Debug)]
pub(crate) struct PeerMacs {
    map: Map<u64, u32>,
    written: HashMirror<u64, u32>,
    /// `HAS_PEER_MACS`.
    has_any: Map<u32, u32>,
    remote_vips: Map<[u64; 2], u32>,
    written_vips: HashMirror<[u64; 2], u32>,
}

impl PeerMacs {
    pub(crate) fn open(ebpf: &Ebpf) -> io::Result<Self> {
        let map = maps::open(ebpf, "PEER_MACS")?;
        let mut written = HashMirror::default();
        for mac in map.keys()? {
            written.adopt(mac, 1);
        }
        let has_any = maps::open(ebpf, "HAS_PEER_MACS")?;
        has_any.put(&0, &written.keys().next().is_some().into())?;
        let remote_vips = maps::open(ebpf, "REMOTE_VIPS")?;
        Ok(Self { map, written, has_any, remote_vips, written_vips: HashMirror::default() })
    }

    /// Replaces the addresses. With `only_add`, the previous MAC addresses stay.
    pub(crate) fn write(
        &mut self,
        macs: &[[u8; 6]],
        remote_vips: &[IpAddr],
        only_add: bool,
    ) -> io::Result<()> {
        // If the last local backend has just gone, the MAC addresses that stay still need their exceptions.
        if !only_add || !macs.is_empty() {
            let halves = |vip: &IpAddr| {
                let (address, _) = octets(*vip);
                std::array::from_fn(|half| u64::from_ne_bytes(address.as_chunks().0[half]))
            };
            self.written_vips
                .write(&self.remote_vips, &remote_vips.iter().map(|vip| (halves(vip), 1)).collect())?;
        }
        let words = macs.iter().map(|&[a, b, c, d, e, f]| u64::from_le_bytes([a, b, c, d, e, f, 0, 0]));
        let kept = self.written.keys().copied().filter(|_| only_add);
        let wanted: HashMap<u64, u32> = words.chain(kept).map(|mac| (mac, 1)).collect();
        self.has_any.put(&0, &(!wanted.is_empty()).into())?;
        self.written.write(&self.map, &wanted)
    }
}
