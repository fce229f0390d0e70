//! `phalanx drain`, `undrain`, `weight`, `leave` and `reload`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::bail;
use hyper::{Method, StatusCode};
use phalanx_admin::{Done, HealthResponse, LeaveOrder, Order, Reload};

use crate::client::{Client, Request, failure_after};
use crate::drain_progress::awaits_routers;
use crate::drain_wait::{POLL_INTERVAL, millis};
use crate::output::{EXIT_USAGE, print, print_error, print_json};
use crate::text;
use crate::wait_for_exit::DaemonProcess;
use crate::{DaemonArgs, drain_wait, undrain_wait, wait};

/// The timeout of `leave --wait`. Handing over millions of connections is slow, and the supervisor's stop timeout
/// expires first.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3600);

/// The timeout of `reload`. Building the XDP tables of a thousand services takes many seconds.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(120);

/// The backend, host or member that a command applies to.
#[derive(Clone, Debug, clap::Args)]
struct Subject {
    /// The backend's name or address, or ADDRESS:PORT for one NAT backend. If it belongs to several services, give the service name first.
    #[arg(value_name = "BACKEND", num_args = 1..=2, required_unless_present_any = ["member", "host"], conflicts_with_all = ["member", "host"])]
    backend: Vec<String>,
    /// Apply the command to one server in all services instead, given by its address or by a backend's name.
    #[arg(long, conflicts_with = "member")]
    host: Option<String>,
    /// Apply the command to a member instead, given by its name, ID or IPv4 address.
    #[arg(long)]
    member: Option<String>,
}

impl Subject {
    async fn order(self, client: &Client) -> anyhow::Result<Order> {
        let mut names = self.backend.into_iter();
        let (first, second) = (names.next(), names.next());
        let (service, backend) = if second.is_some() { (first, second) } else { (None, first) };
        let member = match &self.member {
            Some(member) => Some(crate::names::member(client, member).await?),
            None => None,
        };
        Ok(Order { service, backend, host: self.host, member, author: author(), ..Order::default() })
    }
}

/// The name of the user who runs the command. It is shown to other operators and is not authenticated.
pub(crate) fn author() -> String {
    let names = ["SUDO_USER", "USER", "LOGNAME"].into_iter().filter_map(|name| std::env::var(name).ok());
    names.into_iter().find(|name| !name.is_empty()).unwrap_or_default()
}

/// The arguments of `phalanx drain`.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("backend", |backend| backend.required_unless_present("site")))]
pub struct Drain {
    #[command(flatten)]
    subject: Subject,
    /// Drain all members of a site instead: they withdraw their routes, and their connections move to other sites.
    #[arg(long, conflicts_with_all = ["backend", "host", "member", "deadline"])]
    site: Option<String>,
    /// Reset the remaining connections of the backend, or of the member's own server, after this time, for example 30m.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    deadline: Option<Duration>,
    /// Show the progress, and return when no connection is active or finishing in the whole cluster. After a deadline, that is once they are reset.
    #[arg(long)]
    wait: bool,
    /// With --wait: give up after this time, with exit status 1. The drain and its deadline stay in force.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, requires = "wait")]
    timeout: Option<Duration>,
    /// Change nothing, and say which connections and VIPs would move or break.
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// With --host: leave the drains that other users have set in force, so that `undrain --keep-others` keeps them too.
    #[arg(long, requires = "host", conflicts_with_all = ["backend", "member", "site"])]
    keep_others: bool,
    #[command(flatten)]
    pub(crate) bounds: Bounds,
}

/// The arguments of `phalanx undrain`.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("backend", |backend| backend.required_unless_present("site")))]
pub struct Undrain {
    #[command(flatten)]
    subject: Subject,
    /// Clear the drain of a site instead.
    #[arg(long, conflicts_with_all = ["backend", "host", "member"])]
    site: Option<String>,
    /// Keep a weight that `phalanx weight` has set, also if the drain has replaced it.
    #[arg(long, conflicts_with = "site")]
    keep_weight: bool,
    /// With --host: leave the drains that other users have set in force, and do not wait for those backends.
    #[arg(long, requires = "host", conflicts_with_all = ["backend", "member", "site"])]
    keep_others: bool,
    /// Return when it takes new connections. A backend must be healthy, and pass a check after this command. A server that has another role than the service asks for must only answer one.
    #[arg(long)]
    wait: bool,
    /// With --wait: give up after this time, with exit status 1. The override stays cleared.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = humantime::parse_duration, requires = "wait")]
    timeout: Duration,
    #[command(flatten)]
    pub(crate) daemon: DaemonArgs,
}

/// The arguments of `phalanx weight`.
#[derive(Clone, Debug, clap::Args)]
pub struct Weight {
    /// The new weight, relative to the other backends or members. 0 drains it.
    #[arg(value_name = "WEIGHT")]
    weight: u32,
    #[command(flatten)]
    subject: Subject,
    #[command(flatten)]
    pub(crate) bounds: Bounds,
}

/// The options that `drain` and `weight` share.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Bounds {
    /// Clear the override after this time, for example 2h.
    #[arg(long = "for", value_name = "TIME", value_parser = humantime::parse_duration)]
    lasts: Option<Duration>,
    /// Proceed even if no other backend or member is left to take new connections.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    pub(crate) daemon: DaemonArgs,
}

/// Drains a backend, a member or a site on the whole cluster.
pub(crate) async fn drain(
    Drain { subject, site, deadline, wait, timeout, dry_run, keep_others, bounds }: Drain,
) -> anyhow::Result<ExitCode> {
    let DaemonArgs { connection, json } = &bounds.daemon;
    let client = connection.for_action()?;
    let order = Order {
        site,
        deadline_ms: deadline.map(millis),
        dry_run,
        keep_others,
        ..bounds.limit(subject.order(&client).await?)
    };
    if !wait {
        return set(&client, "/v1/drain", &order, *json).await;
    }
    let end = async |_: &Done| drain_wait::within(timeout, drain_wait::after_order(&client, &order)).await;
    set_and_wait(&client, "/v1/drain", &order, *json, end).await
}

/// Makes the daemon reload its configuration file.
pub(crate) async fn reload(DaemonArgs { connection, json }: &DaemonArgs) -> anyhow::Result<ExitCode> {
    let client = connection.for_action()?;
    let response = client.send(post("/v1/reload").timeout(RELOAD_TIMEOUT)).await?;
    let result: Reload = match response.status() {
        // A refused reload has status 422 and the usual body.
        StatusCode::OK | StatusCode::UNPROCESSABLE_ENTITY => client.parse(&response)?,
        _ => return Err(client.refusal(&response)),
    };
    let (summary, details) = text::reload(&result);
    let printed = if *json {
        print_json(&result)?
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

/// Clears an override, so that the configured values apply again.
pub(crate) async fn undrain(
    Undrain { subject, site, keep_weight, keep_others, wait, timeout, daemon }: Undrain,
) -> anyhow::Result<ExitCode> {
    let client = daemon.connection.for_action()?;
    let order = Order { site, keep_weight, keep_others, ..subject.order(&client).await? };
    if !wait {
        return set(&client, "/v1/undrain", &order, daemon.json).await;
    }
    let end =
        async |begun: &Done| undrain_wait::after_order(&client, &order, &begun.kept_drains, timeout).await;
    set_and_wait(&client, "/v1/undrain", &order, daemon.json, end).await
}

/// Sets a weight on the whole cluster.
pub(crate) async fn weight(Weight { weight, subject, bounds }: Weight) -> anyhow::Result<ExitCode> {
    let client = bounds.daemon.connection.for_action()?;
    let order = Order { weight: Some(weight), ..bounds.limit(subject.order(&client).await?) };
    set(&client, "/v1/weight", &order, bounds.daemon.json).await
}

impl Bounds {
    fn limit(&self, order: Order) -> Order {
        Order { for_ms: self.lasts.map(millis), force: self.force, ..order }
    }
}

fn post(path: &str) -> Request {
    Request::new(Method::POST, path)
}

async fn set(client: &Client, path: &str, order: &Order, json: bool) -> anyhow::Result<ExitCode> {
    print_result(&client.call(post(path).json(order)?).await?, json)
}

/// Sends an order, and then waits for `end`, which returns the last sentence.
async fn set_and_wait(
    client: &Client,
    path: &str,
    order: &Order,
    json: bool,
    end: impl AsyncFnOnce(&Done) -> anyhow::Result<String>,
) -> anyhow::Result<ExitCode> {
    let begun: Done = client.call(post(path).json(order)?).await?;
    if !json {
        print_result(&begun, false)?;
    }
    let done = end(&begun).await.map_err(|error| failure_after(&begun, &error))?;
    print_result(&Done { done, warnings: if json { begun.warnings } else { Vec::new() }, ..begun }, json)
}

/// The arguments of `phalanx leave`.
#[derive(Clone, Debug, clap::Args)]
pub struct Leave {
    /// Wait until the daemon has exited and released its ports, and report how many connections broke. The exit status
    /// is 1 if any did. Over TCP, wait only until the member has left.
    #[arg(long)]
    wait: bool,
    /// Change nothing, and say which connections and VIPs would move or break.
    #[arg(long, conflicts_with = "wait")]
    dry_run: bool,
    /// Leave even if no other member can take over the connections.
    #[arg(long)]
    force: bool,
    /// Use this on every member to retire the cluster. The last member resets its connections, which then do not count as
    /// broken. No member leaves a filter behind, so the hosts can serve the VIPs at once.
    #[arg(long)]
    reset: bool,
    #[command(flatten)]
    pub(crate) daemon: DaemonArgs,
}

/// Asks the member to leave the cluster.
pub(crate) async fn leave(leave: &Leave) -> anyhow::Result<ExitCode> {
    let Leave { wait, dry_run, force, reset, daemon } = leave;
    let client = daemon.connection.for_action()?;
    let order = LeaveOrder { wait: *wait, force: *force, dry_run: *dry_run, reset: *reset };
    let request = post("/v1/leave").json(&order)?;
    let process = match client.socket() {
        Some(socket) if *wait => Some(DaemonProcess::of(socket).await),
        _ => None,
    };
    let done: Done = if *wait {
        tokio::select! {
            done = client.call(request.timeout(LEAVE_TIMEOUT)) => done?,
            () = print_progress(&client) => bail!("progress reporting stopped before the member left"),
        }
    } else {
        client.call(request).await?
    };
    let printed = print_result(&done, daemon.json)?;
    if process.is_some_and(|process| !process.wait_for_exit()) {
        bail!(
            "the member has left, but its process has not exited and may still hold its ports: check its log"
        );
    }
    Ok(if done.broken.is_some_and(|broken| broken > 0) { ExitCode::FAILURE } else { printed })
}

/// Prints the result of an action to stdout and its warnings to stderr.
pub(crate) fn print_result(done: &Done, json: bool) -> anyhow::Result<ExitCode> {
    if json {
        return print_json(done);
    }
    for warning in &done.warnings {
        print_error(&format!("warning: {warning}"));
    }
    Ok(print(&format!("{}\n", done.done)))
}

/// Polls `/healthz` and prints each new reason why the member has not left yet. Never returns.
async fn print_progress(client: &Client) {
    let mut reported = Vec::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // Ignore errors here: the leave request itself reports them.
        let Ok(HealthResponse { mut reasons, .. }) = wait::health(client).await else { continue };
        if reasons.is_empty()
            && let Ok(status) = client.call::<phalanx_admin::Overview>(Request::get("/v1/status")).await
        {
            let own = status.withdrawals.iter().filter(|withdrawal| withdrawal.member == status.local);
            reasons.extend(own.map(|own| format!("this member {}", awaits_routers(own.packets_per_second))));
        }
        for reason in reasons.iter().filter(|reason| !reported.contains(*reason)) {
            print_error(&format!("waiting: {reason}"));
        }
        reported = reasons;
    }
}
