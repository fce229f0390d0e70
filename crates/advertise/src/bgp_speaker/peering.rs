//! The task of one peer: connects, drives the BGP session and BFD, and publishes their state.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::{BgpPeering, ChangeLevel};
use phalanx_bgp::{
    Backoff, BfdGate, BfdSettings, Cease, Families, Role, Routes, Session, SessionSettings, State,
};
use phalanx_config::{BGP_PORT, BgpConfig, BgpPeer, BgpRole, Config, Password, PeerAddress};
use phalanx_forwarder::engine::wall_ms;
use phalanx_status::{EventKind, Problems, Readiness, Subject};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout};

use super::bfd_link::{BfdLink, Distance};
use super::sockets::SharedLink;
use super::way_out::Router;
use super::{link_peer, other_daemon, sockets};

/// Long enough for three SYNs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The most bytes that are read before the other peers get a turn.
const READ_BYTES: usize = 16 * 1024;

/// In this time after a session is established, a failure of BFD ends it only if BFD stays down. Routers drop their BFD
/// session with the previous BGP session, or replace it once BGP has told them the local address.
const BFD_SETTLES: Duration = Duration::from_secs(4);

/// The delay before the next attempt once the router is known to be back.
const PROMPT_RETRY: Duration = Duration::from_secs(1);

/// How the router is found.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Target {
    Address(SocketAddr),
    /// The other end of this interface.
    Link(String),
    /// A router of the IPv4 or the IPv6 default route. The speaker replaces this by an address for each that there is.
    Gateway {
        is_ipv6: bool,
    },
}

/// The settings whose change resets a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Spec {
    pub(super) target: Target,
    /// The peer's name in the API, the metrics and the log.
    pub(super) name: String,
    /// The `address` or `interface` by which pools name the peer.
    pub(super) router: String,
    pub(super) port: u16,
    source: Option<IpAddr>,
    password: Option<Password>,
    local_asn: u32,
    peer_asn: Option<u32>,
    router_id: Ipv4Addr,
    hold_time: Duration,
    min_ttl: u8,
    role: Option<Role>,
    bfd: Option<BfdSettings>,
    member_address: IpAddr,
    /// The interfaces on which the forwarder receives.
    interfaces: Vec<String>,
}

impl Spec {
    pub(super) fn new(config: &Config, bgp: &BgpConfig, peer: &BgpPeer) -> Self {
        Self {
            target: match peer.address {
                Some(PeerAddress::Fixed(address)) => Target::Address(SocketAddr::new(address, peer.port)),
                Some(gateway) => Target::Gateway { is_ipv6: gateway == PeerAddress::Gateway6 },
                None => Target::Link(peer.name()),
            },
            name: if peer.port == BGP_PORT {
                peer.name()
            } else {
                format!("{} port {}", peer.name(), peer.port)
            },
            router: peer.name(),
            port: peer.port,
            source: peer.source,
            password: peer.password.clone(),
            local_asn: peer.local_asn.unwrap_or(bgp.asn),
            peer_asn: peer.asn.number(),
            router_id: config.router_id(),
            hold_time: peer.hold_time,
            min_ttl: peer.ttl_security.map_or(0, |hops| sockets::TTL - hops + 1),
            role: peer.role.map(|role| match role {
                BgpRole::Customer => Role::Customer,
                BgpRole::Peer => Role::Peer,
                BgpRole::RsClient => Role::RouteServerClient,
            }),
            bfd: peer
                .bfd
                .then_some(BfdSettings { interval: peer.bfd_interval, multiplier: peer.bfd_multiplier }),
            member_address: config.member.address,
            interfaces: config.forwarder.interfaces.clone(),
        }
    }

    /// Returns the settings of a session from the address `local`.
    fn settings(&self, local: IpAddr, link: Option<SharedLink>) -> SessionSettings {
        let Self { local_asn, peer_asn, router_id, hold_time, member_address, role, .. } = *self;
        // A routing daemon on this host passes the routes on, and cannot use a loopback address as their next hop.
        let is_useless = local.is_loopback() && local.is_ipv4() == member_address.is_ipv4();
        let next_hop = if is_useless { member_address } else { local };
        SessionSettings {
            local_asn,
            peer_asn,
            router_id,
            hold_time,
            next_hop,
            link_local: link.and_then(|link| link.link_local),
            role,
        }
    }
}

/// What a peer's task publishes.
#[derive(Clone, Debug, Default)]
pub(super) struct Published {
    pub(super) status: BgpPeering,
    /// `None` unless the router has been on one of this member's links.
    pub(super) router: Option<Router>,
}

/// One peer's task. Its methods return `None` once the peer is removed.
pub(super) struct Peering {
    spec: Spec,
    routes: watch::Receiver<Arc<Routes>>,
    published: watch::Sender<Published>,
    link: Option<SharedLink>,
    readiness: Arc<Readiness>,
    problems: Problems,
    /// The BFD session of a peer that has one, or why it cannot run. It outlasts BGP sessions, because some routers
    /// accept BGP only once BFD is up.
    bfd: Option<Result<BfdLink, String>>,
    /// Why the last session ended that had got as far as BGP messages. Routers often refuse connections afterwards.
    bgp_reason: Option<String>,
    established: Option<Instant>,
}

/// Why an attempt has ended, as a clause.
enum Failure {
    Transport(String),
    Bgp(String),
}

impl Peering {
    pub(super) fn new(
        spec: Spec,
        routes: watch::Receiver<Arc<Routes>>,
        readiness: Arc<Readiness>,
        problems: Problems,
    ) -> (Self, watch::Receiver<Published>) {
        let bfd = spec.bfd.map(|_| false);
        let first = BgpPeering {
            peer: spec.name.clone(),
            asn: spec.peer_asn,
            since_ms: wall_ms(),
            bfd,
            ..BgpPeering::default()
        };
        let (published, receiver) = watch::channel(Published { status: first, router: None });
        (
            Self {
                spec,
                routes,
                published,
                link: None,
                readiness,
                problems,
                bfd: None,
                bgp_reason: None,
                established: None,
            },
            receiver,
        )
    }

    pub(super) async fn run(mut self) {
        let mut backoff = Backoff::default();
        while let Some(failure) = self.attempt().await {
            let lasted = self.established.map_or(Duration::ZERO, |since| since.elapsed());
            self.report_failure(failure);
            if self.wait(backoff.next(lasted, random() as u8)).await.is_none() {
                break;
            }
        }
        if let Some(Ok(bfd)) = &mut self.bfd {
            bfd.session.shut_down();
            bfd.transmit();
        }
    }

    /// Waits for the next attempt. BFD shortens the wait when it shows that the router is back.
    async fn wait(&mut self, delay: Duration) -> Option<()> {
        let mut until = Instant::now() + delay;
        let was_up = self.is_bfd_up();
        loop {
            let is_knocking = matches!(&self.bfd, Some(Ok(BfdLink { gate: BfdGate::Knocking { .. }, .. })));
            if is_knocking || self.is_bfd_up() && !was_up {
                until = until.min(Instant::now() + PROMPT_RETRY);
            }
            tokio::select! {
                () = sleep_until(until.into()) => return Some(()),
                changed = self.routes.changed() => changed.ok()?,
                _ = bfd_changed(&mut self.bfd) => self.report_bfd(),
            }
        }
    }

    /// Connects, and runs one session to its end.
    async fn attempt(&mut self) -> Option<Failure> {
        let Spec { target, port, source, password, hold_time, min_ttl, .. } = self.spec.clone();
        let found = match target {
            Target::Address(router) => Ok(router),
            Target::Link(interface) => self.with_bfd(link_peer::find(interface, port)).await?,
            Target::Gateway { is_ipv6 } => Err(format!(
                "this host has no IPv{} default route with a gateway",
                if is_ipv6 { 6 } else { 4 }
            )),
        };
        let router = match found {
            Ok(router) => router,
            Err(reason) => return Some(Failure::Transport(reason)),
        };
        self.yield_to_other_daemon(router).await?;
        let link = self.with_bfd(sockets::shared_link(router)).await?;
        self.set_router(router, link);
        let connect =
            timeout(CONNECT_TIMEOUT, sockets::connect(router, source, password.as_ref(), hold_time, min_ttl));
        let connected = self.with_bfd(connect).await?.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let reason = match connected.and_then(|stream| Ok((stream.local_addr()?, stream))) {
            Ok((local, stream)) => {
                // The route to the router may have changed its source address since BFD began.
                if !matches!(&self.bfd, Some(Ok(bfd)) if bfd.local_address() == Some(local.ip())) {
                    self.open_bfd(router);
                }
                let interfaces = self.spec.interfaces.clone();
                let unserved =
                    self.with_bfd(sockets::unserved_interface(local.ip(), router, interfaces)).await?;
                self.set_status(|status| status.unserved_interface = unserved);
                return self.speak(&stream, local.ip()).await;
            }
            // A segment with a wrong or missing signature is dropped without a reply.
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                let ttl = if min_ttl > 0 { ", that the router has TTL security too" } else { "" };
                format!(
                    "the router does not answer; check the path{ttl}, and that both sides have the same password or none"
                )
            }
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                "the router refuses the connection".to_owned()
            }
            Err(error) => format!("cannot connect: {error}"),
        };
        Some(Failure::Transport(reason))
    }

    /// Waits, without BGP or BFD, while another daemon on this host has the session.
    async fn yield_to_other_daemon(&mut self, router: SocketAddr) -> Option<()> {
        let source = self.spec.source;
        // The first finding may be the session of the task that this one replaces.
        let mut is_confirmed = false;
        while let Some(local) = self.with_bfd(other_daemon::occupied_source(router, source)).await? {
            self.bfd = None;
            if is_confirmed {
                let reason = format!(
                    "another daemon on this host peers with the router from {local}; this member waits until it stops"
                );
                self.set_state(Families::default(), Some(reason));
                self.set_status(|status| status.yields = true);
            }
            self.with_bfd(tokio::time::sleep(if is_confirmed { PROMPT_RETRY } else { PROMPT_RETRY / 10 }))
                .await?;
            is_confirmed = true;
        }
        self.set_status(|status| status.yields = false);
        Some(())
    }

    async fn speak(&mut self, stream: &TcpStream, local: IpAddr) -> Option<Failure> {
        let mut session = Session::new(Instant::now(), self.spec.settings(local, self.link));
        let mut bfd_deadline: Option<Instant> = None;
        let (mut unsent, mut buffer, mut is_removed) = (Vec::new(), vec![0; READ_BYTES], false);
        loop {
            session.set_routes(Arc::clone(&self.routes.borrow_and_update()));
            if unsent.is_empty() {
                unsent = session.poll_transmit();
            }
            match stream.try_write(&unsent) {
                Ok(count) => drop(unsent.drain(..count)),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                // The next read reports the failure, after any NOTIFICATION that explains it.
                Err(_) => unsent.clear(),
            }
            if let State::Closed(reason) = session.state() {
                return (!is_removed).then(|| Failure::Bgp(reason.clone()));
            }
            self.report_session(&session);
            let wake = session.poll_timeout().into_iter().chain(bfd_deadline).min();
            tokio::select! {
                _ = stream.readable() => {
                    match stream.try_read(&mut buffer) {
                        Ok(0) => return Some(self.disconnected(&io::ErrorKind::UnexpectedEof.into(), local)),
                        Ok(count) => session.handle_bytes(Instant::now(), &buffer[..count]),
                        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                        Err(error) => return Some(self.disconnected(&error, local)),
                    }
                    tokio::task::yield_now().await;
                }
                _ = stream.writable(), if !unsent.is_empty() || session.has_output() => {}
                changed = self.routes.changed() => {
                    if changed.is_err() {
                        is_removed = true;
                        session.cease(Cease::Shutdown);
                    }
                }
                has_failed = bfd_changed(&mut self.bfd) => {
                    self.report_bfd();
                    if has_failed {
                        bfd_deadline = Some(self.established.unwrap_or_else(Instant::now) + BFD_SETTLES);
                    } else if self.is_bfd_up() {
                        bfd_deadline = None;
                    }
                }
                () = sleep_until(wake.unwrap_or_else(Instant::now).into()), if wake.is_some() => {}
            }
            if bfd_deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                session.cease(Cease::BfdDown);
            }
            session.handle_timeout(Instant::now());
        }
    }

    /// Runs BFD until `work` completes.
    async fn with_bfd<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(work);
        loop {
            tokio::select! {
                result = &mut work => return Some(result),
                changed = self.routes.changed() => changed.ok()?,
                _ = bfd_changed(&mut self.bfd) => self.report_bfd(),
            }
        }
    }

    fn is_bfd_up(&self) -> bool {
        matches!(&self.bfd, Some(Ok(bfd)) if bfd.session.is_up())
    }

    fn set_router(&mut self, router: SocketAddr, link: Option<SharedLink>) {
        let was_adjacent = std::mem::replace(&mut self.link, link).is_some();
        let is_new = self.published.borrow().status.address != Some(router.ip());
        self.published.send_modify(|published| {
            published.status.address = Some(router.ip());
            if let Some(link) = link {
                published.router =
                    Some(Router { interface: link.index, address: router.ip(), default_routes: None });
            }
        });
        if is_new || was_adjacent != link.is_some() || !matches!(self.bfd, Some(Ok(_))) {
            self.open_bfd(router);
        }
    }

    fn open_bfd(&mut self, router: SocketAddr) {
        let Spec { source, min_ttl, bfd, .. } = self.spec;
        let distance = if self.link.is_some() { Distance::Adjacent } else { Distance::Multihop { min_ttl } };
        self.bfd = bfd
            .map(|settings| BfdLink::open(router, source, settings, distance, Arc::clone(&self.readiness)));
        self.report_bfd();
    }

    fn disconnected(&self, error: &io::Error, local: IpAddr) -> Failure {
        let is_closed = matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset);
        Failure::Transport(match (is_closed, self.established) {
            (true, None) => {
                format!("the router closes the connection; check that it has {local} as a neighbour")
            }
            (true, Some(_)) => "the router closed the connection".to_owned(),
            (false, _) => format!("the connection failed: {error}"),
        })
    }

    fn report_session(&mut self, session: &Session) {
        if *session.state() != State::Established {
            return;
        }
        self.published.send_modify(|published| {
            published.status.routes = session.advertised() as u64;
            published.status.asn = session.peer_asn();
            if let Some(router) = published.router.as_mut().filter(|_| self.link.is_some()) {
                router.default_routes = Some(session.default_routes());
            }
        });
        if self.established.is_none() {
            (self.established, self.bgp_reason) = (Some(Instant::now()), None);
            self.set_state(session.families(), None);
            if let Some(Ok(bfd)) = &mut self.bfd {
                bfd.gate = BfdGate::Open;
            }
            tracing::info!(peer = self.spec.name, asn = session.peer_asn(), "BGP peering established");
            self.record(ChangeLevel::Info, "is established");
        }
    }

    fn report_failure(&mut self, failure: Failure) {
        let reason = match (failure, &self.bgp_reason) {
            (Failure::Bgp(reason), _) => self.bgp_reason.insert(reason).clone(),
            (Failure::Transport(reason), Some(earlier)) => format!("{earlier}; since then {reason}"),
            (Failure::Transport(reason), None) => reason,
        };
        if let Some(Ok(bfd)) = &mut self.bfd {
            bfd.gate.handle_bgp_failure(bfd.session.has_partner());
        }
        if self.established.take().is_some() {
            tracing::warn!(peer = self.spec.name, reason, "BGP peering down");
            self.record(ChangeLevel::Warning, &format!("went down: {reason}"));
        }
        self.published.send_modify(|published| {
            published.router.iter_mut().for_each(|router| router.default_routes = None)
        });
        self.set_state(Families::default(), Some(reason));
    }

    /// Publishes that the session is established, or with a reason that it is down.
    fn set_state(&self, families: Families, reason: Option<String>) {
        self.set_status(|status| {
            if status.established != reason.is_none() {
                status.drops += u64::from(status.established);
                (status.established, status.since_ms) = (reason.is_none(), wall_ms());
            }
            if !status.established {
                status.routes = 0;
                status.unserved_interface = None;
            }
            (status.ipv4, status.ipv6, status.reason) = (families.ipv4, families.ipv6, reason);
        });
    }

    fn report_bfd(&self) {
        let reason = match &self.bfd {
            None => return,
            Some(Ok(bfd)) => (!bfd.session.is_up()).then(|| "the router does not answer".to_owned()),
            Some(Err(reason)) => Some(reason.clone()),
        };
        self.set_status(|status| (status.bfd, status.bfd_reason) = (Some(reason.is_none()), reason));
    }

    fn set_status(&self, change: impl FnOnce(&mut BgpPeering)) {
        self.published.send_modify(|published| change(&mut published.status));
    }

    fn record(&self, level: ChangeLevel, what: &str) {
        let subject = Subject { bgp_peer: Some(self.spec.name.clone()), ..Subject::default() };
        let text = format!("the BGP peering with {} {what}", self.published.borrow().status.label());
        self.problems.history().add(EventKind::Vip, level, subject, &text);
    }
}

/// See [`BfdLink::changed`]. It never completes without a BFD session.
async fn bfd_changed(bfd: &mut Option<Result<BfdLink, String>>) -> bool {
    match bfd {
        Some(Ok(link)) => link.changed().await,
        _ => std::future::pending().await,
    }
}

/// Returns a random number for jitter or a discriminator. Each `RandomState` has new keys.
pub(super) fn random() -> u32 {
    RandomState::new().hash_one(0) as u32
}
