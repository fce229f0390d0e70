//! Says what a drain or a leave would do to the current connections, for a dry run.

use std::sync::Arc;

use phalanx_admin::{Done, Forecast};
use phalanx_config::counted;
use phalanx_control::overrides::OverrideSubject;
use phalanx_decisions::actions::drain_exception;
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_status::named;

use super::cluster_totals::Counter;
use super::{MemberHandle, Queries};
use crate::daemon::operator_request::Reply;

/// An action that was validated and not performed.
pub(in crate::daemon) struct Rehearsal {
    /// The backends, the member or the site that would take no new connections.
    pub(in crate::daemon) subjects: Vec<OverrideSubject>,
    /// The writers whose connections would be reset at once, because the action is a switchover.
    pub(in crate::daemon) switched: Vec<OverrideSubject>,
    /// A deadline would end the backends' remaining connections.
    pub(in crate::daemon) has_deadline: bool,
    /// The member would exit.
    pub(in crate::daemon) exits: bool,
    pub(in crate::daemon) warnings: Vec<String>,
}

impl Rehearsal {
    /// Replies with the forecast, once the members have counted their flows.
    pub(in crate::daemon) fn answer(self, queries: &Queries, reply: Reply) {
        let forecast = forecast(Arc::clone(&queries.counter), self);
        tokio::spawn(async move { drop(reply.send(Ok(Done { changed: Some(false), ..forecast.await }))) });
    }
}

/// Describes the effect of an action, by a current count of the connections.
async fn forecast(counter: Arc<Counter>, rehearsal: Rehearsal) -> Done {
    let handle = &counter.member;
    let Rehearsal { subjects, switched, has_deadline, exits, mut warnings } = rehearsal;
    let totals = counter.exact_totals().await;
    warnings.extend(totals.iter().flat_map(|totals| totals.coverage(std::time::Instant::now()).warnings));
    let status = handle.shared.status.load_full();
    let active = |subject: &OverrideSubject| match (subject, &totals) {
        (OverrideSubject::Site(site), Some(totals)) => {
            let members = status.cluster.members.iter().filter(|member| member.metadata.site == *site);
            members.filter_map(|member| Some(totals.member(member.id)?.1.active)).sum()
        }
        (_, None) | (OverrideSubject::Block(_), _) => 0,
        (OverrideSubject::Backend(service, backend), Some(totals)) => {
            totals.service(*service).1.get(backend).map_or(0, |usage| usage.active)
        }
        (OverrideSubject::Member(id), Some(totals)) => {
            totals.member(MemberId(*id)).map_or(0, |(_, usage)| usage.active)
        }
    };
    let count: u64 = subjects.iter().map(active).sum();
    let reset: u64 = switched.iter().map(active).sum();
    let connections = |count: u64| counted(count as usize, "connection", "connections");
    let (forecast, mut text) = if let [OverrideSubject::Member(id)] = subjects[..] {
        let mut forecast = forecast_for_member(handle, MemberId(id), count, exits);
        // The members do not count which of the writer's connections this member owns, so assume that it owns all.
        forecast.moved = forecast.moved.saturating_sub(reset);
        forecast.broken += reset;
        let Forecast { stay, moved, broken, vips } = &forecast;
        let vips = match &vips[..] {
            [] => None,
            [vip] => Some(vip.to_string()),
            all => Some(format!("{} VIPs", all.len())),
        };
        let servers = status
            .services
            .iter()
            .filter_map(|service| Some((service.key(), service.server_of(MemberId(id))?)));
        let on_server = servers
            .map(|(key, server)| active(&OverrideSubject::Backend(key, server.key())))
            .reduce(|sum, count| sum + count);
        let then = if has_deadline { " until the deadline" } else { " while its host runs" };
        let text = [
            Some(format!(
                "{} of member {id} would move to other members",
                connections(*moved),
                id = named(id)
            )),
            (*stay > 0).then(|| format!("{stay} would stay")),
            Some(format!("{broken} would break")),
            vips.map(|vips| format!("it would stop advertising {vips}")),
            on_server.map(|count| {
                format!(
                    "its own server would get no new connections{}, and keep {}{then}",
                    drain_exception(
                        status.services.iter().filter(|service| service.server_of(MemberId(id)).is_some())
                    ),
                    connections(count.saturating_sub(reset))
                )
            }),
        ];
        (forecast, text.into_iter().flatten().collect::<Vec<_>>().join("; "))
    } else if let [OverrideSubject::Site(site)] = &subjects[..] {
        let is_there =
            |id: &u32| status.cluster.get(MemberId(*id)).is_some_and(|member| member.metadata.site == *site);
        let mut routed = handle.shared.advertiser.current().statuses_of_all_sites(&status.all_sites.services);
        routed.retain(|vip| vip.routed_by.iter().any(is_there));
        let strands_clients = routed.iter().any(|vip| vip.routed_by.iter().all(is_there));
        let vips = routed.iter().map(|vip| vip.address).collect();
        let (forecast, effect) = if !status.configured.has_local_sites() {
            let (moved, broken) = if strands_clients { (0, count) } else { (count, 0) };
            let effect = format!(
                "{} of site {site} would move to other sites; {broken} would break",
                connections(moved)
            );
            (Forecast { stay: 0, moved, broken, vips }, effect)
        } else {
            let (stay, broken) = if routed.is_empty() { (count, 0) } else { (0, count) };
            let effect = format!("{} of site {site} would stay; {broken} may break", connections(stay));
            (Forecast { stay, moved: 0, broken, vips }, effect)
        };
        let withdrawn = routed.iter().filter(|vip| vip.source_prefix.is_none()).count();
        (forecast, format!("{effect}; it would stop advertising {}", counted(withdrawn, "VIP", "VIPs")))
    } else {
        let backends = match &subjects[..] {
            [one] => status.overrides.describe(one),
            all => format!("{} backends", all.len()),
        };
        let stay = count.saturating_sub(reset);
        let (broken, then) = if has_deadline {
            (count, "those still open at the deadline would break".to_owned())
        } else if reset > 0 {
            (reset, format!("{reset} would break"))
        } else {
            (0, "none would break".to_owned())
        };
        let except = drain_exception(status.services.iter().filter(|service| {
            subjects
                .iter()
                .any(|subject| matches!(subject, OverrideSubject::Backend(key, _) if *key == service.key()))
        }));
        let text = format!(
            "{backends} would get no new connections{except}; {} would stay; {then}",
            connections(stay)
        );
        (Forecast { stay, broken, ..Forecast::default() }, text)
    };
    if !switched.is_empty() {
        text += &format!("; this is a switchover, which resets {} at once", connections(reset));
    }
    Done {
        done: format!("dry run, nothing was changed: {text}"),
        warnings,
        rebalance: None,
        kept_drains: Vec::new(),
        forecast: Some(forecast),
        broken: None,
        changed: Some(false),
    }
}

fn forecast_for_member(handle: &MemberHandle, id: MemberId, count: u64, exits: bool) -> Forecast {
    let (status, advertisements) = (handle.shared.status.load(), handle.shared.advertiser.current());
    let has_successor = status
        .cluster
        .site_view_of(id)
        .ranked()
        .any(|(other, _)| other.id != id && other.liveness == Liveness::Alive);
    let statuses = advertisements.statuses_of_all_sites(&status.all_sites.services).into_iter();
    // A drained member keeps its routes.
    let advertised =
        statuses.filter(|vip| vip.answered_by == Some(id.0) || exits && vip.routed_by.contains(&id.0));
    let vips = advertised.filter(|_| exits || has_successor).map(|vip| vip.address).collect();
    let strands_clients = exits && advertisements.irreplaceable().next().is_some();
    match (has_successor, exits) {
        (false, false) => Forecast { stay: count, vips, ..Forecast::default() },
        (true, _) if handle.replication && !strands_clients => {
            Forecast { moved: count, vips, ..Forecast::default() }
        }
        _ => Forecast { broken: count, vips, ..Forecast::default() },
    }
}
