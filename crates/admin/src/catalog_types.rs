//! The JSON types of the service catalog's routes.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Where a service is defined.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ServiceSource {
    /// The member's configuration file.
    #[default]
    File,
    /// The cluster's catalog, which `phalanx apply` and the REST API change.
    Api,
    /// A Kubernetes Service of type LoadBalancer.
    Kubernetes,
}

/// The result of a change to the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EditResult {
    /// True if nothing was changed, because the request was a dry run.
    pub dry_run: bool,
    /// True if the request has changed a service, or in a dry run would.
    #[serde(default)]
    pub changed: bool,
    /// The ID of the revision that the change has created, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<String>,
    /// The services that the request changes. Empty if the catalog already had the requested state.
    pub changes: Vec<ServiceChange>,
    /// The active members that do not yet have the change in force and on disk. Each has the reason.
    pub lagging: Vec<LaggingMember>,
    /// Warnings of one sentence each.
    pub warnings: Vec<String>,
    /// The same warnings, each with its line as a field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warning_details: Vec<EditWarning>,
    /// The capacity of each changed service with source NAT, and other notes, in one sentence each.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// The cluster's problems that are critical, or are about a changed service. The change may not have affected them yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<crate::ClusterProblem>,
}

/// The latest revisions of the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct History {
    /// The revisions, newest first.
    pub revisions: Vec<Revision>,
}

/// One change to the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Revision {
    /// The ID, which is the same on all members.
    pub id: String,
    /// The Unix time of the change.
    pub at_ms: u64,
    /// The name of the operator or token.
    pub author: String,
    /// The member that accepted the change.
    pub member: u32,
    /// True if a concurrent change has overwritten this one, and nobody has acknowledged that.
    pub overwritten: bool,
    /// The difference that the change made. Empty for the state before the first recorded change.
    pub changes: Vec<ServiceChange>,
}

/// A warning about a change to the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EditWarning {
    /// The line in the request body, starting at 1, or 0 if the warning concerns no particular line.
    pub line: usize,
    /// The warning, without its line.
    pub message: String,
}

/// The difference in one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ServiceChange {
    /// The service's name.
    pub service: String,
    /// What happens to the service.
    pub kind: ChangeKind,
    /// The settings that differ. For an added service, all that are not defaults.
    pub fields: Vec<FieldChange>,
    /// The backends that differ.
    pub backends: Vec<BackendChange>,
}

/// The difference in one backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackendChange {
    /// The backend's address, with its port if it is a NAT backend.
    pub backend: String,
    /// What happens to the backend.
    pub kind: ChangeKind,
    /// The settings that differ, apart from the address.
    pub fields: Vec<FieldChange>,
}

/// What happens to a service or backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ChangeKind {
    /// It is created.
    Added,
    /// Its settings or backends change.
    Updated,
    /// It is removed.
    Removed,
}

/// The difference in one setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FieldChange {
    /// The setting's name within its service or backend, such as `weight` or `health.interval`.
    pub field: String,
    /// The old value as written in TOML, or null for the default.
    pub old: Option<String>,
    /// The new value as written in TOML, or null for the default.
    pub new: Option<String>,
}

/// A member whose catalog is not current.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LaggingMember {
    /// The member's id.
    pub member: u32,
    /// What the member lacks, as a sentence that names it.
    pub reason: String,
}

/// The state of the catalog, as the responding member sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CatalogStatus {
    /// The catalog's entity tag, without quotes. It is equal on all members that have the same catalog.
    pub etag: String,
    /// The active members that do not have the latest catalog in force and on disk.
    pub lagging: Vec<LaggingMember>,
    /// The applied services that are not in force as written, with one sentence each. For example, the configuration
    /// file defines the same VIP, protocol and port, or a concurrent change has overwritten another.
    pub conflicts: Vec<String>,
}

/// One reason why a definition was refused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FieldError {
    /// The field as the configuration file names it, such as `service.backend.weight`. Empty for a syntax error.
    pub field: String,
    /// The line in the request body, starting at 1, or 0 if the error concerns no particular line.
    pub line: usize,
    /// What is wrong and what to do.
    pub message: String,
    /// True for a last entry that is no error itself, but counts those that were omitted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub counts_omitted: Option<bool>,
}
