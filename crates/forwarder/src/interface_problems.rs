//! Problems that a forwarder reports about its ingress interfaces.

use std::fmt;

/// A configured interface on which the forwarder cannot receive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceFault {
    /// The interface's name.
    pub interface: String,
    /// The cause.
    pub why: FaultCause,
}

/// The reason why a forwarder cannot receive on an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FaultCause {
    /// No interface has this name. The forwarder binds to it again when it reappears.
    Gone,
    /// The interface is administratively down.
    Down,
    /// The interface has no carrier.
    NoCarrier,
    /// The interface exists, but the forwarder cannot use it. The message gives the cause and the remedy.
    Unusable(String),
}

/// An interface that forwards packets more slowly than it could.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlowInterface {
    /// The interface's name.
    pub interface: String,
    /// A message for the operator, with the cause and the remedy.
    pub why: String,
}

impl fmt::Display for InterfaceFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { interface, why } = self;
        match why {
            FaultCause::Gone => {
                write!(
                    f,
                    "interface {interface} does not exist; no packets are received on it until it reappears"
                )
            }
            FaultCause::Down => {
                write!(f, "interface {interface} is down; bring it up (ip link set {interface} up)")
            }
            FaultCause::NoCarrier => {
                write!(
                    f,
                    "interface {interface} has no carrier; check the cable and the port at the other end"
                )
            }
            FaultCause::Unusable(message) => write!(f, "cannot receive packets on {interface}: {message}"),
        }
    }
}

/// Other tc programs have run before the forwarder's, and have passed its packets to the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bypass {
    /// A description of those programs and their interfaces.
    pub programs: String,
    /// Attaching the forwarder's program in front again has not helped for long.
    pub lasts: bool,
}
