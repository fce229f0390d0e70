//! The benchmark's testbed: a network namespace with the forwarders, and a veth pair for each program.

use std::collections::HashMap;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use aya::maps::{Array, HashMap as BpfHashMap, MapData, MapInfo, PerCpuArray, PerCpuValues, ProgramArray};
use aya::programs::xdp::XdpMode;
use aya::programs::{ProgramFd, ProgramInfo, Xdp};
use aya::{Ebpf, Pod};
use phalanx_flow::member::Liveness;
use phalanx_flow::nat::Endpoint;
use phalanx_flow::source_nat::{SourceKey, number_of};
use phalanx_flow::{
    BackendId, BackendIndex, FlowFlags, FlowKey, FlowState, MemberId, MemberSlot, Method, Record, Row,
};
use phalanx_forwarder::engine::{SourceIndex as _, TableLimits};
use phalanx_forwarder::{
    FlowTable as _, Forwarder as _, NatReply, Plan, PlanBackend, PlanMember, Slots, Upserted,
};
use phalanx_forwarder_xdp::{Config as ForwarderConfig, XdpForwarder};
use phalanx_linux::{Address, Mac, Netlink, NextHop, Route, Veth};
use phalanx_testkit::conformance::frames::{OUR_MAC, ROUTER_MAC};
use phalanx_testkit::conformance::world::{OUR_ADDRESS, World, backends, ip};

use crate::Result;
use crate::abi::{Config, Key, SinkStats, Value};
use crate::contender::Contender;

/// The reference programs and the harness (`crates/forwarder-xdp/bench`).
pub(crate) static OBJECT: &[u8] =
    aya::include_bytes_aligned!("../../../crates/forwarder-xdp/phalanx-xdp-bench.o");

/// The first source address of the recorded flows, of those with source NAT, and of new flows.
pub(crate) const CLIENTS: u32 = 0x0a80_0000;
pub(crate) const SNAT_CLIENTS: u32 = 0x0b00_0000;
pub(crate) const NEW_CLIENTS: u32 = 0x0ac0_0000;
/// The first address of the source prefix, and the number of flows at each of the next ones, as an exponent of two.
pub(crate) const SOURCES: u32 = 0x0a00_0300;
pub(crate) const SOURCE_PORT_BITS: u32 = 14;
/// The number of flows in the large flow table and in the minimal program's table.
const MANY: u32 = 1 << 20;
/// The number of flows in the small flow tables.
const FEW: u32 = 1 << 16;
/// Leaves room for the hand-off headers around the longest packet.
const MTU: u32 = 2_000;

/// A program under test. The discriminant indexes the tail call table and the veth pairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u32)]
pub(crate) enum Subject {
    Finish = 0,
    Reflect = 1,
    Minimal = 2,
    /// A member that owns all flows, and has records for a million.
    Owner = 3,
    /// A member that owns all flows, has no records, and has a small half-open table.
    Small = 4,
    /// A member that owns no flows and has no records.
    Out = 5,
    /// One of three members. The others own all flows.
    Members3 = 6,
    /// One of 64 members. The others own all flows.
    Members64 = 7,
    /// Like `Owner` with fewer records, but the service uses NAT.
    Nat = 8,
    /// Like `Owner` with fewer records. Other services use NAT and a port range.
    Mixed = 9,
    /// Like `Owner` with fewer records, but the service has a port range.
    Range = 10,
    /// Like `Nat`, with source NAT.
    Snat = 11,
}

const SUBJECTS: [Subject; 12] = [
    Subject::Finish,
    Subject::Reflect,
    Subject::Minimal,
    Subject::Owner,
    Subject::Small,
    Subject::Out,
    Subject::Members3,
    Subject::Members64,
    Subject::Nat,
    Subject::Mixed,
    Subject::Range,
    Subject::Snat,
];

// SAFETY: this is a `#[repr(C)]` struct of integers without padding.
unsafe impl Pod for Config {}
// SAFETY: this is a `#[repr(C)]` struct of integers without padding.
unsafe impl Pod for Key {}
// SAFETY: this is a `#[repr(C)]` struct of integers without padding.
unsafe impl Pod for Value {}
// SAFETY: this is a `#[repr(C)]` struct of integers without padding.
unsafe impl Pod for SinkStats {}

/// All programs under test, loaded and attached.
pub(crate) struct Testbed {
    pub(crate) contender: Contender,
    ebpf: Ebpf,
    config: Array<MapData, Config>,
    sink_stats: PerCpuArray<MapData, SinkStats>,
    _targets: ProgramArray<MapData>,
    forwarders: HashMap<Subject, XdpForwarder>,
    /// The interfaces of each subject: the generator's end and the program's end.
    pairs: Vec<(u32, u32)>,
    state: u64,
    namespace: File,
}

impl Testbed {
    pub(crate) fn build(object: Option<PathBuf>) -> Result<Self> {
        // SAFETY: unshare changes only the calling thread's namespaces.
        if unsafe { libc::unshare(libc::CLONE_NEWNET) } != 0 {
            return Err(std::io::Error::last_os_error().into());
        }
        let namespace = File::open("/proc/thread-self/ns/net")?;
        let pairs = create_veth_pairs()?;
        route_clients(pairs[Subject::Nat as usize].1, pairs[Subject::Snat as usize].1)?;
        let mut ebpf = Ebpf::load(OBJECT)?;
        for name in [
            "harness",
            "harness_in",
            "harness_reply",
            "generate",
            "generate_in",
            "sink",
            "finish",
            "reflect",
            "minimal",
        ] {
            program_mut(&mut ebpf, name)?.load()?;
        }
        for (place, subject) in SUBJECTS.iter().enumerate() {
            let (near, far) = pairs[place];
            program_mut(&mut ebpf, "sink")?.attach_to_if_index(near, XdpMode::Driver)?;
            if let Some(name) = reference(*subject) {
                program_mut(&mut ebpf, name)?.attach_to_if_index(far, XdpMode::Driver)?;
            }
        }
        let mut flows: BpfHashMap<_, Key, Value> = BpfHashMap::try_from(take(&mut ebpf, "FLOWS")?)?;
        fill_minimal(&mut flows)?;
        let mut forwarders = HashMap::new();
        for (place, subject) in SUBJECTS.into_iter().enumerate() {
            if reference(subject).is_none() {
                forwarders.insert(subject, forwarder(subject, pairs[place].1, object.clone())?);
            }
        }
        let mut targets = ProgramArray::try_from(take(&mut ebpf, "TARGETS")?)?;
        for subject in SUBJECTS {
            let fd = match reference(subject) {
                Some(name) => program_mut(&mut ebpf, name)?.fd()?.try_clone()?,
                None => program_fd(&forwarders[&subject])?,
            };
            targets.set(subject as u32, &fd, 0)?;
        }
        Ok(Self {
            contender: Contender::load(Subject::Owner, &program_fd(&forwarders[&Subject::Owner])?)?,
            config: Array::try_from(take(&mut ebpf, "CONFIG")?)?,
            sink_stats: PerCpuArray::try_from(take(&mut ebpf, "SUNK")?)?,
            ebpf,
            _targets: targets,
            forwarders,
            pairs,
            state: 0x9e37_79b9_7f4a_7c15,
            namespace,
        })
    }

    /// Enters the testbed's namespace, because test runs look up interfaces in the calling thread's namespace.
    pub(crate) fn enter(&self) -> Result<()> {
        // SAFETY: setns changes only the calling thread's namespaces.
        if unsafe { libc::setns(self.namespace.as_raw_fd(), libc::CLONE_NEWNET) } != 0 {
            return Err(std::io::Error::last_os_error().into());
        }
        Ok(())
    }

    pub(crate) fn configure(&mut self, mut config: Config) -> Result<()> {
        // Continue the random sequence, so that no case uses flows that another has just loaded into the CPU caches.
        let before = self.config.get(&0, 0)?.state;
        config.state = if before == 0 { self.state } else { before };
        Ok(self.config.set(0, config, 0)?)
    }

    /// Returns the bytes per flow that the kernel reports for the large flow table and its microflow cache.
    pub(crate) fn bytes_per_flow(&self) -> Result<u64> {
        let mut bytes = 0;
        for id in program_info(&self.forwarders[&Subject::Owner])?.map_ids()?.unwrap_or_default() {
            let map = MapInfo::from_id(id)?;
            if matches!(map.name_as_str(), Some("FLOWS4" | "INDEX")) {
                let fd = map.fd()?;
                let fdinfo =
                    std::fs::read_to_string(format!("/proc/self/fdinfo/{}", fd.as_fd().as_raw_fd()))?;
                let locked = fdinfo.lines().find_map(|line| line.strip_prefix("memlock:"));
                bytes +=
                    locked.ok_or("the kernel does not report the map's memory use")?.trim().parse::<u64>()?;
            }
        }
        Ok(bytes / u64::from(MANY))
    }

    pub(crate) fn near(&self, subject: Subject) -> u32 {
        self.pairs[subject as usize].0
    }

    pub(crate) fn far(&self, subject: Subject) -> u32 {
        self.pairs[subject as usize].1
    }

    pub(crate) fn program(&self, name: &str) -> Result<&Xdp> {
        Ok(self.ebpf.program(name).ok_or("the object has no such program")?.try_into()?)
    }

    /// Resets the sinks' counters.
    pub(crate) fn empty_sinks(&mut self) -> Result<()> {
        let cpus = aya::util::nr_cpus().map_err(|(_, error)| error)?;
        Ok(self.sink_stats.set(0, PerCpuValues::try_from(vec![SinkStats::default(); cpus])?, 0)?)
    }

    /// Returns the number of frames that reached the sinks since the reset, and their mean interval in nanoseconds.
    pub(crate) fn sink_stats(&self) -> Result<(u64, f64)> {
        let values = self.sink_stats.get(&0, 0)?;
        let arrived = values.iter().map(|sink_stats| sink_stats.count).sum();
        // The generator, the program and the sink run on one CPU, one after the other.
        let most = values.iter().max_by_key(|sink_stats| sink_stats.count).copied().unwrap_or_default();
        Ok((arrived, (most.last_ns - most.first_ns) as f64 / most.last_count as f64))
    }

    pub(crate) fn set_syn_flood_rate(&self, per_second: u32) {
        self.forwarders.values().for_each(|forwarder| forwarder.set_syn_flood_rate(per_second));
    }

    pub(crate) fn syns_unrecorded(&self, subject: Subject) -> u64 {
        self.forwarders[&subject].counters().syns_unrecorded
    }

    pub(crate) fn has_tuple_filter(&self, subject: Subject) -> bool {
        self.forwarders[&subject].has_tuple_filter()
    }

    /// Drains the event rings, as the daemon would.
    pub(crate) fn drain_events(&self) {
        let mut events = Vec::new();
        for forwarder in self.forwarders.values() {
            while forwarder.poll_events(&mut events, 4096) {
                events.clear();
            }
            events.clear();
        }
    }
}

/// Returns the name of the subject's reference program, or `None` if the subject is a forwarder.
fn reference(subject: Subject) -> Option<&'static str> {
    match subject {
        Subject::Finish => Some("finish"),
        Subject::Reflect => Some("reflect"),
        Subject::Minimal => Some("minimal"),
        _ => None,
    }
}

pub(crate) fn take(ebpf: &mut Ebpf, name: &str) -> Result<aya::maps::Map> {
    Ok(ebpf.take_map(name).ok_or("the object has no such map")?)
}

pub(crate) fn program_mut<'e>(ebpf: &'e mut Ebpf, name: &str) -> Result<&'e mut Xdp> {
    Ok(ebpf.program_mut(name).ok_or("the object has no such program")?.try_into()?)
}

fn program_fd(forwarder: &XdpForwarder) -> Result<ProgramFd> {
    // `aya` cannot make a `ProgramFd` from a foreign descriptor, so look the program up by its id.
    Ok(program_info(forwarder)?.fd()?)
}

fn program_info(forwarder: &XdpForwarder) -> Result<ProgramInfo> {
    let wanted = forwarder.program_id()?;
    // Ignore errors, because the programs of an earlier load may disappear during the listing.
    let found = aya::programs::loaded_programs().flatten().find(|info| info.id() == wanted);
    Ok(found.ok_or("the program is not loaded")?)
}

fn create_veth_pairs() -> Result<Vec<(u32, u32)>> {
    let mut netlink = Netlink::open()?;
    let mut pairs = Vec::new();
    for number in 0..SUBJECTS.len() {
        let (near, far) = (format!("near{number}"), format!("far{number}"));
        netlink.create_veth(&Veth {
            name: &near,
            peer: &far,
            peer_netns: None,
            mtu: Some(MTU),
            mac: Some(Mac(ROUTER_MAC)),
            peer_mac: Some(Mac(OUR_MAC)),
        })?;
        // Offloads would put the forwarder on the tc hook.
        for end in [&near, &far] {
            phalanx_linux::prepare_xdp_peer(end)?;
        }
        let (near, far) = (netlink.link(&near)?.index, netlink.link(&far)?.index);
        netlink.set_mtu(far, MTU)?;
        for index in [near, far] {
            netlink.set_up(index)?;
        }
        pairs.push((near, far));
    }
    Ok(pairs)
}

/// Routes the clients through a gateway, for replies.
fn route_clients(interface: u32, with_source_nat: u32) -> Result<()> {
    let mut netlink = Netlink::open()?;
    for (index, own, gateway, clients, subject) in [
        (interface, OUR_ADDRESS, "10.0.0.254", CLIENTS, Subject::Nat),
        (with_source_nat, "10.0.4.1", "10.0.4.254", SNAT_CLIENTS, Subject::Snat),
    ] {
        netlink.add_address(&Address { index, address: ip(own), prefix: 24 })?;
        netlink.set_neighbour(index, ip(gateway), Mac(ROUTER_MAC))?;
        netlink.add_route(&Route::new(
            IpAddr::V4(clients.into()),
            9,
            vec![NextHop::via(index, ip(gateway))],
        ))?;
        std::fs::write(format!("/proc/sys/net/ipv4/conf/far{}/forwarding", subject as u32), "1")?;
    }
    Ok(())
}

/// Returns the source address and port of a recorded flow, as the harness generates them.
fn client(number: u32) -> (u32, u16) {
    (CLIENTS + (number >> 8), 0x4000 + (number & 0xff) as u16)
}

const SERVICE: u32 = 0xc000_0201;

fn fill_minimal(flows: &mut BpfHashMap<MapData, Key, Value>) -> Result<()> {
    let halves = |bytes: [u8; 4]| {
        let [a, b, c, d] = bytes;
        [u16::from_ne_bytes([a, b]), u16::from_ne_bytes([c, d])]
    };
    let macs = [ROUTER_MAC, OUR_MAC].concat();
    let mut value = Value {
        macs: [0; 6],
        source: halves([10, 0, 0, 1]),
        destination: halves([10, 0, 1, 2]),
        reserved: 0,
    };
    for (place, pair) in value.macs.iter_mut().zip(macs.chunks(2)) {
        *place = u16::from_ne_bytes([pair[0], pair[1]]);
    }
    for number in 0..MANY {
        let (address, port) = client(number);
        let key = Key {
            source: address.to_be(),
            destination: SERVICE.to_be(),
            ports: [port.to_be(), 80_u16.to_be()],
            protocol: 6,
        };
        flows.insert(key, value, 0)?;
    }
    Ok(())
}

fn forwarder(subject: Subject, interface: u32, object: Option<PathBuf>) -> Result<XdpForwarder> {
    let few = TableLimits { flows: FEW as usize * 2, half_open: 1024, cached: 1024 };
    let (mut plan, limits, flows) = match subject {
        Subject::Owner => (plan(4, true), TableLimits::default(), MANY),
        Subject::Small => (plan(4, true), few, 0),
        Subject::Out => (plan(4, false), few, 0),
        Subject::Members3 => (plan(3, false), few, FEW),
        Subject::Nat | Subject::Snat | Subject::Mixed | Subject::Range => {
            (plan(4, true), TableLimits::default(), FEW)
        }
        _ => (plan(64, false), few, FEW),
    };
    // This backend uses IPIP, like the minimal program.
    let mut backend = backends()[1];
    match subject {
        Subject::Nat => backend = use_backend(&mut plan, 0, Method::Nat),
        Subject::Snat => {
            backend = use_backend(&mut plan, 0, Method::Snat);
            plan.services[0].source = Some(format!("{}/29", Ipv4Addr::from(SOURCES)).parse()?);
        }
        Subject::Mixed => {
            use_backend(&mut plan, 1, Method::Nat);
            plan.services[2].last_port = 100;
        }
        Subject::Range => (plan.services[0].port, plan.services[0].last_port) = (1, 80),
        _ => {}
    }
    // All forwarders share one address, so each needs its own port for fragmented hand-offs.
    plan.handoff.port += subject as u16 - Subject::Owner as u16;
    let config = ForwarderConfig {
        hook: phalanx_forwarder_xdp::Hook::Xdp,
        interfaces: vec![format!("far{}", subject as u32)],
        limits,
        data_address: plan.members[0].address,
        pins: None,
        object,
        asks_firewall: false,
    };
    let mut hops = World::default().next_hops(interface);
    hops.members.resize(plan.members.len(), hops.members[0]);
    hops.backends.resize(plan.backends.len(), hops.members[0]);
    let forwarder = XdpForwarder::start(&config, plan)?;
    forwarder.set_next_hops(hops);
    forwarder.renew_lease(Duration::from_secs(3_600));
    let numbers: Vec<u32> = (0..flows).collect();
    for numbers in numbers.chunks(4096) {
        let records: Vec<Record> = numbers.iter().map(|number| record(*number, backend)).collect();
        if forwarder.upsert(&records).iter().any(|answer| *answer != Upserted::Applied) {
            return Err("the flow table rejected some flows".into());
        }
        if subject == Subject::Snat {
            // The harness cannot compute a flow's row, so each flow gets the source at which it sends that flow's replies.
            for (number, record) in numbers.iter().zip(&records) {
                let row = 0x4000 + (number % (1 << SOURCE_PORT_BITS)) as u16;
                let backend = Endpoint { address: backend.address, port: backend.port };
                forwarder.index(&SourceKey::new(backend, row, number_of(record.created_at)), &record.key);
            }
        }
    }
    Ok(forwarder)
}

/// Gives a service of the plan a backend with NAT or source NAT, and returns that.
fn use_backend(plan: &mut Plan, service: usize, method: Method) -> BackendId {
    let address = SocketAddr::new(ip("10.0.2.21"), 8080);
    let id = BackendId::new(address.ip(), method, address.port());
    let service = &mut plan.services[service];
    service.slots = Arc::new(Slots::all(BackendIndex(plan.backends.len() as u32)));
    if method == Method::Nat {
        plan.nat_replies = Arc::new([NatReply { backend: address, service: service.key() }]);
    }
    plan.backends.push(PlanBackend { id, source: ip(OUR_ADDRESS) });
    id
}

fn record(number: u32, backend: BackendId) -> Record {
    let (mut address, port) = client(number);
    let mut created_at = 1;
    if backend.uses(Method::Snat) {
        address += SNAT_CLIENTS - CLIENTS;
        // The low bits are the source number.
        created_at += u64::from(number >> SOURCE_PORT_BITS);
    }
    let key = FlowKey::new(6, (IpAddr::V4(address.into()), port), (IpAddr::V4(SERVICE.into()), 80));
    Record {
        key: key.expect("same address family"),
        backend,
        created_at,
        update: 0,
        state: FlowState::Established,
        flags: FlowFlags(FlowFlags::PROTECTED),
        idle_ms: 0,
        block: 0,
    }
}

/// Returns the forwarding plan of the first of `members`. It owns every row if `ours` is true, and none
/// otherwise.
fn plan(members: u32, ours: bool) -> Plan {
    let mut plan = World { backend: 1, uses_cache_fill: true, ..World::default() }.plan();
    plan.members = (1..=members)
        .map(|id| PlanMember {
            is_remote: false,
            id: MemberId(id),
            address: IpAddr::V4((0x0a00_0000 + id).into()),
            liveness: Liveness::Alive,
        })
        .collect();
    for service in &mut plan.services {
        // With this timeout no flow is due for a report, however long the benchmark takes.
        service.idle = Duration::from_secs(86_400);
    }
    let others = members - 1;
    plan.rows = (0..plan.row_function.row_count())
        .map(|number| {
            // Any mixing function will do, as long as adjacent rows get different members.
            let mixed = number.wrapping_mul(0x9e37_79b9) >> 8;
            let other = |place: u32| MemberSlot(1 + ((mixed + place) % others) as u16);
            let mut row = Row::EMPTY;
            let first = if ours { MemberSlot(0) } else { other(0) };
            for (place, slot) in row.ranks.iter_mut().zip([first, other(1)]) {
                *place = slot;
            }
            row
        })
        .collect::<Vec<_>>()
        .into();
    plan
}
