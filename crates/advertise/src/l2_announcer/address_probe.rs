//! Asks the LAN once who has some addresses, without changing any neighbour's entry for them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use phalanx_linux::{DiscoverySocket, FrameSender, Mac, Netlink};

use super::hello_frame::{Hello, MAGIC};
use super::packets;
use super::responder::{BURST, BURST_INTERVAL};
use super::vip_interfaces::{self, Segment};
use crate::Placements;
use crate::arp_budget::{ArpBudget, Priority};

/// How long hosts have to answer. A kernel takes under a millisecond, and a switch's CPU some tens.
const REPLY_TIME: Duration = Duration::from_millis(200);
/// No probe is sent after this time, so that a low `member.arp_rate_limit` does not hold up a large change.
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// A running member sends three hellos in this time.
const HELLO_TIME: Duration = Duration::from_millis(1600);
/// The longest reply is an advertisement with options.
const PACKET_BYTES: usize = 512;
/// The most hosts remembered for one address, because any host can send replies.
const MAX_HOSTS: usize = 64;

/// The on-link addresses to ask for.
#[derive(Debug)]
pub(crate) struct AddressProbe(BTreeMap<IpAddr, Segment>);

/// The result of an [`AddressProbe`].
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) answers: BTreeMap<IpAddr, BTreeSet<Mac>>,
    /// The addresses for which no probe could be sent.
    pub(crate) unprobed: BTreeSet<IpAddr>,
}

/// Returns those of `hosts` that are running members of any cluster. Blocks until each has sent a hello, or would have.
pub(crate) fn senders_of_hellos(hosts: &BTreeSet<Mac>) -> std::io::Result<BTreeSet<Mac>> {
    let socket = DiscoverySocket::open()?;
    // The filter passes hellos only if it selects an address.
    socket.select(&BTreeSet::from([Ipv4Addr::BROADCAST.into()]), MAGIC)?;
    let end = Instant::now() + HELLO_TIME;
    let mut buffer = [0; PACKET_BYTES];
    let mut senders = BTreeSet::new();
    while senders != *hosts
        && let Some(rest) = end.checked_duration_since(Instant::now())
    {
        let Some(received) = socket.receive(&mut buffer) else {
            socket.wait(&[], rest)?;
            continue;
        };
        let is_hello = Hello::parse(&buffer[..received.length.min(PACKET_BYTES)]).is_some();
        if is_hello && hosts.contains(&received.from) {
            senders.insert(received.from);
        }
    }
    Ok(senders)
}

impl AddressProbe {
    /// Selects the addresses that are on-link on one of `interfaces`.
    pub(crate) fn plan(
        netlink: &mut Netlink,
        interfaces: &[String],
        addresses: BTreeSet<IpAddr>,
        placements: &Placements,
    ) -> phalanx_linux::Result<Self> {
        let addresses = addresses.into_iter().map(|address| (address, false)).collect();
        vip_interfaces::find(netlink, interfaces, &addresses, placements).map(Self)
    }

    /// Returns each address with the index of its interface.
    pub(crate) fn links(&self) -> impl Iterator<Item = (IpAddr, u32)> {
        self.0.iter().map(|(address, segment)| (*address, segment.index))
    }

    pub(crate) fn retain(&mut self, keep: impl Fn(IpAddr) -> bool) {
        self.0.retain(|address, _| keep(*address));
    }

    /// Sends the probes, and collects the answers. The member is about to get `added` IPv4 addresses. Blocks.
    pub(crate) fn run(&self, budget: &ArpBudget, added: usize) -> anyhow::Result<Found> {
        let mut found = Found::default();
        if self.0.is_empty() {
            return Ok(found);
        }
        let sender = FrameSender::open().context("cannot open a packet socket")?;
        let socket = DiscoverySocket::open().context("cannot open the ARP and NDP sockets")?;
        // No packet that matters has this trailer.
        socket.select(&self.0.keys().copied().collect(), [0xff; 4])?;
        let is_limited = budget.is_limited_with(added);
        let deadline = Instant::now() + TIME_LIMIT;
        let mut limited_probes = 0;
        for (number, (&address, segment)) in self.0.iter().enumerate() {
            if number > 0 && number % BURST == 0 {
                self.listen(&socket, BURST_INTERVAL, &mut found)?;
            }
            let Some(frame) =
                packets::probe(address, segment.mac, segment.own).filter(|_| segment.is_running)
            else {
                found.unprobed.insert(address);
                continue;
            };
            let needs_budget = is_limited && address.is_ipv4();
            limited_probes += usize::from(needs_budget);
            let may_send = !needs_budget || budget.wait_to_send(segment.index, Priority::Urgent, deadline);
            if !may_send || sender.send(segment.index, &frame).is_err() {
                found.unprobed.insert(address);
            }
        }
        // The new addresses are announced next, and the host then resolves their backends.
        self.listen(&socket, REPLY_TIME.max(budget.recovery_time(limited_probes)), &mut found)?;
        Ok(found)
    }

    fn listen(&self, socket: &DiscoverySocket, time: Duration, found: &mut Found) -> std::io::Result<()> {
        let end = Instant::now() + time;
        let mut buffer = [0; PACKET_BYTES];
        // The packets that have arrived during a pause of this process count too, but a flood must not hold it.
        while Instant::now() < end + TIME_LIMIT {
            let Some(received) = socket.receive(&mut buffer) else {
                let Some(rest) = end.checked_duration_since(Instant::now()) else { break };
                socket.wait(&[], rest)?;
                continue;
            };
            // Some hosts answer a probe with an announcement (RFC 5227 §2.6), so any claim counts.
            let parsed = super::parse(&received, &buffer[..received.length.min(PACKET_BYTES)]);
            if let Some((address, _)) = parsed.and_then(|parsed| parsed.claim)
                && self.0.get(&address).is_some_and(|segment| segment.index == received.index)
            {
                let hosts = found.answers.entry(address).or_default();
                if hosts.len() < MAX_HOSTS {
                    hosts.insert(received.from);
                }
            }
        }
        Ok(())
    }
}
