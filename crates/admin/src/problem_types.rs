//! The JSON types of `/v1/problems`.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The response of `/v1/problems`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterProblems {
    /// The current problems of all members, the critical ones first. Each member reports up to 100 with one code.
    pub problems: Vec<ClusterProblem>,
    /// The members whose problems are unknown, because they did not reply.
    pub missing: Vec<u32>,
}

/// Something that is wrong now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterProblem {
    /// The kind of problem, such as `member_down`. The manual has an entry for each code, and later versions add codes.
    pub code: String,
    /// Whether clients may be affected now.
    pub severity: ProblemSeverity,
    /// The members that report the problem. "This member" in `detail` means them.
    pub seen_by: Vec<u32>,
    /// What the problem is about.
    pub subject: Subject,
    /// When the first of those members noticed it, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// What is wrong and why, as a sentence for people.
    pub detail: String,
    /// What to do about problems with this code, as a sentence for people.
    pub remedy: String,
    /// The site whose problem `site_unreachable` explains this one. Displays for people leave such a problem out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable_site: Option<String>,
    /// With `split_brain`, the member on the other side of the partition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<u32>,
}

/// The severity of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ProblemSeverity {
    /// Clients may be failing now, or data is at risk.
    Critical,
    /// Clients are served, but the operator should correct something.
    Warning,
}

/// What a problem or an event is about. Without any field, it is about the members that report it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct Subject {
    /// A member's id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<u32>,
    /// A service's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// A backend's address, with its port if it is a NAT backend. Without `service`, it is that host in several services.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
    /// A VIP or a NAT gateway.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub vip: Option<IpAddr>,
    /// An interface of the reporting members.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// A BGP peer of the reporting members, as `peerings` in `/v1/status` names it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bgp_peer: Option<String>,
    /// A site's name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
}

impl ClusterProblems {
    /// Iterates over the problems that no unreachable site explains.
    pub fn shown(&self) -> impl Iterator<Item = &ClusterProblem> {
        self.problems.iter().filter(|problem| problem.unreachable_site.is_none())
    }
}

impl ProblemSeverity {
    /// The severity's name in the API and the metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
        }
    }
}

impl Subject {
    /// A member.
    pub fn member(id: u32) -> Self {
        Self { member: Some(id), ..Self::default() }
    }

    /// A site.
    pub fn site(name: &str) -> Self {
        Self { site: Some(name.to_owned()), ..Self::default() }
    }

    /// A service.
    pub fn service(name: &str) -> Self {
        Self { service: Some(name.to_owned()), ..Self::default() }
    }

    /// A backend of a service.
    pub fn backend(service: &str, backend: phalanx_forwarder::BackendKey) -> Self {
        Self { backend: Some(backend.to_string()), ..Self::service(service) }
    }

    /// A host, with its backends in all services.
    pub fn host(address: IpAddr) -> Self {
        Self { backend: Some(address.to_string()), ..Self::default() }
    }

    /// A VIP or a NAT gateway.
    pub fn vip(address: IpAddr) -> Self {
        Self { vip: Some(address), ..Self::default() }
    }

    /// An interface of the reporting member.
    pub fn interface(name: &str) -> Self {
        Self { interface: Some(name.to_owned()), ..Self::default() }
    }

    /// Describes the subject for people.
    pub fn describe(&self, names: &crate::MemberNames) -> String {
        let Self { member, service, backend, vip, interface, bgp_peer, site } = self;
        let parts = [
            member.map(|id| format!("member {}", names.label(id))),
            backend.as_ref().map(|backend| format!("backend {backend}")),
            service.as_ref().map(|service| format!("service {service}")),
            vip.map(|vip| format!("VIP {vip}")),
            interface.as_ref().map(|interface| format!("interface {interface}")),
            bgp_peer.as_ref().map(|peer| format!("BGP peer {peer}")),
            site.as_ref().map(|site| format!("site {site}")),
        ];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        if parts.is_empty() { "this member".to_owned() } else { parts.join(" of ") }
    }
}
