//! Finds the settings that a member of the previous release would misread.

use std::net::IpAddr;

use phalanx_membership::Release;

use crate::{BackendSpec, HealthSpec, ServiceSpec};

/// The release that introduces a setting, the setting as it is written in the file, and whether a service uses it.
type Feature = (Release, &'static str, fn(&ServiceSpec) -> bool);

/// The settings after version 0.9. A plain setting needs no row here if its declaration has a `since`.
const FEATURES: &[Feature] = &[(Release::V0_10, "on_recovery = \"stay\"", ServiceSpec::stays_on_substitute)];

impl ServiceSpec {
    /// Returns the settings in use that a member of the previous release would misread, as they are written in the file.
    pub fn new_features(&self) -> impl Iterator<Item = &'static str> + use<> {
        self.features_by_release(FEATURES).into_iter().map(|(_, setting)| setting)
    }

    /// Returns [`Self::new_features`], each with the release that introduced it.
    fn features_by_release(&self, features: &[Feature]) -> Vec<(Release, &'static str)> {
        let used = features.iter().filter(|(_, _, is_used)| is_used(self));
        let mut in_use: Vec<_> = used.map(|(release, setting, _)| (*release, *setting)).collect();
        let of_backends = self.backends.iter().flat_map(BackendSpec::recent_settings);
        let of_checks = self.checks().flat_map(HealthSpec::recent_settings);
        for setting in self.recent_settings().into_iter().chain(of_backends).chain(of_checks) {
            if !in_use.contains(&setting) {
                in_use.push(setting);
            }
        }
        in_use
    }
}

/// Returns one sentence, without a full stop, if `services` has a setting that one of `members` does not support. A
/// member is given by its name, address and version.
pub fn unsupported_setting<'a, 's>(
    services: impl IntoIterator<Item = &'s ServiceSpec>,
    members: impl Iterator<Item = (impl std::fmt::Display, IpAddr, &'a str)>,
) -> Option<String> {
    unsupported_among(FEATURES, services, members)
}

fn unsupported_among<'a, 's>(
    features: &[Feature],
    services: impl IntoIterator<Item = &'s ServiceSpec>,
    members: impl Iterator<Item = (impl std::fmt::Display, IpAddr, &'a str)>,
) -> Option<String> {
    let members: Vec<_> = members.filter_map(|member| Some((Release::of(member.2)?, member))).collect();
    let oldest = members.iter().map(|(release, _)| *release).min()?;
    services.into_iter().find_map(|service| {
        let in_use = service.features_by_release(features);
        let (releases, settings): (Vec<_>, Vec<_>) =
            in_use.into_iter().filter(|(release, _)| *release > oldest).unzip();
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
    use crate::fixtures::small;

    #[test]
    fn only_a_new_setting_with_a_member_of_the_previous_release_is_unsupported() {
        const EXAMPLE: &[Feature] = &[(Release::V0_10, "affinity", |service| service.affinity.is_some())];
        let plain = small("").services;
        let sticky = [ServiceSpec { affinity: Some(32), ..plain[0].clone() }];
        let with = |services: &[ServiceSpec], version| {
            let members = [(1, [10, 0, 0, 1].into(), "0.10.0"), (2, [10, 0, 0, 2].into(), version)];
            unsupported_among(EXAMPLE, services, members.into_iter())
        };
        assert_eq!(
            [with(&plain, "0.9.0"), with(&sticky, "0.10.0"), with(&sticky, "0.20.0")],
            [None, None, None]
        );
        let message = with(&sticky, "0.9.1").expect("a refusal");
        assert!(message.contains("uses affinity, which needs version 0.10"), "{message}");
        assert!(message.contains("member 2 (10.0.0.2)") && !message.contains("member 1"), "{message}");
    }
}
