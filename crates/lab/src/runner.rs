//! Builds and supervises a running lab. The submodules apply actions to it and collect the results.

use std::collections::{BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use phalanx_flow::Method;
use phalanx_forwarder::{BackendKey, ForwarderKind};

use super::action::LabAction;
use super::affinity::BackendChanges;
use super::bird::{self, Birds};
use super::bpffs::Pins;
use super::draw::DrawnService;
use super::member::{BackendLine, Member, write_key};
use super::metrics::{Interest, Scraper};
use super::network::{World, WorldOptions, client_address, next_hops};
use super::report::EventReport;
use super::resets::ResetLog;
use super::router::SiteRouters;
use super::services::{LabServices, nat_port};
use super::topology::GUE_PORT;
use super::traffic::{Broken, ConnectionTotals, LabTraffic};
use super::{LabOptions, frr, privilege};

use decapsulator::Decapsulator;
use run_directory::Directory;

mod actions;
mod backend_changes;
mod bgp;
mod broken_connections;
mod catalog;
mod chaos;
mod client_link;
mod config_rollout;
mod configuration;
mod decapsulator;
mod deviating_connections;
mod drawn;
mod environment;
mod fabric;
mod limits;
mod mistakes;
mod progress;
mod run;
mod run_directory;
mod site_faults;
mod summary;
mod upgrade;

/// How often the lab polls its timers, child processes and routers.
const TICK: Duration = Duration::from_millis(10);
/// The time limit for the cluster to form.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Members join one at a time, and share the CPUs, so each adds this to the limit.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that members get to leave at the end of a run.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(1500);
/// File descriptors needed in addition to two per connection.
const SPARE_FILES: u64 = 2048;
/// Weight of every member and backend.
const WEIGHT: u32 = 100;
/// Chaos needs this many members and backends, so that two remain when one is removed.
const MIN_FOR_CHAOS: u32 = 3;

/// A running lab: the network, its members, and optionally the traffic.
///
/// [`super::run`] does everything, and [`Lab::run`] does everything after [`Lab::new`]. Callers with their own traffic
/// call, in this order: [`Lab::new`], [`Lab::world`] to put servers and clients into the namespaces,
/// [`Lab::start_members`], [`Lab::carry_out`] and [`Lab::poll`] (frequently), and [`Lab::finish`].
#[derive(Debug)]
pub struct Lab {
    // Dropped in this order: processes first, then the files they use, then the namespaces.
    members: Vec<Member>,
    decapsulators: Vec<Decapsulator>,
    /// With BGP, BIRD manages the route to the VIP instead of `router`.
    birds: Option<Birds>,
    /// In the fabric topology, FRR does.
    frr: Option<frr::Daemons>,
    withdrawals: Vec<bgp::Withdrawal>,
    traffic: Option<LabTraffic>,
    scraper: Scraper,
    router: SiteRouters,
    pins: Option<Pins>,
    directory: Directory,
    world: World,
    options: LabOptions,
    program: PathBuf,
    backends: Vec<BackendLine>,
    services: LabServices,
    /// The number of requests so far that changed the catalog.
    catalog_edits: usize,
    resumes: Vec<(Instant, u32)>,
    /// Members that lost their client-side carrier, with the time by which another member must answer for the VIP.
    failovers: Vec<(Instant, u32)>,
    link_faults: Vec<chaos::ActiveFault>,
    mistakes: Vec<mistakes::ActiveMistake>,
    /// Active faults that affect whole sites.
    site_faults: Vec<site_faults::ActiveFault>,
    /// All faults of the fabric so far.
    fabric_faults: Vec<fabric::Fault>,
    /// Members whose links are restored, with the time at which the router starts to use them again.
    returning: Vec<(Instant, u32)>,
    drained: BTreeSet<u32>,
    failing: BTreeSet<u32>,
    /// The backends that a member last reported as unhealthy.
    unhealthy: BTreeSet<String>,
    backend_changes: BackendChanges,
    chaos: chaos::State,
    facts: limits::State,
    drawn: drawn::State,
    environment: environment::State,
    problems: Vec<String>,
    windows: Vec<EventReport>,
    deviating: Option<f64>,
    cross_checked: bool,
    start: Instant,
    shown: Option<Instant>,
    last_event: String,
    /// The broken connections that have already been printed, by service and ID.
    printed_broken: HashSet<(SocketAddr, u64)>,
    explain_requests: Vec<broken_connections::ExplainRequest>,
    /// The printed connections of a chaos run whose limit has not been printed yet.
    unjudged: Vec<(Option<DrawnService>, Broken)>,
}

impl Lab {
    /// Builds the namespaces, links, servers and decapsulators. Starts no members.
    pub fn new(options: LabOptions) -> Result<Self> {
        options.validate()?;
        privilege::raise_file_limit(
            2 * options.long_lived() * (1 + options.drawn.len() as u64) + SPARE_FILES,
        )?;
        let mut highest = (options.members, options.backends);
        for event in &options.events {
            match event.action {
                LabAction::Join(None) => highest.0 += 1,
                LabAction::Join(Some(id)) => highest.0 = highest.0.max(id),
                LabAction::AddBackend(None) => highest.1 += 1,
                LabAction::AddBackend(Some(id)) => highest.1 = highest.1.max(id),
                LabAction::ChangeCatalog(_) => highest.1 = highest.1.max(2 * options.backends),
                _ => {}
            }
        }
        if options.chaos.is_some() {
            let site = Self::chaos_site(&options);
            if site.members < MIN_FOR_CHAOS || site.backends < MIN_FOR_CHAOS {
                bail!("chaos needs at least {MIN_FOR_CHAOS} members and {MIN_FOR_CHAOS} backends");
            }
            highest = (highest.0.max(site.member_hosts()), highest.1.max(site.backend_hosts()));
        }
        let mut world = World::build(WorldOptions {
            topology: options.topology,
            sites: options.sites,
            site_delay: options.site_delay,
            site_loss: options.site_loss,
            site_mtu: options.site_mtu.unwrap_or(options.mtu),
            reserve_site: options.reserve_site,
            members: if options.direct { 0 } else { highest.0 },
            backends: highest.1,
            mtu: options.mtu,
            ipv6: options.ipv6,
            client_offloads: options.client_offloads,
            xdp: options.forwarder == ForwarderKind::Xdp,
            filter_icmp: options.filter_icmp,
            server_mss: options.server_mss,
            backend_rps: true,
            nat: options.uses_nat(),
            source_nat: options.method == Some(Method::Snat),
        })?;
        for number in 1..=options.shared_host_count() {
            world.share_host(number, number);
        }
        if options.forwarder == ForwarderKind::Tc {
            for id in
                (1..=world.members.len() as u32).filter(|id| options.forwarder_of(*id) == ForwarderKind::Xdp)
            {
                world.prepare_for_xdp(id)?;
            }
        }
        if options.member_firewall {
            world.add_member_firewalls()?;
        }
        if options.checks_problems {
            world.add_client_lan_routes()?;
        }
        world.add_client_addresses(
            (1..=options.client_addresses()).map(|number| client_address(options.ipv6, number)),
        )?;
        let program = match &options.program {
            Some(program) => program.clone(),
            None => std::env::current_exe().context("cannot find the path of this executable")?,
        };
        let first = match &options.upgrade_from {
            Some(old) => {
                old.canonicalize().with_context(|| format!("cannot find the program {}", old.display()))?
            }
            None => program.clone(),
        };
        let directory = Directory::new(options.keep.as_deref())?;
        write_key(&directory.path.join("cluster.key"))?;
        let is_pinned = options.forwarder.is_in_kernel() && !options.direct;
        let pins = is_pinned.then(|| Pins::mount(&directory.path)).transpose()?;
        let mut router = SiteRouters::new(&world, options.router_detect)?;
        let birds = options
            .uses_bgp()
            .then(|| Birds::start(&world, &directory.path, options.uses_member_bird()))
            .transpose()?;
        let mut frr =
            options.uses_fabric().then(|| frr::Daemons::start(&world, &directory.path)).transpose()?;
        if let Some(frr) = frr.as_mut().filter(|_| options.member_frr) {
            frr.start_on_members(&world, &directory.path, options.bfd)?;
        }
        let hops = if options.direct { &world.backends } else { &world.members };
        for host in hops.iter().filter(|_| birds.is_none() && frr.is_none() && !options.uses_arp()) {
            router.add(host, host.next_hop(options.ipv6));
        }
        let members: Vec<Member> = world
            .members
            .iter()
            .map(|host| Member::new(host.number, host.netns.clone(), &first, &directory.path))
            .collect();
        // A kept directory may have the state of an earlier run.
        for member in &members {
            let _ = std::fs::remove_dir_all(member.state_dir());
        }
        let scraper = Scraper::start(world.members.iter().map(|host| host.netns.clone()))?;
        let traffic = options.traffic.then(|| start_servers(&world, &options)).transpose()?;
        let mut lab = Self {
            members,
            decapsulators: Vec::new(),
            birds,
            frr,
            withdrawals: Vec::new(),
            traffic,
            scraper,
            router,
            pins,
            directory,
            world,
            program,
            backends: Vec::new(),
            services: options.services(),
            catalog_edits: 0,
            resumes: Vec::new(),
            failovers: Vec::new(),
            link_faults: Vec::new(),
            mistakes: Vec::new(),
            site_faults: Vec::new(),
            fabric_faults: Vec::new(),
            returning: Vec::new(),
            drained: BTreeSet::new(),
            failing: BTreeSet::new(),
            unhealthy: BTreeSet::new(),
            backend_changes: BackendChanges::default(),
            chaos: chaos::State::default(),
            facts: limits::State::default(),
            drawn: drawn::State::default(),
            environment: environment::State::default(),
            problems: Vec::new(),
            windows: Vec::new(),
            deviating: None,
            cross_checked: false,
            start: Instant::now(),
            shown: None,
            last_event: String::new(),
            printed_broken: HashSet::new(),
            explain_requests: Vec::new(),
            unjudged: Vec::new(),
            options,
        };
        lab.backends = (1..=lab.options.backends).map(|number| lab.backend_line(number)).collect();
        lab.facts.resets = lab.options.chaos.map(|_| ResetLog::start(&lab.world)).transpose()?;
        lab.start_decapsulators()?;
        lab.start_drawn_servers()?;
        Ok(lab)
    }

    /// The lab's network.
    pub const fn world(&self) -> &World {
        &self.world
    }

    /// The lab's options. Only [`Lab::run`] applies the events in them.
    pub const fn options(&self) -> &LabOptions {
        &self.options
    }

    /// The problems so far, other than broken connections.
    pub fn problems(&self) -> &[String] {
        &self.problems
    }

    fn backend_address(&self, number: u32) -> IpAddr {
        self.backend_address_for(number, self.options.method())
    }

    fn backend_address_for(&self, number: u32, method: Method) -> IpAddr {
        // Without a tunnel the backend needs the VIP's address family. Tunnels carry either family, and always run over IPv4
        // here.
        let v6 = self.options.ipv6 && !method.is_tunnel();
        let host = self.world.backends.get(number as usize - 1);
        host.map_or(IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED), |host| host.address(v6))
    }

    /// Returns the name of a backend of the service that carries the traffic.
    fn backend_key(&self, number: u32) -> BackendKey {
        let port = self.options.uses_nat().then(|| nat_port(self.world.target()));
        BackendKey { address: self.backend_address(number), port }
    }

    fn backend_line(&self, number: u32) -> BackendLine {
        let host = self.world.backends.get(number as usize - 1);
        let site = host.map(|host| host.site).filter(|_| self.options.has_owners_at_entry());
        BackendLine { number, address: self.backend_address(number), weight: WEIGHT, drain: false, site }
    }

    /// Starts the initial members and waits until each sees all the others.
    pub fn start_members(&mut self) -> Result<()> {
        if self.options.direct {
            for number in 1..=self.options.backends {
                self.router.handle_liveness(number, true, Instant::now());
            }
            return self.router.poll(Instant::now());
        }
        self.configure_all()?;
        self.wait_for_routers()?;
        let count = self.options.members as usize;
        for index in 0..count {
            self.members[index].start()?;
            self.scraper.set_interest(index, Interest::Ready);
        }
        let start = Instant::now();
        loop {
            self.poll()?;
            if let Some(problem) = self.problems.first() {
                bail!("{problem}");
            }
            let sees_all = |index| {
                self.scraper.is_ready(index)
                    && self
                        .scraper
                        .value(index, "phalanx_members{state=\"alive\"}")
                        .is_some_and(|alive| (alive - self.initial_pool(index) as f64).abs() < 0.5)
            };
            if (0..count).all(sees_all) {
                self.print_progress(&format!(
                    "{count} members found each other in {:.1} s",
                    start.elapsed().as_secs_f64()
                ));
                if self.options.uses_catalog() {
                    self.apply_services().context("cannot apply the services")?;
                    self.wait_for_first_checks()?;
                }
                self.wait_until_answered()?;
                self.wait_until_converged()?;
                return self.wait_until_advertised();
            }
            self.check_interrupt()?;
            let limit = START_TIMEOUT + JOIN_TIMEOUT * count as u32;
            if start.elapsed() > limit {
                let late: Vec<String> = (0..count)
                    .filter(|index| !sees_all(*index))
                    .map(|index| {
                        let member = &self.members[index];
                        let state = if self.scraper.is_ready(index) {
                            "does not see all members"
                        } else {
                            "is not ready"
                        };
                        format!("member {} {state}{}", member.id, member.log_tail())
                    })
                    .collect();
                bail!("the cluster did not form in {} s: {}", limit.as_secs(), late.join("; "));
            }
            sleep(TICK);
        }
    }

    /// Counts the initial members that share connections with the one at `index`, including itself.
    fn initial_pool(&self, index: usize) -> usize {
        let site = self.world.members[index].site;
        let initial = self.world.members.iter().take(self.options.members as usize);
        initial.filter(|host| host.site == site || !self.options.has_local_sites()).count()
    }

    /// Waits until the router has resolved the VIP and a backend its gateway, if members answer ARP for them.
    fn wait_until_answered(&mut self) -> Result<()> {
        let start = Instant::now();
        loop {
            let unanswered =
                if self.options.uses_arp() && self.world.answering_member(self.world.service())?.is_none() {
                    "the VIP"
                } else if self.options.answers_backends() && self.world.gateway_member()?.is_none() {
                    "the backends' gateway"
                } else {
                    return Ok(());
                };
            self.check_interrupt()?;
            if start.elapsed() > START_TIMEOUT {
                bail!("no member answered ARP for {unanswered} in {} s", START_TIMEOUT.as_secs());
            }
            self.poll()?;
            sleep(TICK);
        }
    }

    /// Waits until BGP has installed the expected next hops on every router.
    fn wait_until_advertised(&mut self) -> Result<()> {
        let start = Instant::now();
        let wanted = bird::next_hops(&self.world, self.options.members);
        while self.birds.is_some() {
            let routers = self.world.routers();
            let hops = routers
                .map(|router| Ok(next_hops(router, self.world.service())?.len()))
                .collect::<Result<Vec<_>>>()?;
            if hops == wanted {
                self.print_progress(&format!(
                    "routers learned the members' routes by BGP in {:.1} s",
                    start.elapsed().as_secs_f64()
                ));
                break;
            }
            self.poll()?;
            if let Some(problem) = self.problems.first() {
                bail!("{problem}");
            }
            self.check_interrupt()?;
            if start.elapsed() > START_TIMEOUT {
                bail!(
                    "the routers learned only {hops:?} of {wanted:?} next hops by BGP in {} s: use --keep to keep BIRD's logs",
                    START_TIMEOUT.as_secs()
                );
            }
            sleep(TICK);
        }
        Ok(())
    }

    fn check_interrupt(&self) -> Result<()> {
        if self.options.interrupt.load(Ordering::Relaxed) { bail!("interrupted") } else { Ok(()) }
    }

    /// Iterates once over the members' indexes, starting at `first` modulo their number.
    fn members_from(&self, first: usize) -> impl Iterator<Item = usize> + use<> {
        let count = self.members.len();
        (first..first + count).map(move |index| index % count)
    }

    fn member(&mut self, id: u32) -> Result<(usize, &mut Member)> {
        let count = self.members.len();
        let index = (id as usize).checked_sub(1);
        index
            .and_then(|index| self.members.get_mut(index).map(|member| (index, member)))
            .with_context(|| format!("there is no member {id} in this lab: it has 1 to {count}"))
    }

    /// Supervises the processes and updates the routers. Call this every few tens of milliseconds.
    pub fn poll(&mut self) -> Result<()> {
        let now = Instant::now();
        for at in (0..self.resumes.len()).rev() {
            if self.resumes[at].0 <= now {
                let (_, id) = self.resumes.swap_remove(at);
                let (index, member) = self.member(id)?;
                // The member may have been killed in the meantime.
                if member.has_process() {
                    member.resume()?;
                    self.scraper.set_interest(index, Interest::Ready);
                    self.print_progress(&format!("member {id} resumed"));
                }
            }
        }
        self.check_failovers(now)?;
        self.note_backend_health(now);
        self.end_mistakes(now)?;
        self.end_link_faults(now)?;
        self.end_site_faults(now);
        self.end_fabric_faults(now)?;
        self.poll_withdrawals()?;
        self.poll_environment(now)?;
        self.poll_drawn(now);
        self.returning.retain(|(at, _)| *at > now);
        let mut ended = Vec::new();
        for (index, member) in self.members.iter_mut().enumerate() {
            let had_process = member.has_process();
            ended.extend(member.poll_exit()?);
            if had_process && !member.has_process() {
                self.scraper.set_interest(index, Interest::Nothing);
            }
            let alive = member.is_running()
                && self.scraper.is_ready(index)
                && !Self::is_cut(&self.link_faults, member.id)
                && !self.returning.iter().any(|(_, id)| *id == member.id);
            self.router.handle_liveness(member.id, alive, now);
        }
        if let Some(birds) = &mut self.birds {
            ended.extend(birds.poll_exit()?);
        }
        if let Some(frr) = &mut self.frr {
            ended.extend(frr.poll_exit()?);
        }
        for how in ended {
            self.print_progress(&how);
            self.problems.push(how);
        }
        // Remove a decapsulator that has exited, so that it is reported only once.
        for at in (0..self.decapsulators.len()).rev() {
            if let Some(status) = self.decapsulators[at].child.try_wait()? {
                let gone = self.decapsulators.swap_remove(at);
                self.problems
                    .push(format!("the decapsulator of backend {} exited with {status}", gone.backend));
            }
        }
        self.router.poll(now)
    }

    /// Returns true if BIRD or FRR controls the routers' routes to the VIP.
    const fn is_routed_by_bgp(&self) -> bool {
        self.birds.is_some() || self.frr.is_some()
    }

    fn is_interrupted(&self) -> bool {
        self.options.interrupt.load(Ordering::Relaxed)
    }

    fn counts(&self) -> ConnectionTotals {
        self.traffic.as_ref().map(|traffic| traffic.ledger().counts()).unwrap_or_default()
    }

    fn stop_members(&mut self) {
        for member in &mut self.members {
            // If the signal fails, the member is killed on drop.
            let _ = member.leave();
        }
        let start = Instant::now();
        while start.elapsed() < LEAVE_TIMEOUT && self.members.iter().any(Member::has_process) {
            for member in &mut self.members {
                let _ = member.poll_exit();
            }
            sleep(TICK);
        }
    }
}

fn start_servers(world: &World, options: &LabOptions) -> Result<LabTraffic> {
    let mut listeners = world.listeners()?;
    if options.changes_services() {
        listeners.extend(world.listeners_for_added_services()?);
    }
    LabTraffic::new(listeners)
}

pub(crate) const fn method_name(method: Method) -> &'static str {
    match method {
        Method::L2 => "l2",
        Method::IpIp => "ipip",
        Method::Gue => "gue",
        Method::Nat => "nat",
        Method::Snat => "snat",
    }
}
