//! The task of one peer: connects, drives the BGP session and BFD, and publishes their state.

use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_admin::{BgpPeering, ChangeLevel};
use phalanx_bgp::{Backoff, BfdSettings, Cease, Families, Routes, Session, Settings, State};
use phalanx_config::{BGP_PORT, BgpConfig, BgpPeer, Config, Password, PeerAddress};
use phalanx_forwarder::engine::wall_ms;
use phalanx_status::{EventKind, Problems, Readiness, Subject};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, sleep_until, timeout};

use super::bfd_link::BfdLink;
use super::sockets;

/// Long enough for three SYNs.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);

/// The most bytes that are read before the other peers get a turn.
const READ_BYTES: usize = 16 * 1024;

/// The settings whose change resets a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Spec {
    address: PeerAddress,
    port: u16,
    source: Option<IpAddr>,
    password: Option<Password>,
    local_asn: u32,
    peer_asn: u32,
    router_id: Ipv4Addr,
    hold_time: Duration,
    bfd: Option<BfdSettings>,
    member_address: IpAddr,
    /// The interfaces on which the forwarder receives.
    interfaces: Vec<String>,
}

impl Spec {
    pub(super) fn new(config: &Config, bgp: &BgpConfig, peer: &BgpPeer) -> Self {
        Self {
            address: peer.address,
            port: peer.port,
            source: peer.source,
            password: peer.password.clone(),
            local_asn: peer.local_asn.unwrap_or(bgp.asn),
            peer_asn: peer.asn,
            router_id: config.router_id(),
            hold_time: peer.hold_time,
            bfd: peer
                .bfd
                .then_some(BfdSettings { interval: peer.bfd_interval, multiplier: peer.bfd_multiplier }),
            member_address: config.member.address,
            interfaces: config.forwarder.interfaces.clone(),
        }
    }

    /// The peer's name in the API, the metrics and the log.
    pub(super) fn name(&self) -> String {
        if self.port == BGP_PORT {
            self.address.to_string()
        } else {
            format!("{} port {}", self.address, self.port)
        }
    }

    /// Returns the settings of a session from the address `local`.
    fn settings(&self, local: IpAddr) -> Settings {
        let Self { local_asn, peer_asn, router_id, hold_time, member_address, .. } = *self;
        // A routing daemon on this host passes the routes on, and cannot use a loopback address as their next hop.
        let is_useless = local.is_loopback() && local.is_ipv4() == member_address.is_ipv4();
        let next_hop = if is_useless { member_address } else { local };
        Settings { local_asn, peer_asn, router_id, hold_time, next_hop }
    }
}

/// One peer's task. Its methods return `None` once the peer is removed.
pub(super) struct Peering {
    spec: Spec,
    routes: watch::Receiver<Arc<Routes>>,
    status: watch::Sender<BgpPeering>,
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
    ) -> (Self, watch::Receiver<BgpPeering>) {
        let bfd = spec.bfd.map(|_| false);
        let first = BgpPeering {
            peer: spec.name(),
            asn: spec.peer_asn,
            since_ms: wall_ms(),
            bfd,
            ..BgpPeering::default()
        };
        let (status, published) = watch::channel(first);
        (
            Self {
                spec,
                routes,
                status,
                readiness,
                problems,
                bfd: None,
                bgp_reason: None,
                established: None,
            },
            published,
        )
    }

    pub(super) async fn run(mut self) {
        let mut backoff = Backoff::default();
        while let Some(failure) = self.attempt().await {
            let lasted = self.established.map_or(Duration::ZERO, |since| since.elapsed());
            self.report_failure(failure);
            if self.with_bfd(sleep(backoff.next(lasted, random() as u8))).await.is_none() {
                break;
            }
        }
        if let Some(Ok(bfd)) = &mut self.bfd {
            bfd.session.shut_down();
            bfd.transmit();
        }
    }

    /// Connects, and runs one session to its end.
    async fn attempt(&mut self) -> Option<Failure> {
        let Spec { address, port, source, password, hold_time, .. } = self.spec.clone();
        let router = match self.with_bfd(sockets::resolve(address, port)).await? {
            Ok(router) => router,
            Err(reason) => return Some(Failure::Transport(reason)),
        };
        self.set_router(router);
        let connect =
            timeout(CONNECT_TIMEOUT, sockets::connect(router, source, password.as_ref(), hold_time));
        let connected = self.with_bfd(connect).await?.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        let reason = match connected.and_then(|stream| Ok((stream.local_addr()?, stream))) {
            Ok((local, stream)) => {
                // The route to the router may have changed its source address since BFD began.
                if !matches!(&self.bfd, Some(Ok(bfd)) if bfd.local_address() == Some(local.ip())) {
                    self.open_bfd(router);
                }
                let interfaces = self.spec.interfaces.clone();
                let unserved = self.with_bfd(sockets::unserved_interface(local.ip(), router.ip(), interfaces)).await?;
                self.status.send_modify(|status| status.unserved_interface = unserved);
                return self.speak(&stream, local.ip()).await;
            }
            // A segment with a wrong or missing signature is dropped without a reply.
            Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                "the router does not answer; check the path, and that both sides have the same password or none".to_owned()
            }
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => "the router refuses the connection".to_owned(),
            Err(error) => format!("cannot connect: {error}"),
        };
        Some(Failure::Transport(reason))
    }

    async fn speak(&mut self, stream: &TcpStream, local: IpAddr) -> Option<Failure> {
        let mut session = Session::new(Instant::now(), self.spec.settings(local));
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
            let wake = session.poll_timeout();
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
                        session.cease(Cease::BfdDown);
                    }
                }
                () = sleep_until(wake.unwrap_or_else(Instant::now).into()), if wake.is_some() => {}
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

    fn set_router(&mut self, router: SocketAddr) {
        if self.status.borrow().address != Some(router.ip()) || !matches!(self.bfd, Some(Ok(_))) {
            self.status.send_modify(|status| status.address = Some(router.ip()));
            self.open_bfd(router);
        }
    }

    fn open_bfd(&mut self, router: SocketAddr) {
        self.bfd = self.spec.bfd.map(|settings| {
            let link = BfdLink::open(router, self.spec.source, settings, Arc::clone(&self.readiness));
            link.map_err(|error| format!("this member cannot use UDP port 3784 ({error})"))
        });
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
        self.status.send_modify(|status| status.routes = session.advertised() as u64);
        if self.established.is_none() {
            (self.established, self.bgp_reason) = (Some(Instant::now()), None);
            self.set_state(session.families(), None);
            tracing::info!(peer = self.spec.name(), asn = self.spec.peer_asn, "BGP peering established");
            self.record(ChangeLevel::Info, "is established");
        }
    }

    fn report_failure(&mut self, failure: Failure) {
        let reason = match (failure, &self.bgp_reason) {
            (Failure::Bgp(reason), _) => self.bgp_reason.insert(reason).clone(),
            (Failure::Transport(reason), Some(earlier)) => format!("{earlier}; since then {reason}"),
            (Failure::Transport(reason), None) => reason,
        };
        if self.established.take().is_some() {
            tracing::warn!(peer = self.spec.name(), reason, "BGP peering down");
            self.record(ChangeLevel::Warning, &format!("went down: {reason}"));
            if let Some(Ok(bfd)) = &mut self.bfd {
                bfd.session.restart();
            }
            self.report_bfd();
        }
        self.set_state(Families::default(), Some(reason));
    }

    /// Publishes that the session is established, or with a reason that it is down.
    fn set_state(&self, families: Families, reason: Option<String>) {
        self.status.send_modify(|status| {
            if status.established != reason.is_none() {
                status.drops += u64::from(status.established);
                (status.established, status.since_ms) = (reason.is_none(), wall_ms());
            }
            status.routes *= u64::from(status.established);
            status.unserved_interface.take_if(|_| !status.established);
            (status.ipv4, status.ipv6, status.reason) = (families.ipv4, families.ipv6, reason);
        });
    }

    fn report_bfd(&self) {
        let reason = match &self.bfd {
            None => return,
            Some(Ok(bfd)) => (!bfd.session.is_up()).then(|| "the router does not answer".to_owned()),
            Some(Err(reason)) => Some(reason.clone()),
        };
        self.status.send_modify(|status| (status.bfd, status.bfd_reason) = (Some(reason.is_none()), reason));
    }

    fn record(&self, level: ChangeLevel, what: &str) {
        let subject = Subject { bgp_peer: Some(self.spec.name()), ..Subject::default() };
        let text = format!("the BGP peering with {} {what}", self.status.borrow().label());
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
