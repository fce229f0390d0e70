//! Records the outcome and timing of every connection.

use std::collections::HashMap;
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The kind of test connection that a lab client opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Lives to the end of the run.
    Long,
    /// Lives to the end of the run and sends full-size segments.
    Upload,
    /// A connection that closes after a few requests.
    Short,
    /// Lives to the end of the run and is mostly idle.
    Idle,
    /// A connection whose client closes its side and then receives for several seconds.
    HalfClosed,
    /// One UDP request and its reply.
    Datagram,
}

impl Kind {
    /// Returns true if the connection stays open to the end of the run.
    pub const fn is_long_lived(self) -> bool {
        match self {
            Self::Long | Self::Upload | Self::Idle => true,
            Self::Short | Self::HalfClosed | Self::Datagram => false,
        }
    }

    /// The name of this kind of connection in reports.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Long => "long",
            Self::Upload => "upload",
            Self::Short => "short",
            Self::Idle => "idle",
            Self::HalfClosed => "half-closed",
            Self::Datagram => "datagram",
        }
    }
}

/// A connection that broke.
#[derive(Clone, Debug)]
pub struct Broken {
    /// The connection's ID.
    pub id: u64,
    /// A short description of why the connection broke. Reports group connections by this text.
    pub cause: String,
    /// The error of the client's TCP socket, or `TimedOut` if it made no progress. Any other failure has `None`.
    pub error: Option<ErrorKind>,
    /// True if the server detected the failure, and false if the client did.
    pub by_server: bool,
    /// The backend that serves the connection, if known.
    pub backend: Option<u32>,
    /// The client's address and port, if known.
    pub source: Option<SocketAddr>,
    /// The start of the wait that failed. If `None`, the failure is attributed to the time at which it was detected.
    pub since: Option<Instant>,
    /// The time at which the failure was detected.
    pub at: Instant,
    /// The connection's details, if it was open. They are filled in when the failure is recorded.
    pub live: Option<Live>,
}

impl Broken {
    /// Describes a failure of connection `id` that was detected just now.
    pub fn new(id: u64, cause: String, by_server: bool, backend: Option<u32>) -> Self {
        Self {
            id,
            cause,
            error: None,
            by_server,
            backend,
            source: None,
            since: None,
            at: Instant::now(),
            live: None,
        }
    }
}

/// An open connection.
#[derive(Clone, Copy, Debug)]
pub struct Live {
    /// The kind of connection.
    pub kind: Kind,
    /// The client's address and port.
    pub source: SocketAddr,
    /// The backend that serves the connection, if known.
    pub backend: Option<u32>,
    /// The time at which the client began to connect.
    pub since: Instant,
    /// The time at which the handshake completed.
    pub connected: Instant,
    /// The latest connection that had the same source and was served.
    pub previous: Option<PreviousUse>,
}

/// A connection that has ended, whose address and port the client may use again.
#[derive(Clone, Copy, Debug)]
pub struct PreviousUse {
    /// The backend that served it.
    pub backend: u32,
    /// The time at which it ended.
    pub until: Instant,
}

/// The backend that a new connection reached.
#[derive(Clone, Debug)]
pub struct Assignment {
    /// The client's address.
    pub client: IpAddr,
    /// The backend's number.
    pub backend: u32,
    /// The time of the handshake, during which a member chose the backend.
    pub connecting: Range<Instant>,
}

/// The connection totals of the lab run so far.
#[derive(Clone, Copy, Debug, Default)]
pub struct ConnectionTotals {
    /// The number of connections that the clients tried to open.
    pub attempted: u64,
    /// The number of connections that were opened.
    pub opened: u64,
    /// The number of connections that the servers accepted.
    pub accepted: u64,
    /// Connections that finished normally, with every byte verified at both ends.
    pub completed: u64,
    /// The number of connections that broke.
    pub broken: u64,
    /// The number of connections that are open now.
    pub live: u64,
    /// Open long-lived connections whose backend is known.
    pub long_live: u64,
    /// Bytes of payload checked at both ends.
    pub bytes: u64,
}

/// The connection measurements between two events of a lab scenario.
#[derive(Clone, Debug, Default)]
pub struct Window {
    /// The longest gap of each connection, sorted. A gap is the time spent waiting for the peer.
    pub stalls: Vec<Duration>,
    /// The time that each connect took, sorted.
    pub connects: Vec<Duration>,
    /// The number of connections that broke in this measurement window.
    pub broken: u64,
}

/// The gaps in connections' traffic that ended within one second of the run.
#[derive(Clone, Copy, Debug, Default)]
pub struct Second {
    /// The longest gap in a connection's traffic that ended in this second.
    pub longest: Duration,
    /// The number of gaps in connections' traffic that lasted at least `STALL`.
    pub stalls: u64,
}

/// A gap of at least this length is a stall. It is Linux's minimum retransmission timeout (RTO_MIN, include/net/tcp.h).
const STALL: Duration = Duration::from_millis(200);

/// A client that waits this long has failed. It has retransmitted a SYN twice, or data three times.
const FAILURE: Duration = Duration::from_secs(2);

/// The record of all connections. Clients and servers write it, and the lab reads it.
///
/// A gap belongs to the window that contains its midpoint, because a request sent just before a member fails does most
/// of its waiting afterwards.
#[derive(Debug)]
pub struct ConnectionLedger {
    attempted: AtomicU64,
    accepted: AtomicU64,
    bytes: AtomicU64,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// The start time of each measurement window.
    windows: Vec<Instant>,
    live: HashMap<u64, Live>,
    previous_uses: HashMap<SocketAddr, PreviousUse>,
    assignments: Vec<Assignment>,
    long_live: u64,
    opened: u64,
    completed: u64,
    broken: HashMap<u64, (usize, Broken)>,
    /// The longest gap in each connection's traffic, by measurement window.
    gaps: Vec<HashMap<u64, Duration>>,
    connects: Vec<Vec<Duration>>,
    /// The gaps in connections' traffic, for each second since recording began.
    seconds: Vec<Second>,
    failures: Vec<Range<Instant>>,
}

impl ConnectionLedger {
    /// Creates an empty ledger whose first window starts now.
    pub(super) fn new() -> Self {
        Self {
            attempted: AtomicU64::new(0),
            accepted: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            state: Mutex::new(State {
                windows: vec![Instant::now()],
                live: HashMap::new(),
                previous_uses: HashMap::new(),
                assignments: Vec::new(),
                long_live: 0,
                opened: 0,
                completed: 0,
                broken: HashMap::new(),
                gaps: vec![HashMap::new()],
                connects: vec![Vec::new()],
                seconds: Vec::new(),
                failures: Vec::new(),
            }),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic in one connection's task does not invalidate what has been recorded.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a new measurement window.
    pub fn start_window(&self) {
        let mut state = self.state();
        state.windows.push(Instant::now());
        state.gaps.push(HashMap::new());
        state.connects.push(Vec::new());
    }

    pub(super) fn note_attempt(&self) {
        self.attempted.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn note_accepted(&self) {
        self.accepted.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn note_bytes(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn note_opened(
        &self,
        id: u64,
        kind: Kind,
        source: SocketAddr,
        start: Instant,
        took: Duration,
    ) {
        let mut state = self.state();
        state.opened += 1;
        state.failures.extend((took >= FAILURE).then(|| start..start + took));
        let previous = state.previous_uses.get(&source).copied();
        let live = Live { kind, source, backend: None, since: start, connected: start + took, previous };
        state.live.insert(id, live);
        let window = state.window_of(start, took);
        if let Some(connects) = state.connects.get_mut(window) {
            connects.push(took);
        }
    }

    pub(super) fn note_backend(&self, id: u64, backend: u32) {
        let mut state = self.state();
        if let Some(live) = state.live.get_mut(&id) {
            live.backend = Some(backend);
            if live.kind.is_long_lived() {
                state.long_live += 1;
            }
        }
    }

    pub(super) fn note_assignment(&self, assignment: Assignment) {
        self.state().assignments.push(assignment);
    }

    pub(super) fn note_gap(&self, id: u64, start: Instant, gap: Duration) {
        let mut state = self.state();
        state.failures.extend((gap >= FAILURE).then(|| start..start + gap));
        let window = state.window_of(start, gap);
        if let Some(gaps) = state.gaps.get_mut(window) {
            let longest = gaps.entry(id).or_default();
            *longest = gap.max(*longest);
        }
        let end = (start + gap).saturating_duration_since(state.windows[0]).as_secs() as usize;
        if state.seconds.len() <= end {
            state.seconds.resize(end + 1, Second::default());
        }
        let second = &mut state.seconds[end];
        second.longest = second.longest.max(gap);
        second.stalls += u64::from(gap >= STALL);
    }

    pub(super) fn note_completed(&self, id: u64) {
        let mut state = self.state();
        state.end(id);
        state.completed += 1;
    }

    pub(crate) fn note_broken(&self, mut broken: Broken) {
        /// Caps the wait that is used to find the failure's window. A connection that times out after 30 s broke at the
        /// start of that wait, and one that is reset promptly broke about when the reset came.
        const MAX_ATTRIBUTED_WAIT: Duration = Duration::from_secs(2);
        let mut state = self.state();
        state.failures.extend(broken.since.map(|since| since..Instant::now()));
        broken.live = state.live.get(&broken.id).copied();
        broken.source = broken.source.or(broken.live.map(|live| live.source));
        if !broken.by_server {
            state.end(broken.id);
        }
        let window = match broken.since {
            Some(since) => state.window_of(since, since.elapsed().min(MAX_ATTRIBUTED_WAIT)),
            None => state.windows.len() - 1,
        };
        // Both ends may report the failure. Count it once, and prefer the client's report.
        match state.broken.entry(broken.id) {
            std::collections::hash_map::Entry::Occupied(mut entry) => {
                let (at, known) = entry.get_mut();
                if known.by_server {
                    broken.live = broken.live.or(known.live);
                    (*at, *known) = (window, broken);
                }
            }
            std::collections::hash_map::Entry::Vacant(entry) => {
                entry.insert((window, broken));
            }
        }
    }

    /// Returns the connection totals of the run so far.
    pub fn counts(&self) -> ConnectionTotals {
        let state = self.state();
        ConnectionTotals {
            attempted: self.attempted.load(Ordering::Relaxed),
            opened: state.opened,
            accepted: self.accepted.load(Ordering::Relaxed),
            completed: state.completed,
            broken: state.broken.len() as u64,
            live: state.live.len() as u64,
            long_live: state.long_live,
            bytes: self.bytes.load(Ordering::Relaxed),
        }
    }

    /// Returns the open connections.
    pub fn live(&self) -> Vec<Live> {
        self.state().live.values().copied().collect()
    }

    /// Returns the backend of every connection so far, if the clients have many addresses.
    pub fn assignments(&self) -> Vec<Assignment> {
        self.state().assignments.clone()
    }

    /// The connections that broke.
    pub fn broken(&self) -> Vec<Broken> {
        self.state().broken.values().map(|(_, broken)| broken.clone()).collect()
    }

    /// The connections that broke, each with the index of its measurement window.
    pub fn broken_by_window(&self) -> Vec<(usize, Broken)> {
        self.state().broken.values().cloned().collect()
    }

    /// Returns the clients' waits that lasted 2 s or longer, or ended with a broken connection.
    pub fn failures(&self) -> Vec<Range<Instant>> {
        self.state().failures.clone()
    }

    /// Returns the gaps of each second since the ledger was created.
    pub fn seconds(&self) -> Vec<Second> {
        self.state().seconds.clone()
    }

    /// The time at which the ledger was created.
    pub fn opened_at(&self) -> Instant {
        self.state().windows[0]
    }

    /// Returns the measurements of each window.
    pub fn windows(&self) -> Vec<Window> {
        let state = self.state();
        (0..state.windows.len())
            .map(|index| {
                let mut stalls: Vec<_> = state.gaps[index].values().copied().collect();
                stalls.sort_unstable();
                let mut connects = state.connects[index].clone();
                connects.sort_unstable();
                let broken = state.broken.values().filter(|(window, _)| *window == index).count() as u64;
                Window { stalls, connects, broken }
            })
            .collect()
    }
}

impl State {
    fn window_of(&self, start: Instant, gap: Duration) -> usize {
        let middle = start + gap / 2;
        self.windows.partition_point(|window| *window <= middle).saturating_sub(1)
    }

    fn end(&mut self, id: u64) {
        let Some(Live { kind, source, backend: Some(backend), .. }) = self.live.remove(&id) else {
            return;
        };
        self.previous_uses.insert(source, PreviousUse { backend, until: Instant::now() });
        self.long_live -= u64::from(kind.is_long_lived());
    }
}

/// Returns the nearest-rank percentile for `share` (0 to 1), or `None` if there are no values.
pub fn percentile(sorted: &[Duration], share: f64) -> Option<Duration> {
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(rank.saturating_sub(1).min(sorted.len().saturating_sub(1))).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source() -> SocketAddr {
        "198.18.0.2:1000".parse().unwrap()
    }

    fn broken(id: u64, by_server: bool) -> Broken {
        Broken::new(id, "x".to_owned(), by_server, None)
    }

    #[test]
    fn gap_belongs_to_the_window_of_its_midpoint() {
        let ledger = ConnectionLedger::new();
        std::thread::sleep(Duration::from_millis(20));
        let before = Instant::now() - Duration::from_millis(10);
        ledger.start_window();
        ledger.note_gap(1, before, Duration::from_millis(5));
        ledger.note_gap(1, before, Duration::from_millis(500));
        ledger.note_gap(1, before, Duration::from_millis(400));
        let windows = ledger.windows();
        assert_eq!(windows[0].stalls, [Duration::from_millis(5)]);
        assert_eq!(windows[1].stalls, [Duration::from_millis(500)], "the longest of each connection counts");
    }

    #[test]
    fn failure_seen_by_both_ends_counts_once() {
        let ledger = ConnectionLedger::new();
        for id in [1, 2] {
            ledger.note_opened(id, Kind::Long, source(), Instant::now(), Duration::ZERO);
            ledger.note_backend(id, 1);
        }
        assert_eq!(ledger.counts().long_live, 2);
        ledger.note_broken(broken(1, true));
        assert_eq!(ledger.counts().broken, 1, "what only the server saw counts too");
        ledger.note_broken(broken(1, false));
        ledger.note_completed(2);
        let counts = ledger.counts();
        assert_eq!((counts.opened, counts.broken, counts.completed), (2, 1, 1));
        assert_eq!((counts.live, counts.long_live), (0, 0));
        assert!(!ledger.broken()[0].by_server);
    }

    #[test]
    fn connection_knows_the_previous_backend_of_its_source() {
        let ledger = ConnectionLedger::new();
        let previous_backend = |id, source| {
            ledger.note_opened(id, Kind::Short, source, Instant::now(), Duration::ZERO);
            ledger.note_backend(id, id as u32);
            let previous = ledger.live()[0].previous;
            ledger.note_completed(id);
            previous.map(|previous| previous.backend)
        };
        assert_eq!(previous_backend(1, source()), None);
        assert_eq!(previous_backend(2, source()), Some(1));
        assert_eq!(previous_backend(3, "198.18.0.2:1001".parse().unwrap()), None);
        assert_eq!(previous_backend(4, source()), Some(2));
    }

    #[test]
    fn percentile_uses_nearest_rank() {
        let ms = Duration::from_millis;
        assert_eq!(percentile(&[], 0.99), None);
        assert_eq!(percentile(&[ms(5)], 0.99), Some(ms(5)));
        let hundred: Vec<_> = (1..=100).map(ms).collect();
        assert_eq!(percentile(&hundred, 0.99), Some(ms(99)));
        assert_eq!(percentile(&hundred, 0.5), Some(ms(50)));
        assert_eq!(percentile(&hundred, 1.0), Some(ms(100)));
    }
}
