//! Asks the members to explain a broken connection immediately, before its records expire.

use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use phalanx_admin::Explain;

use super::super::metrics;
use super::super::traffic::Broken;
use super::Lab;

/// Further broken connections are only counted, because they usually have the same cause.
const MAX_LISTED: usize = 20;

/// The member queries the other members, and waits for any that are dead.
const EXPLAINED_WITHIN: Duration = Duration::from_secs(5);

/// The lab names a connection's limit this long after it broke, when it has sampled the members' verdicts of that time.
const JUDGED_AFTER: Duration = Duration::from_secs(2);

/// An explain request to one member. It runs on a thread so that the main loop continues, and returns a line to print.
pub(super) type ExplainRequest = JoinHandle<String>;

impl Lab {
    /// Prints the connections that broke since the last call, and each member's explanation of them.
    pub(super) fn print_broken(&mut self) {
        for request_thread in self
            .explain_requests
            .extract_if(.., |request_thread| request_thread.is_finished())
            .collect::<Vec<_>>()
        {
            self.print_explanation(request_thread);
        }
        let due: Vec<_> =
            self.unjudged.extract_if(.., |(_, broken)| broken.at.elapsed() >= JUDGED_AFTER).collect();
        for (service, broken) in due {
            let judged = self.judge(service, &broken);
            self.print_progress(&format!("  connection {}: {}", broken.id, judged.explanation()));
        }
        if !self.options.progress || self.printed_broken.len() >= MAX_LISTED {
            return;
        }
        let printed = self.printed_broken.iter().filter(|(target, _)| *target == self.world.target()).count();
        let first = self.traffic.iter().filter(|traffic| traffic.ledger().counts().broken > printed as u64);
        let first = first.flat_map(|traffic| traffic.ledger().broken()).map(|it| (None, it));
        let drawn = self.drawn.broken().map(|(service, it)| (Some(service), it));
        for (service, broken) in first.chain(drawn).collect::<Vec<_>>() {
            let target = service.map_or(self.world.target(), |service| service.target(self.options.ipv6));
            if self.printed_broken.len() < MAX_LISTED && self.printed_broken.insert((target, broken.id)) {
                self.explain(target, &broken);
                if self.options.chaos.is_some() {
                    self.unjudged.push((service, broken));
                }
            }
        }
    }

    fn explain(&mut self, target: SocketAddr, broken: &Broken) {
        let kind = broken.live.map_or("connecting", |live| live.kind.name());
        let backend = broken.backend.map_or_else(|| "none".to_owned(), |backend| backend.to_string());
        let previous = broken.live.and_then(|live| live.previous).map_or_else(String::new, |previous| {
            let ago = broken.at.saturating_duration_since(previous.until).as_secs_f64();
            format!(", its tuple had backend {} until {ago:.1} s earlier", previous.backend)
        });
        let port =
            if target == self.world.target() { String::new() } else { format!(" to port {}", target.port()) };
        self.print_progress(&format!(
            "broken: connection {}{port} ({kind}, backend {backend}{previous}): {}",
            broken.id, broken.cause
        ));
        let Some(live) = broken.live else { return };
        let path = format!("/v1/explain?src={}&dst={target}&protocol=tcp", live.source);
        for (index, member) in self.members.iter().enumerate().filter(|(_, member)| member.has_process()) {
            let (netns, path) = (Arc::clone(&self.world.members[index].netns), path.clone());
            let (connection, member) = (broken.id, member.id);
            self.explain_requests.push(thread::spawn(move || {
                let answer: Option<Explain> = metrics::ask_within(&netns, &path, EXPLAINED_WITHIN);
                let explanation =
                    answer.as_ref().map_or_else(|| "no response".to_owned(), format_explanation);
                format!("  member {member} on connection {connection}: {explanation}")
            }));
        }
    }

    /// Waits for the outstanding explanations and prints them.
    pub(super) fn print_pending_explanations(&mut self) {
        for request_thread in std::mem::take(&mut self.explain_requests) {
            self.print_explanation(request_thread);
        }
    }

    fn print_explanation(&self, request_thread: ExplainRequest) {
        if let Ok(line) = request_thread.join() {
            self.print_progress(&line);
        }
    }
}

/// Formats a member's explanation as one line.
fn format_explanation(explain: &Explain) -> String {
    let id = |id: Option<u32>| id.map_or_else(|| "none".to_owned(), |id| id.to_string());
    let holders: Vec<String> = explain
        .holders
        .iter()
        .map(|holder| {
            let recovered = if holder.recovered { ", recovered" } else { "" };
            format!(
                "{} ({}): {}, {}{recovered}, idle {} ms",
                holder.member, holder.role, holder.backend, holder.state, holder.idle_ms
            )
        })
        .collect();
    format!(
        "row {}, owner {}, backup {}, acting owner {}, hashed backend {}; held by {}",
        explain.row,
        id(explain.owner),
        id(explain.backup),
        id(explain.acting_owner),
        explain.consistent_backend.map_or_else(|| "none".to_owned(), |backend| backend.to_string()),
        if holders.is_empty() { "no member".to_owned() } else { holders.join("; ") },
    )
}
