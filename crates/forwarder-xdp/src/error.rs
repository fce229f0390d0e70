//! Startup errors.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use crate::Hook;

/// An error from [`XdpForwarder::start`](crate::XdpForwarder::start). Previously pinned programs are unchanged and keep
/// forwarding.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A NIC merges packets irreversibly (LRO), and that could not be turned off.
    #[error(transparent)]
    LargeReceive(#[from] phalanx_linux::LroError),
    /// The process may not use `bpf(2)`. Run it as root, or with these capabilities.
    #[error(
        "no permission for tc and XDP: the process needs CAP_BPF, CAP_PERFMON and CAP_NET_ADMIN (run it as root or grant them): {0}"
    )]
    Permission(String),
    /// The configuration names no interface.
    #[error("interfaces: at least one interface is required")]
    NoInterfaces,
    /// There are more interfaces than the program has room for MAC addresses.
    #[error("interfaces: {0} are configured, but tc and XDP support at most {max}", max = crate::abi::MAX_MACS)]
    TooManyInterfaces(usize),
    /// There is no interface of that name.
    #[error("interfaces: there is no interface {0}")]
    NoInterface(String),
    /// Another XDP program is attached, and Phalanx never replaces a foreign one. Detach it
    /// (`ip link set NAME xdp off`, or `phalanx detach` if a dead daemon with another configuration left it), or use
    /// another forwarder.
    #[error(
        "interfaces: {name} already has another XDP program: {other}; detach it or use another interface"
    )]
    Occupied {
        /// The interface.
        name: String,
        /// The attached program's name and id, if they are known.
        other: String,
    },
    /// The interface's frames have no Ethernet header.
    #[error("interfaces: {0} is not an Ethernet interface")]
    NotEthernet(String),
    /// The interface accepts the program at neither hook.
    #[error("interfaces: cannot attach the tc program to {name}: {source}")]
    Attach {
        /// The interface.
        name: String,
        /// The kernel's error.
        source: io::Error,
    },
    /// The forwarding plan's local member does not have this forwarder's data address. This is a bug in the caller.
    #[error("internal error: the data address {0} differs from this member's address in the forwarding plan")]
    OtherAddress(IpAddr),
    /// The data address is not this host's, or the port is taken.
    #[error("cannot receive hand-offs on {address} port {port}: {source}")]
    DataAddress {
        /// The data address.
        address: IpAddr,
        /// The hand-off port.
        port: u16,
        /// The kernel's error.
        source: io::Error,
    },
    /// The limit on open files is too low. Nothing was changed.
    #[error(
        "the limit on open files is {limit}, but tc and XDP need {needed}; raise it (`ulimit -n 1024`, or `LimitNOFILE=` in the systemd unit)"
    )]
    OpenFiles {
        /// The current limit.
        limit: u64,
        /// The required limit.
        needed: u64,
    },
    /// The object cannot be read or is incomplete. It is damaged or belongs to another version.
    #[error("cannot load the BPF object {path}: {message}")]
    Object {
        /// The object's path.
        path: String,
        /// The problem.
        message: String,
    },
    /// The kernel did not load one of the programs.
    #[error(
        "Linux {kernel} refused the {} program {program}: {cause}; forwarder.kind = \"rawsock\" works without it",
        hook.label()
    )]
    Refused {
        /// The hook that the program is for.
        hook: Hook,
        /// The program's name.
        program: String,
        /// The running kernel's release.
        kernel: String,
        /// The cause, with the verifier's objection if it made one.
        cause: String,
    },
    /// The kernel lacks something that the program needs.
    #[error("Linux {kernel} is too old for {}: it lacks {feature} (added in Linux {since})", hook.label())]
    Kernel {
        /// The hook that needs the feature.
        hook: Hook,
        /// The running kernel's release.
        kernel: String,
        /// The missing feature.
        feature: &'static str,
        /// The first version that has it.
        since: &'static str,
    },
    /// Another running daemon uses this pin directory. Each member needs its own.
    #[error("pin_dir: a running daemon uses {0}; stop it first, or give this member its own directory")]
    PinsInUse(PathBuf),
    /// Pinning failed, usually because the directory is not on a BPF file system.
    #[error(
        "pin_dir: cannot pin BPF objects in {path}: {source}; choose a directory below /sys/fs/bpf, and mount that if necessary: mount -t bpf bpf /sys/fs/bpf"
    )]
    Pin {
        /// The directory.
        path: PathBuf,
        /// The kernel's error.
        source: io::Error,
    },
    /// The first forwarding plan could not be installed.
    #[error(transparent)]
    Install(#[from] phalanx_forwarder::InstallError),
    /// A system call failed unexpectedly.
    #[error("cannot {operation}: {source}")]
    System {
        /// The operation that failed.
        operation: String,
        /// The kernel's error.
        source: io::Error,
    },
}

impl StartError {
    pub(crate) fn system(operation: impl Into<String>, source: impl Into<io::Error>) -> Self {
        Self::System { operation: operation.into(), source: source.into() }
    }
}
