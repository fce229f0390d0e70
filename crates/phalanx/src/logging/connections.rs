//! Writes the connection log to stdout (docs/reference/connection-log.md).
//!
//! It has its own thread and queue, so that it neither delays the control task nor displaces the daemon's other messages.

use std::collections::HashMap;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime};

use humantime::format_rfc3339_millis;
use phalanx_config::{LogFormat, ServiceSpec};
use phalanx_control::EndedConnection;
use phalanx_flow::key::TCP;
use phalanx_forwarder::{BackendKey, ServiceKey};
use serde::Serialize;

/// The most lines that wait, in about 10 MB.
const MAX_QUEUED: u64 = 1 << 16;

/// The time for which an exiting daemon waits for the queued lines.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause after a write, in which lines gather. Waking up for each connection would cost more than its line.
const GATHER_FOR: Duration = Duration::from_millis(20);

/// A service's failed attempts get this many lines at once, and then one in each interval. Forged SYNs then cause at most
/// 100 lines per second, and stay below journald's limit of 10,000 in 30 s.
const FAILURE_BURST: u32 = 5_000;
const FAILURE_INTERVAL: Duration = Duration::from_millis(10);

/// The most names of removed backends that a service keeps.
const MAX_REMOVED_NAMES: usize = 1_024;

const MESSAGE: &str = "connection ended";

static DROPPED: AtomicU64 = AtomicU64::new(0);
static SUPPRESSED: AtomicU64 = AtomicU64::new(0);

/// Returns the number of lines that found the queue full, or could not be written.
pub(crate) fn dropped_lines() -> u64 {
    DROPPED.load(Ordering::Relaxed)
}

/// Returns the number of failed attempts that exceeded the rate limit.
pub(crate) fn suppressed_lines() -> u64 {
    SUPPRESSED.load(Ordering::Relaxed)
}

/// The names of a service and of its backends.
#[derive(Default)]
struct Names {
    service: String,
    backends: HashMap<BackendKey, String>,
}

/// A token bucket for a service's failed attempts, as the time at which it is full again.
#[derive(Clone, Copy, Default)]
struct FailureLimit(Option<Instant>);

impl FailureLimit {
    fn admit(&mut self, now: Instant) -> bool {
        let full_at = self.0.map_or(now, |at| at.max(now)) + FAILURE_INTERVAL;
        if full_at > now + FAILURE_INTERVAL * FAILURE_BURST {
            return false;
        }
        self.0 = Some(full_at);
        true
    }
}

/// The queue of the connection log.
pub(crate) struct ConnectionWriter {
    /// The services that log.
    services: HashMap<ServiceKey, (Arc<Names>, FailureLimit)>,
    queue: mpsc::Sender<(Arc<Names>, EndedConnection)>,
    /// The lines that have not been written yet. A bounded channel would take its memory even if no service logs.
    queued: Arc<AtomicU64>,
}

impl ConnectionWriter {
    /// Starts the thread that writes to `output`. It ends with this value.
    pub(crate) fn start(format: LogFormat, mut output: impl Write + Send + 'static) -> io::Result<Self> {
        let (queue, lines) = mpsc::channel();
        let queued = Arc::<AtomicU64>::default();
        let writer = Self { services: HashMap::new(), queue, queued: Arc::clone(&queued) };
        std::thread::Builder::new().name("connection-log".to_owned()).spawn(move || {
            while let Ok(first) = lines.recv() {
                let waiting = std::iter::once(first).chain(lines.try_iter());
                write_lines(
                    waiting.map(|(names, ended)| Line::of(&names, &ended).format(format)),
                    &mut output,
                    &queued,
                );
                std::thread::sleep(GATHER_FOR);
            }
        })?;
        Ok(writer)
    }

    pub(crate) fn set_services(&mut self, services: &[ServiceSpec]) {
        let before = std::mem::take(&mut self.services);
        for service in services.iter().filter(|service| service.logs_connections) {
            let mut names = Names { service: service.name.clone(), backends: HashMap::new() };
            let mut limit = FailureLimit::default();
            if let Some((old, old_limit)) = before.get(&service.key()) {
                limit = *old_limit;
                // A removed backend keeps its connections. Their lines have its name until many others have replaced it.
                if old.backends.len() <= service.backends.len() + MAX_REMOVED_NAMES {
                    names.backends.clone_from(&old.backends);
                }
            }
            for backend in &service.backends {
                if backend.name.is_empty() {
                    names.backends.remove(&backend.key());
                } else {
                    names.backends.insert(backend.key(), backend.name.clone());
                }
            }
            self.services.insert(service.key(), (Arc::new(names), limit));
        }
    }

    /// Queues a line for each connection. It never blocks.
    pub(crate) fn write(&mut self, connections: Vec<EndedConnection>) {
        for connection in connections {
            let Some((names, limit)) = self.services.get_mut(&connection.service) else { continue };
            if connection.end.is_failed_attempt() && !limit.admit(Instant::now()) {
                SUPPRESSED.fetch_add(1, Ordering::Relaxed);
            } else if self.queued.fetch_add(1, Ordering::Relaxed) >= MAX_QUEUED
                || self.queue.send((Arc::clone(names), connection)).is_err()
            {
                self.queued.fetch_sub(1, Ordering::Relaxed);
                DROPPED.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    /// Waits a moment for the queued lines.
    pub(crate) async fn flush(&self) {
        let deadline = tokio::time::Instant::now() + FLUSH_TIMEOUT;
        while self.queued.load(Ordering::Relaxed) > 0 && tokio::time::Instant::now() < deadline {
            tokio::time::sleep(GATHER_FOR).await;
        }
    }
}

/// Writes whole lines in pieces that a pipe does not mix with those of stderr (pipe(7)).
fn write_lines(lines: impl Iterator<Item = String>, output: &mut impl Write, queued: &AtomicU64) {
    let mut lines = lines.peekable();
    while let Some(mut piece) = lines.next() {
        let mut count = 1;
        while let Some(line) = lines.next_if(|line| piece.len() + line.len() <= libc::PIPE_BUF) {
            piece += &line;
            count += 1;
        }
        if output.write_all(piece.as_bytes()).is_err() {
            DROPPED.fetch_add(count, Ordering::Relaxed);
        }
        queued.fetch_sub(count, Ordering::Relaxed);
    }
}

#[derive(Serialize)]
struct Line<'a> {
    timestamp: String,
    level: &'static str,
    message: &'static str,
    service: &'a str,
    protocol: &'static str,
    client: SocketAddr,
    vip: SocketAddr,
    #[serde(skip_serializing_if = "Option::is_none")]
    source: Option<SocketAddr>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backend: Option<BackendKey>,
    began: String,
    duration_ms: u64,
    end: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    backend_name: Option<&'a str>,
}

impl<'a> Line<'a> {
    fn of(names: &'a Names, ended: &EndedConnection) -> Self {
        let key = &ended.key;
        let backend = ended.backend.as_ref().map(BackendKey::of);
        Self {
            timestamp: format_rfc3339_millis(SystemTime::now()).to_string(),
            level: "INFO",
            message: MESSAGE,
            service: &names.service,
            protocol: if key.protocol == TCP { "tcp" } else { "udp" },
            client: SocketAddr::new(key.source_address(), u16::from_be_bytes(key.source_port)),
            vip: SocketAddr::new(key.destination_address(), u16::from_be_bytes(key.destination_port)),
            source: ended.source,
            backend,
            began: format_rfc3339_millis(SystemTime::UNIX_EPOCH + Duration::from_millis(ended.began_ms))
                .to_string(),
            duration_ms: ended.duration_ms,
            end: ended.end.as_str(),
            backend_name: backend.and_then(|backend| names.backends.get(&backend)).map(String::as_str),
        }
    }

    fn format(&self, format: LogFormat) -> String {
        if format == LogFormat::Json {
            // These types always serialize.
            return serde_json::to_string(self).unwrap_or_default() + "\n";
        }
        let Self { timestamp, service, protocol, client, vip, began, duration_ms, end, .. } = self;
        let source = self.source.map(|source| format!(" source={source}")).unwrap_or_default();
        let backend = self.backend.map(|backend| format!(" backend={backend}")).unwrap_or_default();
        let name = self.backend_name.map(|name| format!(" backend_name={name}")).unwrap_or_default();
        format!(
            "{timestamp} {MESSAGE} service={service} protocol={protocol} client={client} vip={vip}{source}{backend} \
             began={began} duration_ms={duration_ms} end={end}{name}\n"
        )
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufRead as _;

    use phalanx_control::ConnectionEnd;
    use phalanx_flow::{BackendId, FlowKey, Method};

    use super::*;

    fn ended() -> EndedConnection {
        let vip = [192, 0, 2, 1].into();
        EndedConnection {
            service: ServiceKey { address: vip, port: 80, protocol: TCP },
            key: FlowKey::new(TCP, ([198, 51, 100, 7].into(), 40_000), (vip, 80)).unwrap(),
            source: Some(([10, 0, 1, 224], 2_000).into()),
            backend: Some(BackendId::new([10, 0, 1, 21].into(), Method::Snat, 8080)),
            began_ms: 1_500,
            duration_ms: 42,
            end: ConnectionEnd::Closed,
        }
    }

    #[test]
    fn text_and_json_have_the_same_fields() {
        let mut names = Names { service: "web".to_owned(), ..Names::default() };
        names.backends.insert("10.0.1.21:8080".parse().unwrap(), "app1".to_owned());
        let unserved =
            EndedConnection { source: None, backend: None, end: ConnectionEnd::NoBackend, ..ended() };
        for (ended, backend, end) in [
            (ended(), " source=10.0.1.224:2000 backend=10.0.1.21:8080", "closed backend_name=app1"),
            (unserved, "", "no_backend"),
        ] {
            let fields = format!(
                "service=web protocol=tcp client=198.51.100.7:40000 vip=192.0.2.1:80{backend} \
                 began=1970-01-01T00:00:01.500Z duration_ms=42 end={end}"
            );
            let line = Line::of(&names, &ended);
            assert_eq!(
                line.format(LogFormat::Text),
                format!("{} connection ended {fields}\n", line.timestamp)
            );
            let json: serde_json::Value = serde_json::from_str(&line.format(LogFormat::Json)).unwrap();
            for (name, value) in fields.split(' ').filter_map(|field| field.split_once('=')) {
                assert_eq!(json[name].to_string().trim_matches('"'), value);
            }
        }
    }

    #[test]
    fn failed_attempts_get_a_burst_and_then_a_rate() {
        let now = Instant::now();
        let mut limit = FailureLimit::default();
        let mut admitted = |after| (0..2 * FAILURE_BURST).filter(|_| limit.admit(now + after)).count() as u32;
        assert_eq!([0, 0, 1, 3_600].map(Duration::from_secs).map(&mut admitted), [5_000, 0, 100, 5_000]);
    }

    #[test]
    fn flood_of_one_service_suppresses_only_its_failed_attempts() {
        let (reader, output) = io::pipe().unwrap();
        let mut writer = ConnectionWriter::start(LogFormat::Text, output).unwrap();
        let other = ServiceKey { port: 81, ..ended().service };
        writer.services.extend([ended().service, other].map(|service| (service, Default::default())));
        let failed = EndedConnection { end: ConnectionEnd::Unanswered, ..ended() };
        let flood = 4 * FAILURE_BURST as usize;
        writer.write(vec![failed; flood]);
        writer
            .write(vec![ended(), EndedConnection { service: other, end: ConnectionEnd::Refused, ..ended() }]);
        drop(writer);
        let lines: Vec<String> = io::BufReader::new(reader).lines().map(Result::unwrap).collect();
        let count = |end| lines.iter().filter(|line| line.ends_with(end)).count();
        assert_eq!([count("=closed"), count("=refused")], [1, 1]);
        assert!(count("=unanswered") < flood / 2);
        assert_eq!(count("=unanswered") + suppressed_lines() as usize, flood);
    }

    #[test]
    fn stalled_reader_blocks_nothing_and_each_line_is_written_or_counted() {
        let (reader, output) = io::pipe().unwrap();
        let mut writer = ConnectionWriter::start(LogFormat::Text, output).unwrap();
        writer.services.insert(ended().service, Default::default());
        let count = MAX_QUEUED + 10_000;
        writer.write(vec![ended(); count as usize]);
        assert!(dropped_lines() > 0);
        drop(writer);
        assert_eq!(io::BufReader::new(reader).lines().count() as u64 + dropped_lines(), count);
    }
}
