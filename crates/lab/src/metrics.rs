//! Queries the members' admin API from inside their namespaces.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use serde::de::DeserializeOwned;

use super::netns::Netns;

/// The address of every member's admin API, each in its own namespace.
pub const ADMIN: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 7980);
/// A local daemon that takes longer to reply is paused or dead.
const TIMEOUT: Duration = Duration::from_millis(500);
/// The timeout for the final scrape, which cannot be repeated later.
const FINAL_SCRAPE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the lab polls a starting member for readiness. Ready members are scraped every [`SCRAPE_PERIOD`].
const READY_PERIOD: Duration = Duration::from_millis(50);
const SCRAPE_PERIOD: Duration = Duration::from_secs(1);
/// The admin API never sends a longer response.
const MAX_RESPONSE_BYTES: u64 = 16 << 20;

/// Sends a GET request to the daemon in `netns`, and returns the status and body.
pub fn get(netns: &Netns, path: &str) -> Result<(u16, String)> {
    get_within(netns, path, TIMEOUT)
}

fn get_within(netns: &Netns, path: &str, timeout: Duration) -> Result<(u16, String)> {
    exchange(netns.connect(ADMIN, TIMEOUT)?, path, timeout)
}

/// Sends a GET request and parses the JSON body. Returns `None` on any error or a status other than 200.
pub fn ask<T: DeserializeOwned>(netns: &Netns, path: &str) -> Option<T> {
    ask_within(netns, path, TIMEOUT)
}

/// Like [`ask`] with a custom timeout, for requests that make the daemon query other members.
pub fn ask_within<T: DeserializeOwned>(netns: &Netns, path: &str, timeout: Duration) -> Option<T> {
    let (status, body) = get_within(netns, path, timeout).ok()?;
    (status == 200).then(|| serde_json::from_str(&body).ok())?
}

fn exchange(mut stream: TcpStream, path: &str, timeout: Duration) -> Result<(u16, String)> {
    stream.set_read_timeout(Some(timeout))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    read_response(stream)
}

/// Reads a response up to the end of the stream, and returns its status and body.
pub(crate) fn read_response(stream: impl Read) -> Result<(u16, String)> {
    let mut answer = Vec::new();
    stream.take(MAX_RESPONSE_BYTES).read_to_end(&mut answer)?;
    parse(&answer)
}

fn parse(answer: &[u8]) -> Result<(u16, String)> {
    let text = String::from_utf8_lossy(answer);
    let (head, body) =
        text.split_once("\r\n\r\n").context("the admin API's response has incomplete headers")?;
    let status = head
        .split_ascii_whitespace()
        .nth(1)
        .and_then(|status| status.parse().ok())
        .context("the admin API's response has no status code")?;
    if head.to_ascii_lowercase().contains("transfer-encoding: chunked") {
        bail!("the admin API sent a chunked response, which the lab does not support");
    }
    Ok((status, body.to_owned()))
}

/// Parses Prometheus text format into pairs of a name with its labels and a value.
pub fn samples(text: &str) -> impl Iterator<Item = (&str, f64)> {
    text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| {
        let (name, value) = line.trim().rsplit_once(' ')?;
        Some((name, value.parse().ok()?))
    })
}

/// Returns the value of a label in a sample's name.
pub fn label<'a>(name: &'a str, label: &str) -> Option<&'a str> {
    let labels = name.split_once('{')?.1.strip_suffix('}')?;
    labels.split(',').find_map(|pair| {
        let (key, value) = pair.split_once('=')?;
        (key == label).then(|| value.trim_matches('"'))
    })
}

/// One member's metric counters, accumulated across restarts.
#[derive(Clone, Debug, Default)]
struct Counters {
    /// The counters' sums from the member's earlier processes, before it was restarted.
    before: BTreeMap<String, f64>,
    /// The counters' values from the member's current process.
    now: BTreeMap<String, f64>,
}

impl Counters {
    fn handle_sample(&mut self, name: &str, value: f64) {
        let last = self.now.insert(name.to_owned(), value).unwrap_or_default();
        // A counter that decreased indicates a restart. Gauges (no `_total`) are not summed.
        if value < last && name.contains("_total") {
            *self.before.entry(name.to_owned()).or_default() += last;
        }
    }
}

/// Selects what the scraper requests from a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interest {
    /// Nothing, because the member is not running.
    Nothing,
    /// The member's readiness.
    Ready,
    /// The member's metrics.
    Counters,
}

#[derive(Debug)]
struct Target {
    netns: Arc<Netns>,
    interest: Interest,
    counters: Counters,
    scraped: Option<Instant>,
    /// The backends that were unhealthy at the last scrape, by service.
    unhealthy: BTreeMap<String, BTreeSet<String>>,
}

/// Polls all members on a separate thread, so that a paused member does not block the lab.
#[derive(Clone, Debug)]
pub struct Scraper {
    targets: Arc<Mutex<Vec<Target>>>,
    /// Milliseconds between two scrapes of a member.
    period_ms: Arc<AtomicU64>,
    /// Serializes rounds. A concurrent round would miss the replies that another is waiting for, or mistake a late
    /// reply for a restart.
    turn: Arc<Mutex<()>>,
}

impl Scraper {
    /// Starts the thread for the members in these namespaces, each with [`Interest::Nothing`].
    pub fn start(members: impl Iterator<Item = Arc<Netns>>) -> Result<Self> {
        let targets = members
            .map(|netns| Target {
                netns,
                interest: Interest::Nothing,
                counters: Counters::default(),
                scraped: None,
                unhealthy: BTreeMap::new(),
            })
            .collect();
        let targets = Arc::new(Mutex::new(targets));
        let period_ms = Arc::new(AtomicU64::new(SCRAPE_PERIOD.as_millis() as u64));
        let scraper = Self { targets, period_ms, turn: Arc::default() };
        let Self { targets, period_ms, turn } = scraper.clone();
        let weak = Arc::downgrade(&targets);
        thread::Builder::new().name("lab-scraper".to_owned()).spawn(move || {
            // The thread exits when the last handle is dropped.
            while let Some(targets) = weak.upgrade() {
                let period = Duration::from_millis(period_ms.load(Ordering::Relaxed));
                Self { targets, period_ms: Arc::clone(&period_ms), turn: Arc::clone(&turn) }
                    .round(period, TIMEOUT);
                thread::sleep(READY_PERIOD);
            }
        })?;
        Ok(scraper)
    }

    /// Sets how often ready members are scraped.
    pub fn set_period(&self, period: Duration) {
        self.period_ms.store(period.as_millis() as u64, Ordering::Relaxed);
    }

    fn targets(&self) -> std::sync::MutexGuard<'_, Vec<Target>> {
        self.targets.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Scrapes the members whose last scrape is at least `period` old, waiting up to `timeout` for each.
    fn round(&self, period: Duration, timeout: Duration) {
        let _turn = self.turn.lock().unwrap_or_else(PoisonError::into_inner);
        let count = self.targets().len();
        for index in 0..count {
            let (netns, interest) = {
                let mut targets = self.targets();
                let target = &mut targets[index];
                let due = target.scraped.is_none_or(|scraped| scraped.elapsed() >= period);
                match target.interest {
                    Interest::Counters if due => target.scraped = Some(Instant::now()),
                    Interest::Ready => {}
                    Interest::Nothing | Interest::Counters => continue,
                }
                (target.netns.clone(), target.interest)
            };
            match interest {
                Interest::Ready => {
                    if matches!(get(&netns, "/healthz"), Ok((200, _))) {
                        let mut targets = self.targets();
                        // The member may have been killed in the meantime.
                        if targets[index].interest == Interest::Ready {
                            targets[index].interest = Interest::Counters;
                        }
                    }
                }
                _ => self.scrape(index, &netns, timeout),
            }
        }
    }

    fn scrape(&self, index: usize, netns: &Netns, timeout: Duration) {
        if let Ok((200, text)) = get_within(netns, "/metrics", timeout) {
            let mut targets = self.targets();
            for (name, value) in samples(&text) {
                targets[index].counters.handle_sample(name, value);
            }
            let unhealthy = &mut targets[index].unhealthy;
            unhealthy.clear();
            let failed = samples(&text)
                .filter(|(name, healthy)| name.starts_with("phalanx_backend_healthy{") && *healthy < 1.0);
            for (service, backend) in
                failed.filter_map(|(name, _)| label(name, "service").zip(label(name, "backend")))
            {
                unhealthy.entry(service.to_owned()).or_default().insert(backend.to_owned());
            }
        }
    }

    /// Sets what to request from the member at `index`.
    pub fn set_interest(&self, index: usize, interest: Interest) {
        self.targets()[index].interest = interest;
    }

    /// Returns true if the member at `index` has reported that it is ready.
    pub fn is_ready(&self, index: usize) -> bool {
        self.targets()[index].interest == Interest::Counters
    }

    /// Returns the latest value of a sample from the member at `index`.
    pub fn value(&self, index: usize, name: &str) -> Option<f64> {
        self.targets()[index].counters.now.get(name).copied()
    }

    /// Returns the backends that the member at `index` reports as unhealthy, or `None` if it is not ready.
    pub fn unhealthy_backends(&self, index: usize) -> Option<BTreeSet<String>> {
        Some(self.unhealthy_by_service(index)?.into_values().flatten().collect())
    }

    /// Like [`Self::unhealthy_backends`], by the name of the service.
    pub(crate) fn unhealthy_by_service(&self, index: usize) -> Option<BTreeMap<String, BTreeSet<String>>> {
        let target = &self.targets()[index];
        (target.interest == Interest::Counters).then(|| target.unhealthy.clone())
    }

    /// Scrapes the metrics of every ready member immediately.
    pub fn refresh(&self) {
        self.round(Duration::ZERO, FINAL_SCRAPE_TIMEOUT);
    }

    /// Returns counters by name and labels, summed over members and restarts.
    pub fn totals(&self) -> BTreeMap<String, f64> {
        let mut totals: BTreeMap<String, f64> = BTreeMap::new();
        for target in self.targets().iter() {
            for (name, value) in target.counters.now.iter().chain(&target.counters.before) {
                *totals.entry(name.clone()).or_default() += value;
            }
        }
        totals
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn samples_are_parsed_and_comments_skipped() {
        let text =
            "# HELP a b\n# TYPE a counter\na_total{verdict=\"forward\",x=\"1\"} 12\nb 1.5\nodd\n# EOF\n";
        let found: Vec<_> = samples(text).collect();
        assert_eq!(found, [("a_total{verdict=\"forward\",x=\"1\"}", 12.0), ("b", 1.5)]);
        assert_eq!(label(found[0].0, "verdict"), Some("forward"));
        assert_eq!(label(found[0].0, "reason"), None);
        assert_eq!(label("b", "verdict"), None);
    }

    #[test]
    fn counters_accumulate_across_restarts_but_gauges_do_not() {
        let mut counters = Counters::default();
        for value in [5.0, 9.0, 2.0] {
            counters.handle_sample("packets_total", value);
            counters.handle_sample("flows", value);
        }
        assert_eq!(counters.before.get("packets_total"), Some(&9.0));
        assert_eq!(counters.now["packets_total"], 2.0);
        assert_eq!(counters.before.get("flows"), None);
    }

    #[test]
    fn response_is_split_into_status_and_body() {
        assert_eq!(parse(b"HTTP/1.1 200 OK\r\nA: b\r\n\r\nhello").unwrap(), (200, "hello".to_owned()));
        assert!(parse(b"HTTP/1.1 200 OK\r\n").is_err());
        assert!(parse(b"nonsense\r\n\r\n").is_err());
        assert!(parse(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n").is_err());
    }
}
