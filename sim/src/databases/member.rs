//! A member's machine and its daemon. This passes the inputs and outputs of the verdicts, as the control task does.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_config::keys::{ClusterKey, KeyFileError};
use phalanx_config::{Config, Environment};
use phalanx_control::ClientPackets;
use phalanx_control::overrides::{Cause, OverrideExchange, OverrideValue, Overrides};
use phalanx_decisions::backends::{Context, LONG_PAUSE, MemberServices, Output, Selection, Verdicts};
use phalanx_decisions::member::fitness::{Contact, Isolation, Silences};
use phalanx_services::{Configured, Effective};
use rand::RngExt as _;

use super::checks::Check;
use super::gossip::Gossip;
use super::scenario::Scenario;
use super::{Planted, World};
use crate::member::requests::{self, Request, Transport as _};
use crate::member::{Decisions, TURN, gossip};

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
    /// For each connected peer, its process and when the connection last worked.
    pub(super) connections: BTreeMap<usize, (u64, Duration)>,
    pub(super) decisions: Decisions,
    pub(super) checks: Vec<Check>,
    pub(super) configured: Arc<Configured>,
    /// The selection that the packet path has.
    pub(super) selection: Selection,
    /// The packet path drops new connections until the next selection is in force.
    pub(super) is_withheld: bool,
    is_rebuilding: bool,
    /// The host has just resumed from a pause, and is too busy to build tables quickly.
    is_busy: bool,
    is_outdated: bool,
    /// The packets that the forwarder has got from its link, and from programs on its own host.
    pub(super) link_packets: u64,
    pub(super) own_packets: u64,
    client_packets: ClientPackets,
    router_heard_at: Duration,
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
            .filter(|process| self.runs() && process.decisions.peers.view.has_joined(self.file.member.id))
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
        let mut decisions = Decisions::new(file.member.id, file.member.address, self.epoch, overrides);
        decisions.services = effective_services(clock, file, &configured, stored);
        let mut checks = Vec::new();
        for (key, mut subscribers) in
            decisions.verdicts.reload_checks(&decisions.services.served, true).checks
        {
            let server = self.scenario.server_at(key.backend.ip()).expect("a server");
            checks.push(Check::new(key, subscribers.remove(0), server));
        }
        let first = Selection::first(clock, &decisions.services);
        self.machines[member].process = Some(Process {
            gossip,
            connections: BTreeMap::new(),
            decisions,
            checks,
            configured,
            selection: first.clone(),
            is_withheld: false,
            is_rebuilding: false,
            is_busy: false,
            is_outdated: false,
            link_packets: 0,
            own_packets: 0,
            client_packets: ClientPackets::default(),
            router_heard_at: self.now,
        });
        self.handle_input(member, Input::Rebuilt(Box::new(first)));
        let first_tick = TURN.mul_f64(self.rng.random());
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
            Input::Request(message) => {
                self.handle_message(member, message);
            }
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
        let Some((own, clock)) = self.decisions(member) else { return };
        own.with_verdicts(clock, input);
        self.after_verdicts(member);
    }

    /// Carries out the outputs of a member's verdicts.
    pub(super) fn after_verdicts(&mut self, member: usize) {
        while let Some(process) = self.machines[member].process.as_mut()
            && let Some(output) = process.decisions.verdicts.poll_output()
        {
            match output {
                Output::Reselect => process.is_outdated = true,
                Output::EndEvictions(next) => {
                    for (failed, next) in process.decisions.failed.iter_mut().zip(next) {
                        failed.evicted.retain(|backend| next.evicted.contains(backend));
                    }
                }
                Output::Withhold(_) => process.is_withheld = self.planted != Some(Planted::WithheldLate),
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

    /// Judges a member by what it observes and what its peers have reported.
    pub(super) fn judge_fitness(&mut self, member: usize) {
        let clock = self.clock();
        let address = self.scenario.address(member);
        let has_link = self.truth.hosts[member].has_link;
        let Some(process) = self.machines[member].process.as_mut() else { return };
        let is_router_silent = self.now > process.router_heard_at + ROUTER_SILENT_AFTER;
        let has_carrier = has_link || !self.scenario.loses_carrier;
        let mut contact = Contact {
            misses_members: process.misses_members(),
            silences: Silences { links: !has_carrier, routers: is_router_silent, ..Silences::default() },
            last_client_packet: process.client_packets.last(),
            ..Contact::default()
        };
        let own = &mut process.decisions;
        let witnesses = own.verdicts.add_backend_contact(&mut contact, || BTreeSet::from([address]));
        // In half of the seeds the backends are behind the router.
        let has_backends_on_lan = self.scenario.seed.is_multiple_of(2) && !witnesses.is_empty();
        contact.hears_backends_lan = has_backends_on_lan && has_carrier && !is_router_silent;
        let mut outage = own.verdicts.outage(clock);
        if self.planted == Some(Planted::FirstPassDemotes) {
            outage.failed_checks.clear();
        }
        let before = own.fitness.clone();
        let was_demoted = own.is_demoted();
        let query = own.judge_fitness(clock, outage, contact, true);
        let mut verdict = own.fitness.clone();
        let isolation = verdict.isolation;
        let is_demoted = own.is_demoted();
        if is_demoted != was_demoted {
            let weight = verdict.flows.weight(process.gossip.metadata.weight);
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
        if let Some((peers, request)) = query {
            self.ask(member, &peers, &request);
        }
    }

    fn tick(&mut self, member: usize) {
        let clock = self.clock();
        self.send(TURN, member, Input::Tick);
        self.follow_connections(member);
        let Some(process) = self.machines[member].process.as_mut() else { return };
        if self.truth.reaches_router(member) {
            process.router_heard_at = self.now;
        }
        let may_be_cut_off = process.misses_members() || process.decisions.peers.view.members.len() == 1;
        let reads_links = may_be_cut_off && self.planted != Some(Planted::OwnPacketsCount);
        let of_links = Some(process.link_packets).filter(|_| reads_links);
        process.client_packets.sample(clock, process.link_packets + process.own_packets, of_links);
        process.decisions.overrides.handle_timeout(clock);
        process.decisions.handle_timeout(clock);
        self.after_verdicts(member);
        self.judge_fitness(member);
        self.reset_connections(member);
    }

    /// Stores and shares changed overrides, and begins a rebuild if the selection is outdated.
    pub(super) fn reconcile(&mut self, member: usize) {
        let clock = self.clock();
        let has_new_overrides = self.share_overrides(member);
        let Machine { file, stored, process: Some(process), .. } = &mut self.machines[member] else { return };
        if has_new_overrides {
            stored.clone_from(process.decisions.overrides.overrides());
            process.decisions.services = effective_services(clock, file, &process.configured, stored);
            process.is_outdated = true;
        }
        if process.is_outdated && !process.is_rebuilding {
            process.is_outdated = false;
            process.is_rebuilding = true;
            let selection = process.decisions.select(clock);
            let is_slow = std::mem::take(&mut process.is_busy);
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
        process.decisions.handle_in_force(clock, &selection);
        process.gossip.membership.set_awaits_health_checks(clock, selection.awaits_first_results);
        process.is_rebuilding = false;
        process.selection = selection;
        self.after_verdicts(member);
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
            process.decisions.failed.iter().flat_map(|failed| &failed.evicted).map(number).collect();
        self.log(|| format!("m{} uses the servers {usable:?}, and resets {evicted:?}", member + 1));
    }
}

impl Process {
    /// Returns true if a member of its site is suspected or lost.
    fn misses_members(&self) -> bool {
        let peers = &self.decisions.peers;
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
