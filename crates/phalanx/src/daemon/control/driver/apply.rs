//! Carries out the changes that the [`Reconciler`](crate::daemon::reconcile::Reconciler) finds. It decides what changes and
//! in which order, and this module only knows which driver does it.

use std::sync::Arc;
use std::time::{Instant, SystemTime};

use phalanx_config::EffectiveServices;
use phalanx_control::Service;
use phalanx_decisions::backends::HealthChange;
use phalanx_forwarder::Draft;

use crate::daemon::control::backends::planned;
use crate::daemon::control::inboxes::Finished;
use crate::daemon::control::{ControlDriver, nat_replies, reload};
use crate::daemon::membership::MembershipCommand;
use crate::daemon::reconcile::{Change, Configuration, Overlay, Selection};

/// The tables of a rebuild, which a worker thread has prepared.
pub(in crate::daemon) struct Prepared {
    /// Keeps the prepared tables alive until they are installed.
    draft: Draft,
    /// The services of a reload, for the planner.
    planned: Option<Vec<Service>>,
    /// The changes of health that take effect with these tables.
    unreported: Vec<HealthChange>,
}

impl ControlDriver {
    /// Puts in force what follows from the inputs, and passes on what the core then has to send.
    pub(in crate::daemon::control) fn reconcile(&mut self) {
        self.review_suspensions();
        self.read_overrides(Instant::now());
        while let Some(change) = self.state.poll_change(Instant::now(), &self.backends.verdicts) {
            self.apply(Instant::now(), change);
        }
        self.flush_core_outputs(Instant::now());
    }

    /// Takes the tables that a worker thread has prepared, and reports the changes of health that take effect with
    /// them.
    pub(super) fn handle_prepared(&mut self, now: Instant, mut prepared: Prepared) {
        crate::malloc_arenas::trim_after_rebuild(prepared.draft.plan.services.len());
        let changes = std::mem::take(&mut prepared.unreported);
        self.backends.report_changes(
            now,
            changes,
            &self.state.effective().services,
            self.overrides.current(),
        );
        self.prepared = Some(prepared);
        self.state.handle_prepared();
    }

    /// Passes one change to the driver that carries it out.
    fn apply(&mut self, now: Instant, change: Change) {
        match change {
            Change::Install(selection) => self.install(now, &selection),
            Change::Configuration { old, new } => self.apply_configuration(now, &old, &new),
            Change::Host(services) => {
                self.servers.prepare_host(self.state.file(), &services, self.core.view());
                self.next_hops.set_served_ports(self.servers.served_ports(
                    self.state.file(),
                    &services,
                    self.core.view(),
                ));
            }
            Change::Checks { services, is_joining } => self.backends.reload_checks(&services, is_joining),
            Change::Backends(selection, overlay) => self.apply_backends(now, &selection, &overlay),
            Change::Samples => {
                self.backends.verdicts.share_undecided(now, &mut self.core);
                self.core
                    .set_site_delay(self.links.site_delay(self.core.view(), &self.state.file().member.site));
            }
            Change::Blocks(blocks) => self.core.set_blocks(blocks),
            Change::Drains(drains) => self.advertising.set_drains(now, drains),
            Change::Offers(services) => self.exchange_offers(now, &services),
            Change::NatReplies => {
                let local = self.state.file().member.id;
                nat_replies::exchange(now, local, &mut self.nat_replies, &mut self.core, &self.links);
                self.state.inputs.own.nat_replies = self.nat_replies.digest();
            }
            Change::JoinWait(waits) => self.membership.command(MembershipCommand::AwaitsHealthChecks(waits)),
            Change::KeepsLeaseInPair(keeps) => {
                self.membership.command(MembershipCommand::KeepsLeaseInPair(keeps))
            }
            Change::Metadata(metadata) => self.membership.command(MembershipCommand::Metadata(*metadata)),
            Change::Placements(selection) => self.advertising.set_placements(&selection.overlay),
            Change::Advertisements(selection) => self.advertising.update(now, &selection, self.core.view()),
            Change::Reloaded(outcome) => {
                reload::report(outcome, self.state.effective().services.len(), &mut self.log)
            }
            Change::Status => self.publish_status(now),
            Change::Prepare { selection, is_reload } => self.prepare(now, &selection, is_reload),
        }
    }

    /// Drafts the plan for a selection, and has a worker thread build its tables. For a reload it first prepares the
    /// health checks, which may refuse the reload.
    fn prepare(&mut self, now: Instant, selection: &Selection, is_reload: bool) {
        let services = &selection.overlay.effective.services;
        let planned = if is_reload {
            if let Err(error) = self.backends.prepare_checks(services) {
                return self.state.finish_rebuild(Err(error.to_string()));
            }
            Some(planned(selection.overlay.configuration.file(), &selection.overlay.effective))
        } else {
            None
        };
        let draft =
            self.core.draft(now, planned.as_deref(), &selection.backends.usable, &selection.backends.by_site);
        let prepared = Prepared { draft, planned, unreported: std::mem::take(&mut self.backends.unreported) };
        let forwarder = Arc::clone(&self.forwarder);
        let finished = self.finished.clone();
        tokio::task::spawn_blocking(move || {
            forwarder.prepare(&prepared.draft);
            let _ = finished.send(Finished::Rebuild(Box::new(prepared)));
        });
    }

    /// Installs the plan of a reload. If the forwarder refuses it, nothing has changed.
    fn install(&mut self, now: Instant, selection: &Selection) {
        let planned = self.prepared.as_mut().and_then(|prepared| prepared.planned.take());
        let planned = planned.expect("the reconciler installs only a reload that was prepared");
        let (firewall, file) = (&self.shared.firewall, selection.overlay.configuration.file());
        let services = || planned.iter().map(|one| &one.settings);
        firewall.add_services(file, services());
        let result = self.core.reconfigure(now, &planned, &selection.backends.usable);
        if result.is_ok() {
            firewall.set_services(file, services());
        } else {
            let plan = self.core.planner().plan();
            firewall.set_services(self.state.file(), plan.services.iter().map(|one| &one.settings));
            self.prepared = None;
        }
        self.state.finish_rebuild(result.map_err(|error| format!("{:#}", anyhow::Error::from(error))));
    }

    /// Applies the settings of a reload other than its plan, which is installed already.
    fn apply_configuration(&mut self, now: Instant, old: &Configuration, new: &Configuration) {
        let file = new.file();
        let keys = &new.sources.keys;
        let is_of_file = !Arc::ptr_eq(&old.sources.file, &new.sources.file);
        self.connection_log.set_services(&new.configured.services);
        self.overrides.handle_reload(
            now,
            file.member.id,
            old.configured.of_all_sites(),
            new.configured.of_all_sites(),
            is_of_file,
        );
        if !Arc::ptr_eq(&old.configured.kubernetes, &new.configured.kubernetes) {
            self.monitors.handle_kubernetes_change(now);
            self.core.end_flows_of(new.configured.kubernetes.terminated_since(&old.configured.kubernetes));
        }
        self.membership.command(MembershipCommand::SharedSettings(new.shared_settings.clone()));
        // The remaining settings can change only with the file.
        if !is_of_file {
            return;
        }
        if let Some(blackhole) = &mut self.blackhole {
            blackhole.update(file);
        }
        if old.file().forwarder.syn_flood_rate != file.forwarder.syn_flood_rate {
            self.forwarder.set_syn_flood_rate(file.forwarder.syn_flood_rate);
        }
        self.membership
            .command(MembershipCommand::Seeds(file.member.seeds.iter().map(|seed| seed.address).collect()));
        self.membership.set_remote_seeds(file);
        // Gossip first: it decrypts with every key of the file, so the order among members does not matter.
        self.membership.command(MembershipCommand::Keys(keys.clone()));
        if old.sources.keys != *keys {
            self.core.set_keys(keys);
        }
        self.advertising.set_keys(keys);
        self.servers.set_cookie(keys.cookies().next().unwrap_or_default());
    }

    /// Puts a selection of backends in force, in the core and for this host's own connections.
    fn apply_backends(&mut self, now: Instant, selection: &Selection, overlay: &Overlay) {
        let effective = &overlay.effective;
        self.with_backends(now, |backends, context, core| backends.apply(context, selection, overlay, core));
        self.prepared = None;
        let outside_kubernetes = &effective.services[..effective.configured.outside_kubernetes().len()];
        self.servers.bypass_failed_server(outside_kubernetes, &selection.backends.health);
    }

    /// Publishes the state of this member's own servers, and reads its own offer and those of its peers.
    fn exchange_offers(&mut self, now: Instant, services: &EffectiveServices) {
        let advertiser = &self.shared.advertiser;
        let configuration = Arc::clone(self.state.desired().configuration());
        let file = configuration.file();
        let inputs = &mut self.state.inputs;
        advertiser.set_servers(self.servers.own(
            file,
            services,
            self.backends.verdicts.checks(),
            self.reachability.yielded_vips(),
        ));
        let offers = advertiser.current();
        let reports = self.servers.update_from_offers(
            now,
            file,
            services,
            self.core.view(),
            &offers,
            &mut inputs.offered_servers,
        );
        self.advertising.read_own_state(now, &offers, &mut inputs.own);
        if let Some(reports) = reports {
            self.with_verdicts(now, |verdicts, _| verdicts.handle_reports(SystemTime::now(), reports));
        }
    }
}
