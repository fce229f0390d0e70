//! The services that have one writer, and the defaults that they get in place of the general ones.
//!
//! These defaults depend on the role and on all backends, so they are applied to a complete service. Each setting keeps its
//! [`Origin`], because version 0.9 has only the general defaults, and all members of a cluster must act alike.

use std::time::Duration;

use phalanx_forwarder::BackendKey;

use crate::model::declaration::Written;
use crate::model::service_spec::defaults;
use crate::{
    Active, AllDown, DatabaseRole, HealthDefinition, HealthKind, HealthSpec, HookConfig, OnMove, Protocol,
    ServiceDefinition, ServiceSpec, Spares,
};

/// The time limit of a check. A busy primary replies late, and a needless failover costs it all its sessions.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);

/// The time limit for a check's connection. A busy server's kernel still accepts it, and this covers one lost SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The wait before a standby's hook promotes it. VRRP waits three advertisements, of 1 s by default (RFC 9568 §6.1).
const TAKEOVER_DELAY: Duration = Duration::from_secs(3);

/// Where the value of a setting comes from.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) enum Origin {
    /// The definition lacks the setting, which has the general default.
    #[default]
    General,
    /// The definition lacks the setting, which has the default for one writer.
    Implied,
    /// The definition has the setting.
    Written,
}

/// The origins of those settings of a service that have another default with one writer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ServiceOrigins {
    pub(crate) primary_only: Origin,
    pub(crate) all_down: Origin,
    pub(crate) spares: Origin,
    pub(crate) on_move: Origin,
    pub(crate) single_primary: Origin,
}

/// The origins of a check's time limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckOrigins {
    pub(crate) timeout: Origin,
    pub(crate) connect_timeout: Origin,
}

/// Whether a definition has the settings that got the default for one writer.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Implied {
    Omitted,
    Written,
}

impl ServiceSpec {
    /// Returns true if only one server at a time may have the service's connections. That is a TCP service with a primary's
    /// role, with `active = "one"`, or with one regular backend and spares.
    pub fn has_one_writer(&self) -> bool {
        let has_one_server = match &self.on_members {
            Some(own) => own.active == Active::One,
            None => {
                let mut regular = self.backends.iter().filter(|backend| !backend.spare);
                regular.next().is_some() && regular.next().is_none() && self.backends.len() > 1
            }
        };
        self.protocol == Protocol::Tcp && (has_one_server || self.is_primary_only())
    }

    /// Returns true if the members agree on the service's writer, and reset the connections of all other servers.
    pub fn enforces_one_writer(&self) -> bool {
        self.resets_on_move() && !self.has_previous_rules && self.has_one_writer()
    }

    /// Returns true if the backend `one` takes the place of the spare `other` whenever it is usable.
    pub fn prefers(&self, one: BackendKey, other: BackendKey) -> bool {
        let rank = |key: BackendKey| {
            let position = self.backends.iter().position(|backend| backend.key() == key)?;
            Some(match (self.backends[position].spare, self.spares) {
                (false, _) => 0,
                (true, Spares::All) => 1,
                (true, Spares::First) => 1 + position,
            })
        };
        rank(one).zip(rank(other)).is_some_and(|(one, other)| one < other)
    }

    /// Gives the settings that the definition lacks their defaults. Call it again after a change of the backends.
    pub fn apply_writer_defaults(&mut self) {
        self.restore_general_defaults();
        self.imply_role();
        if !self.has_one_writer() {
            return;
        }
        self.origins.all_down.imply(&mut self.all_down, AllDown::Refuse);
        self.origins.spares.imply(&mut self.spares, Spares::First);
        self.origins.on_move.imply(&mut self.on_move, OnMove::Reset);
        if self.can_await_single_primary() {
            self.origins.single_primary.imply(&mut self.single_primary, true);
        }
        if self.on_members.is_none() {
            self.checks_mut().for_each(HealthSpec::apply_writer_defaults);
        }
    }

    /// Sets `primary_only` if the definition names no role, and its check evidently selects the primary.
    pub(crate) fn imply_role(&mut self) {
        if self.has_evident_role() {
            self.origins.primary_only.imply(&mut self.role, Some(DatabaseRole::Primary));
        }
    }

    /// Returns the service as version 0.9 reads its definition and acts on it, or `None` if that makes no difference.
    pub fn as_in_previous_release(&self) -> Option<Self> {
        if !self.has_one_writer() && !self.has_one_active_member() {
            return None;
        }
        let mut service = Self { has_previous_rules: true, ..self.clone() };
        service.restore_general_defaults();
        if let Some(own) = &mut service.on_members {
            own.takeover_delay.get_or_insert_default();
        }
        Some(service)
    }

    /// Returns the `takeover_delay` of a member with these hooks. A hook that does not advertise may promote the server.
    pub fn takeover_delay(&self, hooks: &[HookConfig]) -> Duration {
        let may_promote =
            |hook: &HookConfig| hook.covers(self.address) && hook.on_take.is_some() && !hook.advertises;
        match self.on_members.as_ref().and_then(|own| own.takeover_delay) {
            Some(written) => written,
            None if self.has_one_active_member() && hooks.iter().any(may_promote) => TAKEOVER_DELAY,
            None => Duration::ZERO,
        }
    }

    /// Replaces the fields of `definition` whose default depends on the service's having one writer.
    pub(crate) fn write_writer_settings(&self, definition: &mut ServiceDefinition, implied: Implied) {
        match self.origins.primary_only {
            // The catalog stores the backends apart, and a role is invalid without a check.
            Origin::Implied if implied == Implied::Omitted || self.health.is_none() => {
                definition.primary_only = None
            }
            Origin::Written if self.has_evident_role() => definition.primary_only = Some(false),
            _ => {}
        }
        if !self.has_one_writer() {
            return;
        }
        definition.all_down = self.origins.all_down.field(self.all_down, implied);
        definition.spares = self.origins.spares.field(self.spares, implied);
        // Version 0.9 drops a service in which all members are active and `on_move` is `reset`.
        let implied_move = if self.has_all_members_active() { Implied::Omitted } else { implied };
        definition.on_move = self.origins.on_move.field(self.on_move, implied_move);
        if self.can_await_single_primary() {
            definition.single_primary = self.origins.single_primary.field(self.single_primary, implied);
        }
        if self.on_members.is_some() {
            return;
        }
        let of_backends = definition.backend.iter_mut().filter_map(|backend| backend.health.as_mut());
        for (check, written) in self.checks().zip(definition.health.iter_mut().chain(of_backends)) {
            check.write_writer_settings(written, implied);
        }
    }

    /// Returns true if the service is on the members, and all of them take new connections.
    pub(crate) fn has_all_members_active(&self) -> bool {
        self.on_members.as_ref().is_some_and(|own| own.active == Active::All)
    }

    /// Returns true if the service has no role, although its check selects the primary.
    fn has_evident_role(&self) -> bool {
        self.role.is_none() && self.protocol == Protocol::Tcp && self.checks_for_primary()
    }

    fn has_one_active_member(&self) -> bool {
        self.on_members.as_ref().is_some_and(|own| own.active == Active::One)
    }

    /// Returns true if `single_primary` is valid for the service's role, protocol and checks.
    fn can_await_single_primary(&self) -> bool {
        self.is_primary_only() && self.on_members.is_none() && self.health.is_some()
    }

    fn restore_general_defaults(&mut self) {
        self.origins.primary_only.restore(&mut self.role, None);
        self.origins.all_down.restore(&mut self.all_down, AllDown::Use);
        self.origins.spares.restore(&mut self.spares, Spares::All);
        self.origins.on_move.restore(&mut self.on_move, OnMove::Keep);
        self.origins.single_primary.restore(&mut self.single_primary, false);
        self.checks_mut().for_each(HealthSpec::restore_general_defaults);
    }

    fn checks_mut(&mut self) -> impl Iterator<Item = &mut HealthSpec> {
        let of_backends = self.backends.iter_mut().filter_map(|backend| backend.health.as_deref_mut());
        self.health.iter_mut().chain(of_backends)
    }
}

impl HealthSpec {
    pub(crate) fn apply_writer_defaults(&mut self) {
        if self.waits_for_busy_server() {
            self.origins.timeout.imply(&mut self.timeout, CHECK_TIMEOUT.max(self.connect_timeout));
            let limit = if self.connects() { CONNECT_TIMEOUT.min(self.timeout) } else { self.timeout };
            self.origins.connect_timeout.imply(&mut self.connect_timeout, limit);
        }
    }

    fn restore_general_defaults(&mut self) {
        let mut timeout = defaults::check_timeout(self.interval);
        if matches!(self.origins.connect_timeout, Origin::Written) {
            timeout = timeout.max(self.connect_timeout);
        }
        self.origins.timeout.restore(&mut self.timeout, timeout);
        self.origins.connect_timeout.restore(&mut self.connect_timeout, self.timeout);
    }

    fn write_writer_settings(&self, definition: &mut HealthDefinition, implied: Implied) {
        let text = |limit: Duration| limit.written();
        if self.waits_for_busy_server() {
            definition.timeout = self.origins.timeout.field(self.timeout, implied).and_then(text);
        }
        if self.connects() {
            definition.connect_timeout =
                self.origins.connect_timeout.field(self.connect_timeout, implied).and_then(text);
        }
    }

    /// Returns false for a check over UDP, whose lost datagram no longer wait would bring.
    fn waits_for_busy_server(&self) -> bool {
        self.connects() || matches!(self.kind, HealthKind::Script { .. })
    }

    fn connects(&self) -> bool {
        self.kind.protocol() == Some(Protocol::Tcp)
    }
}

impl Origin {
    /// Returns the origin of a setting that was just read, by its line.
    pub(crate) const fn of(line: Option<usize>) -> Self {
        if line.is_some() { Self::Written } else { Self::General }
    }

    const fn is_implied(self) -> bool {
        matches!(self, Self::Implied)
    }

    fn imply<T>(&mut self, setting: &mut T, default: T) {
        if matches!(self, Self::General) {
            *setting = default;
            *self = Self::Implied;
        }
    }

    fn restore<T>(&mut self, setting: &mut T, default: T) {
        if self.is_implied() {
            *setting = default;
            *self = Self::General;
        }
    }

    fn field<T>(self, value: T, implied: Implied) -> Option<T> {
        (implied == Implied::Written || !self.is_implied()).then_some(value)
    }
}

/// A service that spells out a general default equals one that omits it. Only an implied value acts differently, beside
/// version 0.9.
impl PartialEq for Origin {
    fn eq(&self, other: &Self) -> bool {
        self.is_implied() == other.is_implied()
    }
}

impl Eq for Origin {}
