//! `cargo xtask bench proxies`: keepalived with HAProxy under the faults and the clients of the README's pair, for the table in
//! docs/reference/failures.md. Needs root, nft, keepalived and HAProxy.
//!
//! Each row has the longest stall of each kind of client in seconds, from the fault and from the repair, and what has broken.

mod processes;

use std::net::SocketAddr;
use std::process::Command;
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Parser, ValueEnum};
use phalanx_integration::clients::{POOL_INTERVAL, PORT, Server, Traffic, is_served_from};
use phalanx_integration::network::{Family, Network, attach_accepting_program};
use phalanx_integration::{directory, ip, nft, output, until};
use phalanx_lab::netns::Netns;
use phalanx_linux::TcxLink;
use tempfile::TempDir;

use crate::processes::Proxy;

const V4: Family = Family::V4;

/// The machine with the higher priority, and the other.
const MASTER: u32 = 1;
const BACKUP: u32 = 2;

/// The number of a host on the LAN that forwards nothing.
const BYSTANDER: u8 = 30;

/// Twice the time that keepalived needs for a failover.
const FAULT_LENGTH: Duration = Duration::from_secs(8);

/// Measures the stalls of keepalived with HAProxy.
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask bench proxies --")]
struct Options {
    /// The faults [default: all].
    #[arg(value_enum)]
    faults: Vec<Fault>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Fault {
    PowerLoss,
    /// SIGKILL for HAProxy.
    Kill,
    Restart,
    RestartAll,
    /// SIGSTOP for both programs.
    Pause,
    Cable,
    SilentPort,
    LostRoute,
    WrongGateway,
    VrrpBlocked,
    /// A tc program attaches, and accepts every packet.
    ForeignProgram,
}

struct Site {
    proxies: [Proxy; 2],
    foreign_program: Option<TcxLink>,
    directory: TempDir,
    _server: Server,
    _bystander: Netns,
    network: Network,
}

fn main() {
    let options = Options::parse();
    let faults = if options.faults.is_empty() { Fault::value_variants() } else { &options.faults };
    let mut site = Site::start();
    for &fault in faults {
        println!("| master | {fault:?} | {} |", site.measure(fault, MASTER));
        if fault != Fault::RestartAll {
            println!("| backup | {fault:?} | {} |", site.measure(fault, BACKUP));
        }
    }
}

fn vip() -> SocketAddr {
    (V4.vip(), PORT).into()
}

impl Site {
    fn start() -> Self {
        let mut network = Network::build(2);
        network.use_defaults_of_distributions();
        network.use_one_lan();
        let mut site = Self {
            proxies: Default::default(),
            foreign_program: None,
            directory: directory(),
            _server: Server::start(&network.near, 0, None),
            _bystander: network.add_host(BYSTANDER),
            network,
        };
        site.spawn(MASTER);
        site.spawn(BACKUP);
        site.until_settled();
        site
    }

    fn measure(&mut self, fault: Fault, id: u32) -> String {
        let other = if id == MASTER { BACKUP } else { MASTER };
        let traffic = Traffic::start(&self.network.client, self.host(other), vip(), false);
        sleep(POOL_INTERVAL);
        self.inject(fault, id);
        sleep(FAULT_LENGTH);
        let repaired = Instant::now();
        self.repair(fault, id);
        self.until_settled();
        let outcome = traffic.finish();
        format!("{} | {}", outcome.stalls(None, repaired), outcome.broken(None, |_| false).join("; "))
    }

    fn inject(&mut self, fault: Fault, id: u32) {
        match fault {
            Fault::PowerLoss => {
                self.set_port(id, "down");
                *self.proxy(id) = Proxy::default();
                let address = format!("{}/24", vip().ip());
                output(self.host(id), Command::new("ip").args(["address", "del", &address, "dev", "eth0"]));
            }
            Fault::Kill => self.proxy(id).haproxy = None,
            Fault::Restart => self.restart(&[id]),
            Fault::RestartAll => self.restart(&[MASTER, BACKUP]),
            Fault::Pause => self.proxy(id).signal(libc::SIGSTOP),
            Fault::Cable => self.set_port(id, "down"),
            Fault::SilentPort => self.set_port(id, "nomaster"),
            Fault::LostRoute => _ = ip(self.host(id), "route del default"),
            Fault::WrongGateway => {
                ip(self.host(id), &format!("route replace default via {}", V4.address(1, BYSTANDER)));
            }
            Fault::VrrpBlocked => {
                let chain = "type filter hook input priority 0; ip protocol vrrp drop;";
                nft(self.host(id), &format!("table inet fault {{ chain c {{ {chain} }}; }}"));
            }
            Fault::ForeignProgram => self.foreign_program = Some(attach_accepting_program(self.host(id))),
        }
    }

    fn repair(&mut self, fault: Fault, id: u32) {
        match fault {
            Fault::PowerLoss => {
                self.set_port(id, "up");
                self.spawn(id);
            }
            Fault::Kill => self.spawn(id),
            Fault::Restart | Fault::RestartAll => {}
            Fault::Pause => self.proxy(id).signal(libc::SIGCONT),
            Fault::Cable => self.set_port(id, "up"),
            Fault::SilentPort => self.set_port(id, "master subnet1"),
            Fault::LostRoute | Fault::WrongGateway => {
                ip(self.host(id), &format!("route replace default via {}", V4.router()));
            }
            Fault::VrrpBlocked => _ = nft(self.host(id), "delete table inet fault"),
            Fault::ForeignProgram => self.foreign_program = None,
        }
    }

    fn until_settled(&self) {
        let has_vip = |id| ip(self.host(id), "address").contains(&vip().ip().to_string());
        until("the master has the VIP", || has_vip(MASTER) && !has_vip(BACKUP));
        // After both were master, the router may keep the backup's MAC address for a minute.
        ip(&self.network.router, "neighbour flush dev eth0");
        until("clients are served", || is_served_from(&self.network.client, vip()));
    }

    fn restart(&mut self, ids: &[u32]) {
        ids.iter().for_each(|id| self.proxy(*id).haproxy = None);
        ids.iter().for_each(|id| self.spawn(*id));
    }

    fn spawn(&mut self, id: u32) {
        let index = id as usize - 1;
        let backend = (V4.address(1, 21), PORT).into();
        self.proxies[index].start(&self.network.members[index], self.directory.path(), id, [vip(), backend]);
    }

    fn set_port(&self, id: u32, setting: &str) {
        ip(&self.network.switch, &format!("link set port1-{} {setting}", 10 + id));
    }

    fn host(&self, id: u32) -> &Netns {
        &self.network.members[id as usize - 1]
    }

    fn proxy(&mut self, id: u32) -> &mut Proxy {
        &mut self.proxies[id as usize - 1]
    }
}
