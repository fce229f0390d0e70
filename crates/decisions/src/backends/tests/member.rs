//! One member's whole loop, with a scripted peer.

use phalanx_config::{AllDown, EffectiveServices};
use phalanx_control::FailedBackends;
use phalanx_control::overrides::OverrideExchange;
use phalanx_control::peer_replies::NoReply;
use phalanx_forwarder::Totals;
use phalanx_membership::{ClusterView, View};

use super::*;
use crate::backends::{
    Context, LostMember, MemberServices, Output, Paths, PeerViews, Selection, Subscriber, Verdicts, Vote,
};

pub(super) const PEER: MemberId = MemberId(2);

/// A member of a pair. Its service refuses without a backend, and has one check per second, `rise = 2` and `fall = 3`.
pub(super) struct Member {
    pub(super) now: Instant,
    pub(super) verdicts: Verdicts,
    pub(super) overrides: OverrideExchange,
    /// The peer's vote on every backend, or `None` if it is silent.
    pub(super) peer_vote: Option<Vote>,
    pub(super) paths: Paths,
    /// The outputs that go to the checks and the peers, other than queries.
    pub(super) outputs: Vec<Output>,
    pub(super) service: ServiceSpec,
    subscribers: Vec<Subscriber>,
    selection: Selection,
    pub(super) failed: Vec<FailedBackends>,
}

impl Member {
    /// Starts a member with one letter for each backend: regular (`r`) or spare (`s`).
    pub(super) fn start(backends: &str, change: impl Fn(&mut ServiceSpec)) -> Self {
        let mut service = Cluster::new(backends).services.remove(0);
        service.all_down = AllDown::Refuse;
        for (backend, kind) in service.backends.iter_mut().zip(backends.chars()) {
            backend.spare = kind == 's';
        }
        let check = service.health.as_mut().unwrap();
        check.interval = SECOND;
        check.rise = 2;
        check.fall = 3;
        change(&mut service);
        let mut verdicts = Verdicts::new(LOCAL, [10, 0, 1, 11].into());
        let plan = verdicts.reload_checks(std::slice::from_ref(&service), true);
        let mut member = Self {
            now: crate::test_epoch(),
            verdicts,
            overrides: OverrideExchange::default(),
            peer_vote: Some(Vote::Unhealthy),
            paths: Paths::default(),
            outputs: Vec::new(),
            service,
            subscribers: plan.checks.into_iter().flat_map(|(_, subscribers)| subscribers).collect(),
            selection: Selection::first(crate::test_epoch(), &MemberServices::default()),
            failed: Vec::new(),
        };
        member.set_members("..");
        member.with(|verdicts, context| verdicts.handle_connected(context, PEER));
        member.select();
        member
    }

    /// Sets the members, each of which is alive (`.`), suspected (`?`) or lost (`x`).
    pub(super) fn set_members(&mut self, members: &str) {
        let (lost, present): (Vec<_>, Vec<_>) =
            (1..).zip(members.chars()).partition(|(_, state)| *state == 'x');
        let view = View { members: present.into_iter().map(member).collect(), ..View::default() };
        let peers = PeerViews {
            cluster: Arc::new(ClusterView::from(&view)),
            view: Arc::new(view),
            lost: lost.into_iter().map(|(id, _)| (MemberId(id), LostMember::default())).collect(),
        };
        self.with(|verdicts, context| verdicts.handle_peers(context, peers));
    }

    /// Runs one second for each word, whose letters are the results of the backends' checks: passed (`.`), denied (`x`),
    /// refused (`r`), silent (`-`), or none (`_`). Returns [`Self::in_use`] after each second.
    pub(super) fn run(&mut self, seconds: &str) -> String {
        let second = |results: &str| {
            self.now += SECOND;
            for (index, result) in results.chars().enumerate().filter(|(_, result)| *result != '_') {
                let outcome = match result {
                    '.' => CheckResult::Passed,
                    'x' => CheckResult::Denied,
                    'r' => CheckResult::Rejected,
                    _ => CheckResult::Silent,
                };
                let change = self.subscribers[index].record(&result_at(self.now, outcome));
                self.with(|verdicts, context| verdicts.handle_changes(context, change));
            }
            let paths = self.paths.clone();
            self.with(|verdicts, context| verdicts.handle_timeout(context, paths));
            self.in_use()
        };
        seconds.split(' ').map(second).collect()
    }

    /// Returns the number of the only backend that gets new connections. Otherwise they go to several (`*`), are refused
    /// (`R`), or are ignored (`w`).
    pub(super) fn in_use(&self) -> char {
        match &self.selection.usable[0][..] {
            [] if self.selection.refusing[0] => 'R',
            [] => 'w',
            [only] => char::from(b'0' + only.id.address[15] - 21),
            _ => '*',
        }
    }

    /// Returns one letter for each backend: drained firmly (`f`), provisionally (`p`), or not at all (`.`).
    pub(super) fn drains(&self) -> String {
        let letter = |backend: &BackendSpec| match self
            .overrides
            .overrides()
            .get(self.now, &OverrideSubject::Backend(self.service.key(), backend.key()))
        {
            Some(drain) if drain.is_provisional() => 'p',
            Some(_) => 'f',
            None => '.',
        };
        self.service.backends.iter().map(letter).collect()
    }

    /// Returns true if the packet path resets the connections of any backend.
    pub(super) fn resets(&self) -> bool {
        !self.failed[0].evicted.is_empty()
    }

    /// Returns one letter for each backend: its connections are reset (`x`), or kept (`.`).
    pub(super) fn evicted(&self) -> String {
        let is_evicted = |backend| self.failed[0].evicted.contains(&self.service.backend_id(backend));
        self.service.backends.iter().map(|backend| if is_evicted(backend) { 'x' } else { '.' }).collect()
    }

    /// Gives the verdicts an input, and carries out all that follows.
    pub(super) fn with(&mut self, input: impl FnOnce(&mut Verdicts, &mut Context<'_>)) {
        let overrides = &mut self.overrides;
        input(
            &mut self.verdicts,
            &mut Context { now: self.now, wall_ms: 1, overrides, traffic: &Totals::default },
        );
        self.carry_out();
    }

    fn carry_out(&mut self) {
        while let Some(output) = self.verdicts.poll_output() {
            match output {
                Output::Reselect => self.select(),
                Output::AskVotes(peer, asked) => {
                    let reply = self
                        .peer_vote
                        .map(|vote| vec![vote; asked.len()])
                        .ok_or(NoReply::Silent(String::new()));
                    self.with(|verdicts, context| verdicts.handle_votes(context, peer, reply));
                }
                Output::Changed(_) | Output::AskResults(_) => {}
                other => self.outputs.push(other),
            }
        }
        if std::iter::from_fn(|| self.overrides.poll_event()).count() > 0 {
            self.select();
        }
    }

    pub(super) fn select(&mut self) {
        let mut service = self.service.clone();
        for (backend, drain) in service.backends.iter_mut().zip(self.drains().chars()) {
            backend.drain |= drain != '.';
        }
        let services = Arc::new(MemberServices {
            served: EffectiveServices::new(vec![service]),
            ..MemberServices::default()
        });
        self.selection = self.verdicts.select(self.now, &services, false);
        let mut context =
            Context { now: self.now, wall_ms: 1, overrides: &mut self.overrides, traffic: &Totals::default };
        self.failed = self.verdicts.handle_in_force(&mut context, &services, &self.selection).failed;
        self.carry_out();
    }
}
