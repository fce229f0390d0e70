//! Lets other members reach an `l2` backend on a host that runs the XDP forwarder.
//!
//! A frame that another member has balanced to this host looks like a client's. The XDP program would hand it back to
//! that member. It does pass frames for other MAC addresses to the kernel, so the host accepts a second one, and
//! announces it in a broadcast frame. Members that receive the announcement address the backend by the second MAC.
//!
//! ```text
//!  client ─────────► MAC ────────► XDP: balance
//!  another member ─► second MAC ─► XDP: pass ─► tc: mark as for this host ─► kernel ─► server
//! ```
//!
//! The announcement also teaches switches the address. Where the network forbids a second address, it does not arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use phalanx_linux::{Framing, LinkAddress, LoadedProgram, Mac, Netlink, PacketSocket, Waker};
use phalanx_status::lock;

use crate::poller::{Event, Poller};

/// The second of the two ethertypes for local use (IEEE 802 §9.2.3).
const ETHERTYPE: u16 = 0x88b6;
/// The start of an announcement's payload. The interface's first MAC address follows.
const MAGIC: [u8; 8] = *b"PHLXMAC1";
/// The shortest Ethernet frame, without its checksum.
const FRAME_BYTES: usize = 60;

/// The time for which an announcement holds. It covers a restart of the daemon, and is shorter than a reboot, after
/// which the host no longer accepts the address.
const HOLD_TIME: Duration = Duration::from_secs(10);
/// The most announcements that are kept or read at once, far above the number of members. It bounds the memory that a
/// faulty host on the LAN can take.
const MAX_HOSTS: usize = 4096;

/// The tc filter comes after the member's drop filters, which leave frames for other MAC addresses alone.
const PRIORITY: u16 = 0x5049;
/// The tc filter's handle: "PHLM" in ASCII.
const HANDLE: u32 = 0x5048_4c4d;

/// An interface index, and the first MAC address of a host on that interface's LAN.
type Port = (u32, Mac);

/// Announces this host's second MAC addresses, and tracks those of other hosts.
#[derive(Debug)]
pub(crate) struct SecondMacs {
    state: Arc<Mutex<State>>,
    _thread: Poller,
}

#[derive(Debug, Default)]
struct State {
    /// This host's interfaces that accept a second MAC address.
    own: BTreeSet<Port>,
    /// The time of each other host's last announcement.
    heard: BTreeMap<Port, Instant>,
    /// A host was added to `heard` or removed from it.
    has_changed: bool,
}

impl SecondMacs {
    /// Starts listening. `waker` is woken when [`Self::take_change`] has one.
    pub(crate) fn start(waker: Waker) -> std::io::Result<Self> {
        let state = Arc::<Mutex<State>>::default();
        let shared = Arc::clone(&state);
        let socket = PacketSocket::listen(Framing::WholeFrame, ETHERTYPE)?;
        let thread = Poller::spawn("second-mac", socket, move |socket, event| {
            let mut state = lock(&shared);
            let mut buffer = [0; FRAME_BYTES];
            // Read before expiring, in case this thread was not scheduled for a long time.
            for _ in 0..MAX_HOSTS {
                match socket.receive(&mut buffer) {
                    Ok((from, frame)) => state.handle_frame(from.interface(), frame, Instant::now()),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => break,
                    Err(error) => return Err(error),
                }
            }
            if matches!(event, Event::Tick) {
                state.expire(Instant::now());
                for &(interface, mac) in &state.own {
                    // The interface may be down. The next tick tries again.
                    let _ = socket.send(LinkAddress::new(interface, ETHERTYPE), &announcement(mac));
                }
            }
            if state.has_changed {
                waker.wake();
            }
            Ok(())
        })?;
        Ok(Self { state, _thread: thread })
    }

    /// Accepts and announces a second address on exactly these interfaces. Others go on accepting theirs, because
    /// members use it for [`HOLD_TIME`] more.
    pub(crate) fn set_own(&self, netlink: &mut Netlink, ports: &BTreeSet<Port>) -> anyhow::Result<()> {
        let before = lock(&self.state).own.clone();
        lock(&self.state).own.retain(|port| ports.contains(port));
        for &(interface, mac) in ports {
            if !before.contains(&(interface, mac)) || !has_filter(netlink, interface) {
                lock(&self.state).own.remove(&(interface, mac));
                accept(netlink, interface, second(mac))?;
                lock(&self.state).own.insert((interface, mac));
                tracing::info!(index = interface, mac = %second(mac), "second MAC address added for the local backend");
            }
        }
        Ok(())
    }

    /// The address to which frames for an `l2` backend are sent, given the one that ARP or NDP has resolved.
    pub(crate) fn of_backend(&self, interface: u32, mac: Mac) -> Mac {
        lock(&self.state).of_backend(interface, mac)
    }

    /// Returns true once after a result of [`Self::of_backend`] has changed.
    pub(crate) fn take_change(&self) -> bool {
        std::mem::take(&mut lock(&self.state).has_changed)
    }
}

impl State {
    fn handle_frame(&mut self, interface: u32, frame: &[u8], now: Instant) {
        let Some(mac) = announcer(frame) else { return };
        if self.heard.len() < MAX_HOSTS || self.heard.contains_key(&(interface, mac)) {
            self.has_changed |= self.heard.insert((interface, mac), now).is_none();
        }
    }

    fn expire(&mut self, now: Instant) {
        let before = self.heard.len();
        self.heard.retain(|_, at| now.duration_since(*at) < HOLD_TIME);
        self.has_changed |= self.heard.len() != before;
    }

    fn of_backend(&self, interface: u32, mac: Mac) -> Mac {
        if self.heard.contains_key(&(interface, mac)) { second(mac) } else { mac }
    }
}

/// Removes the second address from every interface. Returns true if any had one.
pub(super) fn remove(netlink: &mut Netlink) -> bool {
    let mut removed = false;
    for link in netlink.links().unwrap_or_default() {
        if has_filter(netlink, link.index) {
            removed |= netlink.delete_bpf_filter(link.index, PRIORITY, HANDLE).is_ok();
            // If the first address has changed since, the NIC keeps the old second one, and the kernel drops its frames.
            let _ = link.mac.map(|mac| netlink.delete_unicast_address(link.index, second(mac)));
        }
    }
    removed
}

/// Makes the NIC receive frames for `mac`, and the kernel accept them. Both outlive this process.
fn accept(netlink: &mut Netlink, interface: u32, mac: Mac) -> anyhow::Result<()> {
    let program = LoadedProgram::accepting("phx_second_mac", mac).context("cannot load a tc program")?;
    netlink.ensure_clsact(interface)?;
    netlink.replace_loaded_filter(interface, PRIORITY, HANDLE, &program)?;
    Ok(netlink.add_unicast_address(interface, mac)?)
}

fn has_filter(netlink: &mut Netlink, interface: u32) -> bool {
    let filters = netlink.filters(interface).unwrap_or_default();
    filters.iter().any(|filter| (filter.priority, filter.handle) == (PRIORITY, HANDLE))
}

/// The second address for `mac`. It is locally administered, and differs only in the first byte.
const fn second(Mac([first, b, c, d, e, f]): Mac) -> Mac {
    Mac([(first ^ 0x80) | 0x02, b, c, d, e, f])
}

fn announcement(mac: Mac) -> Vec<u8> {
    let mut frame = [&[0xff; 6][..], &second(mac).0, &ETHERTYPE.to_be_bytes(), &MAGIC, &mac.0].concat();
    frame.resize(FRAME_BYTES, 0);
    frame
}

/// Returns the first MAC address of the host that sent this announcement.
fn announcer(frame: &[u8]) -> Option<Mac> {
    let mac = Mac(*frame.get(14..)?.strip_prefix(&MAGIC)?.first_chunk()?);
    (frame.get(6..12)? == second(mac).0).then_some(mac)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAC: Mac = Mac([0x3c, 0xfd, 0xfe, 0, 0, 1]);
    const SECOND: Mac = Mac([0xbe, 0xfd, 0xfe, 0, 0, 1]);

    #[test]
    fn second_address_is_used_on_its_lan_until_announcements_stop() {
        let (mut state, start) = (State::default(), Instant::now());
        state.handle_frame(4, &announcement(MAC), start);
        assert!(std::mem::take(&mut state.has_changed));
        assert_eq!((state.of_backend(4, MAC), state.of_backend(5, MAC)), (SECOND, MAC));

        state.handle_frame(4, &announcement(MAC), start + HOLD_TIME / 2);
        state.expire(start + HOLD_TIME);
        assert_eq!((state.of_backend(4, MAC), state.has_changed), (SECOND, false));
        state.expire(start + HOLD_TIME * 2);
        assert_eq!((state.of_backend(4, MAC), state.has_changed), (MAC, true));
    }

    #[test]
    fn truncated_foreign_and_rewritten_frames_are_ignored() {
        let frame = announcement(MAC);
        assert_eq!(announcer(&frame), Some(MAC));
        assert!((0..28).all(|length| announcer(&frame[..length]).is_none()));
        // A bond or a hypervisor may replace the source address. The network then does not know the second one.
        for offset in [6, 14] {
            let mut other = frame.clone();
            other[offset] ^= 0x10;
            assert_eq!(announcer(&other), None);
        }
    }

    #[test]
    fn number_of_hosts_is_bounded() {
        let mut state = State::default();
        for interface in 0..=MAX_HOSTS as u32 {
            state.handle_frame(interface, &announcement(MAC), Instant::now());
        }
        assert_eq!(state.heard.len(), MAX_HOSTS);
    }
}
