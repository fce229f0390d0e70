//! Resolves the host names of backends with this host's resolver, and adds that to the daemon's response.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::anyhow;
use phalanx_config::{ConfigError, HostName, ResolvedDocument, first};
use serde_json::Value;

use super::format_of;
use crate::client::Response;
use crate::output::print_error;

/// The most lookups at a time. Each takes a thread, and a resolver such as dnsmasq drops queries beyond 150.
const PARALLEL_LOOKUPS: usize = 32;

/// When the names that are still unresolved are first printed, and then how often.
const REPORT_AFTER: Duration = Duration::from_secs(1);
const REPORT_EVERY: Duration = Duration::from_secs(10);

/// Resolves the backends of a document of services.
pub fn resolve_document(file: &Path, text: &str) -> Result<ResolvedDocument, Vec<ConfigError>> {
    phalanx_config::resolve_host_names(file, text, format_of(text), |hosts| {
        look_up_all(hosts, look_up, print_error)
    })
}

/// A backend that the command line gives as `HOST` or `HOST:PORT`.
pub(super) struct NamedBackend {
    pub(super) host: HostName,
    port: Option<u16>,
}

impl NamedBackend {
    pub(super) fn parse(text: &str) -> Option<Self> {
        Some(match text.split_once(':') {
            Some((host, port)) => Self { host: HostName::parse(host)?, port: Some(port.parse().ok()?) },
            None => Self { host: HostName::parse(text)?, port: None },
        })
    }

    /// Returns `ADDRESS` or `ADDRESS:PORT`, and adds a note to `resolved`.
    pub(super) fn resolve(
        &self,
        vip: Option<IpAddr>,
        resolved: &mut ResolvedDocument,
    ) -> anyhow::Result<String> {
        let found = look_up_all(std::slice::from_ref(&self.host), look_up, print_error).remove(0);
        let address = self.host.choose(&found, vip).map_err(|why| anyhow!("{why}; nothing was changed"))?;
        resolved.notes.insert(self.host.describe(address));
        Ok(self.port.map_or_else(|| address.to_string(), |port| SocketAddr::new(address, port).to_string()))
    }
}

/// Adds the notes on resolved names to a response, and makes its line numbers those of the operator's file.
pub(super) fn annotated(response: Response, resolved: &ResolvedDocument) -> Response {
    if resolved.notes.is_empty() {
        return response;
    }
    let Ok(Value::Object(mut body)) = serde_json::from_slice(response.body()) else { return response };
    for list in ["errors", "warning_details", "warnings"] {
        for entry in body.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            restore_line(entry, resolved);
        }
    }
    if let Value::Array(notes) = body.entry("notes").or_insert(Value::Array(Vec::new())) {
        notes.extend(first::<String>(resolved.notes.iter().cloned()).into_iter().map(Value::from));
    }
    response.map(|_| Value::Object(body).to_string().into())
}

fn restore_line(entry: &mut Value, resolved: &ResolvedDocument) {
    if let Some(line) = entry["line"].as_u64() {
        entry["line"] = resolved.original_line(line as usize).into();
    } else if let Some((line, rest)) =
        entry.as_str().and_then(|text| text.strip_prefix("line ")?.split_once(':'))
        && let Ok(line) = line.parse()
    {
        *entry = format!("line {}:{rest}", resolved.original_line(line)).into();
    }
}

/// Looks up the names in parallel, because a silent DNS server takes 10 s for each. Calls `report` if that takes long.
fn look_up_all(
    hosts: &[HostName],
    look_up: impl Fn(&HostName) -> io::Result<Vec<IpAddr>> + Sync,
    mut report: impl FnMut(&str),
) -> Vec<io::Result<Vec<IpAddr>>> {
    let mut found: Vec<_> = hosts.iter().map(|_| None).collect();
    let next = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let (sender, results) = mpsc::channel();
        for _ in 0..hosts.len().min(PARALLEL_LOOKUPS) {
            let (sender, next, look_up) = (sender.clone(), &next, &look_up);
            scope.spawn(move || {
                while let index = next.fetch_add(1, Ordering::Relaxed)
                    && let Some(host) = hosts.get(index)
                {
                    let _ = sender.send((index, look_up(host)));
                }
            });
        }
        drop(sender);
        let mut report_at = Instant::now() + REPORT_AFTER;
        loop {
            match results.recv_timeout(report_at.saturating_duration_since(Instant::now())) {
                Ok((index, result)) => found[index] = Some(result),
                Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {
                    let open = hosts.iter().zip(&found).filter(|(_, result)| result.is_none());
                    let open: Vec<&str> = open.map(|(host, _)| host.as_str()).collect();
                    match open[..] {
                        [] => {}
                        [host] => report(&format!("waiting for the resolver to find {host}")),
                        [host, ..] => report(&format!(
                            "waiting for the resolver to find {host} and {} more",
                            open.len() - 1
                        )),
                    }
                    report_at += REPORT_EVERY;
                }
            }
        }
    });
    found.into_iter().flatten().collect()
}

fn look_up(host: &HostName) -> io::Result<Vec<IpAddr>> {
    Ok((host.as_str(), 0).to_socket_addrs()?.map(|socket| socket.ip()).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn slow_lookups_overlap_and_are_named() {
        let hosts = ["slow1", "quick", "slow2"].map(|name| HostName::parse(name).unwrap());
        // The slow lookups end only together, and only after the report.
        let barrier = Barrier::new(3);
        let look_up = |host: &HostName| {
            if host.as_str() == "quick" {
                return Ok(vec![IpAddr::from([10, 0, 1, 21])]);
            }
            barrier.wait();
            Err(io::ErrorKind::TimedOut.into())
        };
        let mut reports = Vec::new();
        let found = look_up_all(&hosts, look_up, |line| {
            reports.push(line.to_owned());
            barrier.wait();
        });
        assert_eq!(reports, ["waiting for the resolver to find slow1 and 1 more"]);
        assert_eq!(found.iter().map(Result::is_ok).collect::<Vec<_>>(), [false, true, false]);
    }
}
