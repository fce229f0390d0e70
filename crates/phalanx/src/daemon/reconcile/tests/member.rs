//! A member whose drivers only record what they are given.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use phalanx_advertise::{Placements, Restriction};
use phalanx_config::{CheckKey, EffectiveServices};
use phalanx_control::Service;
use phalanx_control::overrides::OverrideExchange;
use phalanx_decisions::backends::{
    CheckResult, Checked, Context, HealthTable, PeerViews, Subscriber, Verdicts,
};
use phalanx_flow::{BackendId, RankedBackend};
use phalanx_forwarder::{Block, ServiceKey, Totals};
use phalanx_membership::{Metadata, SharedSettings};

use crate::daemon::control::backends::planned;
use crate::daemon::reconcile::{
    Change, Drains, Inputs, OfferedServers, Reconciler, ReloadOutcome, Selection,
};

/// The forwarder refuses a plan that has a service on this port.
pub(super) const REFUSED_PORT: u16 = 666;
/// The checks of a service on this port cannot be prepared.
pub(super) const UNCHECKABLE_PORT: u16 = 667;

/// More changes than this in one turn mean that the reconciler does not settle.
const MAX_CHANGES: usize = 100;

pub(super) struct Member {
    pub(super) state: Reconciler,
    pub(super) verdicts: Verdicts,
    /// The running checks, each with its backend's address.
    checks: Vec<(IpAddr, Subscriber)>,
    pub(super) in_force: InForce,
    /// What the offers say. The reconciler learns of it only through [`Change::Offers`].
    pub(super) offered_servers: OfferedServers,
    pub(super) outcomes: Vec<ReloadOutcome>,
    /// The worker thread is preparing tables.
    pub(super) is_preparing: bool,
}

/// What each driver was given last.
#[derive(Default)]
pub(super) struct InForce {
    pub(super) planned: Vec<Service>,
    pub(super) shared_settings: SharedSettings,
    pub(super) host: EffectiveServices,
    pub(super) checks: BTreeMap<(ServiceKey, BackendId), CheckKey>,
    pub(super) usable: Vec<Vec<RankedBackend>>,
    pub(super) by_site: Vec<Vec<Vec<RankedBackend>>>,
    pub(super) blocks: Vec<Block>,
    pub(super) drains: Option<Drains>,
    pub(super) offered: EffectiveServices,
    pub(super) join_wait: Option<bool>,
    pub(super) keeps_lease_in_pair: Option<bool>,
    pub(super) metadata: Metadata,
    pub(super) placements: (Placements, BTreeMap<IpAddr, Restriction>),
    pub(super) advertised: (EffectiveServices, Arc<HealthTable>),
    pub(super) status: EffectiveServices,
}

impl Member {
    /// Starts the drivers as the daemon does, and takes the first turn.
    pub(super) fn start(now: Instant, inputs: Inputs) -> Self {
        let offered_servers = inputs.offered_servers.clone();
        let state = Reconciler::new(now, inputs);
        let services = state.effective().services.clone();
        let in_force = InForce {
            planned: planned(state.file(), state.effective()),
            shared_settings: state.desired().configuration().shared_settings.clone(),
            ..InForce::default()
        };
        let verdicts = Verdicts::new(state.file().member.id, state.file().member.address);
        let mut member = Self {
            state,
            verdicts,
            checks: Vec::new(),
            in_force,
            offered_servers,
            outcomes: Vec::new(),
            is_preparing: false,
        };
        member.reload_checks(&services, true);
        member.turn(now);
        member
    }

    /// Applies all changes, and returns their names.
    pub(super) fn turn(&mut self, now: Instant) -> Vec<&'static str> {
        let mut names = Vec::new();
        let peers = PeerViews { view: Arc::clone(&self.state.inputs.view), ..PeerViews::default() };
        self.verdicts.handle_peers(&mut context(now, &mut OverrideExchange::default()), peers);
        while let Some(change) = self.state.poll_change(now, &self.verdicts) {
            names.push(self.apply(now, change));
            assert!(names.len() < MAX_CHANGES, "{names:?}");
        }
        names
    }

    /// Lets the worker thread finish, and takes a turn.
    pub(super) fn finish_preparing(&mut self, now: Instant) -> Vec<&'static str> {
        if std::mem::take(&mut self.is_preparing) {
            self.state.handle_prepared();
        }
        self.turn(now)
    }

    /// Repeats each check whose address `is_due` accepts, until it has decided.
    pub(super) fn run_checks(
        &mut self,
        now: Instant,
        failing: &BTreeSet<IpAddr>,
        is_due: impl Fn(IpAddr) -> bool,
    ) {
        for (address, subscriber) in self.checks.iter().filter(|(address, _)| is_due(*address)) {
            let outcome = if failing.contains(address) { CheckResult::Rejected } else { CheckResult::Passed };
            let checked = Checked {
                began: now,
                ended: now,
                wall_clock: SystemTime::UNIX_EPOCH,
                outcome,
                reason: String::new(),
                symptom: None,
            };
            loop {
                if subscriber.record(&checked).is_some_and(|change| change.before != change.after) {
                    self.state.inputs.health.advance();
                }
                if !subscriber.is_undecided() {
                    break;
                }
            }
        }
    }

    /// Runs until every check has its result, and no rebuild is left. Time stands still, so no tick repeats a change.
    pub(super) fn settle(&mut self, now: Instant, failing: &BTreeSet<IpAddr>) {
        for _ in 0..MAX_CHANGES {
            self.run_checks(now, failing, |_| true);
            if self.finish_preparing(now).is_empty() {
                return;
            }
        }
        panic!("the rebuilds do not end");
    }

    fn apply(&mut self, now: Instant, change: Change) -> &'static str {
        let in_force = &mut self.in_force;
        match change {
            Change::Install(selection) => {
                let result = refuse_port(&selection, REFUSED_PORT);
                if result.is_ok() {
                    let overlay = &selection.overlay;
                    in_force.planned = planned(overlay.configuration.file(), &overlay.effective);
                }
                self.state.finish_rebuild(result);
                "install"
            }
            Change::Configuration { new, .. } => {
                in_force.shared_settings = new.shared_settings.clone();
                "configuration"
            }
            Change::Host(services) => {
                in_force.host = services;
                "host"
            }
            Change::Checks { services, is_joining } => {
                self.reload_checks(&services, is_joining);
                "checks"
            }
            Change::Backends(selection, overlay) => {
                // The lists are matched with the services by their position.
                assert_eq!(selection.backends.usable.len(), in_force.planned.len());
                assert_eq!(selection.backends.usable.len(), overlay.effective.services.len());
                in_force.usable.clone_from(&selection.backends.usable);
                in_force.by_site.clone_from(&selection.backends.by_site);
                let overrides = &mut OverrideExchange::default();
                self.verdicts.handle_in_force(
                    &mut context(now, overrides),
                    &overlay.services,
                    &selection.backends,
                );
                "backends"
            }
            Change::Blocks(blocks) => {
                in_force.blocks = blocks.to_vec();
                "blocks"
            }
            Change::Drains(drains) => {
                in_force.drains = Some(drains);
                "drains"
            }
            Change::Offers(services) => {
                in_force.offered = services;
                self.state.inputs.offered_servers = self.offered_servers.clone();
                "offers"
            }
            Change::Samples => "samples",
            Change::NatReplies => "nat replies",
            Change::JoinWait(waits) => {
                in_force.join_wait = Some(waits);
                "join wait"
            }
            Change::KeepsLeaseInPair(keeps) => {
                in_force.keeps_lease_in_pair = Some(keeps);
                "lease"
            }
            Change::Metadata(metadata) => {
                in_force.metadata = *metadata;
                "metadata"
            }
            Change::Placements(selection) => {
                let configuration = &selection.overlay.configuration;
                in_force.placements = (configuration.placements.clone(), configuration.restrictions.clone());
                "placements"
            }
            Change::Advertisements(selection) => {
                assert_eq!(
                    selection.backends.usable, in_force.usable,
                    "a VIP is advertised ahead of its tables"
                );
                in_force.advertised =
                    (selection.overlay.effective.services.clone(), Arc::clone(&selection.backends.health));
                "advertisements"
            }
            Change::Reloaded(outcome) => {
                self.outcomes.push(outcome);
                "reloaded"
            }
            Change::Status => {
                in_force.status = self.state.effective().services.clone();
                "status"
            }
            Change::Prepare { selection, .. } => {
                assert!(!self.is_preparing, "two rebuilds run at once");
                match refuse_port(&selection, UNCHECKABLE_PORT) {
                    Ok(()) => self.is_preparing = true,
                    refusal => self.state.finish_rebuild(refusal),
                }
                "prepare"
            }
        }
    }

    fn reload_checks(&mut self, services: &EffectiveServices, is_joining: bool) {
        self.checks.clear();
        for (key, subscribers) in self.verdicts.reload_checks(services, is_joining).checks {
            self.checks.extend(subscribers.into_iter().map(|subscriber| (key.backend.ip(), subscriber)));
        }
        self.in_force.checks = check_keys(services).collect();
    }
}

impl InForce {
    /// Panics with the first driver's state that differs from `fresh`.
    pub(super) fn assert_same_as(&self, fresh: &Self, context: &str) {
        macro_rules! compare {
            ($($field:ident),*) => {
                let Self { $($field),* } = self;
                $(assert_eq!(*$field, fresh.$field, "{context}: `{}` differs", stringify!($field));)*
            };
        }
        compare!(
            planned,
            shared_settings,
            host,
            checks,
            usable,
            by_site,
            blocks,
            drains,
            offered,
            join_wait,
            keeps_lease_in_pair,
            metadata,
            placements,
            advertised,
            status
        );
    }
}

fn context(now: Instant, overrides: &mut OverrideExchange) -> Context<'_> {
    Context { now, wall_ms: 0, overrides, traffic: &Totals::default }
}

fn check_keys(services: &EffectiveServices) -> impl Iterator<Item = ((ServiceKey, BackendId), CheckKey)> {
    services.iter().flat_map(|service| {
        let keys = service.backends.iter().filter_map(|backend| service.check_key(backend));
        keys.map(|key| ((service.key(), key.backend), key))
    })
}

fn refuse_port(selection: &Selection, port: u16) -> Result<(), String> {
    if selection.overlay.effective.services.iter().any(|service| service.port == port) {
        return Err(format!("port {port} is refused"));
    }
    Ok(())
}
