//! Creates the API server's client, and describes its errors.

use std::time::Duration;

use kube::config::Kubeconfig;
use kube::{Client, Config};
use phalanx_config::KubernetesConfig;

/// The time limit of a connection attempt, and of a request for one object.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The API server ends each watch after this time, and the watcher resumes it. A watch that stays silent for 5 s
/// longer has lost its connection.
pub(crate) const WATCH_SECONDS: u32 = 20;
/// Ends a list whose connection is silent. It must exceed the silence of a healthy watch.
const READ_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 10);

/// The reason why the controller cannot use the API server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The kubeconfig or the service account cannot be loaded.
    #[error(
        "cannot load the Kubernetes credentials ({0}): run in a pod with a service account, or correct kubernetes.kubeconfig"
    )]
    Credentials(String),
    /// The API server did not reply.
    #[error("cannot reach the Kubernetes API server: {0}")]
    Unreachable(String),
    /// The API server replied with an error.
    #[error("the Kubernetes API server replied with status {code}: {message}")]
    Refused {
        /// The HTTP status.
        code: u16,
        /// The API server's explanation.
        message: String,
    },
    /// The Node does not exist, or has no address yet.
    #[error("the cluster has no Node \"{0}\" with an IP address: correct kubernetes.node or NODE_NAME")]
    UnknownNode(String),
    /// The controller's thread cannot be started.
    #[error("cannot start the Kubernetes controller: {0}")]
    Thread(String),
}

impl Error {
    /// Returns true if another attempt may succeed without a change on this host. That includes refusals, because an
    /// API server that has just started denies requests until it has loaded its roles.
    pub const fn is_transient(&self) -> bool {
        !matches!(self, Self::Credentials(_) | Self::Thread(_))
    }

    /// Returns true if another client has changed, created or deleted the object first.
    pub(crate) const fn is_lost_race(&self) -> bool {
        matches!(self, Self::Refused { code: 404 | 409, .. })
    }
}

impl From<kube::Error> for Error {
    fn from(error: kube::Error) -> Self {
        match error {
            kube::Error::Api(status) => Self::Refused { code: status.code, message: status.message },
            other => Self::Unreachable(root_cause(&other)),
        }
    }
}

/// Loads the credentials. It sends no request.
pub(crate) fn connect(settings: &KubernetesConfig) -> Result<Client, Error> {
    let invalid = |error: &dyn std::error::Error| Error::Credentials(error.to_string());
    let mut config = match &settings.kubeconfig {
        Some(path) => {
            Kubeconfig::read_from(path).and_then(Config::try_from).map_err(|error| invalid(&error))?
        }
        None => Config::incluster().map_err(|error| invalid(&error))?,
    };
    config.connect_timeout = Some(REQUEST_TIMEOUT);
    config.read_timeout = Some(READ_TIMEOUT);
    // A write must be repeated only by a caller that checks the Lease first.
    config.default_retry = false;
    if let Some(namespace) = &settings.namespace {
        config.default_namespace.clone_from(namespace);
    }
    Client::try_from(config).map_err(|error| invalid(&error))
}

/// Awaits a request for at most [`REQUEST_TIMEOUT`].
pub(crate) async fn request<T>(request: impl Future<Output = kube::Result<T>>) -> Result<T, Error> {
    let result = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    Ok(result.map_err(|_| no_reply(REQUEST_TIMEOUT))??)
}

pub(crate) fn no_reply(limit: Duration) -> Error {
    Error::Unreachable(format!("no reply within {} s", limit.as_secs()))
}

/// Returns the delay after this many consecutive failures. Its limit is low, because a member works with outdated
/// endpoints until its next attempt.
pub(crate) fn backoff(failures: u32) -> Duration {
    Duration::from_millis(125) * (1 << failures.min(5))
}

/// Returns the innermost cause, since the outer ones only name layers of the HTTP client.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    error.to_string()
}
