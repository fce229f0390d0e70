//! Validates the drain of a whole site, and turns it into an override.

use std::collections::BTreeSet;

use phalanx_admin::{Done, Order, Refusal, VipStatus};
use phalanx_config::shown;
use phalanx_control::overrides::{OverrideRequest, OverrideSubject, OverrideValue, operator};
use phalanx_flow::member::Liveness;
use phalanx_membership::MemberView;

use super::name_lookup;
use super::{ActionContext, FORCE_HINT, refuse_if, validated_duration};

type Prepared = Result<(Vec<OverrideRequest>, Done), Refusal>;

impl ActionContext<'_> {
    /// Returns the override for `phalanx drain --site`, and its result. Without `force`, it refuses to drain an
    /// unreachable site, or one that clients still need.
    pub(super) fn prepare_site_drain(&self, order: &Order, site: &str, vips: &[VipStatus]) -> Prepared {
        refuse_other_fields(order)?;
        let lasts = validated_duration(order.for_ms, "for_ms")?;
        let members = self.members_at(site)?;
        let effect = if self.has_local_sites {
            "the connections that the routers move to other sites may break"
        } else {
            "their connections move to other sites"
        };
        let mut done = Done {
            done: format!("site {site} is draining: its members withdraw their routes, and {effect}"),
            ..Done::default()
        };
        if members.is_empty() {
            if !order.force {
                let refusal = format!(
                    "site {site} is unreachable, and would drain only when it returns, so nothing was changed"
                );
                return Err(Refusal::forcible(refusal, FORCE_HINT));
            }
            done.done = format!("site {site} is unreachable; it drains when it returns");
        }
        if let Some(risk) = self.risk_of_draining(site, vips) {
            if !order.force {
                return Err(Refusal::forcible(format!("{risk}, so nothing was changed"), FORCE_HINT));
            }
            done.warnings.push(risk);
        }
        if self.has_local_sites {
            done.warnings.extend(self.warnings_for_pollers(site, &members, vips));
        }
        if let Some(time) = lasts {
            done.done += &format!("; the override expires in {}", humantime::format_duration(time));
        }
        Ok((vec![OverrideRequest { lasts, ..request(order, site, OverrideValue::Drain) }], done))
    }

    /// Returns the override for `phalanx undrain --site`, and its result.
    pub(super) fn prepare_site_undrain(&self, order: &Order, site: &str) -> Prepared {
        refuse_other_fields(order)?;
        refuse_if(order.for_ms.is_some(), "for_ms", "undrain only clears an override; omit it")?;
        refuse_if(order.dry_run, "dry_run", "only a drain has a dry run; omit it")?;
        // The members of a drained site may all be switched off, so the name is validated only if the site is not
        // drained.
        let done = if self.exchange.overrides().is_site_drained(self.now, site) {
            format!("site {site}: override cleared; its members advertise their routes again")
        } else {
            self.members_at(site)?;
            format!("site {site}: no override was set")
        };
        Ok((vec![request(order, site, OverrideValue::File)], Done { done, ..Done::default() }))
    }

    /// Returns the members at `site`. The list may be empty if the site is unreachable. Refuses an unknown site.
    fn members_at(&self, site: &str) -> Result<Vec<&MemberView>, Refusal> {
        let named = || self.cluster.members.iter().filter(|member| !member.metadata.site.is_empty());
        let members: Vec<_> = named().filter(|member| member.metadata.site == site).collect();
        if !members.is_empty() || self.unreachable_sites.iter().any(|name| name == site) {
            return Ok(members);
        }
        let known: BTreeSet<String> = named()
            .map(|member| member.metadata.site.clone())
            .chain(self.unreachable_sites.clone())
            .collect();
        let advice = if known.is_empty() {
            "no member has member.site".to_owned()
        } else {
            format!("the sites are {}", name_lookup::list(&Vec::from_iter(known)))
        };
        Err(Refusal::Invalid("site", format!("no member is at site {}; {advice}", shown(site))))
    }

    /// Returns the warnings about clients that a withdrawn route does not move. Only DNS or another poller of
    /// `/healthz/services/NAME` can move them.
    fn warnings_for_pollers(&self, site: &str, members: &[&MemberView], vips: &[VipStatus]) -> Vec<String> {
        let mut warnings = Vec::new();
        let is_left = |member: &MemberView| {
            let other = &member.metadata.site;
            other != site && !self.exchange.overrides().is_site_drained(self.now, other)
        };
        if !self.cluster.members.iter().any(is_left) {
            warnings.push(format!(
                "site {site} is the last undrained site that this member reaches, so pollers of /healthz/services/NAME may find no site"
            ));
        }
        if vips.iter().any(|vip| members.iter().any(|member| vip.answered_by == Some(member.id.0))) {
            warnings.push(format!(
                "site {site} keeps the VIPs for which it answers ARP or NDP; only pollers of /healthz/services/NAME, such as a \
                 DNS server, will move their clients"
            ));
        }
        warnings
    }

    /// Returns why draining `site` would cut clients off, or `None` if it is safe. It is unsafe if no other site could
    /// own the connections, or if a VIP that has a route now would be left without one.
    fn risk_of_draining(&self, site: &str, vips: &[VipStatus]) -> Option<String> {
        let now = self.now;
        let overrides = self.exchange.overrides();
        // The members of a site that was just drained may not have gossiped that yet.
        let stays = |member: &MemberView| {
            member.liveness == Liveness::Alive
                && member.metadata.site != site
                && !overrides.is_site_drained(now, &member.metadata.site)
        };
        if !self.has_local_sites
            && !self.view.pending_ranked().any(|(member, weight)| weight > 0 && stays(member))
        {
            return Some(format!("site {site} is the last site that owns connections"));
        }
        let is_kept =
            |id: &u32| self.cluster.members.iter().any(|member| member.id.0 == *id && stays(member));
        let mut statuses = vips.iter().filter(|vip| {
            // No other site needs a site's own source prefix.
            !self.has_local_sites || vip.source_prefix.is_none()
        });
        let lost = statuses.find(|vip| !vip.routed_by.is_empty() && !vip.routed_by.iter().any(is_kept))?;
        Some(format!("no other site advertises {}", lost.role().name(lost.address)))
    }
}

fn refuse_other_fields(order: &Order) -> Result<(), Refusal> {
    let names_more =
        order.backend.is_some() || order.service.is_some() || order.host.is_some() || order.member.is_some();
    refuse_if(
        names_more,
        "site",
        "a site stands for all its members; omit the backend, service, host and member",
    )?;
    refuse_if(order.weight.is_some(), "weight", "a site has no weight; omit it")?;
    refuse_if(
        order.deadline_ms.is_some(),
        "deadline_ms",
        "a site's connections move and are not reset; omit it",
    )
}

fn request(order: &Order, site: &str, value: OverrideValue) -> OverrideRequest {
    let subject = OverrideSubject::Site(site.to_owned());
    OverrideRequest { subject, value, author: operator(&order.author), lasts: None, deadline: None }
}
