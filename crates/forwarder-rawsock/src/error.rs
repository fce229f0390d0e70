//! Errors that keep the forwarder from starting.

use std::io;
use std::net::IpAddr;

/// The reason why [`RawsockForwarder::start`](crate::RawsockForwarder::start) failed. The next start repairs any
/// partial changes.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The process may not open packet sockets. Run it as root, or with `CAP_NET_RAW` and `CAP_NET_ADMIN`.
    #[error(
        "no permission for raw sockets: the process needs CAP_NET_RAW and CAP_NET_ADMIN (run it as root or grant both)"
    )]
    Permission,
    /// The configuration lists no interface.
    #[error("interfaces: at least one interface is required")]
    NoInterfaces,
    /// There is no interface of that name. Check the spelling, and that it exists before the program starts.
    #[error("interfaces: there is no interface {0}")]
    NoInterface(String),
    /// The interface's frames have no Ethernet header (a TUN device, or a tunnel).
    #[error("interfaces: {0} is not an Ethernet interface")]
    NotEthernet(String),
    /// The interface's MTU is below the IPv6 minimum, which is too small for tunnels.
    #[error("interfaces: the MTU of {name} is {mtu}; it must be at least 1280")]
    Mtu {
        /// The interface.
        name: String,
        /// Its MTU in bytes.
        mtu: u32,
    },
    /// A NIC merges packets irreversibly (LRO), and that could not be turned off.
    #[error(transparent)]
    LargeReceive(#[from] phalanx_linux::LroError),
    /// The forwarding plan gives the local member an address other than the data address.
    #[error("internal error: the data address {0} differs from this member's address in the forwarding plan")]
    OtherAddress(IpAddr),
    /// The data address does not belong to this host, or the port is in use.
    #[error("cannot receive hand-offs on {address} port {port}: {source}")]
    DataAddress {
        /// The data address.
        address: IpAddr,
        /// The hand-off port.
        port: u16,
        /// The kernel's error.
        source: io::Error,
    },
    /// The forwarding plan is inconsistent, or exceeds a limit.
    #[error(transparent)]
    Plan(#[from] phalanx_forwarder::InstallError),
    /// Another system call failed.
    #[error("cannot {operation}: {source}")]
    System {
        /// The operation that failed.
        operation: String,
        /// The kernel's error.
        source: io::Error,
    },
    /// The kernel refused the filter on tc ingress.
    #[error("cannot install the tc ingress drop filter on {name}: {source}")]
    Ingress {
        /// The interface.
        name: String,
        /// The kernel's error.
        source: phalanx_linux::Error,
    },
}

impl StartError {
    /// Wraps the error of a system call. A permission error becomes [`Self::Permission`].
    pub(crate) fn system(operation: impl Into<String>, source: io::Error) -> Self {
        if source.kind() == io::ErrorKind::PermissionDenied {
            Self::Permission
        } else {
            Self::System { operation: operation.into(), source }
        }
    }
}
