//! Sends scripted connections in paced bursts, and keeps track of where their packets arrive.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use phalanx::lab::netns::Netns;
use phalanx::lab::network::{Host, INTERFACE, SERVICE_PORT, World, WorldOptions};
use phalanx_integration::hosts;
use phalanx_netlink::classic_bpf::{JEQ, LD_H_ABS, RET};
use phalanx_netlink::{Address, BpfFilter, BpfInstruction};

use super::frames::{self, Arrival, Script};
use super::sockets::{Capture, Sender};

/// The number of backends. All their addresses belong to one host, the sink.
pub(super) const BACKENDS: u8 = 16;
/// The time between bursts. Longer bursts would batch the daemons' work for them.
const TICK: Duration = Duration::from_millis(2);
/// A packet counts as lost once the sink has received nothing for this long.
const QUIET: Duration = Duration::from_millis(500);

/// Packets to send. Connections start one after another, and each sends the same steps of its script.
#[derive(Clone, Debug)]
pub struct Load {
    /// The connections' numbers. A number stands for the same client address and port in every load.
    pub connections: Range<u32>,
    /// The connections that start per second.
    pub rate: u32,
    /// What the connections send.
    pub script: Script,
    /// The steps of the script to send.
    pub steps: Range<u16>,
    /// The time between the steps of a connection.
    pub gap: Duration,
}

impl Load {
    /// The time from the first packet to the last.
    pub fn duration(&self) -> Duration {
        let starts = Duration::from_secs(self.connections.len() as u64) / self.rate;
        starts + self.gap * (self.steps.len() as u32).saturating_sub(1)
    }

    /// The first connection that has not sent `step` by `time`.
    fn due(&self, step: u16, time: Duration) -> u32 {
        let time = time.saturating_sub(self.gap * u32::from(step - self.steps.start));
        let count =
            (time.as_micros() * u128::from(self.rate) / 1_000_000).min(self.connections.len() as u128);
        self.connections.start + count as u32
    }
}

/// What became of a [`Load`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// The clients' packets.
    pub sent: u64,
    /// The clients' packets that reached a backend.
    pub arrived: u64,
    /// Those that reached another backend than the first packet of their connection did.
    pub moved: u64,
    /// The servers' replies. They are sent only through a load balancer that needs them.
    pub replies_sent: u64,
    /// The replies that came back with the VIP as their source.
    pub replies_arrived: u64,
    /// The CPU time of sending, with the kernel's work on the packets' way.
    pub cpu: Duration,
    /// The time until the last packet was sent. It exceeds [`Load::duration`] if the generator fell behind.
    pub elapsed: Duration,
}

impl Tally {
    /// The share of all packets that did not arrive.
    pub fn loss(&self) -> f64 {
        1.0 - (self.arrived + self.replies_arrived) as f64 / (self.sent + self.replies_sent) as f64
    }
}

/// What the sink has seen of a connection.
#[derive(Clone, Copy, Debug, Default)]
struct Connection {
    /// The last byte of the address at which its first packet arrived.
    backend: u8,
    packets: u16,
    moved: bool,
}

/// A link on which the generator sends.
#[derive(Clone, Copy, Debug)]
struct NextHop {
    interface: u32,
    macs: [u8; 12],
}

/// The clients, the router and the backends of a network that was built for synthetic traffic.
#[derive(Debug)]
pub struct Generator {
    sender: Sender,
    capture: Capture,
    next_hops: Vec<NextHop>,
    vip: [u8; 4],
    replies: bool,
    connections: Vec<Connection>,
}

impl Generator {
    /// Sends `load`, and waits for its packets to arrive.
    pub fn run(&mut self, load: &Load) -> Result<Tally> {
        let known = self.connections.len().max(load.connections.end as usize);
        self.connections.resize(known, Connection::default());
        self.run_renumbered(load, |connection| connection)
    }

    /// Like [`run`](Self::run), but `number` maps the load's connections to any that were sent before.
    pub(super) fn run_renumbered(&mut self, load: &Load, number: impl Fn(u32) -> u32) -> Result<Tally> {
        // Stragglers of an earlier load must not count for this one.
        self.receive(load.script, &mut Tally::default())?;
        let mut tally = Tally::default();
        let (start, mut time) = (Instant::now(), Duration::ZERO);
        // A generator that is late sends the same bursts without pauses, so replies still precede the next request.
        while tally.sent < (load.connections.len() * load.steps.len()) as u64 {
            sleep((time + TICK).saturating_sub(start.elapsed()));
            for step in load.steps.clone() {
                let segment = load.script.request(step);
                for connection in (load.due(step, time)..load.due(step, time + TICK)).map(&number) {
                    let NextHop { interface, macs } = self.next_hops[ecmp(connection, self.next_hops.len())];
                    let ends = (frames::client(connection), (self.vip, SERVICE_PORT));
                    self.sender.push(interface, |frame| frames::write(frame, &macs, ends, step, segment));
                    tally.sent += 1;
                }
            }
            time += TICK;
            tally.cpu += self.sender.flush().context("cannot send the clients' packets")?;
            self.receive(load.script, &mut tally)?;
        }
        tally.elapsed = start.elapsed();
        let mut last_arrival = Instant::now();
        while tally.loss() > 0.0 && last_arrival.elapsed() < QUIET {
            sleep(TICK);
            let before = tally.arrived;
            self.receive(load.script, &mut tally)?;
            if tally.arrived > before {
                last_arrival = Instant::now();
            }
        }
        Ok(tally)
    }

    /// The number of a connection's packets that have reached a backend.
    pub(super) fn arrived(&self, connection: u32) -> u16 {
        self.connections[connection as usize].packets
    }

    /// Returns true if a connection's packets have reached more than one backend.
    pub(super) fn has_moved(&self, connection: u32) -> bool {
        self.connections[connection as usize].moved
    }

    /// Creates a generator that spreads connections over the links of the member hosts. With `replies`, the servers
    /// reply through the same links.
    pub(super) fn through_members(world: &World, replies: bool) -> Result<Self> {
        let router = mac(&world.router, "lan")?;
        let next_hop = |host: &Host| Ok(NextHop::new(host.port, mac(&host.netns, INTERFACE)?, router));
        let next_hops = world.members.iter().map(next_hop).collect::<Result<_>>()?;
        Self::new(world, &world.router, next_hops, replies)
    }

    /// Creates a generator that sends from the first member's host straight to the sink.
    pub(super) fn direct(world: &World) -> Result<Self> {
        let host = &world.members[0].netns;
        let interface = host.netlink()?.link(INTERFACE)?.index;
        let next_hop =
            NextHop::new(interface, mac(&world.backends[0].netns, INTERFACE)?, mac(host, INTERFACE)?);
        Self::new(world, host, vec![next_hop], false)
    }

    fn new(world: &World, from: &Netns, next_hops: Vec<NextHop>, replies: bool) -> Result<Self> {
        let IpAddr::V4(vip) = world.service() else { bail!("synthetic traffic needs an IPv4 VIP") };
        let sink = &world.backends[0].netns;
        let interface = sink.netlink()?.link(INTERFACE)?.index;
        Ok(Self {
            sender: from.enter(Sender::open)?.context("cannot open the generator's packet socket")?,
            capture: sink.enter(|| Capture::open(interface))?.context("cannot capture at the sink")?,
            next_hops,
            vip: vip.octets(),
            replies,
            connections: Vec::new(),
        })
    }

    /// Counts what has reached the sink, and sends the servers' replies.
    fn receive(&mut self, script: Script, tally: &mut Tally) -> Result<()> {
        self.capture.drain(|frame| match frames::parse(frame) {
            Some(Arrival::Request { connection, step, backend }) => {
                let Some(seen) = self.connections.get_mut(connection as usize) else { return };
                if seen.packets == 0 {
                    seen.backend = backend[3];
                }
                seen.packets = seen.packets.saturating_add(1);
                tally.arrived += 1;
                seen.moved |= seen.backend != backend[3];
                tally.moved += u64::from(seen.backend != backend[3]);
                if self.replies
                    && let Some(segment) = script.reply(step)
                {
                    let NextHop { interface, macs } = self.next_hops[ecmp(connection, self.next_hops.len())];
                    let ends = ((backend, SERVICE_PORT), frames::client(connection));
                    self.sender.push(interface, |frame| frames::write(frame, &macs, ends, step, segment));
                    tally.replies_sent += 1;
                }
            }
            Some(Arrival::Reply { from }) => tally.replies_arrived += u64::from(from == self.vip),
            None => {}
        });
        tally.cpu += self.sender.flush().context("cannot send the servers' replies")?;
        Ok(())
    }

    /// Stops sending to a member's host. As on a router, this moves connections between the other members too.
    pub(super) fn withdraw(&mut self, host: &Host) {
        self.next_hops.retain(|next_hop| next_hop.interface != host.port);
    }
}

impl NextHop {
    fn new(interface: u32, to: [u8; 6], from: [u8; 6]) -> Self {
        Self { interface, macs: std::array::from_fn(|at| if at < 6 { to[at] } else { from[at - 6] }) }
    }
}

/// Builds one segment with hosts for `members` and the sink, which discards IPv4 packets once they are captured.
pub(super) fn network(members: u32, xdp: bool) -> Result<World> {
    /// `TC_ACT_SHOT`, and `TC_ACT_UNSPEC` as a classic program returns it.
    const DROP: u32 = 2;
    const PASS: u32 = u32::MAX;
    // With RPS a packet would cost the sender an IPI or not, depending on its CPU, and the sink's work would be charged
    // to whichever thread it interrupts.
    let world = World::build(WorldOptions { xdp, backend_rps: false, ..hosts(members, 1) })?;
    // The bridge stands for a switch, which has no firewall. The setting exists only with the br_netfilter module.
    let _ = world.router.sysctl(&[("net/bridge/bridge-nf-call-iptables", "0")]);
    let mut netlink = world.backends[0].netns.netlink()?;
    let index = netlink.link(INTERFACE)?.index;
    for address in backends(&world).skip(1) {
        netlink.add_address(&Address { index, address, prefix: 24 })?;
    }
    let op = |code, jf, k| BpfInstruction { code, jt: 0, jf, k };
    let program = vec![op(LD_H_ABS, 0, 12), op(JEQ, 1, 0x0800), op(RET, 0, DROP), op(RET, 0, PASS)];
    netlink.ensure_clsact(index)?;
    netlink.add_bpf_filter(&BpfFilter { index, priority: 1, handle: 1, program })?;
    Ok(world)
}

/// The backends' addresses: the sink's own, and those that follow it.
pub(super) fn backends(world: &World) -> impl Iterator<Item = IpAddr> {
    let IpAddr::V4(first) = world.backends[0].v4 else { unreachable!("`v4` is an IPv4 address") };
    (0..BACKENDS).map(move |offset| Ipv4Addr::from_bits(first.to_bits() + u32::from(offset)).into())
}

/// The router's hash, which is unrelated to the members' flow hash.
const fn ecmp(connection: u32, next_hops: usize) -> usize {
    (connection.wrapping_mul(0x9e37_79b9) >> 16) as usize % next_hops
}

fn mac(netns: &Netns, interface: &str) -> Result<[u8; 6]> {
    Ok(netns.netlink()?.link(interface)?.mac.with_context(|| format!("{interface} has no MAC address"))?.0)
}
