//! The query and the JSON types of `/v1/events`.

use std::net::IpAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::problem_types::{ProblemSeverity, Subject};
use crate::types::ChangeLevel;

/// The events that a client asks for. An event must match all filters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventQuery {
    /// The earliest time, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// The latest time, in milliseconds since the Unix epoch. Members of 0.9 ignore it.
    pub until_ms: Option<u64>,
    /// The accepted kinds. An empty list accepts all.
    pub kinds: Vec<EventKind>,
    /// The name of the service that the event is about.
    pub service: Option<String>,
    /// The most events to list, up to [`Self::MAX_LIMIT`]. The latest are kept.
    pub limit: u32,
}

/// The response of `/v1/events`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Events {
    /// The latest matching events of all members, oldest first.
    pub events: Vec<Event>,
    /// The members whose events are not included, because they did not reply.
    pub missing: Vec<u32>,
}

/// Something that has happened in the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Event {
    /// The time by the clock of the first member that recorded it, in milliseconds since the Unix epoch.
    pub at_ms: u64,
    /// The kind of event.
    pub kind: EventKind,
    /// The severity.
    pub level: ChangeLevel,
    /// The members that recorded the event. "This member" in `text` means them.
    #[serde(default)]
    pub seen_by: Vec<u32>,
    /// What the event is about.
    pub subject: Subject,
    /// The code of the problem that began or ended. Present only with the kind `problem`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<String>,
    /// The severity of the problem that began or changed. `level` says only whether its member is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub severity: Option<ProblemSeverity>,
    /// What has happened, as a sentence for people.
    pub text: String,
    /// The figures of a failover, a leave, a partition or a backend's failure that has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub summary: Option<EventSummary>,
    /// The site whose problem `site_unreachable`, or its end, explains this event. Displays for people leave the event out
    /// if they list that problem's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable_site: Option<String>,
}

/// The kind of an event. Each kind has its own share of the history, so that many events of one cannot erase another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// The summary of a member's failure.
    Failover,
    /// The summary of a member's graceful leave.
    Leave,
    /// The summary of a time in which a running member was unreachable.
    Partition,
    /// A member's state has changed.
    Member,
    /// A backend's health has changed.
    Backend,
    /// The applied services have changed.
    Catalog,
    /// An override was set, was cleared or has reached its deadline.
    Override,
    /// A member has begun or ceased to advertise VIPs.
    Vip,
    /// A problem has begun or ended.
    Problem,
    /// Anything else, which includes the kinds of later versions.
    #[serde(other)]
    Other,
}

/// The figures of an incident. A field is absent if it does not apply or is unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct EventSummary {
    /// When the incident began, in milliseconds since the Unix epoch. For a failover, it is the member's last reply.
    pub began_ms: u64,
    /// For a failover, the time until the other members served the connections. For a partition or a backend's failure,
    /// the time until it ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duration_ms: Option<u64>,
    /// Counted: the member's connections that continued from a record on another member.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub continued: Option<u64>,
    /// Counted: the member's connections that had no record, and went to their hashed backend. Only those that sent a
    /// packet within 5 s are included.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hashed: Option<u64>,
    /// Inferred: those of the hashed connections whose client then fell silent, as it does after a backend's RST. It also
    /// counts the connections with source NAT that were reset for lack of a record, and those of the member's own server.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub may_have_broken: Option<u64>,
    /// Counted: the connections that a backend had when it was found unhealthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<u64>,
    /// The members whose counts are not included.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub missing: Vec<u32>,
}

impl EventQuery {
    /// The limit of a request that has none.
    pub const DEFAULT_LIMIT: u32 = 100;
    /// The highest limit. It keeps a member's reply below the 4 MB that a peer accepts.
    pub const MAX_LIMIT: u32 = 2000;

    /// Parses a limit.
    pub fn parse_limit(text: &str) -> Result<u32, String> {
        let limit = text.parse().ok().filter(|limit| (1..=Self::MAX_LIMIT).contains(limit));
        limit.ok_or_else(|| format!("expected a number from 1 to {}", Self::MAX_LIMIT))
    }

    /// Returns true if the event matches the filters. `hosts` are the addresses of the service's backends, because one
    /// event about a host stands for those of all its services.
    pub fn accepts(&self, event: &Event, hosts: &[IpAddr]) -> bool {
        let Subject { service, backend, .. } = &event.subject;
        let host = backend.as_ref().filter(|_| service.is_none()).and_then(|host| host.parse().ok());
        let is_about_service = self.service == *service || host.is_some_and(|host| hosts.contains(&host));
        event.at_ms >= self.since_ms
            && self.until_ms.is_none_or(|until_ms| event.at_ms <= until_ms)
            && (self.kinds.is_empty() || self.kinds.contains(&event.kind))
            && (self.service.is_none() || is_about_service)
    }
}

impl EventKind {
    const NAMES: [(Self, &str); 10] = [
        (Self::Failover, "failover"),
        (Self::Leave, "leave"),
        (Self::Partition, "partition"),
        (Self::Member, "member"),
        (Self::Backend, "backend"),
        (Self::Catalog, "catalog"),
        (Self::Override, "override"),
        (Self::Vip, "vip"),
        (Self::Problem, "problem"),
        (Self::Other, "other"),
    ];

    /// The kind's name in the API and on the command line.
    pub const fn as_str(self) -> &'static str {
        Self::NAMES[self as usize].1
    }
}

impl FromStr for EventKind {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::NAMES.iter().find(|(_, name)| *name == text);
        found
            .map(|(kind, _)| *kind)
            .ok_or_else(|| format!("expected one of {}", Self::NAMES.map(|(_, name)| name).join(", ")))
    }
}
