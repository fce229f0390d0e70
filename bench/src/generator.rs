//! Sends scripted connections in paced bursts, and keeps track of where their packets arrive.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use phalanx_lab::netns::Netns;
use phalanx_lab::network::{Host, INTERFACE, SERVICE_PORT, World};
use phalanx_linux::classic_bpf::{JEQ, LD_H_ABS, RET};
use phalanx_linux::{Address, BpfFilter, BpfInstruction};

use super::frames::{self, Arrival, Script};
use super::sockets::{Capture, Sender};

/// The number of backends. All their addresses in a site belong to one host, the sink.
const BACKENDS: u8 = 16;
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
    /// The connections that sent their first packet.
    pub connections: u64,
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
    site: usize,
    interface: u32,
    macs: [u8; 12],
}

/// The clients, the router and the backends of a network that was built for synthetic traffic.
#[derive(Debug)]
pub struct Generator {
    /// One for each site.
    senders: Vec<Sender>,
    captures: Vec<Capture>,
    next_hops: Vec<NextHop>,
    vip: [u8; 4],
    replies: bool,
    connections: Vec<Connection>,
}

impl Generator {
    /// Sends `load`, and waits for its packets to arrive.
    pub fn run(&mut self, load: &Load) -> Result<Tally> {
        self.run_together(&[(Duration::ZERO, load.clone())])
    }

    /// Like [`run`](Self::run) for several loads with one script, each of which starts after its delay.
    pub fn run_together(&mut self, loads: &[(Duration, Load)]) -> Result<Tally> {
        let ends = loads.iter().map(|(_, load)| load.connections.end as usize);
        self.connections.resize(ends.fold(self.connections.len(), usize::max), Connection::default());
        self.run_renumbered(loads, |connection| connection)
    }

    /// Like [`run_together`](Self::run_together), but `number` maps the connections to any that were sent before.
    pub(super) fn run_renumbered(
        &mut self,
        loads: &[(Duration, Load)],
        number: impl Fn(u32) -> u32,
    ) -> Result<Tally> {
        let script = loads.first().context("no load to send")?.1.script;
        // Stragglers of an earlier load must not count for this one.
        self.receive(script, &mut Tally::default())?;
        let mut tally = Tally::default();
        let packets: usize = loads.iter().map(|(_, load)| load.connections.len() * load.steps.len()).sum();
        let (start, mut time) = (Instant::now(), Duration::ZERO);
        // A generator that is late sends the same bursts without pauses, so replies still precede the next request.
        while tally.sent < packets as u64 {
            sleep((time + TICK).saturating_sub(start.elapsed()));
            for (delay, load) in loads {
                for step in load.steps.clone() {
                    let segment = script.request(step);
                    let due = |time: Duration| load.due(step, time.saturating_sub(*delay));
                    for connection in (due(time)..due(time + TICK)).map(&number) {
                        let NextHop { site, interface, macs } =
                            self.next_hops[ecmp(connection, self.next_hops.len())];
                        let ends = (frames::client(connection), (self.vip, SERVICE_PORT));
                        self.senders[site]
                            .push(interface, |frame| frames::write(frame, &macs, ends, step, segment));
                        tally.sent += 1;
                        tally.connections += u64::from(step == 0);
                    }
                }
            }
            time += TICK;
            tally.cpu += self.flush().context("cannot send the clients' packets")?;
            self.receive(script, &mut tally)?;
        }
        tally.elapsed = start.elapsed();
        let mut last_arrival = Instant::now();
        while tally.loss() > 0.0 && last_arrival.elapsed() < QUIET {
            sleep(TICK);
            let before = tally.arrived;
            self.receive(script, &mut tally)?;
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
        let next_hop = |host: &Host| {
            let link = if world.wan.is_some() { host.netns.name() } else { "lan" };
            Ok(NextHop::new(
                host.site,
                host.port,
                mac(&host.netns, INTERFACE)?,
                mac(world.router_of(host), link)?,
            ))
        };
        let next_hops = world.members.iter().map(next_hop).collect::<Result<_>>()?;
        Self::new(world, world.routers(), next_hops, replies)
    }

    /// Creates a generator that sends from the first member's host straight to the sink.
    pub(super) fn direct(world: &World) -> Result<Self> {
        let host = &world.members[0].netns;
        let interface = host.netlink()?.link(INTERFACE)?.index;
        let next_hop =
            NextHop::new(0, interface, mac(&world.backends[0].netns, INTERFACE)?, mac(host, INTERFACE)?);
        Self::new(world, [&**host], vec![next_hop], false)
    }

    fn new<'a>(
        world: &World,
        from: impl IntoIterator<Item = &'a Netns>,
        next_hops: Vec<NextHop>,
        replies: bool,
    ) -> Result<Self> {
        let IpAddr::V4(vip) = world.service() else { bail!("synthetic traffic needs an IPv4 VIP") };
        let sender =
            |netns: &Netns| netns.enter(Sender::open)?.context("cannot open the generator's packet socket");
        let capture = |sink: &Host| {
            let interface = sink.netns.netlink()?.link(INTERFACE)?.index;
            sink.netns.enter(|| Capture::open(interface))?.context("cannot capture at the sink")
        };
        Ok(Self {
            senders: from.into_iter().map(sender).collect::<Result<_>>()?,
            captures: world.backends.iter().map(capture).collect::<Result<_>>()?,
            next_hops,
            vip: vip.octets(),
            replies,
            connections: Vec::new(),
        })
    }

    /// Counts what has reached the sink, and sends the servers' replies.
    fn receive(&mut self, script: Script, tally: &mut Tally) -> Result<()> {
        let mut handle = |frame: &[u8]| match frames::parse(frame) {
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
                    let NextHop { site, interface, macs } =
                        self.next_hops[ecmp(connection, self.next_hops.len())];
                    let ends = ((backend, SERVICE_PORT), frames::client(connection));
                    self.senders[site]
                        .push(interface, |frame| frames::write(frame, &macs, ends, step, segment));
                    tally.replies_sent += 1;
                }
            }
            Some(Arrival::Translated { source, backend, is_syn }) => {
                tally.arrived += 1;
                // Source NAT establishes a connection only after the server's SYN-ACK.
                if is_syn && let Some(segment) = script.reply(0) {
                    let NextHop { site, interface, macs } = self.next_hops[0];
                    self.senders[site]
                        .push(interface, |frame| frames::write(frame, &macs, (backend, source), 0, segment));
                }
            }
            Some(Arrival::Reply { from }) => tally.replies_arrived += u64::from(from == self.vip),
            None => {}
        };
        self.captures.iter_mut().for_each(|capture| capture.drain(&mut handle));
        tally.cpu += self.flush().context("cannot send the servers' replies")?;
        Ok(())
    }

    fn flush(&mut self) -> std::io::Result<Duration> {
        self.senders.iter_mut().map(Sender::flush).sum()
    }

    /// Stops sending to a member's host. As on a router, this moves connections between the other members too.
    pub(super) fn withdraw(&mut self, host: &Host) {
        self.next_hops.retain(|next_hop| next_hop.interface != host.port);
    }
}

impl NextHop {
    fn new(site: usize, interface: u32, to: [u8; 6], from: [u8; 6]) -> Self {
        Self { site, interface, macs: std::array::from_fn(|at| if at < 6 { to[at] } else { from[at - 6] }) }
    }
}

/// Gives the sinks the backends' addresses, and makes them discard IPv4 packets once they are captured.
pub(super) fn prepare_sinks(world: &World) -> Result<()> {
    /// `TC_ACT_SHOT`, and `TC_ACT_UNSPEC` as a classic program returns it.
    const DROP: u32 = 2;
    const PASS: u32 = u32::MAX;
    for sink in &world.backends {
        let mut netlink = sink.netns.netlink()?;
        let index = netlink.link(INTERFACE)?.index;
        for (address, _) in
            backends(world).filter(|(address, host)| host.site == sink.site && *address != sink.v4)
        {
            netlink.add_address(&Address { index, address, prefix: 24 })?;
        }
        let op = |code, jf, k| BpfInstruction { code, jt: 0, jf, k };
        let program = vec![op(LD_H_ABS, 0, 12), op(JEQ, 1, 0x0800), op(RET, 0, DROP), op(RET, 0, PASS)];
        netlink.ensure_clsact(index)?;
        netlink.add_bpf_filter(&BpfFilter { index, priority: 1, handle: 1, program })?;
    }
    Ok(())
}

/// The backends' addresses, each with its sink. They follow the sink's own address, and their last bytes all differ.
pub(super) fn backends(world: &World) -> impl Iterator<Item = (IpAddr, &Host)> {
    (0..BACKENDS).zip(world.backends.iter().cycle()).map(|(offset, sink)| {
        let IpAddr::V4(first) = sink.v4 else { unreachable!("`v4` is an IPv4 address") };
        (Ipv4Addr::from_bits(first.to_bits() + u32::from(offset)).into(), sink)
    })
}

/// The router's hash, which is unrelated to the members' flow hash.
const fn ecmp(connection: u32, next_hops: usize) -> usize {
    (connection.wrapping_mul(0x9e37_79b9) >> 16) as usize % next_hops
}

fn mac(netns: &Netns, interface: &str) -> Result<[u8; 6]> {
    Ok(netns.netlink()?.link(interface)?.mac.with_context(|| format!("{interface} has no MAC address"))?.0)
}
