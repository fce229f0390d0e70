//! Decides which of the members' own servers take new connections.

use std::collections::{BTreeMap, BTreeSet};

use phalanx_config::{Active, EffectiveServices, ServiceSpec};
use phalanx_flow::MemberId;
use phalanx_forwarder::ServiceKey;

use crate::backends::HealthTable;

/// What the members' offers and the view say about the roles of their servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Roles {
    /// The members that are leaving.
    pub leaving: BTreeSet<MemberId>,
    /// For each service with one active member: the members in the order of preference, those with usable servers first.
    pub preference: BTreeMap<ServiceKey, Vec<MemberId>>,
}

impl Roles {
    /// Drains the servers of leaving members. Where one member is active, the others' servers become spares.
    pub fn assign(&self, services: &mut EffectiveServices) {
        if services.iter().all(|service| service.on_members.is_none()) {
            return;
        }
        for service in services.make_mut() {
            let Some(settings) = &service.on_members else { continue };
            for server in &mut service.backends {
                server.drain |= server.member.is_some_and(|id| self.leaving.contains(&id));
            }
            if settings.active == Active::One {
                // The first undrained server in the order of preference is the active one. Servers that the preference
                // omits come last.
                let preferred = self.preference.get(&service.key()).into_iter().flatten();
                let mut candidates =
                    preferred.filter_map(|id| service.server_of(*id)).chain(&service.backends);
                let active =
                    candidates.find(|server| server.effective_weight() > 0).map(|server| server.address);
                service.backends.iter_mut().for_each(|server| server.spare = Some(server.address) != active);
            }
        }
    }
}

/// Returns the name of a service for which only the server of member `id` takes new connections.
pub fn served_only_by<'a>(
    id: MemberId,
    services: impl IntoIterator<Item = &'a ServiceSpec>,
    health: &HealthTable,
) -> Option<&'a str> {
    let service = services.into_iter().filter(|service| service.on_members.is_some()).find(|service| {
        let usable = service.backends.iter().filter(|server| {
            server.effective_weight() > 0 && health.is_usable(service.key(), service.backend_id(server))
        });
        usable.map(|server| server.member).eq([Some(id)])
    })?;
    Some(&service.name)
}

#[cfg(test)]
mod tests {
    use phalanx_config::{BackendSpec, OnMembers};
    use phalanx_testkit::config::small;

    use super::*;

    #[test]
    fn first_preferred_server_that_stays_is_the_active_one() {
        // One letter for each of members 1 to 3: `a` is active, `s` a spare, and `d` drained.
        for (active, preference, leaving, expected) in [
            (Active::One, &[][..], &[][..], "ass"),
            (Active::One, &[3, 1], &[], "ssa"),
            (Active::One, &[3, 2], &[3], "sad"),
            (Active::One, &[9], &[1], "das"),
            (Active::All, &[3], &[2], "ada"),
        ] {
            let mut service = small("").services.remove(0);
            service.on_members = Some(OnMembers { active, ..OnMembers::default() });
            let server = |id: u8| BackendSpec::of_member(MemberId(id.into()), [10, 0, 1, id].into(), "", "");
            service.backends = (1..=3).map(server).collect();
            let roles = Roles {
                leaving: leaving.iter().copied().map(MemberId).collect(),
                preference: [(service.key(), preference.iter().copied().map(MemberId).collect())].into(),
            };
            let mut services = EffectiveServices::new(vec![service]);
            roles.assign(&mut services);
            let letter = |server: &BackendSpec| match (server.drain, server.spare) {
                (true, _) => 'd',
                (false, true) => 's',
                (false, false) => 'a',
            };
            assert_eq!(services[0].backends.iter().map(letter).collect::<String>(), expected);
        }
    }
}
