//! The operator, whose drains pass through the members' real policy.

use std::sync::Arc;
use std::time::Duration;

use phalanx_admin::{Done, Order, Refusal};
use phalanx_config::OnRecovery;
use phalanx_control::overrides::{OverrideRequest, OverrideSubject, OverrideValue};
use phalanx_decisions::actions::ActionContext;

use super::scenario::{Database, Scope};
use super::{Planted, World};

/// The operator undrains a server once it has been back for this long.
const OPERATOR_DELAY: Duration = Duration::from_secs(5);

/// The deadline of a deployment's drain.
const DEADLINE_MS: u64 = 60_000;

type Prepared = Result<(Vec<OverrideRequest>, Done), Refusal>;

impl World<'_> {
    pub(super) fn drain(&mut self, server: usize, scope: Scope) {
        let deadline_ms = (scope == Scope::Host).then_some(DEADLINE_MS);
        let order = Order { deadline_ms, ..self.order(server, scope) };
        self.command(|actions| actions.prepare_drain(&order, Vec::new));
    }

    pub(super) fn undrain(&mut self, server: usize, scope: Scope) {
        let order = self.order(server, scope);
        self.command(|actions| actions.prepare_undrain(&order));
    }

    /// Where the database has roles and manual recovery, undrains each drained server that has returned, as a replica or as the elected primary.
    pub(super) fn run_operator(&mut self) {
        if self.scenario.database == Database::Spares || self.scenario.on_recovery != OnRecovery::Manual {
            return;
        }
        for server in 0..self.truth.servers.len() {
            let has_returned = self.truth.servers[server].runs && !self.truth.is_false_primary(server);
            let is_due =
                self.checkers.drained_since(server).is_some_and(|since| self.now > since + OPERATOR_DELAY);
            if !has_returned || !is_due {
                continue;
            }
            let Some(member) = (0..self.machines.len())
                .find(|member| self.machines[*member].runs() && self.drains(*member, server))
            else {
                continue;
            };
            self.log(|| format!("-- an operator undrains s{} on m{}", server + 1, member + 1));
            self.set_override(member, server, OverrideValue::File, "operator");
            self.reconcile(member);
        }
    }

    /// Sets an override of a server on a member, which shares it.
    pub(super) fn set_override(&mut self, member: usize, server: usize, value: OverrideValue, author: &str) {
        let clock = self.clock();
        let machine = &mut self.machines[member];
        let Some(process) = machine.process.as_mut() else { return };
        let service = &machine.file.services[0];
        let subject = OverrideSubject::Backend(service.key(), service.backends[server].key());
        let request =
            OverrideRequest { subject, value, author: author.to_owned(), lasts: None, deadline: None };
        process.decisions.set_overrides(clock, self.now.as_millis() as u64, vec![request]);
    }

    fn order(&self, server: usize, scope: Scope) -> Order {
        let address = Some(self.scenario.address(self.scenario.server_hosts[server]).to_string());
        let order = Order {
            author: "operator".to_owned(),
            force: self.planted == Some(Planted::DrainsForced),
            ..Order::default()
        };
        match scope {
            Scope::Backend => Order { service: Some("db".to_owned()), backend: address, ..order },
            Scope::Host => Order { host: address, ..order },
        }
    }

    /// Runs a command on the first member that is active.
    fn command(&mut self, prepare: impl FnOnce(&ActionContext<'_>) -> Prepared) {
        let now = self.clock();
        let Some(member) = self.machines.iter().position(|machine| machine.active().is_some()) else {
            return;
        };
        let machine = &mut self.machines[member];
        let Some(process) = machine.process.as_mut() else { return };
        let prepared = prepare(&ActionContext {
            local: machine.file.member.id,
            view: &process.decisions.peers.view,
            cluster: Arc::clone(&process.decisions.peers.cluster),
            has_local_sites: machine.file.has_local_sites(),
            site: &machine.file.member.site,
            services: &process.decisions.services.of_all_sites,
            configured_services: &process.configured.of_all_sites().services,
            configured_weight: machine.file.member.weight,
            exchange: &process.decisions.overrides,
            health: process.decisions.verdicts.health(),
            unreachable_sites: Vec::new(),
            now,
        });
        match prepared {
            Ok((requests, done)) => {
                process.decisions.set_overrides(now, self.now.as_millis() as u64, requests);
                self.log(|| format!("m{} replies: {}", member + 1, done.done));
                self.reconcile(member);
            }
            Err(refusal) => self.log(|| format!("m{} refuses: {refusal:?}", member + 1)),
        }
    }
}
