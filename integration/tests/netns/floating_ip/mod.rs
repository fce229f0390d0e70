//! Two machines that are members and run the servers (`backends = "members"`), with a VIP of each address family.
//! Their hosts get no setup by hand, and have a strict reverse path filter.

mod firewall;
pub(crate) mod haproxy;
mod hooks;
mod imported;
mod partitions;
mod scripts;
mod servers;

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv6Addr, SocketAddr, TcpStream};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use phalanx_integration::network::{FAMILIES, Family, Network};
use phalanx_integration::server::{Server, reply_with};
use phalanx_integration::{Daemons, SiteDirectory, forwarder, ip, program, until};
use phalanx_lab::member::HASH_SEED;
use phalanx_lab::metrics;
use phalanx_lab::netns::Netns;

const MEMBERS: [u32; 2] = [1, 2];
const PORT: u16 = 80;

/// A connection that makes no progress for this long is broken.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Two members miss each other's share of this many connections with a probability of 2^-23.
const SAMPLE: usize = 24;

const TCP_CHECK: &str = "health = { kind = \"tcp\", port = 80, interval = \"300ms\", timeout = \"2s\" }";

struct Pair {
    daemons: Daemons,
    /// Further lines of `[forwarder]`.
    forwarder_lines: &'static str,
    /// The value of `cluster.profile`.
    profile: &'static str,
    network: Network,
}

impl Deref for Pair {
    type Target = Daemons;

    fn deref(&self) -> &Daemons {
        &self.daemons
    }
}

impl DerefMut for Pair {
    fn deref_mut(&mut self) -> &mut Daemons {
        &mut self.daemons
    }
}

impl Pair {
    /// Builds the site, without starting the members.
    fn new() -> Self {
        let network = Network::build(MEMBERS.len() as u32);
        let daemons =
            Daemons::new(network.members.clone(), &program(), SiteDirectory::temporary().with_pins());
        Self { daemons, forwarder_lines: "", profile: "lan", network }
    }

    fn host(&self, id: u32) -> &Netns {
        &self.network.members[id as usize - 1]
    }

    /// Writes the file of member `id`, which ends with `sections`.
    fn configure(&self, id: u32, sections: &str) {
        let [one, two] = MEMBERS.map(|id| Family::V4.member(id));
        let text = format!(
            "[member]\nname = \"lb{id}\"\nseeds = [\"1@{one}\", \"2@{two}\"]\nanswer_arp = true\n\
             [cluster]\nname = \"pair\"\nkey_file = \"cluster.key\"\nhash_seed = \"{HASH_SEED}\"\nprofile = \"{}\"\n\
             [forwarder]\nkind = \"{}\"\nmax_flows = 16384\npin_dir = \"{}\"\n{}\n[admin]\nlisten = \"{}\"\n{sections}",
            self.profile,
            forwarder().as_str(),
            self.directory.pin_dir(id).display(),
            self.forwarder_lines,
            metrics::ADMIN,
        );
        let member = self.member(id);
        member.configure(&member.with_state_dir(&member.with_socket(&text))).unwrap();
    }

    fn start(&mut self, sections: &str) {
        for id in MEMBERS {
            self.configure(id, sections);
            self.spawn(id);
        }
        self.until_settled();
    }

    /// Stops a daemon as its service manager does.
    fn stop(&mut self, id: u32) {
        self.member_mut(id).leave().unwrap();
        until("the daemon has exited", || self.has_left(id));
    }

    /// Starts a server on each member, which replies with the member's ID.
    fn servers(&self) -> [Option<Server>; 2] {
        MEMBERS.map(|id| Some(self.server(id)))
    }

    fn server(&self, id: u32) -> Server {
        start_server(self.host(id), move |_| id as u8)
    }

    /// Waits until member `id` has all VIPs, according to each running member.
    fn until_held_by(&self, id: u32) {
        until(&format!("member {id} has the VIPs"), || {
            self.ids().filter(|asked| self.member(*asked).is_running()).all(|asked| {
                let services = self.ask(asked, "/v1/services");
                services["vips"]
                    .as_array()
                    .is_some_and(|vips| vips.iter().all(|vip| vip["answered_by"] == id))
            })
        });
    }

    /// Returns the codes of the cluster's problems.
    fn problems(&self, id: u32) -> Vec<String> {
        let list = self.ask(id, "/v1/problems");
        let problems = list["problems"].as_array().expect("a list of problems");
        problems.iter().map(|problem| problem["code"].as_str().unwrap().to_owned()).collect()
    }
}

/// Returns a service on all ports for each family, with these further lines.
fn services(lines: &str) -> String {
    let service = |family: Family| {
        let vip = family.vip();
        format!(
            "[[service]]\nname = \"{family:?}\"\naddress = \"{vip}\"\nport = \"all\"\nbackends = \"members\"\n{lines}\n"
        )
    };
    FAMILIES.map(service).concat()
}

fn vips() -> [SocketAddr; 2] {
    FAMILIES.map(|family| SocketAddr::new(family.vip(), PORT))
}

/// Starts a server on all addresses, which replies to each byte with the `name` for the client's address.
fn start_server(host: &Netns, name: impl Fn(SocketAddr) -> u8 + Send + Sync + 'static) -> Server {
    Server::start(host, (Ipv6Addr::UNSPECIFIED, PORT).into(), move |stream| {
        reply_with(stream, name(stream.peer_addr()?))
    })
}

/// Connects from the calling thread's namespace.
fn connect(to: SocketAddr, timeout: Duration) -> io::Result<TcpStream> {
    let stream = TcpStream::connect_timeout(&to, timeout)?;
    stream.set_read_timeout(Some(timeout))?;
    Ok(stream)
}

/// Returns the machine that serves a connection.
fn served_by(mut stream: &TcpStream) -> io::Result<u32> {
    let mut name = [0];
    stream.write_all(&name)?;
    stream.read_exact(&mut name)?;
    Ok(name[0].into())
}

/// Opens [`SAMPLE`] connections to each VIP, and returns each with its machine.
fn open(from: &Netns) -> Vec<(TcpStream, u32)> {
    let one = |vip| {
        let stream = connect(vip, TIMEOUT).expect("a connection");
        let machine = served_by(&stream).expect("a reply");
        (stream, machine)
    };
    from.enter(|| vips().into_iter().flat_map(|vip| [vip; SAMPLE]).map(one).collect()).unwrap()
}

/// Waits until all new connections to `vip` work, and reach exactly these machines.
#[track_caller]
fn until_reaches(from: &Netns, vip: SocketAddr, machines: &[u32]) {
    let sample = || -> io::Result<BTreeSet<u32>> {
        (0..SAMPLE).map(|_| served_by(&connect(vip, Duration::from_secs(2))?)).collect()
    };
    until(&format!("{} reaches machines {machines:?} at {vip}", from.name()), || {
        std::thread::sleep(Duration::from_millis(100));
        from.enter(sample).unwrap().is_ok_and(|reached| reached.iter().eq(machines))
    });
}

#[track_caller]
fn until_served_by(from: &Netns, machines: &[u32]) {
    vips().into_iter().for_each(|vip| until_reaches(from, vip, machines));
}

#[track_caller]
fn assert_unbroken(connections: &[(TcpStream, u32)]) {
    for (stream, machine) in connections {
        assert_eq!(served_by(stream).map_err(|error| error.kind()), Ok(*machine), "{stream:?}");
    }
}
