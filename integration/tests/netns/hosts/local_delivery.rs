//! Two members that are each other's backends, with every forwarder and method, and a client behind a router.

use std::collections::BTreeSet;
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use phalanx::lab::member::{BackendLine, ClusterFile, Member, write_key};
use phalanx::lab::metrics;
use phalanx::lab::network::{Host, INTERFACE, World, WorldOptions};
use phalanx_forwarder::ForwarderKind::{self, Rawsock, Xdp};
use phalanx_integration::manual_cluster::{cluster_file, directory, hosts};
use phalanx_integration::{PrintLogsOnPanic, program, until};
use phalanx_netlink::{Address, NextHop, Route};
use serde_json::Value;
use socket2::{MaybeUninitSlice, MsgHdr, MsgHdrMut, SockAddr, Socket};
use tempfile::TempDir;

/// The chance that this many clients miss one of two servers is below one in 500 million.
const CLIENTS: usize = 30;
/// Larger than the MTU, so a reply must be fragmented.
const REPLY_BYTES: usize = 3000;

/// The addresses that have opened a TCP connection to a server. Only health checks do.
type Checkers = Arc<Mutex<BTreeSet<IpAddr>>>;

/// Three hosts for members. The first two also run a server, and their members are started.
struct Site {
    members: Vec<Member>,
    checkers: Vec<Checkers>,
    decapsulators: Vec<Child>,
    world: World,
    _logs: PrintLogsOnPanic,
    directory: TempDir,
}

impl Site {
    /// `rp_filter` has the values for `all` and `default`.
    fn start(forwarder: ForwarderKind, method: &str, ipv6: bool, rp_filter: [&str; 2]) -> Self {
        let world =
            World::build(WorldOptions { ipv6, xdp: forwarder == Xdp, ..hosts(3, 0) }).expect("a site");
        let servers = &world.members[..2];
        let backend = |host: &Host| BackendLine {
            number: host.number,
            address: host.address(ipv6),
            weight: 100,
            drain: false,
            site: None,
        };
        let file = ClusterFile {
            seeds: servers.iter().map(|host| host.v4).collect(),
            backends: servers.iter().map(backend).collect(),
            method: method.to_owned(),
            protocol: "udp",
            service_lines: "[service.health]\nkind = \"tcp\"\nport = 80\ninterval = \"300ms\"".to_owned(),
            forwarder,
            forwarder_lines: "max_flows = 4096\nmax_half_open = 1024\npin_dir = \"\"".to_owned(),
            ..cluster_file(&world)
        };
        let directory = directory();
        let key = directory.path().join("cluster.key");
        write_key(&key).expect("a key");
        let member = |host: &Host| {
            let member = Member::new(host.number, host.netns.clone(), &program(), directory.path());
            member.configure(&file.to_toml(host.number, host.v4, 100, &key)).expect("write");
            member
        };
        let decapsulator =
            |host: &Host| host.netns.spawn(Command::new(program()).arg("decap")).expect("decap");
        let mut site = Self {
            members: world.members.iter().map(member).collect(),
            checkers: servers.iter().map(|host| serve(host, world.target(), rp_filter)).collect(),
            decapsulators: servers.iter().filter(|_| method != "l2").map(decapsulator).collect(),
            world,
            _logs: PrintLogsOnPanic(directory.path().to_owned()),
            directory,
        };
        site.members[..2].iter_mut().for_each(|member| member.start().expect("start"));
        for host in &site.world.members[..2] {
            until("the member is safe to lose", || {
                metrics::ask::<Value>(&host.netns, "/healthz")
                    .is_some_and(|health| health["safe_to_lose"] == true)
            });
        }
        site.route_to(0);
        site
    }

    /// Makes the router send the VIP's traffic to one host.
    fn route_to(&self, member: usize) {
        let (vip, mut netlink) = (self.world.service(), self.world.router.netlink().expect("netlink"));
        let hop = NextHop::via(0, self.world.members[member].address(vip.is_ipv6()));
        netlink.replace_route(&Route::new(vip, host_prefix(vip), vec![hop])).expect("a route");
    }

    /// Sends a request from each of many new clients, and returns the servers that replied. `None` is no reply.
    fn replies(&self) -> BTreeSet<Option<u8>> {
        let target = self.world.target();
        let client = |_| {
            let socket = UdpSocket::bind(any(target, 0)).expect("bind");
            socket.connect(target).and_then(|()| socket.send(b"request")).expect("send");
            socket
        };
        let clients: Vec<UdpSocket> =
            self.world.client.enter(|| (0..CLIENTS).map(client).collect()).expect("enter");
        let mut timeout = Duration::from_secs(1);
        let reply = |socket: &UdpSocket| {
            let mut buffer = [0; REPLY_BYTES];
            socket.set_read_timeout(Some(timeout)).expect("a timeout");
            let server =
                socket.recv(&mut buffer).ok().filter(|length| *length == REPLY_BYTES).map(|_| buffer[0]);
            if server.is_none() {
                timeout = Duration::from_millis(1);
            }
            server
        };
        clients.iter().map(reply).collect()
    }

    fn until_both_servers_reply(&self) {
        until("every client gets a reply, from both servers", || self.replies() == [Some(1), Some(2)].into());
    }

    /// Waits for a new health check of `server` by `member` to connect.
    fn until_checked(&self, server: usize, member: usize) {
        let address = self.world.members[member].address(self.world.options.ipv6);
        let checkers = || self.checkers[server].lock().expect("the checkers");
        checkers().remove(&address);
        until(&format!("{address} reaches server {}", server + 1), || checkers().contains(&address));
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        for child in &mut self.decapsulators {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

const fn host_prefix(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

fn any(like: SocketAddr, port: u16) -> SocketAddr {
    SocketAddr::new(if like.is_ipv4() { [0_u8; 4].into() } else { [0_u8; 16].into() }, port)
}

fn vip_on_loopback(host: &Host, vip: IpAddr) -> Address {
    let index = host.netns.netlink().expect("netlink").link("lo").expect("lo").index;
    Address { index, address: vip, prefix: host_prefix(vip) }
}

/// Gives the host the VIP, a TCP listener for health checks, and a UDP server.
fn serve(host: &Host, target: SocketAddr, [all, default]: [&str; 2]) -> Checkers {
    let settings = [
        ("net/ipv4/conf/all/arp_ignore", "1"),
        ("net/ipv4/conf/all/arp_announce", "2"),
        ("net/ipv4/conf/all/rp_filter", all),
        ("net/ipv4/conf/default/rp_filter", default),
    ];
    host.netns.sysctl(&settings).expect("sysctl");
    host.netns.netlink().expect("netlink").add_address(&vip_on_loopback(host, target.ip())).expect("the VIP");

    let listener = host.netns.listen(target, 128).expect("a listener");
    listener.set_nonblocking(false).expect("blocking");
    let checkers = Checkers::default();
    let seen = Arc::clone(&checkers);
    std::thread::spawn(move || {
        while let Ok((_, from)) = listener.accept() {
            seen.lock().expect("the checkers").insert(from.ip());
        }
    });
    let socket =
        host.netns.enter(|| UdpSocket::bind(any(target, target.port()))).expect("enter").expect("bind");
    let number = host.number as u8;
    std::thread::spawn(move || reply_by_receiving_interface(&socket.into(), target.is_ipv4(), number));
    checkers
}

/// Replies with the server's number, and passes each request's `IP_PKTINFO` back to the kernel unchanged.
fn reply_by_receiving_interface(socket: &Socket, ipv4: bool, number: u8) {
    let (level, option) = if ipv4 {
        (libc::IPPROTO_IP, libc::IP_PKTINFO)
    } else {
        (libc::IPPROTO_IPV6, libc::IPV6_RECVPKTINFO)
    };
    let on: libc::c_int = 1;
    // SAFETY: the pointer and the length are those of `on`.
    assert_eq!(unsafe { libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const on).cast(), 4) }, 0);
    loop {
        let mut client = SockAddr::from(SocketAddr::from(([0_u8; 16], 0)));
        let (mut request, mut control) = ([MaybeUninit::new(0); 64], [MaybeUninit::new(0); 64]);
        let mut buffers = [MaybeUninitSlice::new(&mut request)];
        let mut message =
            MsgHdrMut::new().with_addr(&mut client).with_buffers(&mut buffers).with_control(&mut control);
        socket.recvmsg(&mut message, 0).expect("a request");
        let length = message.control_len();
        // SAFETY: every byte was initialised above.
        let control = control.map(|byte| unsafe { byte.assume_init() });
        let reply = [number; REPLY_BYTES];
        let reply = [IoSlice::new(&reply)];
        let message = MsgHdr::new().with_addr(&client).with_buffers(&reply).with_control(&control[..length]);
        socket.sendmsg(&message, 0).expect("a reply");
    }
}

fn both_servers_work(forwarder: ForwarderKind, method: &str, ipv6: bool, rp_filter: [&str; 2]) {
    let site = Site::start(forwarder, method, ipv6, rp_filter);
    for (server, member) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
        site.until_checked(server, member);
    }
    site.until_both_servers_reply();

    // udev makes the filter of a new interface strict or loose.
    let host = &site.world.members[0];
    let devices = if method == "l2" { &["phx-in"][..] } else { &["phx-in", "phx-decap"] };
    for value in ["1", "2"] {
        for device in devices {
            host.netns.sysctl(&[(&format!("net/ipv4/conf/{device}/rp_filter"), value)]).expect("sysctl");
        }
        site.until_checked(0, 0);
        site.until_both_servers_reply();
    }

    // Negative control: a host without the VIP serves nobody.
    let vip = vip_on_loopback(host, site.world.service());
    host.netns.netlink().expect("netlink").delete_address(&vip).expect("no VIP");
    assert!(!site.replies().contains(&Some(1)));
}

#[test]
fn rawsock_l2_with_strict_filter() {
    both_servers_work(Rawsock, "l2", false, ["1", "0"]);
}

#[test]
fn rawsock_gue_with_loose_filter() {
    both_servers_work(Rawsock, "gue", false, ["2", "0"]);
}

#[test]
fn rawsock_ipip_over_ipv6() {
    both_servers_work(Rawsock, "ipip", true, ["0", "0"]);
}

#[test]
fn xdp_l2_without_filter() {
    both_servers_work(Xdp, "l2", false, ["0", "0"]);
}

#[test]
fn xdp_l2_over_ipv6() {
    both_servers_work(Xdp, "l2", true, ["2", "2"]);
}

#[test]
fn xdp_ipip_with_strict_default_filter() {
    both_servers_work(Xdp, "ipip", false, ["0", "1"]);
}

fn new_member_reaches_a_host_that_has_left(forwarder: ForwarderKind, ipv6: bool) {
    let mut site = Site::start(forwarder, "l2", ipv6, ["0", "0"]);
    site.until_both_servers_reply();
    site.members[0].leave().expect("leave");
    until("member 1 has left", || {
        assert_eq!(site.members[0].poll_exit().expect("a process"), None);
        !site.members[0].has_process()
    });
    site.members[2].start().expect("start");
    site.until_checked(0, 2);
    site.until_checked(0, 1);
    // Negative control: what the router still sends to the host is dropped.
    assert_eq!(site.replies(), [None].into());
    site.route_to(2);
    site.until_both_servers_reply();

    // `detach` removes the filter, and the second MAC address of a member with XDP.
    let host = &site.world.members[0];
    let config = site.directory.path().join("member1.toml");
    let mut detach =
        host.netns.spawn(Command::new(program()).arg("detach").arg("--config").arg(config)).expect("detach");
    assert!(detach.wait().expect("an exit status").success());
    let mut netlink = host.netns.netlink().expect("netlink");
    let index = netlink.link(INTERFACE).expect("an interface").index;
    assert_eq!(netlink.filters(index).unwrap_or_default(), []);
    site.route_to(0);
    until("the router reaches the server", || site.replies() == [Some(1)].into());
}

#[test]
fn new_rawsock_member_reaches_a_host_that_has_left() {
    new_member_reaches_a_host_that_has_left(Rawsock, true);
}

#[test]
fn new_xdp_member_reaches_a_host_that_has_left() {
    new_member_reaches_a_host_that_has_left(Xdp, false);
}
