//! `PICKS`: the backends of each service's next new connections. See [`Forwarder::set_picks`].
//!
//! [`Forwarder::set_picks`]: phalanx_forwarder::Forwarder::set_picks

use std::io;

use phalanx_flow::{BackendId, BackendIndex};

use crate::abi::{PICKS_PER_LIST, Picks, picks_key};
use crate::maps::Maps;
use crate::{XdpForwarder, lock, read};

const _: () = assert!(PICKS_PER_LIST == phalanx_forwarder::MAX_PICKS);

impl XdpForwarder {
    pub(crate) fn write_picks(&self, service: u32, picks: &[BackendId]) -> io::Result<()> {
        // The lock keeps the forwarding plan, and so the backends' indexes, from changing.
        let writer = lock(&self.writer);
        let names = read(&self.names);
        let mut list = Picks { taken: 0, count: 0, backends: [0; PICKS_PER_LIST] };
        for (place, number) in list.backends.iter_mut().zip(picks.iter().map_while(|pick| names.number(pick)))
        {
            *place = number.0 as u16;
            list.count += 1;
        }
        self.maps.picks.put(&picks_key(writer.active(), service), &list)
    }

    /// Returns the service's picks that are left, or `None` if the active forwarding plan has no list for it.
    pub(crate) fn read_picks(&self, service: u32) -> Option<Vec<BackendIndex>> {
        let list = self.maps.picks.get(&picks_key(lock(&self.writer).active(), service)).ok()??;
        let valid = list.backends.iter().take(list.count as usize);
        Some(valid.skip(list.taken as usize).map(|number| BackendIndex((*number).into())).collect())
    }
}

/// Removes the lists of the forwarding plan that `plan` last named.
pub(crate) fn discard(maps: &Maps, plan: u32) -> io::Result<()> {
    let keys = maps.picks.keys()?;
    keys.iter().filter(|key| *key & 1 == plan).try_for_each(|key| maps.picks.delete(key).map(drop))
}
