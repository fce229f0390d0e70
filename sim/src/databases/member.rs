//! A member's machine and its daemon. This passes the inputs and outputs of the verdicts, as the control task does.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_config::keys::{ClusterKey, KeyFileError};
use phalanx_config::{Config, Environment};
use phalanx_control::overrides::{Cause, OverrideEvent, OverrideExchange, OverrideValue, Overrides};
use phalanx_control::{ClientPackets, FailedBackends};
use phalanx_decisions::backends::{Context, LONG_PAUSE, MemberServices, Output, Paths, Selection, Verdicts};
use phalanx_decisions::member::fitness::{
    Contact, Isolation, Judgement, Outage, OwnCondition, PeerServices, Queries, Silences, judge,
};
use phalanx_flow::MemberId;
use phalanx_forwarder::Totals;
use phalanx_services::{Configured, Effective};
use rand::RngExt as _;

use super::checks::Check;
use super::gossip::{self, Gossip};
use super::requests::{self, Request, Requests};
use super::scenario::Scenario;
use super::{Planted, World};

/// The interval of the daemon's periodic work.
const TICK: Duration = Duration::from_millis(250);

/// A member finds its router silent after this time.
const ROUTER_SILENT_AFTER: Duration = Duration::from_secs(1);

/// What outlasts a member's process.
pub(super) struct Machine {
    pub(super) file: Config,
    /// The overrides in the state directory.
    stored: Overrides,
    /// Increases when a process starts or ends.
    pub(super) life: u64,
    pub(super) process: Option<Process>,
    /// The inputs that wait for the end of a pause.
    pub(super) paused: Option<Vec<Input>>,
}

/// A running daemon.
pub(super) struct Process {
    pub(super) gossip: Gossip,
    pub(super) requests: Requests,
    pub(super) verdicts: Verdicts,
    pub(super) overrides: OverrideExchange,
    pub(super) checks: Vec<Check>,
    pub(super) configured: Arc<Configured>,
    pub(super) services: Arc<MemberServices>,
    /// The selection that the packet path has, and its failed backends.
    pub(super) selection: Selection,
    pub(super) failed: Vec<FailedBackends>,
    /// The packet path drops new connections until the next selection is in force.
    pub(super) is_withheld: bool,
    is_rebuilding: bool,
    /// The host has just resumed from a pause, and is too busy to build tables quickly.
    is_busy: bool,
    is_outdated: bool,
    pub(super) traffic: Totals,
    /// The packets that the forwarder has got from its link, and from programs on its own host.
    pub(super) link_packets: u64,
    pub(super) own_packets: u64,
    client_packets: ClientPackets,
    router_heard_at: Duration,
    pub(super) fitness: Judgement,
    pub(super) outage: Outage,
    pub(super) queries: Queries,
}

pub(super) enum Input {
    Tick,
    /// A timer of the gossip is due.
    Wake,
    Gossip(gossip::Message),
    Request(requests::Message),
    Check {
        index: usize,
        timer: u64,
    },
    /// The tables of a selection are built.
    Rebuilt(Box<Selection>),
}

/// A host on which every interface and key exists.
struct AnyHost;

impl Environment for AnyHost {
    fn interface_exists(&self, _: &str) -> bool {
        true
    }

    fn read_keys(&self, _: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        Ok(vec![ClusterKey([7; 32])])
    }
}

pub(super) const fn id_of(member: usize) -> MemberId {
    MemberId(member as u32 + 1)
}

pub(super) const fn index_of(id: MemberId) -> usize {
    id.0 as usize - 1
}

impl Machine {
    pub(super) fn new(scenario: &Scenario, member: usize, planted: Option<Planted>) -> Self {
        let text = scenario.file(member);
        let text = planted.map_or_else(|| text.clone(), |planted| planted.file(&text));
        let file = Config::parse(Path::new("phalanx.toml"), &text, &AnyHost)
            .unwrap_or_else(|errors| panic!("{errors:?}\n{text}"));
        Self { file, stored: Overrides::default(), life: 0, process: None, paused: None }
    }

    /// Returns true if the daemon is running and not paused.
    pub(super) const fn runs(&self) -> bool {
        self.process.is_some() && self.paused.is_none()
    }

    /// Returns the daemon if it runs, and has joined or formed a cluster.
    pub(super) fn active(&self) -> Option<&Process> {
        self.process
            .as_ref()
            .filter(|process| self.runs() && process.gossip.peers.view.has_joined(self.file.member.id))
    }
}

impl World<'_> {
    pub(super) fn start_member(&mut self, member: usize) {
        let clock = self.clock();
        self.machines[member].life += 1;
        let gossip = self.start_gossip(member);
        let Machine { file, stored, .. } = &self.machines[member];
        let configured = Arc::new(Configured::new(file, Arc::default(), Arc::default()));
        let mut overrides = OverrideExchange::new(clock, stored.clone());
        overrides.set_services(file.services.iter().map(|service| (service.key(), service.name.clone())));
        let services = effective_services(clock, file, &configured, overrides.overrides());
        let mut verdicts = Verdicts::new(file.member.id, file.member.address);
        let mut checks = Vec::new();
        for (key, mut subscribers) in verdicts.reload_checks(&services.served, true).checks {
            let server = self.scenario.server_at(key.backend.ip()).expect("a server");
            checks.push(Check::new(key, subscribers.remove(0), server));
        }
        let first = Selection::first(clock, &services);
        self.machines[member].process = Some(Process {
            gossip,
            requests: Requests::default(),
            verdicts,
            overrides,
            checks,
            configured,
            services,
            selection: first.clone(),
            failed: Vec::new(),
            is_withheld: false,
            is_rebuilding: false,
            is_busy: false,
            is_outdated: false,
            traffic: Totals::default(),
            link_packets: 0,
            own_packets: 0,
            client_packets: ClientPackets::default(),
            router_heard_at: self.now,
            fitness: Judgement::default(),
            outage: Outage::default(),
            queries: Queries::default(),
        });
        self.handle_input(member, Input::Rebuilt(Box::new(first)));
        let first_tick = TICK.mul_f64(self.rng.random());
        self.send(first_tick, member, Input::Tick);
        self.begin_checks(member);
    }

    pub(super) fn stop_member(&mut self, member: usize) {
        let machine = &mut self.machines[member];
        machine.life += 1;
        machine.process = None;
        machine.paused = None;
    }

    pub(super) fn handle_input(&mut self, member: usize, input: Input) {
        match input {
            Input::Tick => self.tick(member),
            Input::Wake => {
                let clock = self.clock();
                let Some(process) = self.machines[member].process.as_mut() else { return };
                process.gossip.wakes_at.take_if(|due| *due <= clock);
            }
            Input::Gossip(message) => self.handle_gossip(member, message),
            Input::Request(message) => self.handle_message(member, message),
            Input::Check { index, timer } => self.step_check(member, index, timer),
            Input::Rebuilt(selection) => self.put_in_force(member, *selection),
        }
        self.drive_gossip(member);
        self.reconcile(member);
    }

    /// Gives a member's verdicts an input, and carries out what follows.
    pub(super) fn with_verdicts(
        &mut self,
        member: usize,
        input: impl FnOnce(&mut Verdicts, &mut Context<'_>),
    ) {
        let now = self.clock();
        let wall_ms = self.now.as_millis() as u64;
        let Some(process) = self.machines[member].process.as_mut() else { return };
        let is_counted = self.planted != Some(Planted::ConnectionsNotCounted);
        let traffic = || if is_counted { process.traffic.clone() } else { Totals::default() };
        input(
            &mut process.verdicts,
            &mut Context { now, wall_ms, overrides: &mut process.overrides, traffic: &traffic },
        );
        let outputs: Vec<Output> = std::iter::from_fn(|| process.verdicts.poll_output()).collect();
        process.is_outdated |= outputs.contains(&Output::Reselect);
        for output in outputs {
            match output {
                Output::Reselect => {}
                Output::EndEvictions(next) => {
                    let in_force =
                        self.machines[member].process.iter_mut().flat_map(|process| &mut process.failed);
                    for (failed, next) in in_force.zip(next) {
                        failed.evicted.retain(|backend| next.evicted.contains(backend));
                    }
                }
                Output::Withhold(_) => {
                    if let Some(process) = self.machines[member].process.as_mut() {
                        process.is_withheld = self.planted != Some(Planted::WithheldLate);
                    }
                }
                Output::Changed(change) => {
                    let server = self.scenario.server_at(change.backend.ip()).expect("a server");
                    self.log(|| format!("m{} finds s{} {:?}", member + 1, server + 1, change.after));
                }
                Output::CheckNow(key) => self.request_check(member, &key),
                Output::RestartChecks => self.begin_checks(member),
                Output::AskVotes(peer, backends) => self.ask(member, &[peer], &Request::Votes(backends)),
                Output::WithdrawVotes(..) if self.planted == Some(Planted::VotesNotWithdrawn) => {}
                Output::WithdrawVotes(peers, backends) => {
                    self.ask(member, &peers, &Request::WithdrawVotes(backends))
                }
                Output::AskResults(peer) => self.ask(member, &[peer], &Request::Results),
            }
        }
    }

    pub(super) fn handle_pause(&mut self, member: usize, length: Duration) {
        self.log(|| format!("m{} notices a pause of {length:.1?}", member + 1));
        if let Some(process) = self.machines[member].process.as_mut() {
            process.is_busy = length >= LONG_PAUSE;
        }
        if self.planted != Some(Planted::PauseIgnored) {
            self.with_verdicts(member, |verdicts, context| verdicts.handle_pause(context, length));
        }
    }

    /// Judges a member by what it observes and what its `peers` report.
    pub(super) fn judge_fitness(&mut self, member: usize, peers: &PeerServices) {
        let clock = self.clock();
        let address = self.scenario.address(member);
        let has_link = self.truth.hosts[member].has_link;
        let Some(process) = self.machines[member].process.as_mut() else { return };
        let view = Arc::clone(&process.gossip.peers.view);
        let is_router_silent = self.now > process.router_heard_at + ROUTER_SILENT_AFTER;
        let has_carrier = has_link || !self.scenario.loses_carrier;
        let mut contact = Contact {
            misses_members: process.misses_members(),
            silences: Silences { links: !has_carrier, routers: is_router_silent, ..Silences::default() },
            last_client_packet: process.client_packets.last(),
            ..Contact::default()
        };
        let witnesses = process.verdicts.add_backend_contact(&mut contact, || BTreeSet::from([address]));
        // In half of the seeds the backends are behind the router.
        let has_backends_on_lan = self.scenario.seed.is_multiple_of(2) && !witnesses.is_empty();
        contact.hears_backends_lan = has_backends_on_lan && has_carrier && !is_router_silent;
        process.outage = process.verdicts.outage(clock);
        if self.planted == Some(Planted::FirstPassDemotes) {
            process.outage.failed_checks.clear();
        }
        let evidence = OwnCondition {
            local: id_of(member),
            view: &view,
            wants_flows: true,
            owns_at_entry: false,
            outage: &process.outage,
            contact,
        };
        let mut verdict = judge(clock, &evidence, peers, &process.fitness);
        let query = process.queries.poll_query(clock, &evidence);
        let isolation = verdict.isolation;
        let is_demoted = verdict.flows.better().is_some();
        let before = std::mem::replace(&mut process.fitness, verdict.clone());
        if is_demoted != before.flows.better().is_some() {
            let weight = process.fitness.flows.weight(process.gossip.metadata.weight);
            let metadata = phalanx_membership::Metadata { weight, ..process.gossip.metadata.clone() };
            process.gossip.membership.update_metadata(clock, metadata).expect("valid metadata");
            self.observe_demotion(member, is_demoted);
        }
        if isolation != before.isolation {
            self.log(|| format!("m{} judges itself {isolation:?}", member + 1));
        }
        let is_late = self.planted == Some(Planted::CutNoticedLate);
        if (is_late || self.planted == Some(Planted::CutIgnored)) && isolation == Isolation::CutOff {
            verdict.isolation = Isolation::Unsure;
        } else if is_late && before.isolation == Isolation::CutOff {
            self.with_verdicts(member, |verdicts, context| verdicts.handle_fitness(context, &before));
        }
        self.with_verdicts(member, |verdicts, context| verdicts.handle_fitness(context, &verdict));
        if let Some((members, query)) = query {
            self.ask(member, &members, &Request::Serves(query.services));
        }
    }

    fn tick(&mut self, member: usize) {
        let clock = self.clock();
        self.send(TICK, member, Input::Tick);
        self.follow_connections(member);
        let Some(process) = self.machines[member].process.as_mut() else { return };
        if self.truth.reaches_router(member) {
            process.router_heard_at = self.now;
        }
        let may_be_cut_off = process.misses_members() || process.gossip.peers.view.members.len() == 1;
        let reads_links = may_be_cut_off && self.planted != Some(Planted::OwnPacketsCount);
        let of_links = Some(process.link_packets).filter(|_| reads_links);
        process.client_packets.sample(clock, process.link_packets + process.own_packets, of_links);
        process.overrides.handle_timeout(clock);
        self.with_verdicts(member, |verdicts, context| verdicts.handle_timeout(context, Paths::default()));
        self.judge_fitness(member, &PeerServices::default());
        self.reset_connections(member);
    }

    /// Stores and shares changed overrides, and begins a rebuild if the selection is outdated.
    pub(super) fn reconcile(&mut self, member: usize) {
        let clock = self.clock();
        let Machine { file, stored, process: Some(process), .. } = &mut self.machines[member] else { return };
        let events: Vec<OverrideEvent> = std::iter::from_fn(|| process.overrides.poll_event()).collect();
        let has_new_overrides = events.contains(&OverrideEvent::Changed);
        if has_new_overrides {
            stored.clone_from(process.overrides.overrides());
            process.services = effective_services(clock, file, &process.configured, stored);
            process.is_outdated = true;
        }
        let mut rebuild = None;
        if process.is_outdated && !process.is_rebuilding {
            process.is_outdated = false;
            process.is_rebuilding = true;
            rebuild = Some(process.verdicts.select(clock, &process.services, false));
        }
        let is_slow = rebuild.is_some() && std::mem::take(&mut process.is_busy);
        let peers = process.overrides.poll_peers();
        if !peers.is_empty() {
            let request = Request::Overrides(process.overrides.overrides().to_wire(clock));
            for peer in peers {
                self.ask(member, &[peer], &request);
            }
        }
        if let Some(selection) = rebuild {
            let takes = Duration::from_millis(self.rng.random_range(if is_slow { 200..1000 } else { 2..60 }));
            self.send(takes, member, Input::Rebuilt(Box::new(selection)));
        }
        if has_new_overrides {
            self.observe_overrides(member);
        }
    }

    fn put_in_force(&mut self, member: usize, selection: Selection) {
        let clock = self.clock();
        let Some(process) = self.machines[member].process.as_mut() else { return };
        process.is_withheld = false;
        let services = Arc::clone(&process.services);
        let mut failed = Vec::new();
        self.with_verdicts(member, |verdicts, context| {
            failed = verdicts.handle_in_force(context, &services, &selection).failed
        });
        let Some(process) = self.machines[member].process.as_mut() else { return };
        process.gossip.membership.set_awaits_health_checks(clock, selection.awaits_first_results);
        process.is_rebuilding = false;
        process.selection = selection;
        process.failed = failed;
        self.log_selection(member);
        if self.planted == Some(Planted::DrainsOnVoteAlone) {
            for server in self.evicted_servers(member) {
                if !self.drains(member, server) {
                    self.set_override(member, server, OverrideValue::Drain, Cause::Failure.author());
                }
            }
        }
        self.reset_connections(member);
    }

    fn log_selection(&mut self, member: usize) {
        let Some(process) = self.machines[member].process.as_ref().filter(|_| self.log.is_some()) else {
            return;
        };
        let number =
            |id: &phalanx_flow::BackendId| self.scenario.server_at(id.ip()).map_or(0, |server| server + 1);
        let usable: Vec<usize> =
            process.selection.usable.iter().flatten().map(|backend| number(&backend.id)).collect();
        let evicted: Vec<usize> =
            process.failed.iter().flat_map(|failed| &failed.evicted).map(number).collect();
        self.log(|| format!("m{} uses the servers {usable:?}, and resets {evicted:?}", member + 1));
    }
}

impl Process {
    /// Returns true if a member of its site is suspected or lost.
    fn misses_members(&self) -> bool {
        let peers = &self.gossip.peers;
        peers.view.members.iter().any(|peer| peer.is_unresponsive())
            || peers.lost.values().any(|lost| !lost.is_remote)
    }
}

fn effective_services(
    now: Instant,
    file: &Config,
    configured: &Arc<Configured>,
    overrides: &Overrides,
) -> Arc<MemberServices> {
    Arc::new(Effective::new(Arc::clone(configured), file.member.id, overrides, now, &[]).for_verdicts(file))
}
