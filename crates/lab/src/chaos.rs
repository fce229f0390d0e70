//! The chaos schedule: a seeded sequence of changes, one or two at a time, that stays within Phalanx's guarantee.
//!
//! The guarantee is that no connection breaks while one of its holders is alive. The schedule therefore never removes a
//! second member before the first one's flows have two holders again. The members report when that is (see
//! `runner/chaos.rs`), so the schedule is a list of steps without times. The actions, their targets and their order
//! depend only on the seed and the layout.

use std::collections::BTreeSet;
use std::time::Duration;

use super::action::{LabAction, Mistake};
use super::draw::LONG_RUNNING;
use super::services::{LabServices, OnFailure, ServiceUpdate};
use super::topology::Topology;

/// The layout that a schedule is generated for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChaosSite {
    /// Mixed into the seed, so that different topologies get different schedules.
    pub topology: Topology,
    /// The number of sites. Members are assigned to them round-robin.
    pub sites: u32,
    /// Members that run at the start, at least 3.
    pub members: u32,
    /// Backends at the start, at least 3.
    pub backends: u32,
    /// The run has drawn services, and its first members never restart.
    pub is_drawn: bool,
    /// Each site forwards on its own, so its connections survive neither its crash nor a change of their route.
    pub has_local_sites: bool,
    /// The number of members, from the first on, whose hosts also run a backend.
    pub shared_hosts: u32,
}

impl ChaosSite {
    /// Returns the number of the site of a member or a backend.
    const fn site_of(&self, host: u32) -> u32 {
        (host - 1) % self.sites + 1
    }

    /// Returns true if chaos may end the member's process.
    const fn may_stop(&self, member: u32) -> bool {
        !self.is_drawn || member > LONG_RUNNING
    }

    /// Returns true if chaos may take the member's host off the network, which would break a backend's connections.
    const fn may_disconnect(&self, member: u32) -> bool {
        member > self.shared_hosts
    }

    /// The number of member hosts: one more than the initial members.
    pub const fn member_hosts(&self) -> u32 {
        self.members + 1
    }

    /// The number of backend hosts. There are enough spare ones that two thirds of the backends can be newer than the
    /// oldest connections.
    pub const fn backend_hosts(&self) -> u32 {
        2 * self.backends
    }
}

/// One or two changes that are applied together, after the cluster has become safe to lose a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The delay before this chaos step, counted from when the cluster can safely lose a member.
    pub delay: Duration,
    /// The actions, in order. At most one affects members, and a backend change comes first.
    pub actions: Vec<LabAction>,
}

impl Step {
    /// The kinds of cluster change in this chaos step, as reports group them.
    pub fn kind(&self) -> String {
        self.actions.iter().map(LabAction::kind).collect::<Vec<_>>().join(" + ")
    }

    /// Describes the actions of this step of the chaos schedule.
    pub fn what(&self) -> String {
        self.actions.iter().map(LabAction::to_string).collect::<Vec<_>>().join(" + ")
    }
}

/// The minimum number of owners before one is removed. The remaining two can still hold every flow twice.
const MIN_OWNERS: usize = 3;
/// The minimum number of owners that must remain when a site crashes.
const MIN_OWNERS_AFTER_SITE_CRASH: usize = 2;
/// A third of all open connections must deviate from their hashed backend. The target for the oldest connections is
/// higher, because few short connections deviate and the hash never divides them exactly evenly.
const MIN_DEVIATING_SHARE: f64 = 0.44;
/// The percentage of chaos steps that make a second cluster change.
const SECOND_CHANGE_PERCENT: u64 = 30;

/// The chaos schedule: an endless iterator over cluster changes and faults.
#[derive(Clone, Debug)]
pub struct Schedule {
    site: ChaosSite,
    rng: SplitMix64,
    /// `running` holds the members that run, and `drained` those with weight 0.
    running: BTreeSet<u32>,
    drained: BTreeSet<u32>,
    /// `backends` holds the configured backends, `unused` the drained ones, and `failing` the unhealthy ones.
    backends: BTreeSet<u32>,
    unused: BTreeSet<u32>,
    failing: BTreeSet<u32>,
    services: LabServices,
    /// The opening steps, which change the backends. They are stored in reverse order.
    opening: Vec<Step>,
    /// The kinds that have not yet been drawn in the current round.
    due: Vec<Kind>,
    /// The current step already injects packet loss, and must not do so twice.
    loss_made: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Kill,
    Crash,
    Pause,
    Restart,
    RestartWith(Mistake),
    Join,
    Leave,
    Partition,
    Split,
    Drain,
    Undrain,
    Loss,
    Reload,
    AddBackend,
    DrainBackend,
    FailBackend,
    MendBackend,
    CutSite,
    MuteSite,
    CrashSite,
    Reroute,
    CutClientLink,
    HangRouter,
    CutUpstream,
    ShutUplink,
    DrainSite,
    Services(ServiceUpdate),
}

const KINDS: [Kind; 27] = [
    Kind::Kill,
    Kind::Crash,
    Kind::Pause,
    Kind::Restart,
    Kind::RestartWith(Mistake::WrongKey),
    Kind::RestartWith(Mistake::Firewall),
    Kind::Join,
    Kind::Leave,
    Kind::Partition,
    Kind::Split,
    Kind::Drain,
    Kind::Undrain,
    Kind::Loss,
    Kind::Reload,
    Kind::AddBackend,
    Kind::DrainBackend,
    Kind::FailBackend,
    Kind::MendBackend,
    Kind::CutClientLink,
    Kind::Services(ServiceUpdate::AddVip),
    Kind::Services(ServiceUpdate::AddPort),
    Kind::Services(ServiceUpdate::RemoveServices),
    Kind::Services(ServiceUpdate::Rename),
    Kind::Services(ServiceUpdate::AddCheck),
    Kind::Services(ServiceUpdate::AddResetCheck),
    Kind::Services(ServiceUpdate::ChangeCheck),
    Kind::Services(ServiceUpdate::RemoveCheck),
];
/// Additional kinds for labs with several sites.
const SITE_KINDS: [Kind; 4] = [Kind::CutSite, Kind::MuteSite, Kind::CrashSite, Kind::Reroute];
/// The additional kinds with `owner_site = "local"`. Each is listed twice, so that a round has as many site faults.
const LOCAL_SITE_KINDS: [Kind; 4] = [Kind::CutSite, Kind::MuteSite, Kind::CutSite, Kind::MuteSite];
/// The kinds for the fabric topology, which replace all others.
const FABRIC_KINDS: [Kind; 4] = [Kind::HangRouter, Kind::CutUpstream, Kind::ShutUplink, Kind::DrainSite];

impl Kind {
    const fn spares_members(self) -> bool {
        matches!(
            self,
            Self::Loss
                | Self::Reload
                | Self::AddBackend
                | Self::DrainBackend
                | Self::FailBackend
                | Self::MendBackend
        )
    }
}

impl Schedule {
    /// Creates the schedule for a seed and a layout.
    pub fn new(seed: u64, site: ChaosSite) -> Self {
        let topology = match site.topology {
            Topology::Lan => 1,
            Topology::Routed => 2,
            Topology::Bgp => 3,
            Topology::Arp => 4,
            Topology::Fabric => 5,
        };
        let mut rng = SplitMix64(seed);
        // The number of sites is mixed in only if there are several, which keeps single-site schedules stable.
        let sites = (site.sites > 1).then_some(site.sites);
        for part in [topology, site.members, site.backends].into_iter().chain(sites) {
            rng = SplitMix64(rng.next() ^ u64::from(part));
        }
        let second = Duration::from_secs(1);
        let step = |action| Step { delay: second / 2, actions: vec![action] };
        let mut schedule = Self {
            site,
            rng,
            running: (1..=site.members).collect(),
            drained: BTreeSet::new(),
            backends: (1..=site.backends).collect(),
            unused: BTreeSet::new(),
            failing: BTreeSet::new(),
            services: LabServices::new(true),
            opening: Vec::new(),
            due: Vec::new(),
            loss_made: false,
        };
        // After these steps, most of the initial connections depend on their flow records.
        let first = site.backends + 1;
        for action in [
            LabAction::AddBackend(Some(first)),
            LabAction::AddBackend(Some(first + 1)),
            LabAction::DrainBackend(1),
        ] {
            schedule.apply_to_model(action);
            schedule.opening.push(step(action));
        }
        schedule.opening.reverse();
        schedule
    }

    /// Estimates the share of the initial connections that are not on their hashed backend. An initial backend that is
    /// still in use keeps a slot unless a new backend scores higher, and every backend is equally likely to score
    /// highest.
    fn deviating(&self, unused: &BTreeSet<u32>, failing: &BTreeSet<u32>) -> f64 {
        let used = |number: &&u32| !unused.contains(number) && !failing.contains(number);
        let old = self.backends.iter().filter(used).filter(|number| **number <= self.site.backends).count();
        let new = self.backends.iter().filter(used).filter(|number| **number > self.site.backends).count();
        1.0 - old as f64 / (self.site.backends as usize + new) as f64
    }

    /// Returns true if enough connections deviate with the `unused` backends drained, whether or not a failing backend
    /// recovers.
    fn deviates_enough(&self, unused: &BTreeSet<u32>) -> bool {
        let least = self.deviating(unused, &self.failing).min(self.deviating(unused, &BTreeSet::new()));
        least >= MIN_DEVIATING_SHARE
    }

    fn in_use(&self) -> usize {
        self.backends.len() - self.unused.union(&self.failing).count()
    }

    fn owners(&self) -> Vec<u32> {
        self.running.difference(&self.drained).copied().collect()
    }

    /// Returns the owners that may be taken out by a change of this kind.
    fn dispensable_owners(&self, kind: Kind) -> Vec<u32> {
        let owners = self.owners();
        if !self.site.has_local_sites {
            return owners;
        }
        // A site keeps one owner, or two beside a drained member: the lab waits for `safe_to_lose` unless a member runs alone.
        let is_dispensable = |id: &u32| {
            let is_neighbour = |other: &&u32| self.site.site_of(**other) == self.site.site_of(*id);
            let has_drain = kind == Kind::Drain || self.drained.iter().any(|other| is_neighbour(&other));
            owners.iter().filter(is_neighbour).count() >= if has_drain { MIN_OWNERS } else { 2 }
        };
        owners.iter().copied().filter(is_dispensable).collect()
    }

    /// Picks a target for a kind of change, or returns `None` if the change is not possible now.
    fn choose(&mut self, kind: Kind) -> Option<LabAction> {
        let owners = self.dispensable_owners(kind);
        let seconds = |rng: &mut SplitMix64, from: u64, to: u64| Duration::from_millis(rng.between(from, to));
        let enough = self.owners().len() >= MIN_OWNERS;
        let stoppable: Vec<u32> = owners.iter().copied().filter(|id| self.site.may_stop(*id)).collect();
        let site = self.site;
        let without_backend =
            |ids: &[u32]| -> Vec<u32> { ids.iter().copied().filter(|id| site.may_disconnect(*id)).collect() };
        match kind {
            Kind::Kill if enough => self.rng.pick(&stoppable).map(LabAction::Kill),
            Kind::Crash if enough => self.rng.pick(&without_backend(&stoppable)).map(LabAction::Crash),
            Kind::Restart if enough => self.rng.pick(&stoppable).map(LabAction::Restart),
            // Longer than `cluster.bootstrap_wait`, after which the member would form a cluster of its own.
            Kind::RestartWith(mistake) if enough => {
                let id = self.rng.pick(&stoppable)?;
                Some(LabAction::RestartWith(mistake, id, seconds(&mut self.rng, 7000, 9000)))
            }
            Kind::Leave if enough => self.rng.pick(&stoppable).map(LabAction::Leave),
            Kind::Drain if enough && self.drained.is_empty() => self.rng.pick(&owners).map(LabAction::Drain),
            Kind::Undrain => {
                // A drained member may have crashed with its site.
                let drained: Vec<u32> = self.drained.intersection(&self.running).copied().collect();
                self.rng.pick(&drained).map(LabAction::Undrain)
            }
            // The lengths range from well below the time to suspect a member to well above the time to confirm it down.
            Kind::Pause if enough => {
                let id = self.rng.pick(&owners)?;
                Some(LabAction::Pause(id, seconds(&mut self.rng, 200, 6000)))
            }
            Kind::Partition if enough => {
                let id = self.rng.pick(&without_backend(&owners))?;
                Some(LabAction::Partition(id, seconds(&mut self.rng, 200, 6000)))
            }
            // Shorter than the time to confirm a member down. The guarantee does not cover a split brain in which both
            // sides receive packets.
            Kind::Split if enough => {
                let id = self.rng.pick(&owners)?;
                Some(LabAction::Split(id, seconds(&mut self.rng, 100, 1000)))
            }
            Kind::Join => {
                let down: Vec<u32> =
                    (1..=self.site.member_hosts()).filter(|id| !self.running.contains(id)).collect();
                self.rng.pick(&down).map(|id| LabAction::Join(Some(id)))
            }
            Kind::Loss => {
                let share = self.rng.between(1, 5) as u32;
                Some(LabAction::Loss(share, seconds(&mut self.rng, 500, 4000)))
            }
            Kind::Reload => {
                let running: Vec<u32> = self.running.iter().copied().collect();
                let one = self.rng.between(0, 1) == 1;
                Some(LabAction::Reload(one.then(|| self.rng.pick(&running)).flatten()))
            }
            Kind::AddBackend => {
                let mut rest: Vec<u32> = (1..=self.site.backend_hosts())
                    .filter(|number| !self.backends.contains(number))
                    .collect();
                rest.extend(&self.unused);
                let number = self.rng.pick(&rest)?;
                let mut unused = self.unused.clone();
                unused.remove(&number);
                (number > self.site.backends || self.deviates_enough(&unused))
                    .then_some(LabAction::AddBackend(Some(number)))
            }
            Kind::DrainBackend if self.in_use() > 2 => {
                let number = self.pick_dispensable_backend()?;
                let mut unused = self.unused.clone();
                unused.insert(number);
                self.deviates_enough(&unused).then_some(LabAction::DrainBackend(number))
            }
            // Without a check the failure has no effect, and a check that resets is meant to break connections.
            Kind::FailBackend
                if self.in_use() > 2
                    && self.failing.is_empty()
                    && self.services.check() == Some(OnFailure::Keep) =>
            {
                let number = self.pick_dispensable_backend()?;
                let failing = BTreeSet::from([number]);
                (self.deviating(&self.unused, &failing) >= MIN_DEVIATING_SHARE)
                    .then_some(LabAction::FailBackend(Some(number)))
            }
            Kind::MendBackend => {
                let failing: Vec<u32> = self.failing.iter().copied().collect();
                self.rng.pick(&failing).map(|number| LabAction::MendBackend(Some(number)))
            }
            // During the partition, each side serves the traffic that enters there.
            Kind::CutSite | Kind::MuteSite if enough => {
                let number = self.rng.between(1, self.site.sites.into()) as u32;
                // The members of other local sites are confirmed down only after about 7 s.
                let length =
                    seconds(&mut self.rng, 200, if self.site.has_local_sites { 12_000 } else { 6000 });
                let cut = kind == Kind::CutSite;
                Some(if cut {
                    LabAction::CutSite(number, length)
                } else {
                    LabAction::MuteSite(number, length)
                })
            }
            Kind::CrashSite => {
                let goes = |id: &u32, number: u32| self.site.site_of(*id) == number;
                let leaves_enough = |number: &u32| {
                    let left = owners.iter().filter(|id| !goes(id, *number)).count();
                    let must_stay = |id| !site.may_stop(id) || !site.may_disconnect(id);
                    let spares = (1..=site.members).any(|id| goes(&id, *number) && must_stay(id));
                    left < owners.len() && left >= MIN_OWNERS_AFTER_SITE_CRASH && !spares
                };
                let sites: Vec<u32> = (1..=self.site.sites).filter(leaves_enough).collect();
                self.rng.pick(&sites).map(LabAction::CrashSite)
            }
            Kind::Reroute => {
                let number = self.rng.between(1, self.site.sites.into()) as u32;
                Some(LabAction::Reroute(number, seconds(&mut self.rng, 500, 6000)))
            }
            Kind::CutClientLink if enough => {
                // With ARP only the answering member receives clients' packets, so it is the usual target.
                let is_answering = self.site.topology == Topology::Arp && self.rng.between(0, 3) != 0;
                let id = if is_answering { None } else { Some(self.rng.pick(&owners)?) };
                Some(LabAction::CutClientLink(id, seconds(&mut self.rng, 200, 8000)))
            }
            // Most last long enough that a client would exceed the limit on its wait if traffic did not move away.
            Kind::HangRouter | Kind::CutUpstream => {
                let number = self.rng.between(1, 2 * u64::from(self.site.sites)) as u32;
                let length = seconds(&mut self.rng, 2000, 12_000);
                let hangs = kind == Kind::HangRouter;
                Some(if hangs {
                    LabAction::HangRouter(number, length)
                } else {
                    LabAction::CutUpstream(number, length)
                })
            }
            Kind::ShutUplink => {
                let number = self.rng.between(1, 2 * u64::from(self.site.members)) as u32;
                Some(LabAction::ShutUplink(number, seconds(&mut self.rng, 2000, 12_000)))
            }
            // Longer than the default advertisement interval, so that the traffic leaves the site.
            Kind::DrainSite if self.site.sites > 1 => {
                let number = self.rng.between(1, self.site.sites.into()) as u32;
                Some(LabAction::DrainSite(number, seconds(&mut self.rng, 20_000, 28_000)))
            }
            Kind::Services(change) => self.allows(change).then_some(LabAction::ChangeServices(change)),
            _ => None,
        }
    }

    /// Returns true if a change of the services has an effect now, and is not meant to break connections.
    fn allows(&self, change: ServiceUpdate) -> bool {
        let is_harmless = match change {
            // In a partition between sites, all members of a site agree that the remote backends are unhealthy.
            ServiceUpdate::AddResetCheck => self.failing.is_empty() && self.site.sites == 1,
            ServiceUpdate::RemoveCheck => self.failing.is_empty(),
            _ => true,
        };
        is_harmless && self.services.after(change).is_ok()
    }

    /// Picks a backend to drain or fail. With BGP, a site without a usable backend withdraws the VIP, and a local site's
    /// connections do not survive that route change.
    fn pick_dispensable_backend(&mut self) -> Option<u32> {
        let (site, usable) = (self.site, self.usable());
        let number = self.rng.pick(&usable)?;
        let is_last =
            usable.iter().filter(|other| site.site_of(**other) == site.site_of(number)).count() == 1;
        let moves_clients = is_last && site.has_local_sites && site.topology == Topology::Bgp;
        (!moves_clients).then_some(number)
    }

    fn usable(&self) -> Vec<u32> {
        let unusable: BTreeSet<u32> = self.unused.union(&self.failing).copied().collect();
        self.backends.difference(&unusable).copied().collect()
    }

    /// Updates the model of the cluster with the lasting effect of an action.
    fn apply_to_model(&mut self, action: LabAction) {
        match action {
            LabAction::Kill(id) | LabAction::Crash(id) | LabAction::Leave(id) => {
                self.running.remove(&id);
            }
            LabAction::CrashSite(number) => {
                let site = self.site;
                self.running.retain(|id| site.site_of(*id) != number);
            }
            LabAction::Join(Some(id)) => {
                self.running.insert(id);
            }
            LabAction::Drain(id) => {
                self.drained.insert(id);
            }
            LabAction::Undrain(id) => {
                self.drained.remove(&id);
            }
            LabAction::AddBackend(Some(number)) => {
                self.backends.insert(number);
                self.unused.remove(&number);
            }
            LabAction::DrainBackend(number) => {
                self.unused.insert(number);
            }
            LabAction::FailBackend(Some(number)) => {
                self.failing.insert(number);
            }
            LabAction::MendBackend(Some(number)) => {
                self.failing.remove(&number);
            }
            LabAction::ChangeServices(change) => {
                self.services = self.services.after(change).unwrap_or(self.services)
            }
            _ => {}
        }
    }

    /// Draws an action from the kinds that are still due in this round and that satisfy `fits`.
    fn draw(&mut self, fits: impl Fn(Kind) -> bool) -> Option<LabAction> {
        let mut tried = Vec::new();
        loop {
            let candidates: Vec<usize> = (0..self.due.len())
                .filter(|at| fits(self.due[*at]) && !tried.contains(&self.due[*at]))
                .collect();
            let at = self.rng.pick(&candidates)?;
            let kind = self.due[at];
            if let Some(action) = self.choose(kind) {
                self.due.remove(at);
                self.apply_to_model(action);
                self.loss_made |= kind == Kind::Loss;
                return Some(action);
            }
            tried.push(kind);
        }
    }
}

impl Iterator for Schedule {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        if let Some(step) = self.opening.pop() {
            return Some(step);
        }
        self.loss_made = false;
        // With too few owners most kinds are impossible, so make it likely that a member returns soon.
        let few = self.owners().len() < MIN_OWNERS;
        if few && self.rng.between(0, 1) == 0 {
            self.due.extend([Kind::Join, Kind::Undrain]);
        }
        // A round removes more members than it adds. Without extra joins, only one site would soon have members.
        let is_thin = self.site.sites > 1 && self.running.len() * 3 <= self.site.members as usize * 2;
        let refills = is_thin && self.rng.between(0, 3) != 0;
        if refills {
            self.due.push(Kind::Join);
        }
        let first = match self.draw(|kind| !refills || kind == Kind::Join) {
            Some(action) => action,
            None if self.site.topology == Topology::Fabric => {
                self.due.extend(FABRIC_KINDS);
                self.draw(|_| true)?
            }
            None => {
                // Kinds left over from the last round stay in the list, so they are more likely in this one.
                self.due.extend(KINDS);
                if self.site.sites > 1 {
                    self.due.extend(if self.site.has_local_sites { LOCAL_SITE_KINDS } else { SITE_KINDS });
                }
                if self.site.is_drawn {
                    self.due.extend([Kind::Services(ServiceUpdate::ChangeBalance); 3]);
                }
                self.draw(|_| true)?
            }
        };
        let mut actions = vec![first];
        if self.rng.between(0, 99) < SECOND_CHANGE_PERCENT {
            // The second change does not affect members, and does not undo the first. A change of the services gets none,
            // because a backend change would run before it, under the previous health check.
            let loss_made = self.loss_made;
            let gentle = |kind: Kind| kind.spares_members() && !(loss_made && kind == Kind::Loss);
            if !is_backend_change(first)
                && !matches!(first, LabAction::ChangeServices(_))
                && let Some(action) = self.draw(gentle)
            {
                actions.insert(if is_backend_change(action) { 0 } else { 1 }, action);
            }
        }
        Some(Step { delay: Duration::from_millis(self.rng.between(500, 2000)), actions })
    }
}

/// Returns true if the action changes the backend table.
pub const fn is_backend_change(action: LabAction) -> bool {
    matches!(
        action,
        LabAction::AddBackend(_)
            | LabAction::DrainBackend(_)
            | LabAction::FailBackend(_)
            | LabAction::MendBackend(_)
    )
}

/// SplitMix64 (Steele, Lea and Flood, OOPSLA 2014). It yields the same numbers on every platform and in every version.
#[derive(Clone, Debug)]
pub(crate) struct SplitMix64(pub(crate) u64);

impl SplitMix64 {
    const fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let value = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ (value >> 31)
    }

    pub(crate) const fn between(&mut self, from: u64, to: u64) -> u64 {
        from + self.next() % (to - from + 1)
    }

    pub(crate) const fn toss(&mut self) -> bool {
        self.between(0, 1) == 1
    }

    pub(crate) fn pick<T: Copy>(&mut self, among: &[T]) -> Option<T> {
        if among.is_empty() { None } else { Some(among[(self.next() % among.len() as u64) as usize]) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn site(topology: Topology) -> ChaosSite {
        ChaosSite {
            topology,
            sites: 1,
            members: 4,
            backends: 3,
            is_drawn: false,
            has_local_sites: false,
            shared_hosts: 0,
        }
    }

    fn steps(seed: u64, topology: Topology) -> Vec<Step> {
        Schedule::new(seed, site(topology)).take(300).collect()
    }

    #[test]
    fn schedule_depends_only_on_seed_and_layout() {
        assert_eq!(steps(7, Topology::Lan), steps(7, Topology::Lan));
        assert_ne!(steps(7, Topology::Lan), steps(8, Topology::Lan));
        assert_ne!(steps(7, Topology::Lan), steps(7, Topology::Routed));
        assert_ne!(
            steps(1, Topology::Routed),
            steps(2, Topology::Lan),
            "a different seed must not cancel out a different topology"
        );
    }

    #[test]
    fn host_of_a_backend_stays_connected() {
        for (shared_hosts, first) in [(0, 1), (3, 4)] {
            let schedule = Schedule::new(1, ChaosSite { shared_hosts, ..site(Topology::Lan) });
            let disconnected =
                schedule.take(600).flat_map(|step| step.actions).filter_map(|action| match action {
                    LabAction::Crash(id) | LabAction::Partition(id, _) => Some(id),
                    _ => None,
                });
            assert_eq!(disconnected.min(), Some(first));
        }
    }

    #[test]
    fn schedule_is_endless_and_soon_covers_every_kind() {
        for seed in 0..50 {
            let steps = steps(seed, Topology::Lan);
            assert_eq!(steps.len(), 300, "seed {seed}");
            let kinds: BTreeSet<&str> =
                steps[..100].iter().flat_map(|step| &step.actions).map(LabAction::kind).collect();
            assert!(kinds.len() >= KINDS.len(), "seed {seed}: only {kinds:?}");
        }
    }

    /// Ten minutes of the chaos schedule have about 120 steps.
    #[test]
    fn ten_minutes_cut_client_links_and_make_every_service_change() {
        for topology in [Topology::Lan, Topology::Routed, Topology::Bgp, Topology::Arp] {
            for seed in 0..50 {
                let actions: Vec<LabAction> =
                    steps(seed, topology).into_iter().take(100).flat_map(|step| step.actions).collect();
                for change in ServiceUpdate::ALL {
                    assert!(
                        actions.contains(&LabAction::ChangeServices(change)),
                        "seed {seed}: no {change:?}"
                    );
                }
                assert!(
                    actions.iter().any(|action| matches!(action, LabAction::CutClientLink(..))),
                    "seed {seed}"
                );
            }
        }
    }

    #[test]
    fn answering_member_is_the_usual_target_only_with_arp() {
        let targets = |topology| {
            let actions = steps(1, topology).into_iter().flat_map(|step| step.actions);
            let cuts = actions.filter_map(|action| match action {
                LabAction::CutClientLink(id, _) => Some(id),
                _ => None,
            });
            cuts.partition::<Vec<_>, _>(Option::is_none)
        };
        let (answering, named) = targets(Topology::Arp);
        assert!(answering.len() > named.len(), "{answering:?}, {named:?}");
        assert_eq!(targets(Topology::Lan).0, []);
    }

    #[test]
    fn backends_fail_only_under_a_check_that_keeps_connections() {
        for seed in 0..200 {
            let (mut services, mut is_failing) = (LabServices::new(true), false);
            for action in steps(seed, Topology::Arp).into_iter().flat_map(|step| step.actions) {
                match action {
                    LabAction::ChangeServices(change) => services = services.after(change).unwrap(),
                    LabAction::FailBackend(_) => is_failing = true,
                    LabAction::MendBackend(_) => is_failing = false,
                    _ => {}
                }
                assert!(!is_failing || services.check() == Some(OnFailure::Keep), "seed {seed}: {action}");
            }
        }
    }

    const SITES: ChaosSite = ChaosSite { sites: 3, members: 6, ..site(Topology::Routed) };

    #[test]
    fn multi_site_schedule_soon_covers_site_faults() {
        for seed in 0..50 {
            let steps: Vec<Step> = Schedule::new(seed, SITES).take(100).collect();
            let kinds: BTreeSet<&str> =
                steps.iter().flat_map(|step| &step.actions).map(LabAction::kind).collect();
            assert!(!kinds.contains("add reset check"), "seed {seed}");
            assert_eq!(kinds.len(), KINDS.len() - 1 + SITE_KINDS.len(), "seed {seed}: only {kinds:?}");
        }
    }

    #[test]
    fn each_round_of_a_fabric_has_each_of_its_faults() {
        let two_sites = ChaosSite { sites: 2, ..site(Topology::Fabric) };
        for (site, expected) in [
            (site(Topology::Fabric), &["cut upstream", "hang router", "shut uplink"][..]),
            (two_sites, &["cut upstream", "drain site", "hang router", "shut uplink"]),
        ] {
            let mut kinds: Vec<String> =
                Schedule::new(1, site).skip(3).take(120).map(|step| step.kind()).collect();
            for round in kinds.chunks_mut(expected.len()) {
                round.sort();
                assert_eq!(round, expected);
            }
        }
    }

    #[test]
    fn drawn_run_changes_the_balance_and_never_stops_its_first_members() {
        for site in [site(Topology::Arp), SITES].map(|site| ChaosSite { is_drawn: true, ..site }) {
            let actions: Vec<LabAction> =
                Schedule::new(1, site).take(600).flat_map(|step| step.actions).collect();
            assert!(actions.contains(&LabAction::ChangeServices(ServiceUpdate::ChangeBalance)));
            let stopped = actions.iter().filter_map(|action| match action {
                LabAction::Kill(id)
                | LabAction::Crash(id)
                | LabAction::Leave(id)
                | LabAction::Restart(id)
                | LabAction::RestartWith(_, id, _)
                | LabAction::CrashSite(id) => Some(*id),
                _ => None,
            });
            assert_eq!(stopped.min(), Some(LONG_RUNNING + 1));
        }
    }

    #[test]
    fn all_sites_usually_have_members() {
        let site = ChaosSite { members: 9, ..SITES };
        let mut schedule = Schedule::new(1, site);
        let whole = (0..1000).filter(|_| {
            schedule.next();
            schedule.running.iter().map(|id| site.site_of(*id)).collect::<BTreeSet<_>>().len() == 3
        });
        assert!(whole.count() > 700);
    }

    #[test]
    fn local_site_keeps_its_clients_and_an_owner() {
        for has_local_sites in [true, false] {
            let mut schedule = Schedule::new(1, ChaosSite { has_local_sites, ..SITES });
            let is_kept = (0..1000).all(|_| {
                let step = schedule.next().unwrap();
                let sites: BTreeSet<u32> = schedule.owners().iter().map(|id| SITES.site_of(*id)).collect();
                sites.len() == 3
                    && !step.actions.iter().any(|action| matches!(action, LabAction::Reroute(..)))
            });
            assert_eq!(is_kept, has_local_sites);
        }
    }

    #[test]
    fn local_site_keeps_a_backend_only_with_bgp() {
        for (topology, expected) in [(Topology::Bgp, true), (Topology::Routed, false)] {
            let mut schedule = Schedule::new(1, ChaosSite { topology, has_local_sites: true, ..SITES });
            let is_kept = (0..1000).all(|_| {
                schedule.next();
                schedule.usable().iter().map(|number| SITES.site_of(*number)).collect::<BTreeSet<_>>().len()
                    == 3
            });
            assert_eq!(is_kept, expected, "{topology:?}");
        }
    }

    /// Checks the schedule against an independent model of the cluster.
    #[test]
    fn schedule_stays_within_the_guarantee() {
        for (seed, site) in (0..200).flat_map(|seed| [(seed, site(Topology::Routed)), (seed, SITES)]) {
            let mut running: BTreeSet<u32> = (1..=site.members).collect();
            let mut drained = BTreeSet::new();
            for step in Schedule::new(seed, site).take(300) {
                assert!((1..=2).contains(&step.actions.len()));
                let member_changes = step.actions.iter().filter(|action| action.changes_members()).count();
                assert!(member_changes <= 1, "seed {seed}: {step:?}");
                assert!(step.delay >= Duration::from_millis(500));
                for action in step.actions {
                    let owners: BTreeSet<u32> = running.difference(&drained).copied().collect();
                    match action {
                        LabAction::Kill(id) | LabAction::Crash(id) | LabAction::Leave(id) => {
                            assert!(owners.len() >= 3, "seed {seed}: {action} of {owners:?}");
                            assert!(running.remove(&id));
                        }
                        LabAction::Pause(id, _)
                        | LabAction::Restart(id)
                        | LabAction::RestartWith(_, id, _)
                        | LabAction::Partition(id, _)
                        | LabAction::Split(id, _) => {
                            assert!(owners.len() >= 3 && owners.contains(&id), "seed {seed}: {action}");
                        }
                        LabAction::Drain(id) => {
                            assert!(owners.len() >= 3);
                            assert!(running.contains(&id) && drained.insert(id));
                        }
                        LabAction::Undrain(id) => assert!(running.contains(&id) && drained.remove(&id)),
                        LabAction::Join(Some(id)) => assert!(id <= site.members + 1 && running.insert(id)),
                        LabAction::CrashSite(number) => {
                            running.retain(|id| site.site_of(*id) != number);
                            assert!(running.difference(&drained).count() >= 2, "seed {seed}: {action}");
                        }
                        LabAction::CrashBackend(_) | LabAction::Enter(_) => panic!("seed {seed}: {action}"),
                        _ => {}
                    }
                }
            }
        }
    }

    /// Uses the real backend table rather than the schedule's estimate.
    #[test]
    fn a_third_of_initial_connections_deviates_after_opening_steps() {
        use phalanx_flow::backend_slots::{BackendTable, RankedBackend};
        use phalanx_flow::{BackendId, Method};
        let id = |number: u32| {
            BackendId::new(format!("10.0.1.{}", 100 + number).parse().unwrap(), Method::L2, 6080)
        };
        let table = |numbers: &BTreeSet<u32>| {
            let ranked: Vec<RankedBackend> =
                numbers.iter().map(|number| RankedBackend { id: id(*number), weight: 100 }).collect();
            BackendTable::new([1, 2], &ranked)
        };
        let start = table(&(1..=3).collect());
        for seed in phalanx_testkit::seeds(0..10) {
            let (mut usable, mut failing) = ((1..=3).collect::<BTreeSet<u32>>(), BTreeSet::new());
            for (index, step) in steps(seed, Topology::Lan).into_iter().take(120).enumerate() {
                for action in step.actions {
                    match action {
                        LabAction::AddBackend(Some(number)) => drop(usable.insert(number)),
                        LabAction::DrainBackend(number) => drop(usable.remove(&number)),
                        LabAction::FailBackend(Some(number)) => drop(failing.insert(number)),
                        LabAction::MendBackend(Some(number)) => drop(failing.remove(&number)),
                        _ => {}
                    }
                }
                let now = table(&usable.difference(&failing).copied().collect());
                let slots = (0..4096u16).map(|slot| slot * 16);
                let moved = slots.filter(|slot| start.best(*slot) != now.best(*slot)).count();
                assert!(index < 2 || moved * 3 >= 4096, "seed {seed}, step {index}: {moved} of 4096");
            }
        }
    }
}
