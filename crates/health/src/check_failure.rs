//! Why a check failed.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use phalanx_config::Statuses;
use phalanx_forwarder::SendError;

use super::{FIRST_PORT, local_error};

/// The reason why a check failed, worded for the log.
#[derive(Debug, thiserror::Error)]
pub(super) enum CheckFailure {
    /// The backend did not reply, or its HTTP response took too long.
    #[error("no response within {}", humantime::format_duration(*.0))]
    Timeout(Duration),
    /// The health check timed out because its packets could not be sent.
    #[error("cannot send to the backend: {0}")]
    Unsent(SendError),
    /// A check that expects no reply has got none, and the backend's host is not there.
    #[error("the host does not answer ARP or NDP")]
    HostSilent,
    /// This host lacks a resource to run the check, so the result says nothing about the backend.
    #[error("check could not run: {0}")]
    Local(String),
    /// The health check's connection was refused or broke.
    #[error("connection failed: {0}")]
    Connect(io::Error),
    /// The TLS handshake failed.
    #[error("TLS handshake failed: {0}")]
    Tls(io::Error),
    /// The reply was not a valid HTTP response.
    #[error("no valid HTTP response: {0}")]
    Http(io::Error),
    /// The HTTP response had an unexpected status.
    #[error("status {found} instead of {expected}")]
    Status {
        /// The HTTP status that the backend returned.
        found: u16,
        /// The HTTP statuses that the configuration accepts.
        expected: Statuses,
    },
    /// The connection broke or ended before the DNS response.
    #[error("no DNS response: {0}")]
    Dns(io::Error),
    /// The reply was not a valid HTTP/2 response.
    #[error("no valid gRPC response: {0}")]
    Grpc(io::Error),
    /// The connection broke or ended before a database's verdict.
    #[error("no valid response from the database: {0}")]
    Database(io::Error),
    /// The connection ended before the first byte of an expected reply.
    #[error("the server closed the connection without a reply")]
    NoReply,
    /// The connection broke or the time ended after a reply that does not pass. The text quotes it.
    #[error("{0}")]
    Incomplete(String),
    /// A datagram caused an ICMP error.
    #[error("ICMP error: {0}")]
    Icmp(IcmpError),
    /// A datagram to the VIP was answered from another address.
    #[error(
        "the reply came from {0} instead of the VIP, so clients discard it: bind the UDP server to the VIP, not to all \
         addresses"
    )]
    WrongSource(IpAddr),
    /// A body, a reply or a script's exit status was not the expected one. The text names both.
    #[error("{0}")]
    Content(String),
    /// A script was killed at its time limit. The second field quotes its output.
    #[error("script did not exit within {}{output}", humantime::format_duration(*.0), output = .1)]
    ScriptTimeout(Duration, String),
    /// The connection was interrupted, and the second field says why this host's firewall cannot be ruled out.
    #[error(
        "{0}; if this member's firewall rejects with RST, make it accept TCP from the VIP to ports {FIRST_PORT} and \
         above (cannot install an nftables table: {1})"
    )]
    MaybeFirewall(Box<Self>, String),
}

/// The kinds of ICMP errors that a check tells apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum IcmpError {
    #[error("port unreachable")]
    Port,
    #[error("host unreachable, or a firewall rejects the datagram")]
    Other,
}

impl CheckFailure {
    /// Classifies the error of a connection attempt or a UDP exchange.
    pub(super) fn of_connect(error: io::Error) -> Self {
        // Linux reports ICMPv6's "administratively prohibited" as EACCES (`icmpv6_err_convert` in net/ipv6/icmp.c).
        if error.raw_os_error() == Some(libc::EACCES) {
            return Self::Connect(error);
        }
        local_error::cause(&error).map_or(Self::Connect(error), Self::Local)
    }

    /// Replaces a timeout with the real cause if the check's last packet could not be sent.
    pub(super) fn explained(self, unsent: Option<SendError>) -> Self {
        match (self, unsent) {
            (Self::Timeout(_), Some(SendError::Io(error))) => {
                local_error::cause(&error).map_or(Self::Unsent(SendError::Io(error)), Self::Local)
            }
            (Self::Timeout(_), Some(unsent)) => Self::Unsent(unsent),
            (bad, _) => bad,
        }
    }

    /// Returns true if the server has answered the request, and the answer is not the expected one.
    pub(super) fn is_denial(&self) -> bool {
        match self {
            Self::Status { .. } | Self::Content(_) | Self::Incomplete(_) => true,
            Self::MaybeFirewall(bad, _) => bad.is_denial(),
            _ => false,
        }
    }

    /// Returns true if the backend replied and the reply failed the check.
    pub(super) fn is_negative_reply(&self) -> bool {
        match self {
            Self::Timeout(_)
            | Self::ScriptTimeout(..)
            | Self::Unsent(_)
            | Self::HostSilent
            | Self::Local(_) => false,
            Self::Connect(error) => {
                matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset)
            }
            Self::Icmp(error) => *error == IcmpError::Port,
            Self::Tls(_)
            | Self::Http(_)
            | Self::Status { .. }
            | Self::Dns(_)
            | Self::Grpc(_)
            | Self::Database(_)
            | Self::NoReply
            | Self::Incomplete(_)
            | Self::WrongSource(_)
            | Self::Content(_) => true,
            Self::MaybeFirewall(bad, _) => bad.is_negative_reply(),
        }
    }

    /// Returns true if an established connection could fail in this way because the backend received a RST.
    pub(super) fn is_interruption(&self) -> bool {
        match self {
            Self::Timeout(_)
            | Self::Connect(_)
            | Self::Http(_)
            | Self::Dns(_)
            | Self::Grpc(_)
            | Self::Database(_)
            | Self::Incomplete(_) => true,
            // rustls reports protocol errors and alerts as invalid data.
            Self::Tls(error) => error.kind() != io::ErrorKind::InvalidData,
            Self::Unsent(_)
            | Self::HostSilent
            | Self::Local(_)
            | Self::Status { .. }
            | Self::NoReply
            | Self::Icmp(_)
            | Self::WrongSource(_)
            | Self::Content(_)
            | Self::ScriptTimeout(..)
            | Self::MaybeFirewall(..) => false,
        }
    }
}
