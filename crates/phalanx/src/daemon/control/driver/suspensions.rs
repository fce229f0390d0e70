//! Keeps a retired member, and one that starts beside another program with its VIP, from serving.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Instant;

use phalanx_admin::{Done, Order};
use phalanx_advertise::AddressCheck;
use phalanx_config::{Config, Environment as _, System};
use phalanx_control::overrides::{Suspended, Suspension};
use phalanx_decisions::member::suspension;
use phalanx_flow::MemberId;
use phalanx_forwarder::engine::wall_ms;
use phalanx_status::{Code, Reporter, Severity, Subject, condition, named};
use tokio::sync::oneshot;

use crate::daemon::control::ControlDriver;
use crate::daemon::operator_request::Reply;
use crate::daemon::peer_rpc;
use crate::daemon::reconcile::NewSource;
use crate::daemon::stored_state::StoredState;

/// What a member needs to follow its site's suspensions.
pub(in crate::daemon) struct Suspensions {
    /// The addresses that other programs had at the start, and that are not known as VIPs. It is empty once the member
    /// has joined.
    assigned: BTreeSet<IpAddr>,
    /// What the member leaves out once its queued reloads are in force.
    pub(in crate::daemon) suspended: Suspended,
    /// The result of the latest of those reloads.
    reload: Option<oneshot::Receiver<Result<(), String>>>,
    reporter: Reporter,
}

impl Suspensions {
    /// Looks for other programs' addresses, and combines them with the stored suspensions. Blocks at a member's first start.
    pub(in crate::daemon) fn at_start(file: &Config, stored: &StoredState) -> Self {
        let mut assigned = assigned_addresses(file);
        // At a later start, a host that has taken the VIP by mistake must not keep an unattended member from serving.
        if stored.directory.as_ref().is_some_and(|directory| directory.was_empty()) {
            match AddressCheck::vips_of_other_programs(file) {
                Ok(vips) => assigned.extend(vips),
                Err(error) => tracing::warn!(%error, "cannot test whether the VIPs are in use"),
            }
        }
        let set: Vec<Suspension> = stored.overrides.suspensions(&file.member.site).collect();
        let suspended = suspension::suspended(file.member.id, &set, &assigned, None);
        Self { assigned, suspended, reload: None, reporter: stored.problems.reporter() }
    }
}

/// Returns the addresses of the forwarding interfaces that another program may have added.
fn assigned_addresses(file: &Config) -> BTreeSet<IpAddr> {
    // A hook that advertises a VIP, or the cloud behind it, may put the VIP on an interface.
    if file.hooks.iter().any(|hook| hook.advertises) {
        return BTreeSet::new();
    }
    let host = System::default();
    let Some(network) = host.network() else { return BTreeSet::new() };
    let is_foreign = |address: &IpAddr| {
        let is_link_local = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
        let is_forwarded = |name| file.forwarder.interfaces.contains(&name);
        *address != file.member.address
            && !is_link_local
            && network.interface_with(*address).is_some_and(is_forwarded)
    };
    System::own_addresses().into_iter().filter(is_foreign).collect()
}

impl ControlDriver {
    /// Sets and lifts the suspensions that the member's state calls for, and queues a reload if that changes its services.
    pub(super) fn review_suspensions(&mut self) {
        let is_idle =
            self.suspensions.suspended == Suspended::default() && self.suspensions_here().is_empty();
        // The member that retires still serves, which must not end its site's retirement.
        if is_idle || self.leave.retires_cluster {
            return;
        }
        let (local, site) = (self.state.file().member.id, &self.state.file().member.site);
        let configured = &self.state.effective().configured;
        let view = self.core.view();

        let found =
            self.suspensions.assigned.extract_if(.., |address| configured.suspended_vips.contains(address));
        let found: Vec<Suspension> = found.map(Suspension::Vip).collect();
        self.overrides.exchange.suspend(wall_ms(), local, site, &found);
        let has_joined = view.has_joined(local);
        if has_joined {
            self.suspensions.assigned.clear();
        }

        // Without services, the digest is also that of a retired peer.
        if !configured.services.is_empty() || !configured.suspended_vips.is_empty() {
            let void = suspension::void(&self.suspensions_here(), view, site, configured.unsuspended_digest);
            self.overrides.exchange.lift(wall_ms(), local, site, &void);
        }

        let current = &self.suspensions.suspended;
        let is_serving = has_joined && !configured.services.is_empty();
        let while_serving = is_serving.then_some(current);
        let wanted =
            suspension::suspended(local, &self.suspensions_here(), &self.suspensions.assigned, while_serving);
        if wanted != *current {
            self.suspensions.suspended = wanted.clone();
            let (reply, result) = oneshot::channel();
            self.suspensions.reload = Some(result);
            self.state.queue_reload(NewSource::Suspended(wanted), reply);
        }
    }

    /// Reports the services that the member leaves out, and has a reload repeated that the forwarder has refused.
    pub(in crate::daemon::control) fn report_suspensions(&mut self, now: Instant) {
        let configuration = self.state.desired().configuration();
        let member = named(configuration.file().member.id);
        let mut refusal = String::new();
        if let Some(Ok(Err(error))) = self.suspensions.reload.as_mut().map(oneshot::Receiver::try_recv) {
            self.suspensions.suspended = configuration.sources.suspended.clone();
            refusal = format!("; this member cannot put the services in force: {error}");
        }
        let conditions = if configuration.sources.suspended.is_retired {
            let detail = format!(
                "this member or its site was retired by `phalanx leave --reset`, so it puts no service in force; check \
                 the stored services with `phalanx export` and their blocks and drains with `phalanx status`, and run \
                 `phalanx apply` or `phalanx undrain --member {member}` to serve them all again{refusal}"
            );
            vec![condition!(Code::MemberRetired, Severity::Warning, "member is retired", detail)]
        } else {
            let suspended = |vip: &IpAddr| {
                let detail = format!(
                    "another program had {vip} when a member started, so this site puts no service of \
                     that VIP in force; to take it, apply one of its services, or run `phalanx undrain --member {member}`{refusal}"
                );
                condition!((Code::VipSuspended, Subject::vip(*vip)), Severity::Warning, "VIP is suspended", detail, %vip)
            };
            configuration.configured.suspended_vips.iter().map(suspended).collect()
        };
        self.suspensions.reporter.report(now, conditions);
    }

    /// Returns a VIP in force that another program has added to a forwarding interface.
    pub(super) fn vip_of_another_program(&self) -> Option<IpAddr> {
        let assigned = assigned_addresses(self.state.file());
        self.state
            .effective()
            .services
            .iter()
            .map(|service| service.address)
            .find(|vip| assigned.contains(vip))
    }

    /// Records that this member retires, here and on all other members. Its exit waits for that.
    pub(super) fn retire(&mut self) {
        let now = Instant::now();
        let member = &self.state.file().member;
        let local = member.id;
        let suspensions = suspension::of_retirement(self.core.view(), local, &member.site);
        self.overrides.exchange.suspend(wall_ms(), local, &member.site, &suspensions);
        self.read_overrides(now);
        let others = self.cluster.members.iter().map(|member| member.id).filter(|id| *id != local).collect();
        let request = peer_rpc::Overrides(self.overrides.current().to_wire(now));
        let replies = self.links.peers().ask_all(others, request, peer_rpc::Limits::DEFAULT);
        let saved = self.overrides.saved();
        // The state directory reports a failure itself.
        self.leave.retirement = Some(tokio::spawn(async move { drop(tokio::join!(saved, replies)) }));
    }

    /// Ends the suspensions that an `apply` of services on `vips` ends, and replies when the services are in force.
    pub(super) fn resume_after_apply(&mut self, vips: &BTreeSet<IpAddr>, reply: Reply) {
        let site = self.state.file().member.site.clone();
        let ended = suspension::ended_by_apply(&self.suspensions_here(), vips);
        if let Some(done) = self.lift_suspensions(&site, &ended) {
            self.set_overrides(Vec::new(), Done { done, ..Done::default() }, reply);
        }
    }

    /// Ends all suspensions of the site that an `undrain` names, or whose member it names, and says so in `done`.
    pub(super) fn resume_after_undrain(&mut self, order: &Order, done: &mut Done) {
        let site_of = |id| match self.cluster.members.iter().find(|member| member.id == MemberId(id)) {
            Some(member) => member.metadata.site.clone(),
            None => self.state.file().member.site.clone(),
        };
        let Some(site) = order.site.clone().or_else(|| order.member.map(site_of)) else { return };
        let all: Vec<Suspension> = self.overrides.current().suspensions(&site).collect();
        if let Some(resumed) = self.lift_suspensions(&site, &all) {
            done.done = format!("{resumed}; {}", done.done);
            done.changed = Some(true);
        }
    }

    /// Lifts suspensions on an operator's request. Returns a sentence about that, unless there are none.
    fn lift_suspensions(&mut self, site: &str, suspensions: &[Suspension]) -> Option<String> {
        self.overrides.exchange.lift(wall_ms(), self.state.file().member.id, site, suspensions);
        let resumed = if suspensions.iter().all(|one| matches!(one, Suspension::Vip(_))) {
            "the suspended services"
        } else {
            "the site's retired members serve again, so all stored services"
        };
        let with = self.actions().restrictions().map(|all| format!(", with {all}")).unwrap_or_default();
        (!suspensions.is_empty()).then(|| format!("{resumed} are now in force{with}"))
    }

    fn suspensions_here(&self) -> Vec<Suspension> {
        self.overrides.current().suspensions(&self.state.file().member.site).collect()
    }
}
