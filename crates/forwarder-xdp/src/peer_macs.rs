//! The MAC addresses of the members whose frames the tc hook leaves to a backend on this host.

use std::collections::HashMap;
use std::io;

use aya::Ebpf;

use crate::map_syscalls::Map;
use crate::maps;
use crate::mirror::HashMirror;

/// The map `PEER_MACS`, and what it contains.
#[derive(Debug)]
pub(crate) struct PeerMacs {
    map: Map<u64, u32>,
    written: HashMirror<u64, u32>,
}

impl PeerMacs {
    /// Returns `None` if the object has no tc programs.
    pub(crate) fn open(ebpf: &Ebpf) -> io::Result<Option<Self>> {
        let Some(map) = maps::optional(ebpf, "PEER_MACS")? else { return Ok(None) };
        let mut written = HashMirror::default();
        for mac in map.keys()? {
            written.adopt(mac, 1);
        }
        Ok(Some(Self { map, written }))
    }

    /// Replaces the addresses. With `only_add`, the previous ones stay.
    pub(crate) fn write(&mut self, macs: &[[u8; 6]], only_add: bool) -> io::Result<()> {
        let words = macs.iter().map(|&[a, b, c, d, e, f]| u64::from_le_bytes([a, b, c, d, e, f, 0, 0]));
        let kept = self.written.keys().copied().filter(|_| only_add);
        let wanted: HashMap<u64, u32> = words.chain(kept).map(|mac| (mac, 1)).collect();
        self.written.write(&self.map, &wanted)
    }
}
