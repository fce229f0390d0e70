//! The crate's error type.

use std::io;

/// The reason why an operation failed. A request that the kernel refused has changed nothing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The netlink socket failed, for example for lack of permission, buffers or protocol support.
    #[error("cannot {operation}: netlink socket: {source}")]
    Socket {
        /// The operation that failed, such as "add 10.0.0.1/24 to link 3".
        operation: String,
        /// The operating system's error.
        source: io::Error,
    },
    /// The kernel refused the request. Without privileges over the network namespace this is `EPERM`.
    #[error("cannot {operation}: {source}{}", .hint.as_ref().map(|hint| format!(" ({hint})")).unwrap_or_default())]
    Kernel {
        /// The operation that failed.
        operation: String,
        /// The error number.
        source: io::Error,
        /// The kernel's error message from the extended acknowledgement, if it sent one.
        hint: Option<String>,
    },
    /// The kernel's reply could not be understood.
    #[error("cannot {operation}: unexpected reply from the kernel: {reason}")]
    Answer {
        /// The operation that failed.
        operation: String,
        /// The problem with the reply.
        reason: String,
    },
    /// No TUN device could be created: the kernel lacks support, or `/dev/net/tun` is missing or not accessible.
    #[error(
        "cannot create a TUN device ({0}); this requires /dev/net/tun, the kernel module tun and CAP_NET_ADMIN"
    )]
    Tun(io::Error),
    /// There is no such interface in this network namespace.
    #[error("there is no interface {0} in this network namespace")]
    NoLink(String),
}

impl Error {
    /// The error number, if the error came from the kernel.
    pub fn errno(&self) -> Option<i32> {
        match self {
            Self::Kernel { source, .. } | Self::Socket { source, .. } | Self::Tun(source) => {
                source.raw_os_error()
            }
            Self::Answer { .. } | Self::NoLink(_) => None,
        }
    }

    /// Whether the object to read or delete does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::NoLink(_))
            || matches!(self.errno(), Some(libc::ENOENT | libc::ESRCH | libc::ENODEV | libc::EADDRNOTAVAIL))
    }

    /// Whether the destination is unreachable: it has no route (`ENETUNREACH`), or one of type unreachable, prohibit or
    /// blackhole.
    pub fn is_unreachable(&self) -> bool {
        matches!(
            (self, self.errno()),
            (Self::Kernel { .. }, Some(libc::ENETUNREACH | libc::EHOSTUNREACH | libc::EACCES | libc::EINVAL))
        )
    }

    /// Whether the object to add already exists.
    pub fn is_exists(&self) -> bool {
        self.errno() == Some(libc::EEXIST)
    }

    /// Whether a tc filter's priority already has filters of another kind or protocol.
    pub fn is_priority_taken(&self) -> bool {
        matches!(self.errno(), Some(libc::EINVAL | libc::EEXIST | libc::EOPNOTSUPP))
    }

    /// Whether the caller lacks the privilege (`CAP_NET_ADMIN` in the namespace).
    pub fn is_permission(&self) -> bool {
        matches!(self.errno(), Some(libc::EPERM | libc::EACCES))
    }
}
