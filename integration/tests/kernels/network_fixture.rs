//! A small routed site in network namespaces, shared by the guest tests.
//!
//! ```text
//!  client ────────── router ────────── backend       (tunnel methods)
//!  10.9.0.2            │ br0           10.9.2.21
//!  fd09::2             │ 10.9.1.1      fd09:2::21
//!              ┌───────┴───────┐
//!           member         neighbour                 (method l2)
//!           10.9.1.11      10.9.1.21
//!           fd09:1::11     fd09:1::21
//! ```
//!
//! The router sends both VIPs to the member. Starting a process is slow under emulation, so the fixture uses netlink and threads
//! where it can. Namespaces have no names and disappear with the test.

use std::cell::Cell;
use std::fmt::Write as _;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, Shutdown, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use phalanx_integration::server::Server;
use phalanx_integration::veth_fixture::ip;
use phalanx_integration::{SiteDirectory, builder, program};
use phalanx_lab::member::{HASH_SEED, Member};
use phalanx_lab::metrics;
use phalanx_lab::netns::Netns;
use phalanx_linux::{Address, Mac, Netlink, NextHop, Route, merge_received, prepare_xdp_peer};

pub(crate) const VIP4: &str = "192.0.2.1";
pub(crate) const VIP6: &str = "2001:db8::1";
pub(crate) const NEIGHBOUR4: &str = "10.9.1.21";
pub(crate) const NEIGHBOUR6: &str = "fd09:1::21";
/// The `[member]` section of the site's only member.
pub(crate) const MEMBER: &str = "id = 1\naddress = \"10.9.1.11\"";
/// MTU behind the router: a full client packet fits with any encapsulation.
pub(crate) const MTU: u32 = 1600;
/// The port of every service.
pub(crate) const PORT: u16 = 80;

/// Loading the XDP programs on Linux 6.1 takes many seconds of guest time.
const START_TIMEOUT: Duration = Duration::from_secs(240);

/// Fails the test unless it runs in a guest of `integration/guest/run`.
pub(crate) fn require_guest() {
    assert!(
        Path::new("/run/guest").is_dir(),
        "this test changes the running kernel and only runs in a guest: use `integration/guest/test 6.1 [FILTER]`"
    );
}

/// Polls `done` until it returns true, and fails the test after `seconds`.
pub(crate) fn within(seconds: u64, what: &str, mut done: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    while !done() {
        assert!(Instant::now() < deadline, "not within {seconds} s: {what}");
        thread::sleep(Duration::from_millis(100));
    }
}

/// A TCP service on [`PORT`] with a TCP health check, as configuration text.
pub(crate) fn service(vip: &str, method: &str, backends: &[&str]) -> String {
    let name = format!("{method}-{}", vip.replace(['.', ':'], "-"));
    let mut text = format!(
        "[[service]]\nname = \"{name}\"\naddress = \"{vip}\"\nport = {PORT}\nmethod = \"{method}\"\n\
         [service.health]\nkind = \"tcp\"\nrise = 1\n"
    );
    for backend in backends {
        writeln!(text, "[[service.backend]]\naddress = \"{backend}\"").expect("write to a string");
    }
    text
}

/// A TCP service on [`PORT`] with method `l2` and no health check, as configuration text.
pub(crate) fn unchecked_service(vip: &str, backends: &[&str]) -> String {
    service(vip, "l2", backends).replace("[service.health]\nkind = \"tcp\"\nrise = 1\n", "")
}

/// The hosts of the diagram, and a directory for the members' files.
pub(crate) struct GuestSite {
    pub(crate) client: Host,
    pub(crate) router: Host,
    pub(crate) member: Host,
    /// Runs a server, but has neither VIPs nor tunnel devices.
    pub(crate) backend: Host,
    /// Runs a server, and is set up for DSR with both VIPs.
    pub(crate) neighbour: Host,
    _servers: [Server; 2],
    /// Numbers the members' files and pin directories.
    daemons: Cell<u32>,
    configs: Cell<u32>,
    directory: SiteDirectory,
}

impl GuestSite {
    /// Builds everything except the member's link.
    pub(crate) fn new() -> Self {
        require_guest();
        let directory = SiteDirectory::temporary().with_pins();
        let [client, router, member, backend, neighbour] =
            ["client", "router", "member", "backend", "neighbour"].map(Host::new);

        router.sysctl(&[("net/ipv4/ip_forward", "1"), ("net/ipv6/conf/all/forwarding", "1")]);
        let mut netlink = router.netlink();
        netlink.create_bridge("br0").expect("create the bridge");
        let bridge = router.index("br0");
        // Without a fixed MAC address, a bridge changes its own whenever ports come and go.
        netlink.set_mac(bridge, Mac([2, 0, 0, 0, 0, 1])).expect("set the bridge's MAC address");
        cable((&client, "eth0"), (&router, "client"), 1500);
        cable((&backend, "eth0"), (&router, "backend"), MTU);
        for (subnet, device) in [(0, "client"), (1, "br0"), (2, "backend")] {
            router.address(device, subnet, 1);
        }
        client.address("eth0", 0, 2);
        backend.address("eth0", 2, 21);
        for (vip, via) in [(VIP4, "10.9.1.11"), (VIP6, "fd09:1::11")] {
            let route = Route::new(ip(vip), host_prefix(ip(vip)), vec![NextHop::via(bridge, ip(via))]);
            netlink.add_route(&route).expect("route a VIP to the member");
        }

        let site = Self {
            _servers: [backend.serve(), neighbour.serve()],
            client,
            router,
            member,
            backend,
            neighbour,
            daemons: Cell::new(0),
            configs: Cell::new(0),
            directory,
        };
        site.plug(&site.neighbour, "eth0", "neighbour");
        site.neighbour.address("eth0", 1, 21);
        site.neighbour.accept_vips(&[VIP4, VIP6]);
        site
    }

    /// Builds the site with the member on a veth called `eth0`.
    pub(crate) fn with_veth() -> Self {
        let site = Self::new();
        site.plug(&site.member, "eth0", "member");
        site.member.address("eth0", 1, 11);
        site
    }

    /// The directory of the test's configuration files and logs.
    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Cables a host's `device` to a new `port` of the router's bridge. The host's end stays down.
    pub(crate) fn plug(&self, host: &Host, device: &str, port: &str) {
        cable((host, device), (&self.router, port), MTU);
        let (mut netlink, index) = (self.router.netlink(), self.router.index(port));
        netlink.set_master(index, Some(self.router.index("br0"))).expect("add a port to the bridge");
        netlink.set_up(index).expect("set the port up");
    }

    /// A whole configuration from the lines of `[member]`, the forwarder's kind and interfaces, and the services.
    ///
    /// Each call names a new pin directory. To reload, change the services in the returned text.
    pub(crate) fn config(&self, member: &str, kind: &str, interfaces: &[&str], services: &str) -> String {
        self.configs.set(self.configs.get() + 1);
        let pins = self.directory.pin_dir(self.configs.get());
        let pin_dir = if kind != "rawsock" { format!("pin_dir = {pins:?}") } else { String::new() };
        format!(
            "[member]\n{member}\n\
             [cluster]\nname = \"guest\"\nkey_file = \"cluster.key\"\nhash_seed = \"{HASH_SEED}\"\nbootstrap_wait = \"1s\"\n\
             [admin]\nsocket = \"\"\n\
             [forwarder]\nkind = \"{kind}\"\ninterfaces = {interfaces:?}\nmax_flows = 1024\nmax_half_open = 1024\n{pin_dir}\n\
             {services}"
        )
    }

    /// Starts a member on `host` and waits until it is ready.
    pub(crate) fn start(&self, host: &Host, config: &str) -> Daemon {
        let mut daemon = self.spawn(host, config);
        daemon.wait_ready().unwrap_or_else(|error| panic!("{error}"));
        daemon
    }

    /// Starts a member on `host` without waiting for it.
    pub(crate) fn spawn(&self, host: &Host, config: &str) -> Daemon {
        self.daemons.set(self.daemons.get() + 1);
        let number = self.daemons.get();
        let mut process = Member::new(number, Arc::clone(&host.netns), &program(), self.path());
        process.configure(config).expect("write the configuration");
        process.start().expect("start the member");
        let config = self.path().join(format!("member{number}.toml"));
        Daemon { process, netns: Arc::clone(&host.netns), config }
    }
}

/// A `phalanx run` process. It is killed when dropped.
pub(crate) struct Daemon {
    /// Reconfigures, reloads, stops or kills the process.
    pub(crate) process: Member,
    /// The path of the daemon's configuration file.
    pub(crate) config: PathBuf,
    netns: Arc<Netns>,
}

impl Daemon {
    /// Waits until `/healthz` returns 200. The error has the exit status and the end of the log.
    pub(crate) fn wait_ready(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + START_TIMEOUT;
        while !self.is_ready() {
            if let Some(exit) = self.process.poll_exit().expect("poll the member") {
                return Err(exit);
            }
            if Instant::now() > deadline {
                return Err(format!("the member is not ready after {START_TIMEOUT:?}:\n{}", self.log()));
            }
            thread::sleep(Duration::from_millis(200));
        }
        Ok(())
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.get("/healthz").is_some_and(|(status, _)| status == 200)
    }

    /// Status and body of a GET request to the admin API, or `None` if it does not reply.
    pub(crate) fn get(&self, path: &str) -> Option<(u16, String)> {
        metrics::get(&self.netns, path).ok()
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.config.with_extension("log")).expect("read the member's log")
    }
}

/// One network namespace.
pub(crate) struct Host {
    pub(crate) netns: Arc<Netns>,
}

impl Host {
    /// A host with only its loopback interface, and without IPv6 duplicate address detection.
    pub(crate) fn new(name: &str) -> Self {
        require_guest();
        let host = Self { netns: Arc::new(Netns::new(name).expect("create a namespace")) };
        host.sysctl(&[("net/ipv6/conf/default/accept_dad", "0")]);
        host
    }

    pub(crate) fn netlink(&self) -> Netlink {
        self.netns.netlink().expect("open netlink")
    }

    pub(crate) fn index(&self, device: &str) -> u32 {
        self.netlink().link(device).unwrap_or_else(|error| panic!("{device}: {error}")).index
    }

    /// Writes settings, given as paths below `/proc/sys`.
    pub(crate) fn sysctl(&self, settings: &[(&str, &str)]) {
        self.netns.sysctl(settings).expect("write sysctls");
    }

    /// Runs a command to its end, with `input` on its standard input.
    pub(crate) fn output(&self, command: &mut Command, input: &str) -> Output {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = self.netns.spawn(command).expect("start the command");
        let mut stdin = child.stdin.take().expect("piped stdin");
        thread::scope(|scope| {
            // A command that exits early reports that through its status.
            scope.spawn(move || stdin.write_all(input.as_bytes()));
            child.wait_with_output().expect("wait for the command")
        })
    }

    /// Runs `commands`, one per line, in a single `ip -batch` process, and returns its output.
    pub(crate) fn ip(&self, commands: &str) -> String {
        let output = self.output(Command::new("ip").args(["-batch", "-"]), &format!("{commands}\n"));
        assert!(output.status.success(), "{commands}\n{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Sets `device` up as `10.9.SUBNET.NUMBER` and `fd09:SUBNET::NUMBER`. Number 1 is the router; all others get default routes.
    pub(crate) fn address(&self, device: &str, subnet: u8, number: u8) {
        let (mut netlink, index) = (self.netlink(), self.index(device));
        netlink.set_up(index).expect("set the link up");
        for (network, prefix) in [(format!("10.9.{subnet}."), 24), (format!("fd09:{subnet}::"), 64)] {
            let address = ip(&format!("{network}{number}"));
            netlink.add_address(&Address { index, address, prefix }).expect("add an address");
            if number != 1 {
                let route = Route::default_via(index, ip(&format!("{network}1")));
                netlink.replace_route(&route).expect("add a default route");
            }
        }
    }

    /// Sets the host up for method `l2`: the VIPs are on loopback, and ARP does not advertise them.
    pub(crate) fn accept_vips(&self, vips: &[&str]) {
        self.sysctl(&[("net/ipv4/conf/all/arp_ignore", "1"), ("net/ipv4/conf/all/arp_announce", "2")]);
        let (mut netlink, index) = (self.netlink(), self.index("lo"));
        for address in vips.iter().map(|vip| ip(vip)) {
            netlink
                .add_address(&Address { index, address, prefix: host_prefix(address) })
                .expect("add a VIP");
        }
    }

    /// Starts a server for [`Self::upload`] on [`PORT`] of all addresses. It replies with the number of bytes it received.
    pub(crate) fn serve(&self) -> Server {
        Server::start(&self.netns, (Ipv6Addr::UNSPECIFIED, PORT).into(), |mut stream| {
            stream.set_read_timeout(Some(Duration::from_secs(60)))?;
            let bytes = io::copy(&mut stream, &mut io::sink())?;
            write!(stream, "{bytes}")
        })
    }

    /// Uploads `bytes` to a VIP. Fails unless the server confirms all of them within `seconds`.
    pub(crate) fn upload(&self, vip: &str, bytes: usize, seconds: u64) -> io::Result<()> {
        let deadline = Instant::now() + Duration::from_secs(seconds);
        let left = || deadline.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut);
        let (target, timeout) = (SocketAddr::new(ip(vip), PORT), left()?);
        let connect = || TcpStream::connect_timeout(&target, timeout);
        let mut stream = self.netns.enter(connect).expect("enter the namespace")?;
        let data = vec![0; bytes];
        let mut sent = 0;
        while sent < bytes {
            stream.set_write_timeout(Some(left()?))?;
            sent += stream.write(&data[sent..])?;
        }
        stream.shutdown(Shutdown::Write)?;
        stream.set_read_timeout(Some(left()?))?;
        let mut reply = String::new();
        stream.read_to_string(&mut reply)?;
        if reply != bytes.to_string() {
            return Err(io::Error::other(format!("the server confirmed {reply:?} of {bytes} bytes")));
        }
        Ok(())
    }
}

/// Joins two hosts by a veth pair that behaves like a wire: frames are whole, checksums are complete, and each end accepts
/// what an XDP program transmits on the other. Both ends stay down.
pub(crate) fn cable(near: (&Host, &str), far: (&Host, &str), mtu: u32) {
    builder::veth((&near.0.netns, near.1), (&far.0.netns, far.1), mtu);
    for (host, device) in [near, far] {
        let set_offloads = || prepare_xdp_peer(device).and_then(|()| merge_received(device));
        host.netns.enter(set_offloads).expect("enter the namespace").expect("set offloads");
    }
}

const fn host_prefix(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}
