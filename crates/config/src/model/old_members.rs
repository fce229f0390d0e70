//! Finds the settings that a member of an earlier release would misread.

use std::net::IpAddr;

use phalanx_flow::Method;
use phalanx_membership::Release;

use crate::{
    AllDown, BackendSpec, Balance, DatabaseRole, HealthKind, HealthSpec, HttpMethod, ServiceSpec, Spares,
};

impl ServiceSpec {
    /// Returns the settings in use that a member of some earlier release would misread, as they are written in the file.
    pub fn new_features(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.features_by_release().map(|(_, setting)| setting)
    }

    /// Returns [`Self::new_features`], each with the release that introduced it. A plain setting needs no row here if
    /// its declaration has a `since`.
    fn features_by_release(&self) -> impl Iterator<Item = (Release, &'static str)> + use<> {
        let has_check = |is_kind: fn(&HealthKind) -> bool| self.checks().any(|check| is_kind(&check.kind));
        let features = [
            (Release::V0_3, self.port == 0, "port = \"all\""),
            (Release::V0_3, self.port != 0 && self.port < self.last_port, "port = \"FIRST-LAST\""),
            (Release::V0_3, self.method == Method::Nat, "method = \"nat\""),
            (Release::V0_3, self.affinity.is_some(), "affinity = \"client\""),
            (Release::V0_3, !self.allowed_sources.is_empty(), "allowed_sources"),
            (Release::V0_3, self.previous.is_some(), "previous"),
            (Release::V0_3, self.backends.iter().any(|backend| backend.spare), "spare = true"),
            (Release::V0_4, self.all_down == AllDown::Refuse, "all_down = \"refuse\""),
            (Release::V0_4, self.backends.iter().any(|backend| !backend.name.is_empty()), "a backend's name"),
            (Release::V0_4, !self.denied_sources.is_empty(), "denied_sources"),
            (Release::V0_4, !self.direct_clients.is_empty(), "direct_clients"),
            (Release::V0_4, self.is_stateless, "stateless = true"),
            (Release::V0_4, self.on_members.is_some(), "backends = \"members\""),
            (Release::V0_4, self.eject_for.is_some(), "eject_for"),
            (Release::V0_4, !self.bgp.is_empty(), "[service.bgp]"),
            (Release::V0_4, self.has_manual_recovery(), "on_recovery = \"manual\""),
            (
                Release::V0_4,
                self.checks().any(|check| check.retry_interval != check.interval),
                "retry_interval",
            ),
            (Release::V0_5, self.source.is_some(), "source NAT"),
            (Release::V0_5, self.is_primary_only() && self.on_members.is_some(), "primary_only"),
            (Release::V0_5, self.resets_on_move() && self.on_members.is_some(), "on_move = \"reset\""),
            (Release::V0_5, self.affinity_timeout.is_some(), "affinity_timeout"),
            (Release::V0_5, self.balance == Balance::LeastConnections, "balance = \"least_connections\""),
            (Release::V0_5, self.slow_start.is_some(), "slow_start"),
            (Release::V0_5, self.interface.is_some(), "interface"),
            (Release::V0_5, !self.sites.is_empty(), "sites"),
            (
                Release::V0_5,
                self.on_members.as_ref().is_some_and(|own| !own.takeover_delay.is_zero()),
                "takeover_delay",
            ),
            (Release::V0_5, has_check(|kind| matches!(kind, HealthKind::Udp(_))), "kind = \"udp\""),
            (Release::V0_5, has_check(|kind| matches!(kind, HealthKind::Grpc { .. })), "kind = \"grpc\""),
            (
                Release::V0_5,
                has_check(|kind| matches!(kind, HealthKind::TcpExchange(_))),
                "a TCP check that expects a reply",
            ),
            (Release::V0_6, self.is_primary_only() && self.on_members.is_none(), "primary_only"),
            (Release::V0_6, self.role == Some(DatabaseRole::Replica), "replicas_only"),
            (Release::V0_6, self.spares == Spares::First, "spares = \"first\""),
            (Release::V0_6, self.retries.is_some(), "retries"),
            (Release::V0_6, has_check(|kind| matches!(kind, HealthKind::Mysql { .. })), "kind = \"mysql\""),
            (
                Release::V0_6,
                has_check(|kind| matches!(kind, HealthKind::Postgres { .. })),
                "kind = \"postgres\"",
            ),
            (Release::V0_7, self.has_site_addresses(), "a source or gateway for each site"),
            (
                Release::V0_7,
                self.on_members.is_some() && !self.sites.is_empty(),
                "sites with backends = \"members\"",
            ),
            (Release::V0_7, self.logs_connections, "log_connections"),
            (
                Release::V0_8,
                has_check(
                    |kind| matches!(kind, HealthKind::Http { method, .. } if *method != HttpMethod::Get),
                ),
                "an HTTP check's method",
            ),
            (Release::V0_9, self.role == Some(DatabaseRole::Optional), "may_be_empty"),
            (Release::V0_9, self.resets_on_move() && self.on_members.is_none(), "on_move with spares"),
            (
                Release::V0_9,
                has_check(
                    |kind| matches!(kind, HealthKind::Postgres { database, .. } if database.is_empty()),
                ),
                "an empty database",
            ),
        ];
        let mut in_use: Vec<_> = features
            .into_iter()
            .filter_map(|(release, is_used, setting)| is_used.then_some((release, setting)))
            .collect();
        let of_backends = self.backends.iter().flat_map(BackendSpec::recent_settings);
        let of_checks = self.checks().flat_map(HealthSpec::recent_settings);
        for setting in self.recent_settings().into_iter().chain(of_backends).chain(of_checks) {
            if !in_use.contains(&setting) {
                in_use.push(setting);
            }
        }
        in_use.into_iter()
    }
}

/// Returns one sentence, without a full stop, if `services` has a setting that one of `members` does not support. A
/// member is given by its name, address and version.
pub fn unsupported_setting<'a, 's>(
    services: impl IntoIterator<Item = &'s ServiceSpec>,
    members: impl Iterator<Item = (impl std::fmt::Display, IpAddr, &'a str)>,
) -> Option<String> {
    let members: Vec<_> = members.filter_map(|member| Some((Release::of(member.2)?, member))).collect();
    let oldest = members.iter().map(|(release, _)| *release).min()?;
    let is_member = |address| members.iter().any(|(_, member)| member.1 == address);
    services.into_iter().find_map(|service| {
        let mut features: Vec<_> = service.features_by_release().collect();
        if service.method == Method::Snat && service.backends.iter().any(|backend| is_member(backend.address))
        {
            features.push((Release::V0_8, "source NAT to a member's address"));
        }
        let (releases, settings): (Vec<_>, Vec<_>) =
            features.into_iter().filter(|(release, _)| *release > oldest).unzip();
        let needed = releases.into_iter().max()?;
        let old = members.iter().filter(|(release, _)| *release < needed);
        let old =
            old.map(|(_, (id, address, version))| format!("member {id} ({address}) runs version {version}"));
        Some(format!(
            "service {} uses {}, which needs version {needed} on all members, but {}: upgrade first",
            service.name,
            settings.join(" and "),
            old.collect::<Vec<_>>().join(", and ")
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{checked, small};

    #[test]
    fn only_a_new_setting_with_an_old_member_is_unsupported() {
        let plain = small("").services;
        let sticky = [ServiceSpec { affinity: Some(32), ..plain[0].clone() }];
        let with = |services: &[ServiceSpec], version| {
            let members = [(1, [10, 0, 0, 1].into(), "0.3.0"), (2, [10, 0, 0, 2].into(), version)];
            unsupported_setting(services, members.into_iter())
        };
        assert_eq!(
            [with(&plain, "0.2.0"), with(&sticky, "0.3.0"), with(&sticky, "0.20.0")],
            [None, None, None]
        );
        for version in ["0.1.0", "0.2.0"] {
            let message = with(&sticky, version).expect("a refusal");
            assert!(message.contains("affinity") && message.contains("member 2 (10.0.0.2)"), "{message}");
            assert!(!message.contains("member 1"), "{message}");
        }
    }

    #[test]
    fn settings_of_0_9_are_held_back_from_0_8() {
        let plain = ServiceSpec { role: Some(DatabaseRole::Primary), ..checked().services.remove(0) };
        let mut check = plain.health.clone().unwrap();
        check.connect_timeout /= 2;
        let kind = HealthKind::Postgres { tls: false, user: "a".to_owned(), database: String::new() };
        let mut without_database = plain.clone();
        without_database.health.as_mut().unwrap().kind = kind;
        let mut with_own_check = plain.clone();
        with_own_check.backends[0].health = Some(Box::new(check.clone()));
        let with = |service: &ServiceSpec, version| {
            unsupported_setting([service], [(2, [10, 0, 0, 2].into(), version)].into_iter())
        };
        assert_eq!(with(&plain, "0.8.0"), None);
        for (setting, service) in [
            ("on_move with spares", ServiceSpec { on_move: crate::OnMove::Reset, ..plain.clone() }),
            ("an empty database", without_database),
            ("may_be_empty", ServiceSpec { role: Some(DatabaseRole::Optional), ..plain.clone() }),
            ("single_primary", ServiceSpec { single_primary: true, ..plain.clone() }),
            ("connect_timeout", ServiceSpec { health: Some(check), ..plain }),
            ("connect_timeout", with_own_check),
        ] {
            let message = with(&service, "0.8.0").expect(setting);
            assert!(message.contains(&format!("uses {setting}, which needs version 0.9")), "{message}");
            assert_eq!(with(&service, "0.9.0"), None);
        }
    }

    #[test]
    fn settings_of_0_6_are_held_back_from_0_5() {
        let plain = checked().services.remove(0);
        let primary = ServiceSpec { role: Some(DatabaseRole::Primary), ..plain.clone() };
        for (service, is_refused) in [
            (ServiceSpec { on_members: Some(crate::OnMembers::default()), ..primary.clone() }, false),
            (primary, true),
            (ServiceSpec { role: Some(DatabaseRole::Replica), ..plain.clone() }, true),
            (ServiceSpec { retries: Some(0), ..plain.clone() }, true),
            (ServiceSpec { spares: Spares::First, ..plain }, true),
        ] {
            let with =
                |version| unsupported_setting([&service], [(2, [10, 0, 0, 2].into(), version)].into_iter());
            assert_eq!(with("0.5.0").is_some(), is_refused, "{service:?}");
            assert_eq!(with("0.6.0"), None);
        }
    }

    #[test]
    fn settings_of_0_4_are_held_back_from_0_3() {
        type Change = fn(&mut ServiceSpec);
        let changes: [(&str, Change); _] = [
            ("all_down", |service| service.all_down = AllDown::Refuse),
            ("direct_clients", |service| service.direct_clients = vec![IpAddr::from([10, 0, 0, 9]).into()]),
            ("eject_for", |service| service.eject_for = Some(std::time::Duration::from_secs(30))),
            ("bgp", |service| service.bgp.med = Some(1)),
            ("denied_sources", |service| service.denied_sources = vec![IpAddr::from([10, 0, 0, 9]).into()]),
            ("name", |service| service.backends[0].name = "web1".to_owned()),
            ("on_recovery", |service| {
                service.health.as_mut().unwrap().on_recovery = crate::OnRecovery::Manual
            }),
            ("retry_interval", |service| {
                let mut check = service.health.clone().unwrap();
                check.retry_interval /= 2;
                service.backends[0].health = Some(Box::new(check));
            }),
        ];
        let with = |service: &ServiceSpec, version| {
            unsupported_setting([service], [(2, [10, 0, 0, 2].into(), version)].into_iter())
        };
        for (setting, change) in changes {
            let mut service = ServiceSpec { affinity: Some(32), ..checked().services.remove(0) };
            assert_eq!(with(&service, "0.3.0"), None);
            change(&mut service);
            assert_eq!(with(&service, env!("CARGO_PKG_VERSION")), None);
            let message = with(&service, "0.3.0").expect(setting);
            assert!(message.contains(setting) && message.contains("version 0.4 on all"), "{message}");
            assert!(!message.contains("affinity"), "{message}");
        }
    }
}
