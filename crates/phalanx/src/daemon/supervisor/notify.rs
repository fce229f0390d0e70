//! The `sd_notify(3)` protocol: datagrams of `NAME=value` lines, sent to the socket that `NOTIFY_SOCKET` names.

use std::ffi::OsStr;
use std::fmt::{self, Display};
use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

/// A notification to the service manager, such as systemd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// The daemon's startup is complete.
    Ready,
    /// The daemon's shutdown has begun.
    Stopping,
    /// A human-readable status line.
    Status(String),
    /// A watchdog ping.
    Watchdog,
    /// A request to act as if the watchdog had timed out. Since systemd 243.
    WatchdogTrigger,
}

impl Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ready => f.write_str("READY=1"),
            Self::Stopping => f.write_str("STOPPING=1"),
            // A newline in the text would start another assignment.
            Self::Status(text) => {
                write!(f, "STATUS={}", phalanx_config::printable(&text.replace(char::is_control, " ")))
            }
            Self::Watchdog => f.write_str("WATCHDOG=1"),
            Self::WatchdogTrigger => f.write_str("WATCHDOG=trigger"),
        }
    }
}

/// The notification socket of the service manager, such as systemd.
#[derive(Debug)]
pub(super) struct NotifySocket {
    socket: UnixDatagram,
    address: SocketAddr,
}

impl NotifySocket {
    /// `name` is an absolute path, or `@` and a name in the abstract namespace.
    pub(super) fn open(name: &OsStr) -> io::Result<Self> {
        let address = match name.as_bytes() {
            [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
            [b'/', ..] => SocketAddr::from_pathname(name)?,
            _ => {
                let message = format!(
                    "{} is neither an absolute path nor an abstract socket name (@name)",
                    name.display()
                );
                return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
            }
        };
        let socket = UnixDatagram::unbound()?;
        // A busy supervisor must not block the member.
        socket.set_nonblocking(true)?;
        Ok(Self { socket, address })
    }

    /// Sends all notifications in one datagram.
    pub(super) fn send(&self, states: &[State]) -> io::Result<()> {
        let message: String = states.iter().map(|state| format!("{state}\n")).collect();
        self.socket.send_to_addr(message.as_bytes(), &self.address).map(drop)
    }
}

/// Returns the notification socket and the watchdog timeout from the environment, or `None` if there is no supervisor.
pub(super) fn from_environment() -> io::Result<Option<(NotifySocket, Option<Duration>)>> {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty()) else {
        return Ok(None);
    };
    let variable = |name| std::env::var(name).ok();
    let watchdog_timeout =
        watchdog_timeout(variable("WATCHDOG_USEC"), variable("WATCHDOG_PID"), std::process::id());
    Ok(Some((NotifySocket::open(&name)?, watchdog_timeout)))
}

/// Returns the watchdog timeout, if one is set for this process (sd_watchdog_enabled(3)).
fn watchdog_timeout(usec: Option<String>, pid: Option<String>, own: u32) -> Option<Duration> {
    let is_for_us = pid.is_none_or(|pid| pid.parse() == Ok(own));
    usec.filter(|_| is_for_us)?.parse().ok().filter(|usec| *usec > 0).map(Duration::from_micros)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(supervisor: &UnixDatagram) -> String {
        let mut buffer = [0; 200];
        let length = supervisor.recv(&mut buffer).expect("a message");
        String::from_utf8(buffer[..length].to_vec()).expect("UTF-8")
    }

    #[test]
    fn messages_reach_path_and_abstract_sockets() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("notify");
        let abstract_name = format!("phalanx-test-{}", std::process::id());
        let abstract_address = SocketAddr::from_abstract_name(&abstract_name).expect("an address");
        for (name, supervisor) in [
            (path.clone().into_os_string(), UnixDatagram::bind(&path)),
            (format!("@{abstract_name}").into(), UnixDatagram::bind_addr(&abstract_address)),
        ] {
            let supervisor = supervisor.expect("a supervisor");
            let socket = NotifySocket::open(&name).expect("a socket");
            socket.send(&[State::Ready, State::Status("up".to_owned())]).expect("sent");
            socket.send(&[State::Watchdog]).expect("sent");
            assert_eq!(received(&supervisor), "READY=1\nSTATUS=up\n");
            assert_eq!(received(&supervisor), "WATCHDOG=1\n");
        }
    }

    #[test]
    fn invalid_socket_names_are_refused() {
        assert!(NotifySocket::open("notify".as_ref()).is_err());
        assert!(NotifySocket::open("vsock:2:1234".as_ref()).is_err());
        assert!(NotifySocket::open(format!("/{}", "x".repeat(200)).as_ref()).is_err());
    }

    #[test]
    fn status_is_always_one_line() {
        assert_eq!(State::Status("a\nREADY=1".to_owned()).to_string(), "STATUS=a READY=1");
    }

    #[test]
    fn watchdog_applies_only_to_the_named_process() {
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(watchdog_timeout(text("3000000"), None, 7), Some(Duration::from_secs(3)));
        assert_eq!(watchdog_timeout(text("3000000"), text("7"), 7), Some(Duration::from_secs(3)));
        assert_eq!(watchdog_timeout(text("3000000"), text("8"), 7), None);
        assert_eq!(watchdog_timeout(None, text("7"), 7), None);
        assert_eq!(watchdog_timeout(text("0"), None, 7), None);
        assert_eq!(watchdog_timeout(text("soon"), None, 7), None);
    }
}
