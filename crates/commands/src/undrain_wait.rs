//! `phalanx undrain --wait`: polls the daemon until a backend, a member or a site takes new connections.

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use phalanx_admin::{
    BackendHealth, BackendKey, BackendStatus, KeptDrain, MemberStatus, Members, Order, Services,
};
use phalanx_config::counted;

use crate::client::{Client, Request};
use crate::drain_wait::POLL_INTERVAL;
use crate::output::print_error;

/// The author of the drains of `on_recovery = "manual"`.
const ON_RECOVERY: &str = "on_recovery";

const STOPPED: &str = "stopped waiting; the override stays cleared";

/// Waits for what `order` has just undrained, and returns a sentence that says so.
pub(crate) async fn after_order(
    client: &Client,
    order: &Order,
    kept: &[KeptDrain],
    timeout: Duration,
) -> anyhow::Result<String> {
    let began = Instant::now();
    let mut checks = FirstCounts::new();
    let mut printed = String::new();
    loop {
        let progress = if let Some(name) = order.backend.as_ref().or(order.host.as_ref()) {
            let services = client.call(Request::get("/v1/services")).await.context(STOPPED)?;
            of_backends(&services, order, kept, name, &mut checks)?
        } else {
            of_members(&client.call(Request::get("/v1/members")).await.context(STOPPED)?, order)
        };
        let obstacle = match progress {
            Progress::Done(done) => return Ok(done),
            Progress::DoneHere { done, warning } => {
                print_error(&format!("warning: {warning}"));
                return Ok(done);
            }
            Progress::Waiting(obstacle) => obstacle,
        };
        if began.elapsed() >= timeout {
            bail!("after {}, {obstacle}; the override stays cleared", humantime::format_duration(timeout));
        }
        if obstacle != printed {
            print_error(&format!("waiting: {obstacle}"));
            printed = obstacle;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Debug)]
enum Progress {
    Waiting(String),
    Done(String),
    /// Nothing is left to wait for, but sites that cannot be asked use the backend too.
    DoneHere {
        done: String,
        warning: String,
    },
}

/// The lowest counts that each service's backend has shown. A server that has just stopped still counts as healthy.
type FirstCounts = HashMap<(String, BackendKey), Counts>;

/// The checks that a backend has passed and denied.
#[derive(Clone, Copy)]
struct Counts {
    passed: Option<u64>,
    denied: Option<u64>,
}

fn of_backends(
    services: &Services,
    order: &Order,
    kept: &[KeptDrain],
    name: &str,
    checks: &mut FirstCounts,
) -> anyhow::Result<Progress> {
    let mut backends = selected(services, order, name);
    ensure!(
        !backends.is_empty(),
        "{name} is in no service, so it takes no connections; its override is cleared"
    );
    let is_kept = |service: &str, backend: &BackendStatus| {
        kept.iter().any(|drain| drain.service == service && drain.backend == backend.key().to_string())
    };
    let kept = backends
        .extract_if(.., |(service, backend)| is_kept(service, backend) || stays_out(order, backend))
        .count();
    let except =
        format!(", except for {}", counted(kept, "backend that stays drained", "backends that stay drained"));
    let except = if kept == 0 { "" } else { &except };
    let unknown: BTreeSet<&str> =
        backends.extract_if(.., |(_, backend)| backend.health_unknown).map(|(service, _)| service).collect();
    let mut waiting = None;
    for (service, backend) in &backends {
        let counts = Counts { passed: backend.checks_passed, denied: backend.checks_denied };
        let before = checks.entry(((*service).to_owned(), backend.key())).or_insert(counts);
        before.passed = counts.passed.min(before.passed);
        before.denied = counts.denied.min(before.denied);
        if let Some(obstacle) = obstacle(backend, *before) {
            waiting = Some(format!("backend {} of service {service} {obstacle}", backend.key()));
        }
    }
    let done = match waiting {
        Some(line) => return Ok(Progress::Waiting(line)),
        None if backends.is_empty() && unknown.is_empty() => {
            format!("{name} stays drained, and takes no new connections")
        }
        None if backends.is_empty() => format!("the override of {name} is cleared{except}"),
        None if backends.iter().all(|(_, backend)| backend.failure_expected) => {
            format!("{name} answers its checks, and takes new connections once it has the role{except}")
        }
        None if backends.iter().all(|(_, backend)| backend.standby) => {
            format!("{name} is usable, and on standby{except}")
        }
        None if backends.iter().all(|(_, backend)| backend.spare) => {
            format!("{name} is usable as a spare{except}")
        }
        None => format!("{name} takes new connections{except}"),
    };
    if unknown.is_empty() {
        return Ok(Progress::Done(done));
    }
    let services = Vec::from_iter(unknown).join(", ");
    let warning = format!(
        "the health of {name} in {services} is unknown, because no site that checks it there responds"
    );
    Ok(Progress::DoneHere { done, warning })
}

/// Whether `order` has left the backend without new connections on purpose. The list may still show the drain that it cleared.
fn stays_out(order: &Order, backend: &BackendStatus) -> bool {
    // The daemon writes the name of a token before that of the user.
    let is_own = |author: &str| author == order.author || author.ends_with(&format!("({})", order.author));
    match &backend.overridden {
        Some(set) if set.says != "drain" => order.keep_weight && set.says == "weight 0",
        Some(set) if set.author == ON_RECOVERY => order.host.is_some() && !backend.standby,
        Some(set) => order.keep_others && !is_own(&set.author),
        None => order.keep_others && (backend.drain || backend.weight == 0),
    }
}

/// Returns the backends that `order` calls `name`, each with its service's name.
fn selected<'a>(services: &'a Services, order: &Order, name: &str) -> Vec<(&'a str, &'a BackendStatus)> {
    let key = name.parse::<BackendKey>().ok();
    let is_named = |backend: &BackendStatus| {
        backend.name.as_deref() == Some(name) || key.is_some_and(|key| key.selects(backend.key()))
    };
    let services =
        services.services.iter().filter(|one| order.service.as_ref().is_none_or(|name| one.is_called(name)));
    let all =
        services.flat_map(|service| service.backends.iter().map(|backend| (service.name.as_str(), backend)));
    let all = all.filter(|(_, backend)| !backend.removed);
    let named = all.clone().filter(|(_, backend)| is_named(backend));
    if order.host.is_none() {
        return named.collect();
    }
    let hosts: BTreeSet<IpAddr> = named.map(|(_, backend)| backend.address).collect();
    all.filter(|(_, backend)| hosts.contains(&backend.address)).collect()
}

fn obstacle(backend: &BackendStatus, before: Counts) -> Option<String> {
    let has_denied_since = backend.checks_denied.zip(before.denied).is_some_and(|(now, before)| now > before);
    if backend.drain && !backend.standby || backend.weight == 0 {
        Some("is still drained, or has weight 0".to_owned())
    } else if backend.failure_expected && has_denied_since {
        None
    } else if backend.health == BackendHealth::Unhealthy {
        Some(
            backend
                .reason
                .as_ref()
                .map_or_else(|| "is unhealthy".to_owned(), |reason| format!("is unhealthy ({reason})")),
        )
    } else if backend.awaits_check || before.passed.is_some() && backend.checks_passed == before.passed {
        Some("has not passed its next check yet".to_owned())
    } else {
        None
    }
}

fn of_members(members: &Members, order: &Order) -> Progress {
    let is_meant = |member: &&MemberStatus| match &order.site {
        Some(site) => member.site == *site,
        None => {
            order.member.is_some_and(|id| member.id == id || member.address == IpAddr::from(id.to_be_bytes()))
        }
    };
    let meant = || members.members.iter().filter(is_meant);
    let name = match &order.site {
        Some(site) => format!("site {site}"),
        None => format!("member {}", members.names().label(order.member.unwrap_or_default())),
    };
    let is_owner =
        |member: &MemberStatus| member.state == "active" && member.liveness == "alive" && member.weight > 0;
    if meant().any(is_owner) && meant().all(|member| member.waits.is_none()) && members.pending_view.is_none()
    {
        Progress::Done(format!("{name} owns connections"))
    } else {
        Progress::Waiting(format!("{name} does not own its share of the connections yet"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backend_must_be_healthy_and_pass_a_later_check() {
        use BackendHealth::{Healthy, Unchecked, Unhealthy};
        for (health, awaits_check, drain, [before, checks_passed], is_ready) in [
            (Healthy, false, false, [Some(3), Some(4)], true),
            (Healthy, false, false, [Some(3), Some(3)], false),
            (Healthy, false, true, [Some(3), Some(4)], false),
            (Unhealthy, false, false, [Some(3), Some(4)], false),
            (Unchecked, true, false, [None, None], false),
            (Unchecked, false, false, [None, None], true),
        ] {
            let listed = BackendStatus::removed(IpAddr::from([10, 0, 1, 21]).into());
            let backend = BackendStatus { health, awaits_check, drain, checks_passed, weight: 100, ..listed };
            let before = Counts { passed: before, denied: None };
            assert_eq!(obstacle(&backend, before).is_none(), is_ready, "{backend:?}");
        }
    }

    #[test]
    fn server_with_another_role_must_answer_a_later_check() {
        for (failure_expected, denied, is_ready) in [(true, 4, true), (true, 3, false), (false, 4, false)] {
            let backend = BackendStatus {
                health: BackendHealth::Unhealthy,
                failure_expected,
                checks_denied: Some(denied),
                drain: false,
                weight: 100,
                ..BackendStatus::removed(IpAddr::from([10, 0, 1, 21]).into())
            };
            let before = Counts { passed: Some(0), denied: Some(3) };
            assert_eq!(obstacle(&backend, before).is_none(), is_ready, "{backend:?}");
        }
    }
}
