//! Runs a chaos schedule: decides when each step may start, and records its effects.
//!
//! A step waits until the previous step's faults have ended and every member's admin API reports that the cluster is
//! *protected*: all members have the same view, none is suspected, every flow is replicated, and no transfer is in
//! progress. Every flow then has two holders again, so the cluster can lose a member.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::Result;

use super::super::action::LabAction;
use super::super::chaos::{ChaosSite, Schedule, Step, is_backend_change};
use super::super::chaos_report::{BrokenReport, ChangeNote, ChaosReport, ClusterSample};
use super::super::fault_injection::LinkFault;
use super::super::metrics;
use super::super::netns::Netns;
use super::Lab;

/// The status can lag behind the view, and suspicion behind a failure (0.8 s on a LAN). A report within this time of a
/// change may describe the state before it.
const SETTLE_TIME: Duration = Duration::from_millis(1500);
/// How often the members are polled while a step waits. They must report being protected twice in a row.
const POLL_PERIOD: Duration = Duration::from_millis(250);
/// The lab reports a problem if the cluster is not protected after this long.
const PROTECTED_WITHIN: Duration = Duration::from_secs(60);
/// No step starts with less than this time left, so that its effects can be observed.
const LAST_STEP: Duration = Duration::from_secs(8);
/// A BFD session that is down sends one packet per second (RFC 5880 §6.8.3), so it takes that long to come up again.
const SESSION_UP: Duration = Duration::from_secs(1);
/// A half-open flow has only one holder unless the backends have changed, so it is not covered if they change just as
/// its owner fails. In a step with two changes, the backend change therefore comes this much earlier, which is far
/// longer than a handshake.
const BACKENDS_FIRST: Duration = Duration::from_millis(500);
/// How often open connections and unreplicated flows are sampled.
const SAMPLE_PERIOD: Duration = Duration::from_millis(250);

/// The measurements of a chaos run so far.
#[derive(Debug, Default)]
pub(super) struct State {
    notes: Vec<ChangeNote>,
    samples: Vec<ClusterSample>,
    sampled: Option<Instant>,
}

/// An active link fault and its end time.
#[derive(Debug)]
pub(super) struct ActiveFault {
    pub(super) until: Instant,
    pub(super) fault: LinkFault,
    /// The affected member, or `None` for all members.
    pub(super) member: Option<u32>,
}

impl Lab {
    /// Returns the layout to generate a schedule for.
    pub(super) fn chaos_site(options: &super::LabOptions) -> ChaosSite {
        ChaosSite {
            topology: options.topology,
            sites: options.sites,
            members: options.members,
            backends: options.backends,
            is_drawn: !options.drawn.is_empty(),
            has_local_sites: options.has_local_sites(),
            shared_hosts: options.shared_host_count(),
        }
    }

    /// Runs the schedule for `seed` until the run's time is up.
    pub(super) fn chaos(&mut self, seed: u64) -> Result<()> {
        let duration = self.options.duration();
        for step in Schedule::new(seed, Self::chaos_site(&self.options)) {
            if !self.wait_until_protected()? {
                break;
            }
            self.run_for(step.delay)?;
            if self.start.elapsed() + LAST_STEP > duration || self.is_interrupted() {
                break;
            }
            self.make(&step)?;
        }
        while (self.start.elapsed() < duration || self.has_active_fault()) && !self.is_interrupted() {
            self.step_and_sample()?;
        }
        self.wait_until_protected().map(drop)
    }

    fn make(&mut self, step: &Step) -> Result<()> {
        let what = step.what();
        let share = self.open_window(&what);
        if self.deviating.is_none() && step.actions.iter().any(LabAction::changes_members) {
            self.deviating = share;
        }
        self.print_progress(&what);
        self.chaos.notes.push(ChangeNote {
            window: self.windows.len() - 1,
            kind: step.kind(),
            handed_off_before: self.total("phalanx_handoffs_total{direction=\"out\"}"),
            recovered_before: self.total("phalanx_recovered_total"),
            ..ChangeNote::default()
        });
        self.last_event = what;
        for action in &step.actions {
            let begun = Instant::now();
            if let Err(error) = self.carry_out(*action) {
                self.problems.push(format!("cannot {action}: {error:#}"));
            }
            self.facts.timeline.note_fault(*action, begun..Instant::now());
            if is_backend_change(*action) {
                self.run_for(BACKENDS_FIRST)?;
            }
        }
        Ok(())
    }

    fn total(&self, name: &str) -> u64 {
        self.scraper.totals().get(name).copied().unwrap_or_default() as u64
    }

    /// Describes the most recent cluster change of the chaos run.
    pub(super) fn last_change(&self) -> &str {
        self.windows.last().map_or("the start", |window| &window.what)
    }

    pub(super) fn has_active_fault(&self) -> bool {
        !self.resumes.is_empty()
            || !self.link_faults.is_empty()
            || !self.mistakes.is_empty()
            || !self.site_faults.is_empty()
            || self.fabric_faults.iter().any(|fault| fault.is_active)
            || !self.returning.is_empty()
    }

    /// Waits until the cluster is safe to lose a member. Returns `false` if the run is interrupted or times out first.
    pub(super) fn wait_until_protected(&mut self) -> Result<bool> {
        let begun = Instant::now();
        let mut lasted = begun;
        let mut asked: Option<Instant> = None;
        let mut protected_since: Option<Instant> = None;
        let mut timeout_reported = false;
        // The members that have had all flows replicated at some moment since the change. That is enough: new
        // connections keep arriving and are unreplicated for a few milliseconds each, but those that the change
        // affected were replicated at that moment.
        let mut all_protected = BTreeSet::new();
        loop {
            self.step_and_sample()?;
            if self.is_interrupted() {
                return Ok(false);
            }
            if self.has_active_fault() {
                lasted = Instant::now();
            }
            if lasted.elapsed() < SETTLE_TIME {
                all_protected.clear();
            }
            if asked.is_none_or(|asked| asked.elapsed() >= POLL_PERIOD) {
                asked = Some(Instant::now());
                match self.why_not_protected(&mut all_protected) {
                    None => {
                        let since = *protected_since.get_or_insert_with(Instant::now);
                        if lasted.elapsed() >= SETTLE_TIME && since.elapsed() >= POLL_PERIOD {
                            if let Some(note) = self.chaos.notes.last_mut() {
                                note.protected_after_s = Some(since.duration_since(begun).as_secs_f64());
                            }
                            self.facts.timeline.note_settled(Instant::now());
                            self.last_event = self.last_change().to_owned();
                            return Ok(true);
                        }
                    }
                    Some(reason) => {
                        protected_since = None;
                        self.last_event = format!("{}; waiting: {reason}", self.last_change());
                        if lasted.elapsed() > PROTECTED_WITHIN && !timeout_reported {
                            timeout_reported = true;
                            self.problems.push(format!(
                                "the cluster was not protected {} s after {}: {reason}",
                                PROTECTED_WITHIN.as_secs(),
                                self.last_change()
                            ));
                        }
                    }
                }
            }
            // After the end of the run, keep waiting for the last step's effects, but only until `PROTECTED_WITHIN` has
            // passed.
            if timeout_reported && self.start.elapsed() > self.options.duration() {
                return Ok(false);
            }
        }
    }

    /// Returns the reason why the cluster cannot safely lose a member now, or `None` if it can.
    fn why_not_protected(&self, all_protected: &mut BTreeSet<u32>) -> Option<String> {
        let mut unprotected = None;
        let running: BTreeSet<u64> = self
            .members
            .iter()
            .filter(|member| member.has_process())
            .map(|member| member.id.into())
            .collect();
        // A local site has a view of its own.
        let local_site =
            |index: usize| self.options.has_local_sites().then_some(self.world.members[index].site);
        let mut digests = BTreeMap::new();
        for (index, member) in self.members.iter().enumerate().filter(|(_, member)| member.has_process()) {
            let id = member.id;
            if !self.scraper.is_ready(index) {
                return Some(format!("member {id} is not ready"));
            }
            let ask = |path| metrics::ask::<serde_json::Value>(&self.world.members[index].netns, path);
            let (Some(health), Some(view)) = (ask("/healthz"), ask("/v1/members")) else {
                return Some(format!("member {id} does not respond"));
            };
            let seen: BTreeSet<u64> = view["members"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|other| other["liveness"] == "alive" && other["state"] == "active")
                .filter_map(|other| other["id"].as_u64())
                .collect();
            if seen != running {
                return Some(format!("member {id} sees {seen:?} as active, expected {running:?}"));
            }
            let its = view["view_digest"].as_str().unwrap_or_default().to_owned();
            if digests.entry(local_site(index)).or_insert_with(|| its.clone()) != &its {
                return Some(format!("member {id} has a different view"));
            }
            let is_peer = |other: usize| {
                other != index && self.members[other].has_process() && local_site(other) == local_site(index)
            };
            let is_alone_at_site = self.options.has_local_sites() && !(0..self.members.len()).any(is_peer);
            // Without replication or a peer, no member is ever safe to lose, so do not wait for it.
            if health["safe_to_lose"] == true || !self.options.replication || is_alone_at_site {
                all_protected.insert(id);
            } else if !all_protected.contains(&id) || !is_only_unprotected(&health) {
                unprotected.get_or_insert_with(|| format!("member {id}: {}", health["reasons"]));
            }
        }
        unprotected.or_else(|| self.why_not_converged())
    }

    /// Keeps the lab running for `length`, or until it is interrupted.
    pub(super) fn run_for(&mut self, length: Duration) -> Result<()> {
        let begun = Instant::now();
        while begun.elapsed() < length && !self.is_interrupted() {
            self.step_and_sample()?;
        }
        Ok(())
    }

    fn step_and_sample(&mut self) -> Result<()> {
        self.step()?;
        let now = Instant::now();
        let Some(passed) = self.chaos.sampled.map(|sampled| now.duration_since(sampled)) else {
            self.chaos.sampled = Some(now);
            return Ok(());
        };
        if passed < SAMPLE_PERIOD {
            return Ok(());
        }
        self.chaos.sampled = Some(now);
        self.sample_facts(now);
        let unprotected: f64 = (0..self.members.len())
            .filter(|index| self.scraper.is_ready(*index))
            .filter_map(|index| self.scraper.value(index, "phalanx_unprotected_flows"))
            .sum();
        if unprotected > 0.0
            && let Some(note) = self.chaos.notes.last_mut()
        {
            note.unprotected_s += passed.as_secs_f64();
        }
        let counts = self.counts();
        self.chaos.samples.push(ClusterSample {
            at_s: self.start.elapsed().as_secs_f64(),
            live: counts.live,
            broken: counts.broken,
            unprotected: unprotected as u64,
        });
        Ok(())
    }

    /// Injects a fault on one member's link, or on all if `None`.
    pub(super) fn begin_link_fault(
        &mut self,
        fault: LinkFault,
        member: Option<u32>,
        length: Duration,
    ) -> Result<()> {
        for (router, port) in self.ports(&fault, member) {
            fault.begin(&mut router.netlink()?, port)?;
        }
        self.link_faults.push(ActiveFault { until: Instant::now() + length, fault, member });
        Ok(())
    }

    /// Removes the link faults that have expired.
    pub(super) fn end_link_faults(&mut self, now: Instant) -> Result<()> {
        for at in (0..self.link_faults.len()).rev() {
            if self.link_faults[at].until <= now {
                let over = self.link_faults.swap_remove(at);
                if over.fault.cuts_off_router() {
                    self.returning.extend(over.member.map(|id| (now + SESSION_UP, id)));
                }
                for (router, port) in self.ports(&over.fault, over.member) {
                    over.fault.end(&mut router.netlink()?, port)?;
                }
            }
        }
        Ok(())
    }

    /// Returns the router-side interfaces that a fault affects, of one member's links or of all if `None`.
    fn ports(&self, fault: &LinkFault, member: Option<u32>) -> Vec<(&Netns, u32)> {
        let hosts = self.world.members.iter().filter(move |host| member.is_none_or(|id| host.number == id));
        let ports = hosts.flat_map(|host| {
            let ports = self.world.ports_of(host).into_iter().filter(|_| *fault != LinkFault::NoCarrier);
            ports.chain(host.client_port.map(|port| (self.world.router_of(host), port)))
        });
        ports.collect()
    }

    /// Returns true if a member cannot receive packets from the router.
    pub(super) fn is_cut(link_faults: &[ActiveFault], id: u32) -> bool {
        link_faults.iter().any(|it| it.fault.cuts_off_router() && it.member == Some(id))
    }

    /// Scrapes more often, because flows stay unreplicated only for fractions of a second.
    pub(super) fn use_fast_scraping(&self) {
        self.scraper.set_period(SAMPLE_PERIOD);
    }

    /// Builds the chaos report from the run's ledger.
    pub(super) fn chaos_report(
        &mut self,
        seed: u64,
        ledger: &super::super::traffic::ConnectionLedger,
    ) -> ChaosReport {
        let book = std::mem::take(&mut self.chaos);
        let opened_before_s = self.start.saturating_duration_since(ledger.opened_at()).as_secs_f64();
        let windows = ledger.windows();
        let totals =
            [self.total("phalanx_handoffs_total{direction=\"out\"}"), self.total("phalanx_recovered_total")];
        let first = ledger.broken_by_window().into_iter().map(|(window, broken)| BrokenReport {
            during: self.windows.get(window).map(|window| window.what.clone()).unwrap_or_default(),
            ..self.judge(None, &broken)
        });
        let drawn = self.drawn.broken().map(|(service, broken)| self.judge(Some(service), &broken));
        ChaosReport::new(
            seed,
            book.notes,
            &self.windows,
            &windows,
            first.chain(drawn).collect(),
            (book.samples, ledger.seconds(), opened_before_s),
            totals,
        )
    }
}

/// Returns true if unacknowledged flows are the only reason why a member is not safe to lose.
fn is_only_unprotected(health: &serde_json::Value) -> bool {
    let tolerated = usize::from(health["awaits_acknowledgements"] == true);
    health["reasons"].as_array().is_some_and(|reasons| reasons.len() <= tolerated)
}
