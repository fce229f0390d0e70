//! The tc and XDP forwarders: the whole packet decision runs in a BPF program at either [`Hook`], for IPv4 and IPv6.
//!
//! ```text
//!  daemon ── install, next hops ──► Writer ──► maps: two plans, one of them active ───┐
//!         ── lease, upsert, stamp ───────────► maps, phalanx_apply ──────────────────┐│
//!         ◄─ events ─────────────────────────── ring ◄── phalanx_record ◄── phalanx ◄┴┴─ packets
//!         ◄─ too big, TTL, no next hop ──────── rings ◄── phalanx_punt
//! ```
//! The flow table is a BPF map. With a pin directory the maps and programs outlive the process, and a restarted daemon
//! adopts them.
//!
//! | module | purpose |
//! |---|---|
//! | [`abi`] | The layouts that the BPF program and this crate both compile. |
//! | `load` | Loads the object, and pins or adopts its maps and programs. |
//! | `attach` | Attaches the programs to interfaces. |
//! | `maps` | Reads and writes the maps, including the forwarding plan and the flow tables. |
//! | `slow_path` | Handles punted packets and events. |
//! | `forward` | Implements the `Forwarder` trait with these parts. |
//!
//! Invariant: `crates/flow` makes every decision, in the kernel too. This crate only maintains the tables that the
//! program reads.

pub mod abi;
mod attach;
mod bpf_prog_test_run;
mod error;
mod forward;
mod load;
mod maps;
mod slow_path;

use std::io;
use std::net::{IpAddr, Shutdown};
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard};
use std::thread::JoinHandle;

use abi::drops;
pub use attach::attached_program::program_id as attached_program;
use attach::bypass::BypassWatch;
use attach::egresses::Egresses;
use attach::interfaces::Interfaces;
pub use attach::pass_all_program::attach_pass;
pub use attach::tc_filter::remove_filters;
use bpf_prog_test_run::run;
pub use error::StartError;
pub use load::object;
pub use load::pins::{detach, mount_bpf_file_system, pinned_entries, usual_pin_directory};
pub use load::programs::Hook;
use load::slot_table_swap::StageLoader;
use load::{checkpoint, fd_limit, pins, running};
use maps::firewall::FirewallMaps;
use maps::flows::expiry_scan::Scan;
use maps::flows::tables::AnyFlows;
use maps::flows::tuple_filter::FilterBuilder;
use maps::flows::{room, source_index};
use maps::peer_macs::PeerMacs;
use maps::plan::client_routes::ClientRoutes;
use maps::plan::slot_table::{self, SlotTable};
use maps::plan::writer::{HostState, Names, Writer};
use maps::{Kind, Maps, now_ms, syscalls, traffic_stats};
use phalanx_flow::decide::DropReason;
use phalanx_flow::{BackendId, FlowEntry, FlowKey};
use phalanx_forwarder::engine::{CompiledPlan, Engine, TableLimits};
use phalanx_forwarder::{Drop as Reason, InstallError, NextHops, Plan};
use phalanx_linux::{FrameSender, RoutedSender, tunnel_socket};
use slow_path::event_ring::Events;
use slow_path::punted_packets;
use slow_path::reinject::Reinjector;
use slow_path::sender::Sender;

const _: () = assert!(
    drops::MALFORMED == Reason::Malformed as usize
        && drops::NO_NEXT_HOP == Reason::NoNextHop as usize
        && drops::BAD_COOKIE == Reason::BadCookie as usize
        && drops::BAD_HANDOFF == Reason::BadHandoff as usize
        && drops::FRAGMENT == Reason::Fragment as usize
        && drops::NO_SERVICE == Reason::NoService as usize
        && drops::NOT_JOINED == Reason::NotJoined as usize
        && drops::SOURCE_NOT_ALLOWED == Reason::SourceNotAllowed as usize
        && drops::FOREIGN_REPLY == Reason::ForeignReply as usize
        && drops::NO_ROOM == Reason::NoRoom as usize
        && drops::FRAGMENTED_REPLY == Reason::FragmentedReply as usize
        // The program takes these numbers from `flow`.
        && DropReason::NoService as usize == Reason::NoService as usize
        && DropReason::NoBackend as usize == Reason::NoBackend as usize
        && DropReason::Protocol as usize == Reason::Protocol as usize
        && drops::TRANSMIT == Reason::Transmit as usize
);

/// The settings that an [`XdpForwarder`] needs before its first forwarding plan.
#[derive(Clone, Debug)]
pub struct Config {
    /// Where the programs run. An interface that cannot use XDP gets tc.
    pub hook: Hook,
    /// The interfaces to receive on. The forwarder sends on whichever interfaces the next hops name.
    pub interfaces: Vec<String>,
    /// The sizes of the flow tables, which are fixed at startup.
    pub limits: TableLimits,
    /// The local end of the hand-off tunnels. It must be the local member's address in every forwarding plan.
    pub data_address: IpAddr,
    /// The member's own directory on a BPF file system, for pinned links and maps. With `None` they end with the
    /// process.
    pub pins: Option<PathBuf>,
    /// An object file to load instead of the built-in one.
    pub object: Option<PathBuf>,
    /// The host has a firewall, so the programs drop first packets until [`phalanx_forwarder::Forwarder::ask_firewall`].
    pub asks_firewall: bool,
}

/// A running forwarder. Dropping it detaches the programs, unless [`Self::leave_attached`] was called.
pub struct XdpForwarder {
    engine: Arc<Engine>,
    maps: Arc<Maps>,
    names: Arc<RwLock<Names>>,
    writer: Mutex<Writer>,
    /// Held while the slot table moves to a new map. It is taken before `writer`.
    replacing_slot_table: Mutex<()>,
    filter_builder: Mutex<FilterBuilder>,
    links: Arc<Mutex<Interfaces>>,
    egresses: Mutex<Egresses>,
    bypass: Arc<Mutex<BypassWatch>>,
    hook: Hook,
    peer_macs: Mutex<PeerMacs>,
    firewall: FirewallMaps,
    client_routes: Mutex<ClientRoutes>,
    interfaces: Vec<String>,
    frames: Arc<FrameSender>,
    to_clients: Mutex<RoutedSender>,
    reinjector: Reinjector,
    /// True once this or an earlier process has put anything into the flow cache. Until then the program skips the
    /// lookup.
    caching: AtomicBool,
    /// True if the active forwarding plan was written by this process, and false while it is an adopted one.
    installed: AtomicBool,
    events: Mutex<Events>,
    echoes: Mutex<Vec<u64>>,
    scan: Mutex<Scan>,
    room: Mutex<room::Room>,
    source_scan: Mutex<source_index::SourceScan>,
    limits: TableLimits,
    cpus: usize,
    adopted: Option<Adopted>,
    /// The programs of an earlier process were attached when this one started.
    was_attached: bool,
    checkpoint: Option<checkpoint::Checkpoint>,
    /// Adopted next hops stay in use for a while, until the daemon has resolved its own.
    adopted_hops: AdoptedHops,
    stop: AtomicBool,
    table_full: AtomicU64,
    /// The thread that handles punted packets, and the socket that ends it.
    punts: Mutex<Option<(JoinHandle<()>, UnixStream)>>,
    attached: Mutex<Option<running::Attached>>,
}

/// The state that this process adopted from an earlier one.
#[derive(Clone, Debug)]
pub struct Adopted {
    /// The last checkpoint ([`phalanx_forwarder::Forwarder::save_checkpoint`]), or empty if there is none.
    pub checkpoint: Vec<u8>,
    /// The backends that the adopted flows may refer to.
    pub backends: Vec<BackendId>,
}

/// How long an adopted next hop is used while the daemon has not resolved it. Neighbours reply within milliseconds.
const ADOPTED_HOPS_MS: u64 = 2_000;

#[derive(Debug)]
struct AdoptedHops {
    until_ms: u64,
    /// True once the next hops that are still unresolved have been written as unknown.
    abandoned: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn read<T>(lock: &RwLock<T>) -> RwLockReadGuard<'_, T> {
    lock.read().unwrap_or_else(PoisonError::into_inner)
}

impl XdpForwarder {
    /// Loads the programs, adopts any pinned maps, and attaches to the interfaces.
    ///
    /// Adopted maps keep their plan until the first [`phalanx_forwarder::Forwarder::install`]. Otherwise `plan` is
    /// active from the start.
    pub fn start(config: &Config, plan: Plan) -> Result<Self, StartError> {
        let local = plan.members.get(usize::from(plan.local.0));
        if local.is_some_and(|local| local.address != config.data_address) {
            return Err(StartError::OtherAddress(config.data_address));
        }
        if config.interfaces.is_empty() {
            return Err(StartError::NoInterfaces);
        }
        if config.interfaces.len() > abi::MAX_MACS {
            return Err(StartError::TooManyInterfaces(config.interfaces.len()));
        }
        check_limits(config.hook, &plan)?;
        fd_limit::ensure_fd_limit()?;
        let least = if config.pins.is_some() { 0 } else { slot_table::UNPINNED_PAGES };
        let slot_pages = slot_table::size_for(slot_table::pages_of(&plan).max(least));
        let stats_counters = traffic_stats::room(plan.services.len(), plan.backends.len());
        let engine = Arc::new(Engine::new(plan, config.limits)?);
        let claimed = config.pins.as_deref().map(pins::claim).transpose()?;
        let (lock, linked) = claimed.map_or((None, false), |(lock, linked)| (Some(lock), linked));
        let started = Self::start_with(config, engine, [slot_pages, stats_counters], lock, linked);
        if started.is_err()
            && !linked
            && let Some(pins) = &config.pins
        {
            // No attached program uses these pins.
            let _ = pins::remove(pins);
        }
        started
    }

    fn start_with(
        config: &Config,
        engine: Arc<Engine>,
        room: [u32; 2],
        lock: Option<pins::Lock>,
        was_attached: bool,
    ) -> Result<Self, StartError> {
        let mut loaded = object::load(config, room, lock)?;
        let unopened = |error| StartError::system("open the BPF maps", error);
        let loader = config.pins.as_deref().map(|pins| StageLoader::new(&loaded, pins));
        let loader = loader.transpose().map_err(unopened)?;
        let ebpf = &mut loaded.programs.ebpf;
        let slots =
            SlotTable::open(ebpf).map_err(|error| StartError::system("open the slot table", error))?;
        let seed = engine.plan().plan.seed;
        let maps = Maps::open(ebpf, seed).map_err(unopened)?;
        let peer_macs = PeerMacs::open(ebpf).map_err(unopened)?;
        let firewall = FirewallMaps::open(ebpf).map_err(unopened)?;
        if config.asks_firewall {
            firewall.require_answers(engine.plan().plan.handoff.port).map_err(unopened)?;
        }
        let mut client_routes = ClientRoutes::open(ebpf).map_err(unopened)?;
        client_routes
            .update(&engine.plan().plan, &config.interfaces)
            .map_err(|error| StartError::system("copy the host's routes", error))?;
        let checkpoint = match &config.pins {
            Some(pins) => Some(
                checkpoint::Checkpoint::open(&pins::tables(pins))
                    .map_err(|error| StartError::system("open the checkpoint map", error))?,
            ),
            None => None,
        };
        let links = Interfaces::read(&config.interfaces)?;
        let (mut adopted, mut caching) = (None, false);
        let mut names = Names::default();
        let mut writer = if loaded.adopted {
            let (writer, old_names, header) = Writer::adopt(&maps, slots)
                .map_err(|error| StartError::system("adopt the pinned maps", error))?;
            if header.seed == seed.0 {
                names = old_names;
                caching = header.caching != 0;
                adopted = Some(Adopted {
                    checkpoint: checkpoint
                        .as_ref()
                        .and_then(|checkpoint| checkpoint.read().ok())
                        .unwrap_or_default(),
                    backends: names.all().to_vec(),
                });
            } else {
                tracing::warn!("pinned maps use a different hash seed; discarding their flows");
                for (kind, table) in maps.tables() {
                    clear(&maps, kind, table);
                }
            }
            writer
        } else {
            Writer::new(slots)
        };
        if adopted.is_none() {
            let host = HostState {
                macs: links.macs(),
                interfaces: links.indexes(),
                caching: false,
                keep_hops: false,
                egresses: &Egresses::default(),
            };
            writer.write(&maps, &mut names, &engine.plan(), &engine.next_hops(), host)?;
        }
        let events = maps::ring(ebpf, "EVENTS")
            .map_err(|error| StartError::system("open the event ring buffer", error))?;
        let mut punts = |name| {
            maps::ring(ebpf, name).map_err(|error| StartError::system("open the punt ring buffers", error))
        };
        let rings = [punts("PUNTS")?, punts("LARGE_PUNTS")?];
        let wake_ups = punts("WAKE_UPS")?;
        let (address, port) = (config.data_address, engine.plan().plan.handoff.port);
        let hand_offs = tunnel_socket(address, port).map_err(|source| StartError::DataAddress {
            address,
            port,
            source,
        })?;
        let has_adopted_maps = loaded.adopted;
        let mut previous = loaded.previous.take().filter(|_| adopted.is_some());
        if let Some(previous) = &mut previous {
            previous
                .copy_to(&maps)
                .map_err(|error| StartError::system("import the pinned flows of 0.9", error))?;
        }
        let mut attached = running::attach(config, port, loaded, loader)?;
        if let Some(Err(error)) = previous.map(|mut previous| previous.copy_to(&maps)) {
            tracing::error!(%error, "cannot read the flow table");
        }
        maps.writes.set_attached();
        if has_adopted_maps {
            maps.count_adopted_flows();
        }
        let egresses = attached.interfaces.egresses();
        let maps = Arc::new(maps);
        let links = Arc::new(Mutex::new(links));
        let names = Arc::new(RwLock::new(names));
        let (stop_punts, stop) =
            UnixStream::pair().map_err(|error| StartError::system("open a socket pair", error))?;
        let frames = FrameSender::open()
            .map_err(|error| StartError::system("open a packet socket for sending", error))?;
        let frames = Arc::new(frames);
        let to_clients =
            RoutedSender::open().map_err(|error| StartError::system("open raw sockets", error))?.into();
        let new_reinjector = || match attached.entry.try_clone() {
            Ok(entry) => Ok(Reinjector::new(entry, Arc::clone(&engine), Arc::clone(&links))),
            Err(error) => Err(StartError::system("open the BPF program", error)),
        };
        let reinjector = new_reinjector()?;
        let bypass = Arc::default();
        let worker = punted_packets::Worker {
            bypass: Arc::clone(&bypass),
            rings,
            wake_ups,
            hand_offs,
            reinjector: new_reinjector()?,
            maps: Arc::clone(&maps),
            engine: Arc::clone(&engine),
            names: Arc::clone(&names),
            links: Arc::clone(&links),
            sender: Sender::open(Arc::clone(&frames), Arc::clone(&engine))
                .map_err(|error| StartError::system("open raw sockets for sending", error))?,
            stop,
        };
        let punts = std::thread::Builder::new()
            .name("phalanx-punts".to_owned())
            .spawn(move || worker.run())
            .map_err(|error| StartError::system("start a thread", error))?;
        Ok(Self {
            engine,
            maps,
            names,
            writer: Mutex::new(writer),
            replacing_slot_table: Mutex::default(),
            filter_builder: Mutex::default(),
            links,
            egresses: Mutex::new(egresses),
            bypass,
            was_attached,
            hook: config.hook,
            peer_macs: Mutex::new(peer_macs),
            firewall,
            client_routes: Mutex::new(client_routes),
            interfaces: config.interfaces.clone(),
            frames,
            to_clients,
            reinjector,
            caching: AtomicBool::new(caching),
            installed: AtomicBool::new(adopted.is_none()),
            events: Mutex::new(Events::new(events)),
            echoes: Mutex::default(),
            scan: Mutex::default(),
            room: Mutex::default(),
            source_scan: Mutex::default(),
            limits: config.limits,
            cpus: aya::util::nr_cpus().map_err(|(_, error)| StartError::system("count CPUs", error))?,
            adopted_hops: AdoptedHops {
                until_ms: adopted.as_ref().map_or(0, |_| now_ms() + ADOPTED_HOPS_MS),
                abandoned: AtomicBool::new(adopted.is_none()),
            },
            adopted,
            checkpoint,
            stop: AtomicBool::new(false),
            table_full: AtomicU64::new(0),
            punts: Mutex::new(Some((punts, stop_punts))),
            attached: Mutex::new(Some(attached)),
        })
    }

    /// Returns the state adopted from an earlier process, whose forwarding plan stays active until the first
    /// [`phalanx_forwarder::Forwarder::install`].
    pub fn adopted(&self) -> Option<&Adopted> {
        self.adopted.as_ref()
    }

    /// Whether the program consults the tuple filter, as it does during a SYN flood.
    pub fn has_tuple_filter(&self) -> bool {
        self.maps.filter.is_complete()
    }

    /// Calls `visitor` for each entry of the half-open table, in no particular order.
    pub fn visit_half_open(&self, visitor: &mut dyn FnMut(&FlowKey, &FlowEntry)) {
        // The table is memory-mapped, so reading it cannot fail.
        let _ = self.maps.half_open.each(visitor);
    }

    /// Runs the configured hook's program on `frame` through `BPF_PROG_TEST_RUN`, and returns its verdict and the resulting
    /// frame. `ingress` must be one of the forwarder's interfaces, in the calling thread's network namespace.
    pub fn test_run(&self, ingress: u32, frame: &[u8]) -> io::Result<(u32, Vec<u8>)> {
        let program = lock(&self.attached).as_ref().ok_or(io::ErrorKind::NotConnected)?.entry.try_clone()?;
        let context: &[u32] = match self.hook {
            // `struct xdp_md`: data, data_end, data_meta, ingress_ifindex, rx_queue_index, egress_ifindex.
            Hook::Xdp => &[0, frame.len() as u32, 0, ingress, 0, 0],
            // `struct __sk_buff`, up to ingress_ifindex and ifindex.
            Hook::Tc => &[0, 0, 0, 0, 0, 0, 0, 0, 0, ingress, ingress],
        };
        let context: Vec<u8> = context.iter().flat_map(|field| field.to_ne_bytes()).collect();
        run(program.as_fd(), frame, Some(&context))
    }

    /// Returns the id of that program, by which other programs and tools can find it.
    pub fn program_id(&self) -> io::Result<u32> {
        syscalls::program_id(&lock(&self.attached).as_ref().ok_or(io::ErrorKind::NotConnected)?.entry)
    }

    /// Stops the forwarder, but leaves pinned programs attached and their maps intact.
    pub fn leave_attached(&self) {
        self.end(running::Attached::keep);
    }

    /// Detaches the programs, but leaves pinned maps intact for the next start.
    pub fn leave_maps(&self) {
        self.end(running::Attached::keep_maps);
    }

    /// Returns true if the maps outlive the process.
    pub const fn is_pinned(&self) -> bool {
        self.checkpoint.is_some()
    }

    /// Stops the forwarder, and leaves the pinned state as its start has found it.
    pub fn leave_as_found(&self) {
        match (&self.adopted, self.was_attached) {
            (None, _) => self.shutdown(),
            (Some(_), true) => self.leave_attached(),
            (Some(_), false) => self.leave_maps(),
        }
    }

    /// Detaches the programs and discards the flow tables. Further calls do nothing.
    pub fn shutdown(&self) {
        self.end(running::Attached::remove);
    }

    fn end(&self, how: fn(running::Attached)) {
        self.stop.store(true, Ordering::Relaxed);
        lock(&self.filter_builder).stop();
        if let Some((thread, stop)) = lock(&self.punts).take() {
            // Closing alone would not suffice while a forked child has a copy of the descriptor.
            let _ = stop.shutdown(Shutdown::Both);
            if thread.join().is_err() {
                tracing::error!("the thread that handles packets punted by the BPF program panicked");
            }
        }
        if let Some(attached) = lock(&self.attached).take() {
            how(attached);
        }
    }

    /// Rewrites the active forwarding plan.
    fn write(&self) -> Result<(), InstallError> {
        let mut writer = lock(&self.writer);
        self.write_plan(&mut writer, &self.engine.plan(), &self.engine.next_hops())
    }

    fn write_plan(
        &self,
        writer: &mut Writer,
        plan: &CompiledPlan,
        next_hops: &NextHops,
    ) -> Result<(), InstallError> {
        let mut names = self.names.write().unwrap_or_else(PoisonError::into_inner);
        let keep_hops = now_ms() < self.adopted_hops.until_ms;
        let caching = self.caching.load(Ordering::Relaxed);
        let egresses = lock(&self.egresses).clone();
        let links = lock(&self.links);
        let (macs, interfaces) = (links.macs_with(next_hops.own_server_mac), links.indexes());
        drop(links);
        let host = HostState { macs, interfaces, caching, keep_hops, egresses: &egresses };
        writer.write(&self.maps, &mut names, plan, next_hops, host)
    }
}

impl Drop for XdpForwarder {
    fn drop(&mut self) {
        self.shutdown();
    }
}

fn check_limits(hook: Hook, plan: &Plan) -> Result<(), InstallError> {
    const { assert!(phalanx_forwarder::MAX_XDP_BACKENDS == abi::MAX_BACKENDS as usize) };
    const { assert!(phalanx_forwarder::MAX_XDP_SERVICES == (abi::SERVICE_KEYS / abi::PLANS) as usize) };
    hook.kind().check_backends(plan.backends.iter().filter(|backend| !backend.is_vacant()).count())?;
    hook.kind().check_limits(plan.services.iter().map(|service| service.address))
}

fn clear(maps: &Maps, kind: Kind, table: &dyn AnyFlows) {
    let mut keys = Vec::new();
    let _ = table.each(&mut |key, _| keys.push(*key));
    for key in keys {
        maps.delete(kind, &key);
    }
}
