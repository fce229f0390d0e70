//! `cargo xtask bench kubernetes`: how soon a change in a large cluster is in force, and how much memory a member needs.
//!
//! Each time runs from the start of the request to the API server. A change is in force when `/v1/explain` shows it on
//! all members. A new Service answers when a client has connected through Phalanx and kube-proxy. The CPU time is a
//! member's mean per round, and includes [`SETTLE`] and the benchmark's own requests.

mod members;
mod objects;

use std::net::IpAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::Parser;
use phalanx_integration::directory;
use phalanx_integration::kubernetes::{Cluster, ProxyMode};
use phalanx_integration::{SOON, within};
use phalanx_lab::bpffs::Pins;
use serde_json::json;

use crate::members::Deployment;
use crate::objects::{ENDPOINTS, Node, PORT};

/// The pause between two polls.
const POLL: Duration = Duration::from_millis(25);
/// The time after which a client gives up its SYN and sends a new one. The kernel would wait for a second.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(50);
/// The pause after each round. It exceeds kube-proxy's `minSyncPeriod` of a second.
const SETTLE: Duration = Duration::from_secs(2);
/// The number of measurements that each create a Service in every round.
const NEW_SERVICES: u8 = 3;
/// The Service whose endpoints change. Its policy is always `Local`, because otherwise they would not matter.
const PROBED: &str = "s0";

/// Creates many Services in a real control plane. Needs root, the programs of Kubernetes on PATH, and in
/// PHALANX_PROGRAM a program with the feature `kubernetes`.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask bench kubernetes --")]
struct Options {
    /// The number of Services, each with 10 endpoints.
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u16).range(1..=1800))]
    services: u16,
    /// The number of Nodes. Three of them run kube-proxy and a member.
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u8).range(ENDPOINTS as i64..=130))]
    nodes: u8,
    /// The externalTrafficPolicy. With Cluster, every Service has every node as a backend.
    #[arg(long, default_value = "Local", value_parser = ["Local", "Cluster"])]
    policy: String,
    /// The number of times that each change is made.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u8).range(1..=50))]
    rounds: u8,
    /// Run one XDP member outside the cluster, instead of the DaemonSet with raw sockets.
    #[arg(long)]
    xdp: bool,
}

fn main() -> Result<()> {
    let (options, temporary) = (Options::parse(), directory());
    let (services, rounds) = (usize::from(options.services), options.rounds);
    let pins = options.xdp.then(|| Pins::mount(temporary.path())).transpose()?;
    let mut site =
        Deployment::start(Cluster::start(ProxyMode::Nftables), pins.as_ref().map(|pins| pins.of(1)));
    let (api, nodes) = (site.cluster.api.clone(), objects::add_nodes(&site.cluster, options.nodes));

    println!(
        "{:<32}{:>10}{:>10}{:>8}{:>13}{:>13}",
        "", "median s", "longest s", "CPU s", "peak RSS MB", "BPF maps MB"
    );
    measure(&site, "no Services", 1, |_| Ok(()))?;
    measure(&site, &format!("create {services} Services"), 1, |_| {
        for number in 0..services {
            let name = format!("s{number}");
            objects::create_slice(&api, &name, &objects::endpoints(number, &nodes, None));
            objects::create_service(&api, &name, if name == PROBED { "Local" } else { &options.policy });
        }
        site.await_services(services);
        Ok(())
    })?;
    // The allocator sends its Events meanwhile.
    sleep(5 * SETTLE);
    measure(&site, "no change", rounds, |_| Ok(()))?;
    change_backends(&site, &nodes, rounds)?;
    add_services(&site, rounds)?;

    site.restart()?;
    site.await_services(services + usize::from(NEW_SERVICES * rounds));
    measure(&site, "no change, after a restart", 1, |_| Ok(()))
}

/// Takes a connection's backend away in even rounds, and gives it back in odd ones.
fn change_backends(site: &Deployment, nodes: &[Node], rounds: u8) -> Result<()> {
    let api = &site.cluster.api;
    let vip = objects::address(api, PROBED).context("the first Service has no address")?;
    let backend = site.picks(vip)[0].context("the first Service has no backend")?;
    let node = nodes.iter().find(|node| node.address == backend).context("the backend is no node")?;
    let alternate = |what, change: &dyn Fn(bool)| {
        measure(site, what, rounds.next_multiple_of(2), |round| {
            let is_away = round % 2 == 0;
            change(is_away);
            await_picks(site, vip, |picked| (picked != backend) == is_away);
            Ok(())
        })
    };
    alternate("an endpoint is in force", &|is_away| {
        objects::set_endpoints(api, PROBED, &objects::endpoints(0, nodes, is_away.then_some(backend)));
    })?;
    alternate("a node is in force", &|is_away| objects::set_excluded(api, node, is_away))
}

/// Creates [`NEW_SERVICES`] for each round, whose only endpoint is a listener on the first node.
fn add_services(site: &Deployment, rounds: u8) -> Result<()> {
    let (api, network) = (&site.cluster.api, &site.cluster.network);
    let (node, name) = (&network.nodes[0], |number| format!("new{number}"));
    let _listener = node.netns.listen((node.v4, PORT).into(), 1024)?;
    for number in 0..NEW_SERVICES * rounds {
        objects::create_slice(api, &name(number), &json!([{"addresses": [node.v4], "nodeName": node.name}]));
    }
    sleep(SETTLE);
    let create = |number| {
        objects::create_service(api, &name(number), "Local");
        let mut vip = None;
        within(SOON, POLL, "the Service has an address", || {
            vip = objects::address(api, &name(number));
            vip.is_some()
        });
        vip.context("no address")
    };
    measure(site, "a new Service is in force", rounds, |round| {
        await_picks(site, create(round)?, |_| true);
        Ok(())
    })?;
    // The node's own connections need only kube-proxy, so their time is a lower bound for the client's.
    let sources =
        [("a new Service answers its node", &**node), ("a new Service answers a client", &network.client)];
    for (series, (what, source)) in (1..).zip(sources) {
        measure(site, what, rounds, |round| {
            let service = (create(series * rounds + round)?, PORT).into();
            within(SOON, POLL, what, || source.netns.connect(service, CONNECT_TIMEOUT).is_ok());
            Ok(())
        })?;
    }
    Ok(())
}

fn await_picks(site: &Deployment, vip: IpAddr, is_expected: impl Fn(IpAddr) -> bool) {
    within(SOON, POLL, "the change is in force", || {
        site.picks(vip).into_iter().all(|picked| picked.is_some_and(&is_expected))
    });
}

/// Times `act` in each round, and prints one row.
fn measure(site: &Deployment, what: &str, rounds: u8, act: impl Fn(u8) -> Result<()>) -> Result<()> {
    let (cpu_before, mut times) = (site.cpu()?, Vec::new());
    for round in 0..rounds {
        let begun = Instant::now();
        act(round)?;
        times.push(begun.elapsed().as_secs_f64());
        sleep(SETTLE);
    }
    times.sort_by(f64::total_cmp);
    let (median, longest) = (times[times.len() / 2], times[times.len() - 1]);
    let cpu = (site.cpu()? - cpu_before).as_secs_f64() / f64::from(rounds);
    let [resident, maps] = site.memory()?.map(|bytes| bytes / 1_000_000);
    println!("{what:<32}{median:>10.2}{longest:>10.2}{cpu:>8.2}{resident:>13}{maps:>13}");
    Ok(())
}
