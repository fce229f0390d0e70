//! From views, configuration and health to the [`Plan`] in force.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::Hasher as _;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_flow::member::Liveness;
use phalanx_flow::row_table::{RankingError, SiteRule};
use phalanx_flow::score::Scoring;
use phalanx_flow::slots::RankedBackend;
use phalanx_flow::{BackendId, FlowKey, FlowSeed, MemberId, Method, flow_hash};
use phalanx_forwarder::{Handoff, Plan, SlotSet};
use phalanx_membership::{KeyRing, MemberView, View};
use siphasher::sip::SipHasher24;

use crate::shared::SharedTables;

mod backends;
mod preferences;
mod rows;
mod services;
mod table;

use backends::Backends;
pub use rows::{Rows, Snapshot, are_apart};
pub use services::Service;
use services::{ServiceName, Services, name_of};
pub use table::{SentAhead, TableChange, TableRanking};

/// SYNs in slots that changed are replicated at once for this long: as long as a client goes on repeating its SYN
/// before it gives the connection up for the application to see.
pub const REMAPPED: Duration = Duration::from_secs(10);

/// So long a suspicion is new. One that comes of lost datagrams is mostly refuted by then, even if four in ten are lost.
const SUSPICION_IS_NEW: Duration = Duration::from_millis(500);

/// What does not change while the daemon runs.
#[derive(Clone, Debug)]
pub struct Fixed {
    /// Our name.
    pub local: MemberId,
    /// Our data address: source of what we send to members and backends.
    pub address: IpAddr,
    /// Seed of the flow hash, and of the rankings.
    pub seed: FlowSeed,
    /// How members are ranked.
    pub scoring: Scoring,
    /// Number of rows.
    pub rows: usize,
    /// Where backups stand.
    pub site_rule: SiteRule,
    /// All sites, by number from 1 on, with [`SiteRule::Entry`]; else none.
    pub sites: Arc<[String]>,
    /// Our site.
    pub site: String,
    /// Backups of every row: 1 or 2.
    pub backups: usize,
    /// How packets are handed off.
    pub handoff: Handoff,
    /// `replicate = "syn"`.
    pub replicate_syn: bool,
}

/// Whom a plan's next hops lead to; positions are those of the plan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Destinations {
    /// The members' data addresses. The position of one that went stays.
    pub members: Vec<Destination>,
    /// The backends' addresses.
    pub backends: Vec<Destination>,
    /// The VIPs, which must not become the source address of a tunnel.
    pub vips: BTreeSet<IpAddr>,
}

/// An address to find the next hop to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Destination {
    /// Where it is.
    pub address: IpAddr,
    /// Our address, by which hosts may choose the way; none where we have none of its family.
    pub source: Option<IpAddr>,
    /// The backend that is there, whose name says how packets reach it; `None`: a member.
    pub backend: Option<BackendId>,
    /// Whether a next hop that is not found is missed: not that of a member that is down, nor of a backend that no service has any more.
    pub is_needed: bool,
}

impl Destination {
    /// Whether packets reach it only on a network of our own: they still say the service's address, so that a router would send them back.
    pub fn is_on_link(&self) -> bool {
        self.backend.is_some_and(|backend| backend.method == Method::L2 as u8)
    }
}

/// Builds plans. See the module's doc.
pub struct Planner {
    fixed: Fixed,
    /// Who holds which flows.
    pub rows: Rows,
    services: Services,
    backends: Backends,
    /// See [`Self::fragmenting`].
    fragments: bool,
    /// Until when the last suspicion is new.
    new_suspect: Option<Instant>,
}

impl Planner {
    /// A planner that knows nobody but the local member, and no backend.
    pub fn new(fixed: Fixed) -> Result<Self, RankingError> {
        Ok(Self {
            rows: Rows::new(&fixed)?,
            services: Services::default(),
            backends: Backends::new(fixed.address),
            fixed,
            fragments: false,
            new_suspect: None,
        })
    }

    /// The same, and hand-offs that are too large for the path go in fragments as soon as every member takes them.
    pub fn fragmenting(self) -> Self {
        Self { fragments: true, ..self }
    }

    /// The same, and it shares what it computes with the other planners of this process that have been given `tables`.
    pub fn sharing(mut self, tables: Arc<SharedTables>) -> Self {
        self.rows.share(tables);
        self
    }

    /// Takes the cookies of hand-offs from the cluster keys: the first to send, the second accepted besides.
    pub fn set_keys(&mut self, keys: &KeyRing) {
        let mut cookies = keys.cookies();
        self.fixed.handoff.cookie = cookies.next().unwrap_or_default();
        self.fixed.handoff.old_cookie = cookies.next();
    }

    /// Takes over the services of a configuration; those that stay keep their backends until [`Self::set_usable`] says otherwise.
    pub fn set_services(&mut self, configs: &[Service]) {
        self.services.set(configs, self.fixed.seed);
        for config in configs {
            for backend in &config.backends {
                self.backends.register(*backend);
            }
        }
    }

    /// Saves the services and backends, for [`Self::roll_back`].
    pub(crate) fn checkpoint(&self) -> Checkpoint {
        Checkpoint { services: self.services.clone(), backends: self.backends.clone() }
    }

    /// Undoes all changes of services and backends since the checkpoint. No plan may have been installed meanwhile.
    pub(crate) fn roll_back(&mut self, checkpoint: Checkpoint) {
        (self.services, self.backends) = (checkpoint.services, checkpoint.backends);
    }

    /// The services in force.
    pub fn services(&self) -> impl Iterator<Item = &Service> {
        self.services.iter().map(|plan| &plan.config)
    }

    /// Of each service whose backends would change if these were they, one list a service: the slots that would.
    pub fn slots_that_would_change(&self, usable: &[Vec<RankedBackend>]) -> ChangedSlots<'_> {
        let mut changed = HashMap::new();
        for (plan, usable) in self.services.iter().zip(usable) {
            if let Some(slots) = plan.slots_of(usable, &self.backends) {
                changed.insert(plan.config.name(), plan.changes_to(&Arc::new(slots)));
            }
        }
        ChangedSlots { planner: self, changed }
    }

    /// Makes these the backends that new flows of a service go to. Slots that change are unsettled for [`REMAPPED`] from `now`.
    pub fn set_usable(&mut self, service: usize, usable: &[RankedBackend], now: Instant) {
        for backend in usable {
            self.backends.register(backend.id);
        }
        if let Some(plan) = self.services.get_mut(service) {
            plan.set_usable(usable, &self.backends, now);
        }
    }

    /// Makes these the backends that have failed and whose flows are to leave them; whether that changes anything.
    pub fn set_failed(&mut self, service: usize, failed: &[BackendId]) -> bool {
        let Some(plan) = self.services.get_mut(service) else { return false };
        let changes = plan.failed != failed;
        plan.failed = failed.to_vec();
        changes
    }

    /// Makes these the backends that flows of a service still name and its configuration does not: flows are to leave them, too. Whether that
    /// changes anything.
    pub fn set_left_behind(&mut self, service: usize, backends: &[BackendId]) -> bool {
        let Some(plan) = self.services.get_mut(service) else { return false };
        let changes = plan.left_behind != backends;
        plan.left_behind = backends.to_vec();
        changes
    }

    /// Members are suspected, or lost; `newly`: one of them was not before.
    ///
    /// For [`REMAPPED`] from `now` what nobody knows goes by the backends of the time when that one was last heard
    /// ([`PlanService::earlier`](phalanx_forwarder::PlanService::earlier)): what it forwarded and told nobody, it forwarded by those.
    ///
    /// `agreed`: since when those that are missing are known to have had our lists of backends, if they have said so.
    pub fn note_missing(&mut self, now: Instant, newly: bool, agreed: Option<Instant>) {
        self.services.note_missing(now, newly, agreed);
        if newly {
            self.new_suspect = Some(now + SUSPICION_IS_NEW);
        }
    }

    /// What new flows go to that enter at other sites: for each site of the cluster, in its order, a list for each service.
    pub fn set_usable_elsewhere(&mut self, usable: &[Vec<Vec<RankedBackend>>], now: Instant) {
        self.services.set_usable_elsewhere(usable, now);
    }

    /// After [`Self::note_missing`]: if the last owners of another site are suspected, gone or back without their flows, its connections come
    /// to us. What nobody knows of them goes by the backends that it preferred when it was last heard.
    pub fn note_lost_site(&mut self, before: &View, view: &View) {
        let site_of = |member: &MemberView| rows::site_number(&self.fixed.sites, &member.metadata.site);
        let goes_on = |was: &MemberView| {
            view.get(was.id).is_some_and(|is| is.boot == was.boot && is.liveness == Liveness::Alive)
        };
        let (living, missing): (Vec<_>, Vec<_>) =
            before.ranked().map(|(owner, _)| owner).partition(|owner| goes_on(owner));
        let lives = |site: u8| living.iter().any(|owner| site_of(owner) == site);
        let mut sites = missing.into_iter().map(site_of);
        if let Some(site) = sites.find(|site| *site != 0 && *site != self.site() && !lives(*site)) {
            self.services.lose_site(site, &self.backends);
        }
    }

    /// Forgets what has had its time: unsettled slots, what they were before, that a suspicion is new. Whether that changes the plan.
    pub fn expire(&mut self, now: Instant) -> bool {
        let has_aged = self.new_suspect.take_if(|until| *until <= now).is_some();
        self.services.expire(now) || has_aged
    }

    /// Gives a backend a position, ours or another member's; whether it is new.
    pub fn register(&mut self, id: BackendId) -> bool {
        self.backends.register(id)
    }

    /// Whether there are backends that belong to no service, and are kept for the flows that may name them.
    pub fn has_strays(&self) -> bool {
        self.backends.ids().any(|id| !self.services.have(&id))
    }

    /// Gives away the positions of backends that belong to no service and that neither a flow names (`named`) nor the slots of before.
    /// Returns how many; the plan has changed if there are any.
    pub fn forget_backends(&mut self, named: &HashSet<BackendId>) -> usize {
        let slots = self.services.positions();
        let services = &self.services;
        self.backends.forget(|id, index| !services.have(id) && !named.contains(id) && !slots.contains(&index))
    }

    /// The number of a flow's service, and the backend that the consistent table gives the flow.
    pub fn consistent(&self, key: &FlowKey) -> Option<(usize, Option<BackendId>)> {
        let service = self.services.position(&name_of(key))?;
        let backend = self.services.get(service)?.slots.get(self.slot(key));
        Some((service, self.backends.get(backend)))
    }

    /// Our slot of a service's table for a flow.
    pub fn slot(&self, key: &FlowKey) -> u16 {
        flow_hash(self.fixed.seed, key) as u16
    }

    /// Whether we learn what becomes of packets that we hand off (`cache = "learned"`).
    pub const fn learns(&self) -> bool {
        self.fixed.handoff.learns
    }

    /// The number of our site, where owners stand at the site of entry; else 0.
    pub fn site(&self) -> u8 {
        rows::site_number(&self.fixed.sites, &self.fixed.site)
    }

    /// The plan to install now.
    pub fn plan(&self) -> Plan {
        let (members, previous) = self.rows.to_plan();
        Plan {
            local: self.rows.slot_of(self.fixed.local),
            site: self.site(),
            seed: self.fixed.seed,
            row_function: self.rows.current().table.row_function(),
            members,
            has_new_suspect: self.new_suspect.is_some(),
            rows: Arc::clone(self.rows.in_force()),
            previous,
            handoff: Handoff {
                fragment: self.fixed.handoff.fragment || self.fragments && !self.rows.has_first(),
                ..self.fixed.handoff
            },
            services: self.services.to_plan(&self.backends, self.fixed.replicate_syn),
            backends: self.backends.to_plan(),
        }
    }

    /// Whom the next-hop driver has to resolve for this plan.
    pub fn destinations(&self) -> Destinations {
        Destinations {
            members: self.rows.destinations(),
            backends: self.backends.destinations(|id| self.services.have(id)),
            vips: self.services().map(|service| service.address).collect(),
        }
    }
}

/// See [`Planner::checkpoint`].
pub(crate) struct Checkpoint {
    services: Services,
    backends: Backends,
}

/// Slots that change, by service.
pub struct ChangedSlots<'a> {
    planner: &'a Planner,
    changed: HashMap<ServiceName, SlotSet>,
}

impl ChangedSlots<'_> {
    /// Whether no service changes.
    pub fn is_empty(&self) -> bool {
        self.changed.is_empty()
    }

    /// Whether the flow is in one.
    pub fn has(&self, key: &FlowKey) -> bool {
        self.changed.get(&name_of(key)).is_some_and(|slots| slots.contains(self.planner.slot(key)))
    }
}

/// The ranking key of a service's backends: each service ranks them anew, every member alike.
pub fn service_key(seed: FlowSeed, address: IpAddr, port: u16, protocol: u8) -> [u64; 2] {
    let [k0, k1] = seed.0;
    let part = |salt: u8| {
        let mut hasher = SipHasher24::new_with_keys(k0, k1);
        hasher.write_u8(salt);
        hasher.write(&phalanx_flow::key::octets(address).0);
        hasher.write(&port.to_be_bytes());
        hasher.write_u8(protocol);
        hasher.finish()
    };
    [part(1), part(2)]
}

#[cfg(test)]
mod tests;
