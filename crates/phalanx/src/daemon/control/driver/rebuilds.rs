//! The driver's steps of a rebuild and a reload. The module `rebuild` has their sequence.

use std::sync::Arc;
use std::time::Instant;

use phalanx_membership::MemberState;
use phalanx_services::Effective;

use crate::daemon::control::ControlDriver;
use crate::daemon::control::backends::Selection;
use crate::daemon::control::inboxes::Finished;
use crate::daemon::control::rebuild::{self, Rebuild};
use crate::daemon::control::reload::{self, NewSource, Reload};
use crate::daemon::membership::Command;

impl ControlDriver {
    /// Has the backend tables updated from the effective services and their health.
    pub(in crate::daemon::control) fn update_backends(&mut self) {
        self.rebuilds.request();
        self.backends.forget_deferred_changes();
        self.begin_rebuild();
    }

    pub(super) fn begin_rebuild(&mut self) {
        while let Some(job) = self.rebuilds.poll_job() {
            let (selection, reload) = match job {
                rebuild::Job::Backends => {
                    let is_joining = self.is_joining();
                    (self.backends.select(&self.file, &self.effective.services, is_joining), None)
                }
                rebuild::Job::Reload(new, reply) => {
                    let is_of_file = matches!(new, NewSource::File(_));
                    match self.begin_reload(new) {
                        Ok((reload, selection)) => (selection, Some((reload, reply))),
                        Err(error) => {
                            let _ = reply.send(Err(reload::refuse(is_of_file, &error, &mut self.log)));
                            continue;
                        }
                    }
                }
            };
            let services = reload.as_ref().map(|(reload, _)| &reload.planned[..]);
            let draft = self.core.draft(Instant::now(), services, &selection.usable, &selection.by_site);
            let rebuild = self.rebuilds.begin(selection, draft, self.backends.take_unreported(), reload);
            let (forwarder, finished) = (Arc::clone(&self.forwarder), self.finished.clone());
            tokio::task::spawn_blocking(move || {
                forwarder.prepare(&rebuild.draft);
                let _ = finished.send(Finished::Rebuild(Box::new(rebuild)));
            });
        }
    }

    fn is_joining(&self) -> bool {
        self.core.view().get(self.file.member.id).is_none_or(|own| own.state == MemberState::Joining)
    }

    /// Runs the steps of a reload that can fail before its tables are built, and selects its backends.
    fn begin_reload(&mut self, new: NewSource) -> anyhow::Result<(Reload, Selection)> {
        let (now, local, view) = (Instant::now(), self.file.member.id, self.core.view());
        let reload =
            Reload::new(&self.file, &self.effective.configured, new, view, self.servers.peer_servers())?;
        let (configured, lost) = (Arc::clone(&reload.configured), self.log.lost_addresses());
        let effective = self.servers.assign_roles(Effective::new(
            configured,
            local,
            self.overrides.current(),
            now,
            &lost,
        ));
        let is_joining = self.is_joining();
        let selection = self.backends.select_for_reload(&reload.file, &effective.services, is_joining)?;
        Ok((reload, selection))
    }

    /// Puts a rebuild in force, and begins the next one if anything has changed meanwhile.
    pub(super) fn finish_rebuild(&mut self, rebuild: Rebuild) {
        let Rebuild { selection, draft, includes, unreported, reload } = rebuild;
        crate::malloc_arenas::trim_after_rebuild(draft.plan.services.len());
        self.backends.report_changes(
            Instant::now(),
            unreported,
            &self.effective.services,
            self.overrides.current(),
        );
        let (reload, reply) = reload.unzip();
        let result = if let Some(reload) = reload {
            let is_of_file = reload.is_of_file;
            self.finish_reload(reload, selection)
                .map_err(|error| reload::refuse(is_of_file, &error, &mut self.log))
        } else {
            self.apply_backends(selection);
            Ok(())
        };
        drop(draft);
        if result.is_ok() {
            // Publish first, so that a client that reads the status right after its command sees the change.
            self.publish_status(Instant::now());
        }
        self.rebuilds.finish(result.is_ok().then_some(includes));
        if let Some(reply) = reply {
            let _ = reply.send(result);
        }
        self.begin_rebuild();
    }

    /// Puts a reload in force. After an error nothing has changed.
    fn finish_reload(&mut self, reload: Reload, selection: Selection) -> anyhow::Result<()> {
        let (now, new) = (Instant::now(), Arc::clone(&reload.configured));
        self.core.reconfigure(now, &reload.planned, &selection.usable)?;
        let old_file = std::mem::replace(&mut self.file, Arc::clone(&reload.file));
        let old = std::mem::replace(&mut self.effective.configured, Arc::clone(&new));
        self.overrides.handle_reload(now, self.file.member.id, &old, &new, reload.is_of_file);
        self.servers.set_cookie(reload.keys.cookies().next().unwrap_or_default());
        self.update_effective(now);
        self.servers.prepare_host(&self.file, &self.effective.services, self.core.view());
        self.backends.reload_checks(&self.effective.services);
        if !Arc::ptr_eq(&old.kubernetes, &new.kubernetes) {
            self.monitors.handle_kubernetes_change(now);
            self.core.end_flows_of(new.kubernetes.terminated_since(&old.kubernetes));
        }
        self.apply_backends(selection);
        if self.follow_servers() {
            self.rebuilds.request();
        }
        self.exchange_nat_replies(now);
        self.membership.command(Command::SharedSettings(self.file.shared_settings(&new.services)));
        if reload.is_of_file {
            if let Some(blackhole) = &mut self.blackhole {
                blackhole.update(&self.file);
            }
            if old_file.forwarder.syn_flood_rate != self.file.forwarder.syn_flood_rate {
                self.forwarder.set_syn_flood_rate(self.file.forwarder.syn_flood_rate);
            }
            self.membership
                .command(Command::Seeds(self.file.member.seeds.iter().map(|seed| seed.address).collect()));
            // Gossip first: it decrypts with every key of the file, so the order among members does not matter.
            self.membership.command(Command::Keys(reload.keys.clone()));
            if old_file.cluster.keys != self.file.cluster.keys {
                self.core.set_keys(&reload.keys);
            }
            self.advertising.set_keys(&reload.keys);
        }
        self.publish_metadata();
        reload.report_applied(&mut self.log);
        Ok(())
    }

    pub(in crate::daemon::control) fn apply_backends(&mut self, selection: Selection) {
        let now = Instant::now();
        self.backends.apply(now, selection, &self.effective, self.overrides.current(), &mut self.core);
        let outside_kubernetes =
            &self.effective.services[..self.effective.configured.outside_kubernetes().len()];
        self.servers.bypass_failed_server(outside_kubernetes, self.backends.health());
        let has_servers = outside_kubernetes.iter().any(|service| service.on_members.is_some());
        self.membership.command(Command::KeepsLeaseInPair(has_servers));
        self.update_join_wait();
        self.query_peers(now);
    }
}
