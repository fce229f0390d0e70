//! Lets the forwarder ask this host's firewall about new flows (docs/contributing/design/firewall.md).
//!
//! ```text
//!  wire ─► forwarder ─┬─ other packets ────────────────────────────────────────────┬─► decision
//!                     └─ first packet ─► prerouting ─► input ─► dup ─► egress of lo ┘
//! ```
//! A host without a filter gets nothing installed. Once it has had one, the member asks until its daemon ends, because a
//! firewall's restart empties the ruleset for a moment. A part that is missing makes clients fail, and never lets one in.

mod probe;
mod return_path;
mod setup;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, BorrowedFd};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use phalanx_config::{BypassFirewall, Config};
use phalanx_forwarder::{Forwarder, ServiceKey, ServiceSettings};
use phalanx_linux::{
    AddressPorts, InputDetour, Monitor, RulesetMonitor, Waker, has_input_filter, has_legacy_input_filter,
    has_legacy_nat, has_nat,
};
use phalanx_status::{Code, Problems, Reporter, Severity, condition, lock};

pub use self::probe::Probe;
use self::probe::ProbeRoute;
pub(crate) use self::setup::UNMARKED_TABLE;
pub use self::setup::remove;
use self::setup::{Needs, Setup};

/// The beginning of the names of all members' nftables tables.
const OWN_TABLES: &str = "phalanx";

/// The interval at which legacy iptables is read, which notifies nobody. A new filter applies within a second.
const POLL_EVERY: Duration = Duration::from_millis(750);

/// The interval of repairs without a notification. Nothing reports the removal of a tc filter.
const REPAIR_EVERY: Duration = Duration::from_secs(2);

/// After a round, the thread rests this many times as long as the round took, because a host's routes or rules may change all
/// the time.
const REST: u32 = 4;

/// Returns true if this host has a firewall for its input.
pub fn has_filter() -> bool {
    // Without nftables in the kernel, there is only legacy iptables, which is read first.
    has_input_filter(OWN_TABLES).unwrap_or(false)
}

/// Checks that the kernel can ask a firewall, whether or not the host has one yet.
pub fn check_kernel() -> anyhow::Result<()> {
    match InputDetour::check_support(&format!("{OWN_TABLES}-test")) {
        // The forwarder explains a missing capability.
        Err(error) if !error.is_permission() => anyhow::bail!(
            "this kernel cannot apply the host's firewall to the VIPs, which needs Linux 5.12 with the modules nf_tables, \
             nft_dup_ipv4 and nft_tproxy ({error}); set forwarder.bypass_firewall = true, and limit the clients with \
             allowed_sources"
        ),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// A handle to the host's side of the asking. [`Self::stop`] undoes it.
#[derive(Clone)]
pub struct Firewall(Arc<Shared>);

struct Shared {
    state: Mutex<State>,
    /// A copy of what other threads read often, so that they never wait for a repair.
    published: Mutex<Published>,
    /// Held during a probe, because its tables have one name.
    probing: Mutex<()>,
    waker: Waker,
}

struct State {
    forwarder: Arc<dyn Forwarder>,
    reporter: Reporter,
    needs: Needs,
    bypass: BypassFirewall,
    has_had_filter: bool,
    /// `None` after [`Firewall::stop`].
    setup: Option<Setup>,
}

#[derive(Default)]
struct Published {
    services: Vec<AddressPorts>,
    is_asking: bool,
    is_incomplete: bool,
}

impl Firewall {
    /// Sets the host up for `services` if it has a filter, and otherwise waits for one. With `had_filter`, the forwarder has
    /// been asking since its start.
    pub fn start<'a>(
        config: &Config,
        services: impl IntoIterator<Item = &'a ServiceSettings>,
        forwarder: Arc<dyn Forwarder>,
        had_filter: bool,
        problems: &Problems,
    ) -> anyhow::Result<Self> {
        let state = State {
            forwarder,
            reporter: problems.reporter(),
            needs: Needs::default(),
            bypass: BypassFirewall::All,
            has_had_filter: had_filter,
            setup: Some(Setup::new(config)?),
        };
        let waker = Waker::new()?;
        let this = Self(Arc::new(Shared {
            state: Mutex::new(state),
            published: Mutex::default(),
            probing: Mutex::default(),
            waker: waker.clone(),
        }));
        this.set_services(config, services);
        let shared = Arc::downgrade(&this.0);
        std::thread::Builder::new()
            .name("firewall".to_owned())
            .spawn(move || run(&shared, &waker))
            .context("cannot start a thread")?;
        Ok(this)
    }

    /// Prepares the host for services that the forwarder is about to get. It keeps the parts for the present ones, because a
    /// host that forwards would route the packets that the forwarder still passes to it.
    pub fn add_services<'a>(&self, config: &Config, services: impl IntoIterator<Item = &'a ServiceSettings>) {
        let mut state = lock(&self.0.state);
        if config.forwarder.bypass_firewall != BypassFirewall::All && state.needs.add_services(services) {
            self.configure(&mut state, config);
        }
    }

    /// Sets the host up for exactly the services that the forwarder has, before it returns.
    pub fn set_services<'a>(&self, config: &Config, services: impl IntoIterator<Item = &'a ServiceSettings>) {
        let mut state = lock(&self.0.state);
        state.needs.set_services(services);
        self.configure(&mut state, config);
    }

    fn configure(&self, state: &mut State, config: &Config) {
        let was_bypassed = state.is_bypassed();
        state.bypass.clone_from(&config.forwarder.bypass_firewall);
        if was_bypassed && !state.is_bypassed() {
            state.survey();
            self.0.waker.wake();
        }
        self.0.apply(state);
    }

    /// Sets the members whose frames to the `served` VIPs are already balanced, and pass the forwarder to a server on this
    /// host.
    pub(crate) fn set_balanced(&self, members: &[[u8; 6]], served: BTreeSet<IpAddr>) {
        let mut state = lock(&self.0.state);
        if state.needs.members != members || state.needs.served != served {
            state.needs.members = members.to_vec();
            state.needs.served = served;
            self.0.apply(&mut state);
        }
    }

    /// Returns true if the host has a firewall that the member obeys, also while it has no service.
    pub fn is_obeyed(&self) -> bool {
        lock(&self.0.published).is_asking
    }

    /// Returns true if the member asks the firewall about any service.
    pub fn is_asked(&self) -> bool {
        let published = lock(&self.0.published);
        published.is_asking && !published.services.is_empty()
    }

    /// Returns true if the host has a firewall, and the service of this name does not bypass it.
    pub fn applies_to(&self, service: &str) -> bool {
        let state = lock(&self.0.state);
        state.has_had_filter && !state.bypass.covers(service)
    }

    /// The services that the firewall applies to, whether or not the host has one.
    pub fn services(&self) -> BTreeSet<ServiceKey> {
        let key = |ports: &AddressPorts| ServiceKey {
            address: ports.address,
            port: *ports.range.start(),
            protocol: ports.protocol,
        };
        lock(&self.0.published).services.iter().map(key).collect()
    }

    /// Returns true if the member asks the firewall about the service with these ports.
    pub(crate) fn is_asked_about(&self, ports: &AddressPorts) -> bool {
        let published = lock(&self.0.published);
        published.is_asking && published.services.contains(ports)
    }

    /// Returns true if a part of the setup is missing, so that admitted clients may fail too.
    pub fn is_incomplete(&self) -> bool {
        lock(&self.0.published).is_incomplete
    }

    /// Sends a made-up first packet for each probe through the firewall, and returns those that it admits. It blocks for a
    /// moment. Neither these packets nor their refusals leave the host.
    pub fn probe(&self, probes: &[Probe]) -> anyhow::Result<BTreeSet<Probe>> {
        if probes.is_empty() {
            return Ok(BTreeSet::new());
        }
        let _turn = lock(&self.0.probing);
        let route = self.route_probes(probes.iter().map(|probe| probe.service.address).collect());
        let admitted = route.context("the host is not set up").and_then(|route| probe::send(&route, probes));
        self.route_probes(BTreeSet::new());
        admitted
    }

    /// Gives these addresses their routes, also if no service has them yet.
    fn route_probes(&self, mut vips: BTreeSet<IpAddr>) -> Option<ProbeRoute> {
        let mut state = lock(&self.0.state);
        vips = &vips - &state.needs.vips();
        if state.needs.probed != vips {
            state.needs.probed = vips;
            self.0.apply(&mut state);
        }
        state.setup.as_ref().filter(|_| !self.is_incomplete())?.probe_route()
    }

    /// Removes everything from the host, for good. Call it once the forwarder passes no more packets.
    pub fn stop(&self) {
        lock(&self.0.state).setup = None;
        self.0.waker.wake();
    }
}

impl Shared {
    /// Makes the host match the needs, and reports what is missing.
    fn apply(&self, state: &mut State) {
        let is_asking = state.is_asking();
        let Some(setup) = &mut state.setup else { return };
        let mut published = lock(&self.published);
        published.services.clone_from(&state.needs.asked);
        published.is_asking = is_asking;
        drop(published);
        let result = if is_asking {
            setup.apply(&state.needs, &*state.forwarder)
        } else {
            setup.remove();
            Ok(())
        };
        lock(&self.published).is_incomplete = result.is_err();
        let condition = result.err().map(|error| {
            let detail = format!(
                "this member cannot ask its host's firewall about new connections, so those that enter here may fail: \
                 {error:#}; remove the cause, or set forwarder.bypass_firewall"
            );
            condition!(Code::HostSetup, Severity::Warning, "cannot ask the host's firewall", detail)
        });
        state.reporter.report(Instant::now(), condition);
    }
}

impl State {
    fn is_bypassed(&self) -> bool {
        self.bypass == BypassFirewall::All
    }

    fn is_asking(&self) -> bool {
        self.has_had_filter && !self.is_bypassed()
    }

    /// Looks for the filter and the NAT that the host has not had yet.
    fn survey(&mut self) {
        self.has_had_filter = self.has_had_filter || has_filter();
        self.needs.has_nat = self.needs.has_nat || self.has_had_filter && has_nat();
    }

    /// Returns true if legacy iptables has something that [`Self::survey`] has not found yet.
    fn has_legacy_news(&self) -> bool {
        if self.has_had_filter { !self.needs.has_nat && has_legacy_nat() } else { has_legacy_input_filter() }
    }
}

/// Watches for a filter and for NAT, and repairs the setup, until the [`Firewall`] is stopped.
fn run(shared: &Weak<Shared>, waker: &Waker) {
    let mut ruleset: Option<RulesetMonitor> = None;
    let mut routes: Option<Monitor> = None;
    let mut repair_at = Instant::now();
    while let Some(shared) = shared.upgrade() {
        let began = Instant::now();
        let mut state = lock(&shared.state);
        if state.setup.is_none() {
            return;
        }
        let known = (state.has_had_filter, state.needs.has_nat);
        if state.is_bypassed() || known == (true, true) {
            ruleset = None;
        } else if ruleset.as_ref().is_none_or(RulesetMonitor::poll) || state.has_legacy_news() {
            // In this order, no change is missed.
            ruleset = ruleset.or_else(|| RulesetMonitor::open().ok());
            state.survey();
        }
        if state.is_asking() {
            routes = routes.or_else(|| Monitor::open_for_routes().ok());
            let has_changed =
                routes.as_mut().and_then(|routes| routes.poll().ok()).is_none_or(|changes| changes.any());
            if has_changed || known != (state.has_had_filter, state.needs.has_nat) || repair_at <= began {
                repair_at = began + REPAIR_EVERY;
                shared.apply(&mut state);
            }
        } else {
            routes = None;
        }
        let wait = if state.is_bypassed() { Duration::MAX } else { POLL_EVERY };
        drop(state);
        drop(shared);
        std::thread::sleep((began.elapsed() * REST).min(POLL_EVERY));
        let watched: Vec<BorrowedFd<'_>> =
            ruleset.iter().map(RulesetMonitor::as_fd).chain(routes.iter().map(Monitor::as_fd)).collect();
        let _ = waker.wait(&watched, wait);
    }
}
