//! The settings of a service whose backends are the members.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The priority of a member if the service sets none, as in VRRP (RFC 9568 §5.2.4).
const DEFAULT_PRIORITY: u32 = 100;

/// `backends = "members"`, and the fields that depend on it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OnMembers {
    /// Which members take new connections, default all.
    pub active: Active,
    /// Which member is preferred for the VIP.
    pub priority: Priority,
    /// If true (the default), this member takes the VIP from one with a lower priority.
    pub preempt: bool,
    /// The name of the VIPs that move together, default none.
    pub group: Option<String>,
    /// How long no member must have had the VIP before this one takes it: up to 30 min. The default depends on the
    /// member's hooks: see [`ServiceSpec::takeover_delay`](crate::ServiceSpec::takeover_delay).
    pub takeover_delay: Option<Duration>,
}

impl Default for OnMembers {
    fn default() -> Self {
        Self {
            active: Active::All,
            priority: Priority::default(),
            preempt: true,
            group: None,
            takeover_delay: None,
        }
    }
}

/// The values of `service.backends`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum BackendSource {
    /// Each member's own server is a backend.
    Members,
}

/// The values of `service.active`: which members take new connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = ActiveMembers)]
pub enum Active {
    /// Every member whose server is healthy.
    #[default]
    All,
    /// Only the member that has the VIP.
    One,
}

impl Active {
    /// This value's name in the configuration file.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::All => "all",
            Self::One => "one",
        }
    }
}

/// The values of `service.on_move`: what happens to the connections of a spare, or of a member's server, when
/// another takes over.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum OnMove {
    /// They continue.
    #[default]
    Keep,
    /// TCP connections are reset, and UDP flows move to the server that has taken over.
    Reset,
}

/// The value of `service.priority`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
pub enum Priority {
    /// The priority of the member that reads the value.
    Own(u32),
    /// Priorities by a member's name or address. Other members have 0.
    ByMember(BTreeMap<String, u32>),
}

impl Default for Priority {
    fn default() -> Self {
        Self::Own(DEFAULT_PRIORITY)
    }
}

impl Priority {
    /// Returns the priority of the member with this name and address. An entry for the address takes precedence.
    pub fn of(&self, name: &str, address: IpAddr) -> u32 {
        self.listed(name, address).unwrap_or(0)
    }

    /// Like [`Self::of`], but returns `None` if the table lacks the member.
    pub fn listed(&self, name: &str, address: IpAddr) -> Option<u32> {
        match self {
            Self::Own(priority) => Some(*priority),
            Self::ByMember(all) => all.get(&address.to_string()).or_else(|| all.get(name)).copied(),
        }
    }
}
