//! `phalanx drain`, `undrain`, `weight`, `leave` and `reload`: commands that the local daemon receives over its Unix
//! socket.

use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use phalanx_admin::{Done, ErrorBody, Health, LeaveOrder, Order, Reload, text};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::wait_for_exit::DaemonProcess;
use crate::output::{EXIT_USAGE, print, print_error};
use phalanx_config::{ADMIN_SOCKET, shown};
use phalanx_health::http;

mod drain_wait;
mod wait_for_exit;

/// The daemon applies an action and notifies all members within this time.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of `leave --wait`. Handing over millions of connections is slow, and the supervisor's stop timeout
/// expires first.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The timeout of `reload`. Building the XDP tables of a thousand services takes many seconds.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(120);

/// How often `--wait` polls the daemon for progress.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Options that select the daemon and the output format.
#[derive(Clone, Debug, clap::Args)]
pub struct Daemon {
    /// Path of the daemon's Unix socket (admin.socket).
    #[arg(long, value_name = "PATH", default_value = ADMIN_SOCKET, env = "PHALANX_SOCKET")]
    pub socket: PathBuf,
    /// Print the API response as JSON.
    #[arg(long)]
    pub json: bool,
}

/// The backend or member that a command applies to.
#[derive(Clone, Debug, clap::Args)]
pub struct Subject {
    /// The backend's address. If it belongs to several services, give the service name first.
    #[arg(value_name = "BACKEND", num_args = 1..=2, required_unless_present = "member", conflicts_with = "member")]
    pub backend: Vec<String>,
    /// Apply the command to a member instead, given by its ID or IPv4 address.
    #[arg(long, value_name = "ID", value_parser = member)]
    pub member: Option<u32>,
}

/// Parses a member ID as the configuration does: a number, or an IPv4 address that stands for one.
fn member(text: &str) -> Result<u32, String> {
    let number = text.parse().ok().or_else(|| text.parse().ok().map(Ipv4Addr::to_bits));
    number.ok_or_else(|| "expected a member ID, as shown by `phalanx members`".to_owned())
}

impl Subject {
    fn order(self) -> Order {
        let mut names = self.backend.into_iter();
        let (first, second) = (names.next(), names.next());
        let (service, backend) = if second.is_some() { (first, second) } else { (None, first) };
        Order { service, backend, member: self.member, author: author(), ..Order::default() }
    }
}

/// The name of the user who runs the command. It is shown to other operators and is not authenticated.
fn author() -> String {
    let names = ["SUDO_USER", "USER", "LOGNAME"].into_iter().filter_map(|name| std::env::var(name).ok());
    names.into_iter().find(|name| !name.is_empty()).unwrap_or_default()
}

/// The arguments of `phalanx drain`.
#[derive(Clone, Debug, clap::Args)]
pub struct Drain {
    /// The backend or member to drain.
    #[command(flatten)]
    pub subject: Subject,
    /// Reset the backend's remaining connections after this time, for example 30m.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub deadline: Option<Duration>,
    /// Show the progress, and return when no connection is active in the whole cluster or the deadline has passed.
    #[arg(long)]
    pub wait: bool,
    /// The expiry, `--force` and the daemon's socket.
    #[command(flatten)]
    pub bounds: Bounds,
}

/// The arguments of `phalanx undrain`.
#[derive(Clone, Debug, clap::Args)]
pub struct Undrain {
    /// The backend or member whose override is cleared.
    #[command(flatten)]
    pub subject: Subject,
    /// The daemon's socket and the output format.
    #[command(flatten)]
    pub daemon: Daemon,
}

/// The arguments of `phalanx weight`.
#[derive(Clone, Debug, clap::Args)]
pub struct Weight {
    /// The new weight, relative to the other backends or members. 0 drains it.
    #[arg(value_name = "WEIGHT")]
    pub weight: u32,
    /// The backend or member whose weight is set.
    #[command(flatten)]
    pub subject: Subject,
    /// The expiry, `--force` and the daemon's socket.
    #[command(flatten)]
    pub bounds: Bounds,
}

/// The options that `drain` and `weight` share.
#[derive(Clone, Debug, clap::Args)]
pub struct Bounds {
    /// Clear the override after this time, for example 2h.
    #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration)]
    pub lasts: Option<Duration>,
    /// Proceed even if no other backend or member is left to take new connections.
    #[arg(long)]
    pub force: bool,
    /// The daemon's socket and the output format.
    #[command(flatten)]
    pub daemon: Daemon,
}

/// Drains a backend or a member on the whole cluster.
pub(crate) fn drain(Drain { subject, deadline, wait, bounds }: Drain) -> anyhow::Result<ExitCode> {
    let order = Order { deadline_ms: deadline.map(millis), ..bounds.order(subject) };
    if !wait {
        return set("/v1/drain", &order, &bounds.daemon);
    }
    let Daemon { socket, json } = &bounds.daemon;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let begun = runtime.block_on(post(socket, "/v1/drain", &order, TIMEOUT))?;
    if !json {
        print_result(&begun, false)?;
    }
    let done = runtime.block_on(drain_wait::wait(socket, &order))?;
    print_result(&Done { done, warnings: if *json { begun.warnings } else { Vec::new() }, ..begun }, *json)
}

/// Makes the local daemon reload its configuration file.
pub(crate) fn reload(Daemon { socket, json }: &Daemon) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result: Reload = runtime.block_on(request(socket, "/v1/reload", Some(Vec::new()), RELOAD_TIMEOUT))?;
    let (summary, details) = text::reload(&result);
    let printed = if *json {
        print(&format!("{}\n", serde_json::to_string_pretty(&result)?))
    } else {
        details.iter().for_each(|line| print_error(line));
        if result.applied {
            print(&format!("{summary}\n"))
        } else {
            print_error(&format!("phalanx: {summary}"));
            ExitCode::from(EXIT_USAGE)
        }
    };
    Ok(if result.applied { printed } else { ExitCode::from(EXIT_USAGE) })
}

/// Clears an override, so that the configuration files apply again.
pub(crate) fn undrain(Undrain { subject, daemon }: Undrain) -> anyhow::Result<ExitCode> {
    set("/v1/undrain", &subject.order(), &daemon)
}

/// Sets a weight on the whole cluster.
pub(crate) fn weight(Weight { weight, subject, bounds }: Weight) -> anyhow::Result<ExitCode> {
    set("/v1/weight", &Order { weight: Some(weight), ..bounds.order(subject) }, &bounds.daemon)
}

impl Bounds {
    fn order(&self, subject: Subject) -> Order {
        Order { for_ms: self.lasts.map(millis), force: self.force, ..subject.order() }
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn set(path: &str, order: &Order, daemon: &Daemon) -> anyhow::Result<ExitCode> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    print_result(&runtime.block_on(post(&daemon.socket, path, order, TIMEOUT))?, daemon.json)
}

/// The arguments of `phalanx leave`.
#[derive(Clone, Debug, clap::Args)]
pub struct Leave {
    /// Wait until the daemon has exited and released its ports, and report how many connections broke. The exit status
    /// is 1 if any did.
    #[arg(long)]
    pub wait: bool,
    /// Leave even if no other member can take over the connections.
    #[arg(long)]
    pub force: bool,
    /// The daemon's socket and the output format.
    #[command(flatten)]
    pub daemon: Daemon,
}

/// Asks the local member to leave the cluster.
pub(crate) fn leave(leave: &Leave) -> anyhow::Result<ExitCode> {
    let Leave { wait, force, daemon } = leave;
    let order = LeaveOrder { wait: *wait, force: *force };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let process = wait.then(|| runtime.block_on(DaemonProcess::of(&daemon.socket)));
    let done = runtime.block_on(async {
        let order = post(&daemon.socket, "/v1/leave", &order, if *wait { LEAVE_TIMEOUT } else { TIMEOUT });
        if !wait {
            return order.await;
        }
        tokio::select! {
            done = order => done,
            () = print_progress(&daemon.socket) => bail!("progress reporting stopped before the member left"),
        }
    })?;
    let printed = print_result(&done, daemon.json)?;
    if process.is_some_and(|process| !process.wait_for_exit()) {
        bail!(
            "the member has left, but its process has not exited and may still hold its ports: check its log"
        );
    }
    Ok(if done.broken.is_some_and(|broken| broken > 0) { ExitCode::FAILURE } else { printed })
}

/// Prints the result of an action to stdout and its warnings to stderr.
fn print_result(done: &Done, json: bool) -> anyhow::Result<ExitCode> {
    if json {
        return Ok(print(&format!("{}\n", serde_json::to_string_pretty(done)?)));
    }
    for warning in &done.warnings {
        print_error(&format!("warning: {warning}"));
    }
    Ok(print(&format!("{}\n", done.done)))
}

/// Polls `/healthz` and prints each new reason why the member has not left yet. Never returns.
async fn print_progress(socket: &Path) {
    let mut reported = Vec::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // Ignore errors here: the leave request itself reports them.
        let Ok((_, body)) = http::request_unix(socket, "/healthz", None, TIMEOUT).await else { continue };
        let Ok(Health { reasons, .. }) = serde_json::from_slice(&body) else { continue };
        for reason in reasons.iter().filter(|reason| !reported.contains(*reason)) {
            print_error(reason);
        }
        reported = reasons;
    }
}

/// Posts a request to the daemon that listens on `socket`.
async fn post(socket: &Path, path: &str, order: &impl Serialize, timeout: Duration) -> anyhow::Result<Done> {
    request(socket, path, Some(serde_json::to_vec(order)?), timeout).await
}

/// Sends a POST of `body`, or else a GET, to the daemon that listens on `socket`.
async fn request<T: DeserializeOwned>(
    socket: &Path,
    path: &str,
    body: Option<Vec<u8>>,
    timeout: Duration,
) -> anyhow::Result<T> {
    let name = shown(&socket.to_string_lossy());
    let (status, body) = http::request_unix(socket, path, body, timeout).await.map_err(|error| {
        let why = match error.kind() {
            ErrorKind::NotFound | ErrorKind::ConnectionRefused => {
                "cannot reach the daemon: is it running, and does --socket match its admin.socket?"
            }
            ErrorKind::PermissionDenied => "permission denied: use sudo, or join the socket's group",
            ErrorKind::TimedOut => "the daemon did not respond in time: check its log",
            _ => "no response from the daemon: check its log to see whether the action was applied",
        };
        anyhow!("{name}: {why}")
    })?;
    if status == 404 && path == "/v1/reload" {
        bail!("{name}: the running daemon is too old for this command: send it SIGHUP instead");
    }
    // A refused reload has status 422 and the usual body.
    if status != 200 && status != 422 {
        let reported = serde_json::from_slice::<ErrorBody>(&body).map(|body| body.error);
        bail!(
            "{}",
            reported.unwrap_or_else(|_| format!(
                "{name} returned HTTP status {status}: check that it is a Phalanx \
                admin socket"
            ))
        );
    }
    serde_json::from_slice(&body).with_context(|| {
        format!("cannot parse the response from {name} (is it the same version of Phalanx?)")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_daemon_gives_actionable_error() {
        let directory = tempfile::tempdir().expect("a directory");
        let daemon = Daemon { socket: directory.path().join("admin.sock"), json: false };
        let error = leave(&Leave { wait: true, force: false, daemon }).expect_err("no daemon listens");
        assert!(error.to_string().contains("is it running"), "{error:#}");
    }
}
