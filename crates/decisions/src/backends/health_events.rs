//! Words the events of a change in a backend's health. In a service that checks a role, most changes are no failures.

use phalanx_admin::ChangeLevel;
use phalanx_config::DatabaseRole;

use crate::backends::Health;

/// What a change of health means to the operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ChangeMeaning {
    /// The backend passes its checks.
    Healthy,
    /// A new backend fails its first checks.
    NotHealthyYet,
    /// The backend fails its checks.
    Unhealthy,
    /// The backend passes the check for a role.
    HasRole,
    /// The server works, and answers that it lacks the role.
    LacksRole,
}

/// A backend's change of health.
#[derive(Clone, Copy, Debug)]
pub struct HealthEvent {
    /// The health before the change.
    pub before: Health,
    /// The health after the change.
    pub after: Health,
    /// The role that the service checks.
    pub role: Option<DatabaseRole>,
    /// The server has answered its latest check with the wrong status, content or exit status.
    pub is_denied: bool,
}

impl HealthEvent {
    /// Returns the outcome, or `None` if the change is no news.
    pub const fn outcome(self) -> Option<ChangeMeaning> {
        let denies_role = self.role.is_some() && self.is_denied;
        match (self.before, self.after) {
            (_, Health::Starting | Health::Unknown { .. }) => None,
            // After a start, most backends are found healthy, or with the role that they had before.
            (Health::Starting, Health::Healthy) => None,
            (Health::Starting, Health::Unhealthy) if denies_role => None,
            (_, Health::Healthy) if self.role.is_some() => Some(ChangeMeaning::HasRole),
            (_, Health::Healthy) => Some(ChangeMeaning::Healthy),
            (_, Health::Unhealthy) if denies_role => Some(ChangeMeaning::LacksRole),
            (Health::Unknown { in_use: false }, Health::Unhealthy) => Some(ChangeMeaning::NotHealthyYet),
            (_, Health::Unhealthy) => Some(ChangeMeaning::Unhealthy),
        }
    }
}

impl ChangeMeaning {
    /// The level of the event.
    pub const fn level(self) -> ChangeLevel {
        match self {
            Self::Healthy | Self::HasRole | Self::LacksRole => ChangeLevel::Info,
            Self::NotHealthyYet | Self::Unhealthy => ChangeLevel::Warning,
        }
    }

    /// The predicate of a sentence about one backend. `reason` is why its check fails.
    pub fn of_backend(self, role: Option<DatabaseRole>, reason: &str) -> String {
        let role = match role {
            Some(DatabaseRole::Primary) => "the primary's role",
            Some(DatabaseRole::Replica) => "a replica's role",
            Some(DatabaseRole::Optional) | None => "the role",
        };
        match self {
            Self::Healthy => "is healthy".to_owned(),
            Self::NotHealthyYet => {
                format!("has not passed a health check yet, and gets no connections until it does: {reason}")
            }
            Self::Unhealthy => format!("is unhealthy and gets no new connections: {reason}"),
            Self::HasRole => format!("now has {role}"),
            Self::LacksRole => format!("lacks {role} and gets no new connections: {reason}"),
        }
    }

    /// The predicate of a sentence about several backends.
    pub const fn of_backends(self) -> &'static str {
        match self {
            Self::Healthy => "are healthy",
            Self::NotHealthyYet => "have not passed a health check yet",
            Self::Unhealthy => "are unhealthy",
            Self::HasRole => "now have their service's role",
            Self::LacksRole => "lack their service's role",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_denial_in_a_service_with_a_role_is_no_failure() {
        use Health::{Healthy, Starting, Unhealthy};
        const NEW: Health = Health::Unknown { in_use: false };
        let primary = Some(DatabaseRole::Primary);
        for (before, after, role, is_denied, expected) in [
            (Healthy, Unhealthy, None, true, Some(ChangeMeaning::Unhealthy)),
            (Healthy, Unhealthy, primary, false, Some(ChangeMeaning::Unhealthy)),
            (Healthy, Unhealthy, primary, true, Some(ChangeMeaning::LacksRole)),
            (Unhealthy, Healthy, None, false, Some(ChangeMeaning::Healthy)),
            (Unhealthy, Healthy, primary, false, Some(ChangeMeaning::HasRole)),
            (NEW, Unhealthy, None, true, Some(ChangeMeaning::NotHealthyYet)),
            (NEW, Unhealthy, primary, true, Some(ChangeMeaning::LacksRole)),
            (Starting, Healthy, primary, false, None),
            (Starting, Unhealthy, primary, true, None),
            (Starting, Unhealthy, primary, false, Some(ChangeMeaning::Unhealthy)),
            (Healthy, NEW, None, false, None),
        ] {
            let change = HealthEvent { before, after, role, is_denied };
            assert_eq!(change.outcome(), expected, "{change:?}");
        }
    }
}
