//! The driver's handling of requests from the admin API, signals and the Kubernetes controller.

use std::sync::Arc;
use std::time::Instant;

use phalanx_admin::{Done, LeaveOrder, OperatorAction, Refusal};
use phalanx_control::overrides::{MAX_RECORDS, OverrideRequest, OverrideSubject};
use phalanx_decisions::actions::ActionContext;
use phalanx_decisions::handshakes::ejection;
use phalanx_decisions::member::leave::resets_connections;
use phalanx_flow::MemberId;
use phalanx_forwarder::engine::wall_ms;

use crate::daemon::control::ControlDriver;
use crate::daemon::control::forgetting::Forgetting;
use crate::daemon::control::inboxes::Finished;
use crate::daemon::control::overrides::Confirmation;
use crate::daemon::control::rebalance::Rebalance;
use crate::daemon::membership::MembershipCommand;
use crate::daemon::operator_request::{FlowFacts, Reply, Request};
use crate::daemon::peer_rpc;
use crate::daemon::queries::Rehearsal;
use crate::daemon::reconcile::NewSource;

impl ControlDriver {
    /// Carries out a request, or queues it if it changes the configuration.
    pub(in crate::daemon::control) fn handle_request(&mut self, request: Request) {
        match request {
            Request::Reload(config, reply) => self.state.queue_reload(NewSource::File(config), reply),
            Request::Install(applied, reply) => self.state.queue_reload(NewSource::Applied(applied), reply),
            Request::Kubernetes(services, reply) => {
                self.state.queue_reload(NewSource::Kubernetes(services), reply)
            }
            Request::ReloadRefused(error) => self.log.count_refused_reload(&error),
            Request::Leave => self.request_leave(),
            // The client has given up and assumes that the action has failed, so it must not take effect.
            Request::Act(_, reply) if reply.is_closed() => {}
            Request::Act(action, reply) => self.act(action, reply),
            Request::Resume(vips, reply) => self.resume_after_apply(&vips, reply),
            Request::Eject(key, failing) => {
                if let Some(service) =
                    self.state.effective().services.iter().find(|service| service.key() == key)
                {
                    let (now, health) = (Instant::now(), self.backends.health());
                    let drains = ejection::eject(now, service, &failing, health, self.overrides.current());
                    self.with_verdicts(now, |verdicts, context| verdicts.eject(context, drains));
                }
            }
            Request::Evict { service, flows, length, needs_picks, queued } => {
                self.core.evict(Instant::now(), service, flows, length, needs_picks);
                self.publish_status(Instant::now());
                let _ = queued.send(());
            }
            Request::TestPaths(request) => self.membership.command(MembershipCommand::TestPaths(request)),
            Request::Explain(key, reply) => {
                drop(reply.send(FlowFacts::of(
                    &self.core,
                    &self.state.file().cluster,
                    &self.state.effective().services,
                    &key,
                )));
            }
        }
    }

    /// Performs or refuses an operator's action. The reply may be delayed until the action completes.
    fn act(&mut self, action: OperatorAction, reply: Reply) {
        let actions = self.actions();
        let vips = || self.shared.advertiser.current().statuses_of_all_sites(actions.services);
        let prepared = match action {
            OperatorAction::Leave(order) => {
                return match self.order_leave(&order) {
                    Ok(done) if order.dry_run => {
                        let subjects = vec![OverrideSubject::Member(self.state.file().member.id.0)];
                        let switched = self.actions().switched_writers(&subjects);
                        Rehearsal {
                            subjects,
                            switched,
                            has_deadline: false,
                            exits: true,
                            warnings: done.warnings,
                        }
                        .answer(&self.queries, reply);
                    }
                    Ok(done) if order.wait => self.leave.add_waiter(reply, done.warnings),
                    result => drop(reply.send(result)),
                };
            }
            OperatorAction::Drain(order) => match actions.prepare_drain(&order, vips) {
                Ok((requests, Done { warnings, .. })) if order.dry_run => {
                    let subjects: Vec<_> = requests.into_iter().map(|request| request.subject).collect();
                    let switched = actions.switched_writers(&subjects);
                    let has_deadline = order.deadline_ms.is_some();
                    return Rehearsal { subjects, switched, has_deadline, exits: false, warnings }
                        .answer(&self.queries, reply);
                }
                prepared => prepared,
            },
            OperatorAction::Forget(order) => {
                let id = MemberId(order.member);
                return match Forgetting::of(id, &self.state.file().member, &self.cluster, &self.known_members)
                {
                    Ok(forgetting) => {
                        forgetting.tell_peers(self.forget(id), self.links.peers().clone(), reply)
                    }
                    Err(refusal) => drop(reply.send(Err(refusal))),
                };
            }
            OperatorAction::Rebalance(order) => {
                let rebalance = Rebalance {
                    file: self.state.file(),
                    services: &self.state.effective().services,
                    core: &mut self.core,
                    forwarder: &*self.forwarder,
                    peers: self.links.peers(),
                    queries: &self.queries,
                };
                return rebalance.begin(order, reply);
            }
            OperatorAction::Undrain(order) => actions.prepare_undrain(&order).map(|(requests, mut done)| {
                self.resume_after_undrain(&order, &mut done);
                (requests, done)
            }),
            OperatorAction::Weight(order) => actions.prepare_weight(&order),
            OperatorAction::Block(order) => actions.prepare_block(&order),
            OperatorAction::Unblock(order) => actions.prepare_unblock(&order),
        };
        match prepared {
            Ok((requests, done)) => self.set_overrides(requests, done, reply),
            Err(refusal) => drop(reply.send(Err(refusal))),
        }
    }

    /// Collects the state against which an operator's action is validated.
    pub(super) fn actions(&self) -> ActionContext<'_> {
        let effective = self.state.effective().of_all_sites();
        ActionContext {
            local: self.state.file().member.id,
            view: self.core.view(),
            cluster: Arc::clone(&self.cluster),
            has_local_sites: self.state.file().has_local_sites(),
            site: &self.state.file().member.site,
            services: &effective.services,
            configured_services: &effective.configured.services,
            configured_weight: effective.configured.weight,
            exchange: &self.overrides.exchange,
            health: self.backends.health(),
            unreachable_sites: self.queries.sites.unreachable(),
            now: Instant::now(),
        }
    }

    /// Sets overrides, sends them to all members, and replies when they are in force here and each has answered or
    /// timed out.
    pub(super) fn set_overrides(&mut self, requests: Vec<OverrideRequest>, mut done: Done, reply: Reply) {
        let now = Instant::now();
        let local = self.state.file().member.id;
        let overrides = self.overrides.current();
        if !overrides.has_room_for(now, &requests) {
            let refusal = format!(
                "the cluster keeps at most {MAX_RECORDS} overrides, so nothing was changed; clear some with `phalanx undrain`"
            );
            return drop(reply.send(Err(Refusal::Conflict(refusal))));
        }
        let is_change = requests.iter().any(|request| overrides.is_changed_by(now, request));
        done.changed = Some(is_change || done.changed == Some(true));
        done.warnings.extend(self.overrides.warn_of_shortened(now, &requests));
        self.overrides.exchange.set(now, wall_ms(), local, requests);
        let confirmation = Confirmation::new(&self.cluster, local, &self.known_members);
        let request = peer_rpc::Overrides(self.overrides.current().to_wire(now));
        let replies = self.links.peers().ask_all(confirmation.members(), request, peer_rpc::Limits::DEFAULT);
        let stored = self.overrides_in_force(now);
        let finished = self.finished.clone();
        tokio::spawn(async move {
            let replies = replies.await;
            done.warnings.extend(confirmation.warnings(stored.await, &replies));
            let _ = reply.send(Ok(done));
            let _ = finished.send(Finished::Overrides(replies));
        });
    }

    /// Completes when the current overrides are in force, with the result of storing them.
    pub(super) fn overrides_in_force(
        &mut self,
        now: Instant,
    ) -> impl Future<Output = Result<(), String>> + use<> {
        self.read_overrides(now);
        let in_force = self.state.overrides_in_force();
        let saved = self.overrides.saved();
        async move {
            // This fails only while the daemon exits.
            let _ = in_force.await;
            saved.await
        }
    }

    /// Validates an operator's leave, and begins it unless it is a dry run or has begun already.
    fn order_leave(&mut self, order: &LeaveOrder) -> Result<Done, Refusal> {
        let is_leaving = self.leave.sequence.is_requested() || self.core.has_begun_final_reset();
        let mut done =
            self.actions().check_leave(order, is_leaving, self.shared.advertiser.current().loss_risk())?;
        if !is_leaving {
            // The last member has no peer to conflict with, so it does not report that problem.
            let vip = if resets_connections(order, self.core.view(), self.state.file().member.id) {
                self.vip_of_another_program()
            } else {
                let assigned = self.shared.problems.subjects(phalanx_status::Code::VipOnInterface);
                assigned.iter().find_map(|subject| subject.vip)
            };
            done.warnings.extend(self.actions().check_retirement(order, vip)?);
        }
        let begins = !is_leaving && !order.dry_run;
        if begins {
            self.leave.retires_cluster = order.reset;
            if order.reset {
                self.retire();
            }
            if resets_connections(order, self.core.view(), self.state.file().member.id) {
                self.leave.begin_reset(self.state.file(), &mut self.core, &*self.forwarder);
            } else {
                self.request_leave();
            }
        }
        Ok(Done { changed: Some(begins), ..done })
    }
}
