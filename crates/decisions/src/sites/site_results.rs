//! Combines the results of several sites into one answer for the operator.

use std::collections::BTreeSet;

use phalanx_admin::{BackendHealth, BackendStatus, Done, Explain, Refusal, ServiceStatus};
use phalanx_config::ServiceSpec;

use super::site_replies::SiteReply;

/// Each site's name, and its reply if it sent one.
type Replies = Vec<(String, Option<SiteReply>)>;

/// Converts an action's result for the member that has asked for it.
pub fn reply_of(result: Result<Done, Refusal>) -> SiteReply {
    match result {
        Ok(done) => SiteReply::Done(Box::new(done)),
        Err(Refusal::Forcible { reason, message }) => SiteReply::NeedsForce { reason, message },
        Err(Refusal::Invalid(_, why) | Refusal::Unknown(_, why) | Refusal::Conflict(why)) => {
            SiteReply::Refused(why)
        }
    }
}

/// Chooses the explanation of the site that has the flow's record, or else of the first that has its service.
pub fn explanation(own: Explain, replies: Replies) -> Explain {
    let rank = |explain: &Explain| (!explain.holders.is_empty(), explain.service.is_some());
    let mut best = own;
    let mut silent = Vec::new();
    for (site, reply) in replies {
        match reply {
            Some(SiteReply::Explained(other)) if rank(&other) > rank(&best) => {
                best = Explain { site: Some(site), ..*other }
            }
            Some(SiteReply::Explained(_)) => {}
            _ => silent.push(site),
        }
    }
    if best.service.is_none() && !silent.is_empty() {
        // A silent site may have the service. This site's rows say nothing about that site's, so they are left out.
        let verdict = "this site has no such service".to_owned();
        best = Explain {
            site: None,
            owner: None,
            backup: None,
            second_backup: None,
            acting_owner: None,
            ranking: Vec::new(),
            verdict,
            ..best
        };
    }
    if best.holders.is_empty() {
        for site in silent {
            best.verdict +=
                &format!("; site {site} has this VIP and may have the connection, but did not reply");
        }
    }
    best
}

/// Adds up the sites' rebalances. It is a refusal only if no site has done anything.
pub fn rebalance(replies: Replies) -> Result<Done, Refusal> {
    let mut all = Done::default();
    let mut sentences = Vec::new();
    for (site, reply) in replies {
        let done = match reply {
            Some(SiteReply::Done(done)) => *done,
            Some(SiteReply::Refused(why)) => {
                all.warnings.push(format!("site {site}: {why}"));
                continue;
            }
            _ => {
                all.warnings.push(format!("site {site} did not reply"));
                continue;
            }
        };
        sentences.push(format!("site {site}: {}", done.done));
        all.warnings.extend(done.warnings);
        if let Some(changed) = done.changed {
            *all.changed.get_or_insert(false) |= changed;
        }
        let Some(part) = done.rebalance else { continue };
        let sum = all.rebalance.get_or_insert_default();
        sum.remaining += part.remaining;
        sum.members.extend(part.members);
        for backend in part.backends {
            if let Some(known) = sum.backends.iter_mut().find(|known| known.backend == backend.backend) {
                known.active += backend.active;
                known.share += backend.share;
                known.evicted += backend.evicted;
            } else {
                sum.backends.push(backend);
            }
        }
    }
    if sentences.is_empty() {
        return Err(Refusal::Conflict(all.warnings.join("; ")));
    }
    Ok(Done { done: sentences.join("; "), ..all })
}

/// Marks the backends that `site` does not use. Their health is unknown until [`add_service`] adds another site's report.
pub fn mark_unknown_health(status: &mut ServiceStatus, service: &ServiceSpec, site: &str) {
    for (shown, backend) in status.backends.iter_mut().zip(&service.backends) {
        let is_elsewhere = !backend.site.is_empty() && backend.site != site;
        let is_for_other_site = is_elsewhere && service.keeps_backends_to_their_site();
        shown.health_unknown = !service.is_at(site) || is_for_other_site;
    }
}

/// Adds what another site reports of a service. `is_foreign` says that this site does not forward it.
pub fn add_service(own: &mut ServiceStatus, other: &ServiceStatus, is_foreign: bool) {
    if is_foreign {
        own.answered_by = own.answered_by.or(other.answered_by);
        own.source_prefix = own.source_prefix.or(other.source_prefix);
        own.gateway = own.gateway.or(other.gateway);
        own.fail_open |= other.fail_open;
        own.refuses |= other.refuses;
        own.uses_spares |= other.uses_spares;
    }
    for theirs in other.backends.iter().filter(|backend| !backend.removed) {
        let Some(ours) = own.backends.iter_mut().find(|backend| backend.key() == theirs.key()) else {
            // Only a site's own members know each other's servers.
            if theirs.member.is_some() {
                own.backends.push(BackendStatus { flows: 0, traffic: None, ..theirs.clone() });
            }
            continue;
        };
        if let (Some(pins), Some(more)) = (&mut ours.pinned_clients, theirs.pinned_clients) {
            *pins += more;
        }
        ours.health_unknown &= theirs.health_unknown;
        // Another site's result is shown only for a backend that this site does not check.
        if ours.health == BackendHealth::Unchecked && !ours.awaits_check {
            ours.health = theirs.health;
            ours.awaits_check = theirs.awaits_check;
            ours.failure_expected = theirs.failure_expected;
            ours.reason.clone_from(&theirs.reason);
            ours.down_since_ms = theirs.down_since_ms;
            ours.check_ms = theirs.check_ms;
            ours.checks_passed = theirs.checks_passed;
            ours.checks_denied = theirs.checks_denied;
            ours.slow_start_percent = ours.slow_start_percent.or(theirs.slow_start_percent);
        }
    }
}

/// Removes the counts of the backends whose connections may be at one of the `absent` sites of their service. A site that is
/// cut off has no working connection to a backend on this side.
pub fn hide_unknown_usage(status: &mut ServiceStatus, service: &ServiceSpec, absent: &BTreeSet<&str>) {
    if absent.is_empty() {
        return;
    }
    // No site of the service has replied.
    if absent.len() == service.sites.len() {
        status.usage = None;
    }
    for backend in &mut status.backends {
        // A backend that the service does not list is known only from a site that has replied, so its counts stay.
        let is_listed = service.backends.iter().any(|one| one.key() == backend.key());
        if is_listed && backend.site.as_deref().is_none_or(|site| absent.contains(site)) {
            backend.usage = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_admin::{BackendShare, Rebalance};

    use super::*;

    #[test]
    fn rebalances_add_up_and_each_site_that_did_nothing_is_named() {
        let reply = |kind: char| match kind {
            '+' => {
                let backends = vec![BackendShare {
                    backend: "10.0.0.1".parse().unwrap(),
                    active: 5,
                    share: 3,
                    evicted: 2,
                }];
                let rebalance = Some(Rebalance { backends, remaining: 2, members: vec![1] });
                Some(reply_of(Ok(Done { rebalance, changed: Some(true), ..Done::default() })))
            }
            '-' => Some(reply_of(Err(Refusal::Conflict("busy".to_owned())))),
            _ => None,
        };
        for (sites, expected) in [
            ("++", Ok((4, 10, ""))),
            ("+-", Ok((2, 5, "site b: busy"))),
            ("?+", Ok((2, 5, "site a did not reply"))),
            ("?-", Err(Refusal::Conflict("site a did not reply; site b: busy".to_owned()))),
        ] {
            let replies = ('a'..).zip(sites.chars()).map(|(site, kind)| (site.to_string(), reply(kind)));
            let result = rebalance(replies.collect()).map(|done| {
                assert_eq!(done.changed, Some(true), "{sites}");
                let sum = done.rebalance.unwrap();
                (sum.remaining, sum.backends[0].active, done.warnings.concat())
            });
            assert_eq!(
                result,
                expected.map(|(left, active, warning)| (left, active, warning.to_owned())),
                "{sites}"
            );
        }
    }
}
