//! The members' firewalls apply to the VIPs. Each VIP has a TCP and a UDP service with DSR, and each member's host has
//! plain servers on the same ports of its own addresses. The client's host has an address to admit, and a stranger's.

pub(crate) mod closed_ports;
mod firewalls;
mod host;
mod network_managers;
mod rules;

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::ops::{Deref, DerefMut};
use std::time::Duration;

use phalanx_integration::network::{FAMILIES, Family, Network};
use phalanx_integration::server::{Server, echo};
use phalanx_integration::{Daemons, SiteDirectory, forwarder, ip, nft, program, until};
use phalanx_lab::member::HASH_SEED;
use phalanx_lab::metrics;
use phalanx_lab::netns::Netns;
use socket2::{Domain, Socket, Type};

const PORT: u16 = 80;

/// How long a client waits for a reply.
const PATIENCE: Duration = Duration::from_millis(1500);

/// The most bytes of a datagram that a server sends back, so that its reply needs no fragments.
const ECHOED_BYTES: usize = 1000;

/// The rules that every default-deny firewall here begins with.
const BASICS: &str = "policy drop; iif lo accept; ct state established,related accept; ct state invalid drop; \
                      meta l4proto { icmp, ipv6-icmp } accept; udp dport { 6081, 7946, 7947 } accept";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Client {
    Known,
    Stranger,
}

impl Client {
    fn address(self, family: Family) -> IpAddr {
        if self == Self::Known { family.client() } else { family.address(0, 3) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Request {
    Connection,
    Datagram,
    /// A datagram that exceeds the MTU.
    Fragments,
}

/// What a client gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Answer {
    Served,
    Silence,
    Refused(ErrorKind),
}

struct Site {
    daemons: Daemons,
    network: Network,
    _servers: Vec<Server>,
}

impl Deref for Site {
    type Target = Daemons;

    fn deref(&self) -> &Daemons {
        &self.daemons
    }
}

impl DerefMut for Site {
    fn deref_mut(&mut self) -> &mut Daemons {
        &mut self.daemons
    }
}

impl Site {
    /// Builds the site and writes the members' files, without starting them.
    fn new(members: u32) -> Self {
        let mut network = Network::build(members);
        network.use_one_lan();
        network
            .near
            .sysctl(&[("net/ipv4/conf/all/arp_ignore", "1"), ("net/ipv4/conf/all/arp_announce", "2")])
            .unwrap();
        let mut servers = Vec::new();
        for family in FAMILIES {
            let prefix = if family == Family::V4 { 32 } else { 128 };
            ip(
                &network.client,
                &format!("address add {}/{prefix} dev eth0", Client::Stranger.address(family)),
            );
            ip(&network.near, &format!("address add {}/{prefix} dev lo", family.vip()));
            servers.push(serve(&network.near, family.vip()));
            for (host, id) in network.members.iter().zip(1..) {
                // A firewall's refusals must not depend on the order of the requests.
                host.sysctl(&[("net/ipv4/icmp_ratelimit", "0"), ("net/ipv6/icmp/ratelimit", "0")]).unwrap();
                servers.push(serve(host, family.member(id)));
            }
        }
        let daemons =
            Daemons::new(network.members.clone(), &program(), SiteDirectory::temporary().with_pins());
        let site = Self { daemons, network, _servers: servers };
        site.ids().for_each(|id| site.configure(id, ""));
        site
    }

    fn host(&self, id: u32) -> &Netns {
        &self.network.members[id as usize - 1]
    }

    /// Writes the file of member `id`, with these further lines of `[forwarder]`.
    fn configure(&self, id: u32, lines: &str) {
        self.configure_with(id, lines, &services());
    }

    fn configure_with(&self, id: u32, lines: &str, services: &str) {
        let seeds: Vec<String> = self.ids().map(|id| format!("{id}@{}", Family::V4.member(id))).collect();
        let text = format!(
            "[member]\nname = \"lb{id}\"\nseeds = {seeds:?}\nanswer_arp = true\n\
             [cluster]\nname = \"walled\"\nkey_file = \"cluster.key\"\nhash_seed = \"{HASH_SEED}\"\n\
             [forwarder]\nkind = \"{}\"\nmax_flows = 16384\npin_dir = \"{}\"\n{lines}\n[admin]\nlisten = \"{}\"\n{services}",
            forwarder().as_str(),
            self.directory.pin_dir(id).display(),
            metrics::ADMIN,
        );
        let member = self.member(id);
        member.configure(&member.with_state_dir(&member.with_socket(&text))).unwrap();
    }

    fn start(&mut self) {
        self.ids().for_each(|id| self.spawn(id));
        self.until_settled();
        self.until_served(Client::Known);
    }

    /// Stops a daemon as its service manager does.
    fn stop(&mut self, id: u32) {
        self.member_mut(id).leave().unwrap();
        until("the daemon has exited", || self.has_left(id));
    }

    fn try_address(&self, client: Client, request: Request, address: IpAddr) -> Answer {
        let from = client.address(if address.is_ipv4() { Family::V4 } else { Family::V6 });
        self.network.client.enter(|| try_once(from, request, SocketAddr::new(address, PORT))).unwrap()
    }

    /// Returns what a client gets at the address that `to` selects, over TCP and UDP in both families.
    fn answers(&self, client: Client, to: impl Fn(Family) -> IpAddr) -> Vec<Answer> {
        let requests = FAMILIES
            .map(|family| [Request::Connection, Request::Datagram].map(|request| (request, to(family))));
        std::thread::scope(|scope| {
            let network = &self.network;
            let spawn = |&(request, address): &(Request, IpAddr)| {
                let from = client.address(if address.is_ipv4() { Family::V4 } else { Family::V6 });
                scope.spawn(move || {
                    network.client.enter(|| try_once(from, request, (address, PORT).into())).unwrap()
                })
            };
            let threads: Vec<_> = requests.as_flattened().iter().map(spawn).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        })
    }

    #[track_caller]
    fn until_served(&self, client: Client) {
        until(&format!("{client:?} is served"), || self.answers(client, Family::vip) == [Answer::Served; 4]);
    }

    #[track_caller]
    fn until_shut_out(&self, client: Client) {
        until(&format!("{client:?} is shut out"), || {
            !self.answers(client, Family::vip).contains(&Answer::Served)
        });
    }
}

fn services() -> String {
    let of_family = |family| {
        ["tcp", "udp"].map(|protocol| service(&format!("{protocol}-{family:?}"), family, protocol, PORT))
    };
    FAMILIES.map(of_family).as_flattened().concat()
}

fn service(name: &str, family: Family, protocol: &str, port: u16) -> String {
    format!(
        "[[service]]\nname = \"{name}\"\naddress = \"{}\"\nprotocol = \"{protocol}\"\nport = {port}\nmethod = \"l2\"\n\
         backend = [{{ address = \"{}\" }}]\n",
        family.vip(),
        family.address(1, 21)
    )
}

/// Replaces the rules of a host's input chain.
fn set_rules(host: &Netns, rules: &str) {
    nft(
        host,
        &format!(
            "flush ruleset; table inet wall {{ chain input {{ type filter hook input priority 0; {rules}; }}; }}"
        ),
    );
}

/// The rules that give a client's requests this verdict.
fn rules_for(client: Client, verdict: &str) -> String {
    let [v4, v6] = FAMILIES.map(|family| client.address(family));
    format!("ip saddr {v4} th dport {PORT} {verdict}; ip6 saddr {v6} th dport {PORT} {verdict}")
}

/// Starts an echo server for TCP, and one for UDP that lasts as long as the process.
fn serve(host: &Netns, address: IpAddr) -> Server {
    let socket = host.enter(|| UdpSocket::bind((address, PORT))).unwrap().unwrap();
    std::thread::spawn(move || {
        let mut buffer = [0; 8192];
        while let Ok((length, from)) = socket.recv_from(&mut buffer) {
            let _ = socket.send_to(&buffer[..length.min(ECHOED_BYTES)], from);
        }
    });
    Server::start(host, (address, PORT).into(), echo)
}

/// Makes one request on a new flow, from the calling thread's namespace.
fn try_once(from: IpAddr, request: Request, to: SocketAddr) -> Answer {
    let attempt = || -> io::Result<()> {
        let kind = if request == Request::Connection { Type::STREAM } else { Type::DGRAM };
        let socket = Socket::new(Domain::for_address(to), kind, None)?;
        socket.bind(&SocketAddr::new(from, 0).into())?;
        socket.connect_timeout(&to.into(), PATIENCE)?;
        socket.set_read_timeout(Some(PATIENCE))?;
        if request == Request::Connection {
            let mut stream = TcpStream::from(socket);
            stream.write_all(&[1])?;
            return stream.read_exact(&mut [0]);
        }
        let socket = UdpSocket::from(socket);
        let sent = vec![7; if request == Request::Fragments { 4000 } else { 1 }];
        socket.send(&sent)?;
        let mut buffer = [0; 8192];
        let length = socket.recv(&mut buffer)?;
        assert_eq!(buffer[..length], sent[..sent.len().min(ECHOED_BYTES)]);
        Ok(())
    };
    match attempt().map_err(|error| error.kind()) {
        Ok(()) => Answer::Served,
        Err(ErrorKind::TimedOut | ErrorKind::WouldBlock) => Answer::Silence,
        Err(kind) => Answer::Refused(kind),
    }
}
