//! Members at several sites, and the network between them. Requests on streams take no time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use phalanx_catalog::{
    Answer, Author, Catalog, Coordinator, CoordinatorHost, Definition, Origin, Peer, Presence, Pull, Pulled,
    ReplicaId, Stamp, Statement, Ticket,
};
use phalanx_flow::MemberId;
use phalanx_membership::{
    CatalogSummary, ClusterView, Config, Digest, Directory, DirectoryEvent, DownReason, Event,
    Incompatibility, KeyRing, MemberState, MemberView, Membership, Metadata,
};

const STEP: Duration = Duration::from_millis(10);
const WAN_DELAY: Duration = Duration::from_millis(40);
const STEPS_PER_COMPARISON: u32 = 25;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Pools {
    /// All sites share a row table.
    One,
    /// Each site has its own pool, beside the directory.
    Two,
}

pub(super) struct Node {
    pub(super) site: Membership,
    directory: Directory,
    site_number: u64,
    metadata: Metadata,
    pub(super) catalog: Catalog,
    coordinator: Coordinator,
    /// The members of other sites that the directory has reported as gone.
    pub(super) downs: Vec<(MemberId, DownReason)>,
    pub(super) has_exited: bool,
}

pub(super) struct World {
    now: Instant,
    random_state: u64,
    pub(super) nodes: Vec<Node>,
    /// The datagrams in flight by their arrival, each with its sender and recipient.
    in_flight: BTreeMap<Instant, Vec<(usize, usize, Vec<u8>)>>,
    /// The pairs of sites in which nothing passes from the first to the second.
    pub(super) cuts: BTreeSet<(u64, u64)>,
    /// The changes of a ranking or of a member's liveness, in any site's own pool.
    pub(super) disturbances: usize,
}

impl World {
    /// Starts all members at once. Each other site knows only the members of the first.
    pub(super) fn new(sites: usize, size: usize, pools: Pools, seed: u64, id_of: fn(usize) -> u32) -> Self {
        let now = Instant::now();
        let members_of = |site: usize| (site * size..(site + 1) * size).map(address).collect();
        let node = |index: usize| {
            let site_number = index / size;
            let metadata = Metadata {
                weight: 1,
                site: format!("site-{site_number}"),
                transfer_address: Some(address(index)),
                ..Metadata::default()
            };
            let mut config =
                Config::new(MemberId(id_of(index)), address(index), KeyRing::new(vec![[1; 32]]).unwrap());
            config.metadata = metadata.clone();
            config.boot = 1 + index as u64;
            config.seeds = members_of(if pools == Pools::Two { site_number } else { 0 });
            let seed = seed << 32 | index as u64;
            let site = Membership::new(config, seed, now).unwrap();
            Node {
                directory: Directory::new(&site, members_of(0), !seed, now).unwrap(),
                site,
                site_number: site_number as u64,
                metadata,
                catalog: Catalog::new(ReplicaId(1 + index as u64)),
                coordinator: Coordinator::default(),
                downs: Vec::new(),
                has_exited: false,
            }
        };
        Self {
            now,
            random_state: seed,
            nodes: (0..sites * size).map(node).collect(),
            in_flight: BTreeMap::new(),
            cuts: BTreeSet::new(),
            disturbances: 0,
        }
    }

    pub(super) fn converged(sites: usize, size: usize, pools: Pools, seed: u64) -> Self {
        let mut world = Self::new(sites, size, pools, seed, |index| 1 + index as u32);
        world.converge();
        world.disturbances = 0;
        world
    }

    pub(super) fn random(&mut self, below: u64) -> u64 {
        self.random_state = Digest::of(&self.random_state.to_be_bytes()).0;
        self.random_state % below
    }

    pub(super) fn isolate(&mut self, site: u64) {
        self.cuts
            .extend(self.nodes.iter().flat_map(|node| [(site, node.site_number), (node.site_number, site)]));
    }

    pub(super) fn leave(&mut self, index: usize) {
        self.nodes[index].site.leave(self.now);
    }

    pub(super) fn add_service(&mut self, index: usize, name: &str) {
        let definition = Definition { settings: name.to_owned(), backends: BTreeMap::new() };
        let statement = Statement {
            services: [(name.to_owned(), Some(definition))].into(),
            restates: false,
            acknowledges: false,
            author: Author { name: "test".to_owned(), member: 1 },
            stamp: Stamp::default(),
        };
        self.nodes[index].catalog.state(1, statement);
    }

    pub(super) fn incompatibilities(&self, index: usize) -> Vec<Incompatibility> {
        let node = &self.nodes[index];
        node.directory.incompatible_peers(self.now, &node.site).iter().map(|peer| peer.why).collect()
    }

    /// Runs until every member lists all others as active and alive, with its own catalog.
    pub(super) fn converge(&mut self) {
        for _ in 0..90 {
            self.run(Duration::from_secs(1));
            let running = || self.nodes.iter().filter(|node| !node.has_exited);
            let has_converged = |node: &Node| {
                let members = node.cluster().members;
                let agrees = |member: &MemberView| {
                    member.is_in_force()
                        && !member.suspected
                        && member.metadata.catalog.is_some_and(|its| its.digest == node.catalog.digest())
                };
                members.len() == running().count() && members.iter().all(agrees)
            };
            if running().all(has_converged) {
                return;
            }
        }
        panic!(
            "the members list {:?} members",
            self.nodes.iter().map(|node| node.cluster().members.len()).collect::<Vec<_>>()
        );
    }

    pub(super) fn run(&mut self, time: Duration) {
        for step in 0..time.div_duration_f32(STEP) as u32 {
            self.now += STEP;
            for (from, to, datagram) in self.in_flight.remove(&self.now).unwrap_or_default() {
                let node = &mut self.nodes[to];
                if Directory::is_recipient(&datagram) {
                    node.directory.handle_datagram(self.now, address(from), &datagram);
                } else {
                    node.site.handle_datagram(self.now, address(from), &datagram);
                }
            }
            for index in 0..self.nodes.len() {
                if self.nodes[index].has_exited {
                    continue;
                }
                self.drive(index);
                if step.is_multiple_of(STEPS_PER_COMPARISON) {
                    self.compare_catalogs(index);
                }
            }
        }
    }

    fn passes(&self, from: usize, to: usize) -> bool {
        let link = (self.nodes[from].site_number, self.nodes[to].site_number);
        !self.nodes[to].has_exited && (link.0 == link.1 || !self.cuts.contains(&link))
    }

    /// Returns the index of a peer, if a stream to it works.
    fn connect(&self, from: usize, peer: MemberId) -> Option<usize> {
        let to = index_of(self.nodes[from].cluster().get(peer)?.address);
        (self.passes(from, to) && self.passes(to, from)).then_some(to)
    }

    fn drive(&mut self, index: usize) {
        let now = self.now;
        let node = &mut self.nodes[index];
        if node.site.poll_timeout().is_some_and(|due| due <= now) {
            node.site.handle_timeout(now);
        }
        while let Some(event) = node.site.poll_event() {
            match event {
                Event::PendingChanged(Some(view)) => node.site.report_done(now, view),
                Event::ViewChanged(_) | Event::Liveness { .. } | Event::ProbesUnanswered => {
                    self.disturbances += 1
                }
                Event::Left => node.has_exited = true,
                _ => {}
            }
        }
        node.directory.follow(now, &node.site);
        if node.directory.poll_timeout().is_some_and(|due| due <= now) {
            node.directory.handle_timeout(now);
        }
        while let Some(event) = self.nodes[index].directory.poll_event() {
            match event {
                DirectoryEvent::Down(id, reason) => self.nodes[index].downs.push((id, reason)),
                DirectoryEvent::PushPull(with, state) if let Some(peer) = self.connect(index, with) => {
                    let reply = self.nodes[peer].directory.handle_push_pull(now, &state).unwrap();
                    self.nodes[index].directory.handle_push_pull(now, &reply).unwrap();
                }
                _ => {}
            }
        }
        while let Some(transmit) =
            self.nodes[index].site.poll_transmit().or_else(|| self.nodes[index].directory.poll_transmit())
        {
            let to = index_of(transmit.to);
            if self.passes(index, to) {
                let delay = if self.nodes[index].site_number == self.nodes[to].site_number {
                    STEP
                } else {
                    WAN_DELAY
                };
                self.in_flight.entry(now + delay).or_default().push((index, to, transmit.payload));
            }
        }
    }

    fn compare_catalogs(&mut self, index: usize) {
        let mut coordinator = std::mem::take(&mut self.nodes[index].coordinator);
        let mut host = Replica { cluster: self.nodes[index].cluster(), world: self, index };
        complete(coordinator.compare(&mut host));
        if let Some(peer) = coordinator.poll_remote(&host) {
            let answer = host.answer(peer.id, &host.catalog().pull());
            // The schedule repeats a failed pull.
            let _ = complete(coordinator.handle_remote(&mut host, peer, answer));
        }
        let node = &mut self.nodes[index];
        node.metadata.catalog = Some(CatalogSummary {
            digest: node.catalog.digest(),
            latest_ms: node.catalog.latest_ms(),
            is_in_force: true,
            is_store_failing: false,
            has_caught_up: coordinator.has_caught_up(),
        });
        node.site.update_metadata(self.now, node.metadata.clone()).unwrap();
        node.coordinator = coordinator;
    }
}

impl Node {
    fn cluster(&self) -> ClusterView {
        ClusterView::new(self.site.view(), self.directory.remote())
    }
}

struct Replica<'a> {
    world: &'a mut World,
    index: usize,
    cluster: ClusterView,
}

impl Replica<'_> {
    fn node(&self) -> &Node {
        &self.world.nodes[self.index]
    }

    fn answer(&self, peer: u32, pull: &Pull) -> Result<Answer, String> {
        let peer = self.world.connect(self.index, MemberId(peer)).ok_or("not connected")?;
        Ok(Answer {
            delta: self.world.nodes[peer].catalog.answer(pull),
            ticket: None,
            wall_ms: None,
            origin: Origin::Own,
        })
    }
}

impl CoordinatorHost for Replica<'_> {
    fn catalog(&self) -> &Catalog {
        &self.node().catalog
    }

    fn origin(&self) -> Origin {
        Origin::Own
    }

    fn is_in_force(&self) -> bool {
        true
    }

    fn peers(&self) -> Vec<Peer> {
        crate::driver::replica::peers(&self.cluster, self.node().site.identity().id)
    }

    fn presence(&self) -> Presence {
        crate::driver::replica::presence(&self.cluster, self.node().site.identity().id)
    }

    fn wall_ms(&self) -> u64 {
        1
    }

    fn set_ticket(&mut self, _: Option<Ticket>) {}

    async fn fetch(&mut self, peers: &[u32], pull: &Pull) -> Vec<Result<Answer, String>> {
        let is_joining = self.node().site.state() == MemberState::Joining;
        assert!(
            !is_joining || peers.iter().all(|peer| !self.cluster.is_remote(MemberId(*peer))),
            "a joiner waits for the WAN"
        );
        peers.iter().map(|peer| self.answer(*peer, pull)).collect()
    }

    async fn commit(&mut self, catalog: Catalog, _: Pulled) {
        self.world.nodes[self.index].catalog = catalog;
    }

    async fn sleep(&mut self, _: Duration) {}
}

fn complete<T>(future: impl Future<Output = T>) -> T {
    match std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => panic!("nothing waits in virtual time"),
    }
}

fn address(index: usize) -> SocketAddr {
    ([192, 0, 2, 1], 1 + index as u16).into()
}

fn index_of(address: SocketAddr) -> usize {
    usize::from(address.port()) - 1
}
