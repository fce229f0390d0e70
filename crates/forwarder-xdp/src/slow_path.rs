//! The slow path: the packets and events that the programs pass to the daemon, and the packets that it sends back.

pub(crate) mod event_ring;
pub(crate) mod punted_packets;
pub(crate) mod reinject;
pub(crate) mod sender;
pub(crate) mod wake_ups;
