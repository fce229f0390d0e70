//! The interface through which the admin API reads and changes the service catalog.

use std::future::Future;

use phalanx_config::{DocumentFormat, ServiceDefinition, ServiceDefinitions};

use crate::catalog_types::{EditResult, FieldError, History, ServiceSource};
use crate::daemon_interface::Refusal;

/// A request body that defines services or a backend. It has not been validated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Document {
    /// The body as the client sent it, so that errors can give its line numbers.
    pub text: String,
    /// The body's syntax.
    pub format: DocumentFormat,
}

/// A change to the catalog. Services are given by name, and backends by address, with a port for NAT.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Create or replace the services of a document with `[[service]]` sections.
    Apply {
        /// The services.
        document: Document,
        /// Also remove the applied services that the document lacks.
        prune: bool,
    },
    /// Create or replace one service, including its backends.
    PutService {
        /// The service's name. The document may omit it.
        service: String,
        /// The fields of one `[[service]]` section.
        document: Document,
    },
    /// Remove a service.
    RemoveService {
        /// The service's name.
        service: String,
    },
    /// Add a backend, or replace its settings.
    PutBackend {
        /// The service's name.
        service: String,
        /// The backend's name. The document may omit it.
        backend: String,
        /// The fields of one `[[service.backend]]` section. It may be empty.
        document: Document,
    },
    /// Remove a backend, which keeps its connections.
    RemoveBackend {
        /// The service's name.
        service: String,
        /// The backend's name.
        backend: String,
    },
    /// Restore the services as they were at a revision.
    Rollback {
        /// The revision's ID.
        revision: String,
    },
    /// Accept the results of all conflicts between the sides of a partition.
    Acknowledge,
}

/// The entity tags of an `If-Match` or `If-None-Match` header (RFC 9110 §13.1).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tags {
    /// `*`, which matches whatever exists.
    Any,
    /// These tags, without their quotes.
    OneOf(Vec<String>),
}

/// An edit with its options. Preconditions refer to the service that it names, and otherwise to the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EditRequest {
    /// The change to make.
    pub edit: Edit,
    /// Validate the change and report the difference, but change nothing.
    pub dry_run: bool,
    /// Proceed even if connections break, or if a service loses its last backend. It implies `take_addresses`.
    pub force: bool,
    /// Proceed even if another host uses a new VIP, source address or gateway.
    pub take_addresses: bool,
    /// Refuse the edit unless each service that it adds, changes or removes has only this site, before and after. Pruning
    /// leaves the other services alone.
    pub site: Option<String>,
    /// The name that is logged with the change.
    pub author: String,
    /// The `If-Match` header.
    pub if_match: Option<Tags>,
    /// The `If-None-Match` header.
    pub if_none_match: Option<Tags>,
}

/// The reason why an edit was refused. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EditRefusal {
    /// The document is not valid.
    Invalid(Vec<FieldError>),
    /// A precondition is false. Holds a message.
    Precondition(String),
    /// Any other reason.
    Other(Refusal),
}

/// A value with its entity tag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tagged<T> {
    /// The value.
    pub value: T,
    /// The tag, without quotes. `None` if the resource does not exist any more, or is not in the catalog.
    pub etag: Option<String>,
}

/// The service catalog, as the admin API sees it. No method may block the runtime's threads.
pub trait CatalogSource: Send + Sync + 'static {
    /// Changes the catalog, and returns when every active member has the change or is known to lag. The tag is that of
    /// the resource to which the preconditions refer. The change completes even if the caller is cancelled.
    fn edit(
        self: std::sync::Arc<Self>,
        request: EditRequest,
    ) -> impl Future<Output = Result<Tagged<EditResult>, EditRefusal>> + Send;
    /// Returns the definitions of the services from these sources, sorted by name, with the catalog's tag. If two
    /// sources define a service, the definition in force is returned. A member that has not joined knows only its file's.
    fn export(
        &self,
        sources: &[ServiceSource],
    ) -> impl Future<Output = Result<Tagged<ServiceDefinitions>, Refusal>> + Send;
    /// Returns true with `owner_site = "local"`, which `site_addresses` needs.
    fn has_local_sites(&self) -> bool {
        false
    }
    /// Returns the latest revisions, at most `limit`.
    fn history(&self, limit: usize) -> impl Future<Output = Result<History, Refusal>> + Send;
    /// Returns the definition of one service. An applied service takes precedence here, because edits refer to it.
    fn definition(&self, service: &str) -> Result<Tagged<ServiceDefinition>, Refusal>;
}
