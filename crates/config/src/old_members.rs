//! Finds the settings that a member of version 0.1 or 0.2 would misread.

use std::net::IpAddr;

use crate::ServiceSpec;

/// Returns one sentence, without a full stop, if `services` has a setting that one of `members` does not support. A
/// member is given by its ID, address and version.
pub fn unsupported_setting<'a>(
    services: &[ServiceSpec],
    members: impl Iterator<Item = (u32, IpAddr, &'a str)>,
) -> Option<String> {
    let old: Vec<_> = members
        .filter(|(.., version)| ["0.1.", "0.2."].iter().any(|old| version.starts_with(old)))
        .map(|(id, address, version)| format!("member {id} ({address}) runs version {version}"))
        .collect();
    let service = services.iter().find(|service| service.new_features().next().is_some())?;
    let settings: Vec<_> = service.new_features().collect();
    (!old.is_empty()).then(|| {
        format!(
            "service {} uses {}, which needs version 0.3 on all members, but {}: upgrade first",
            service.name,
            settings.join(" and "),
            old.join(", and ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::small;

    #[test]
    fn only_a_new_setting_with_an_old_member_is_unsupported() {
        let plain = small("").services;
        let sticky = [ServiceSpec { affinity: Some(32), ..plain[0].clone() }];
        let with = |services, version| {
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
}
