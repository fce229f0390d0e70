//! Two members that are each other's backends, with every method, and a client behind a router.

use std::collections::BTreeSet;
use std::io::IoSlice;
use std::mem::MaybeUninit;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use phalanx_integration::{KillOnDrop, Site, backend_line, program, stdout_of, until};
use phalanx_lab::network::{Host, INTERFACE};
use phalanx_linux::Address;
use socket2::{MaybeUninitSlice, MsgHdr, MsgHdrMut, SockAddr, Socket};

/// The chance that this many clients miss one of two servers is below one in 500 million.
const CLIENTS: usize = 30;
/// Larger than the MTU, so a reply must be fragmented.
const REPLY_BYTES: usize = 3000;

/// The addresses that have opened a TCP connection to a server. Only health checks do.
type Checkers = Arc<Mutex<BTreeSet<IpAddr>>>;

/// The servers on the first two of three members' hosts.
struct Servers {
    checkers: Vec<Checkers>,
    _decapsulators: Vec<KillOnDrop>,
}

/// Starts the servers and the members on their hosts. `rp_filter` has the values for `all` and `default`.
fn start(method: &str, ipv6: bool, rp_filter: [&str; 2]) -> (Site, Servers) {
    let mut site = Site::builder(3).backends(0).ipv6(ipv6).build();
    let hosts = &site.world.members[..2];
    site.file.seeds.truncate(2);
    site.file.backends = hosts.iter().map(|host| backend_line(host, ipv6)).collect();
    site.file.method = method.to_owned();
    site.file.protocol = "udp";
    site.file.service_lines = "[service.health]\nkind = \"tcp\"\nport = 80\ninterval = \"300ms\"".to_owned();
    site.file.forwarder_lines = "max_flows = 4096\nmax_half_open = 1024".to_owned();
    let decapsulator =
        |host: &Host| KillOnDrop(host.netns.spawn(Command::new(program()).arg("decap")).expect("decap"));
    let servers = Servers {
        checkers: hosts.iter().map(|host| serve(host, site.world.target(), rp_filter)).collect(),
        _decapsulators: hosts.iter().filter(|_| method != "l2").map(decapsulator).collect(),
    };
    site.ids().for_each(|id| site.configure(id, &site.web()));
    (1..=2).for_each(|id| site.spawn(id));
    site.until_settled();
    site.route(&[1]);
    (site, servers)
}

/// Sends a request from each of many new clients, and returns the servers that replied. `None` is no reply.
fn replies(site: &Site) -> BTreeSet<Option<u8>> {
    let target = site.world.target();
    let client = |_| {
        let socket = UdpSocket::bind(any(target, 0)).expect("bind");
        socket.connect(target).and_then(|()| socket.send(b"request")).expect("send");
        socket
    };
    let clients: Vec<UdpSocket> =
        site.world.client.enter(|| (0..CLIENTS).map(client).collect()).expect("enter");
    let mut timeout = Duration::from_secs(1);
    let reply = |socket: &UdpSocket| {
        let mut buffer = [0; REPLY_BYTES];
        socket.set_read_timeout(Some(timeout)).expect("a timeout");
        let server = socket.recv(&mut buffer).ok().filter(|length| *length == REPLY_BYTES).map(|_| buffer[0]);
        if server.is_none() {
            timeout = Duration::from_millis(1);
        }
        server
    };
    clients.iter().map(reply).collect()
}

fn until_both_servers_reply(site: &Site) {
    until("every client gets a reply, from both servers", || replies(site) == [Some(1), Some(2)].into());
}

/// Waits for a new health check of the server on host `server` by `member` to connect.
fn until_checked(site: &Site, servers: &Servers, server: usize, member: u32) {
    let address = site.host(member).address(site.world.options.ipv6);
    let checkers = || servers.checkers[server - 1].lock().expect("the checkers");
    checkers().remove(&address);
    until(&format!("{address} reaches server {server}"), || checkers().contains(&address));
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

fn both_servers_work(method: &str, ipv6: bool, rp_filter: [&str; 2]) {
    let (site, servers) = start(method, ipv6, rp_filter);
    for (server, member) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
        until_checked(&site, &servers, server, member);
    }
    until_both_servers_reply(&site);

    // udev makes the filter of a new interface strict or loose.
    let host = site.host(1);
    let devices = if method == "l2" { &["phx-in"][..] } else { &["phx-in", "phx-decap"] };
    for value in ["1", "2"] {
        for device in devices {
            host.netns.sysctl(&[(&format!("net/ipv4/conf/{device}/rp_filter"), value)]).expect("sysctl");
        }
        until_checked(&site, &servers, 1, 1);
        until_both_servers_reply(&site);
    }

    // Negative control: a host without the VIP serves nobody.
    let vip = vip_on_loopback(host, site.world.service());
    host.netns.netlink().expect("netlink").delete_address(&vip).expect("no VIP");
    assert!(!replies(&site).contains(&Some(1)));
}

#[test]
fn l2_with_strict_filter() {
    both_servers_work("l2", false, ["1", "0"]);
}

#[test]
fn gue_with_loose_filter() {
    both_servers_work("gue", false, ["2", "0"]);
}

#[test]
fn ipip_over_ipv6() {
    both_servers_work("ipip", true, ["0", "0"]);
}

#[test]
fn l2_without_filter() {
    both_servers_work("l2", false, ["0", "0"]);
}

#[test]
fn l2_over_ipv6_with_loose_filter() {
    both_servers_work("l2", true, ["2", "2"]);
}

#[test]
fn ipip_with_strict_default_filter() {
    both_servers_work("ipip", false, ["0", "1"]);
}

#[test]
fn l2_over_ipv6_without_filter() {
    both_servers_work("l2", true, ["0", "0"]);
}

#[test]
fn gue_with_strict_filter() {
    both_servers_work("gue", false, ["1", "1"]);
}

fn new_member_reaches_a_host_that_has_left(ipv6: bool) {
    let (mut site, servers) = start("l2", ipv6, ["0", "0"]);
    until_both_servers_reply(&site);
    site.member_mut(1).leave().expect("leave");
    until("member 1 has left", || site.has_left(1));
    site.spawn(3);
    until_checked(&site, &servers, 1, 3);
    until_checked(&site, &servers, 1, 2);
    // Negative control: what the router still sends to the host is dropped.
    assert_eq!(replies(&site), [None].into());
    site.route(&[3]);
    until_both_servers_reply(&site);

    // `detach` removes the filter, and the second MAC address of a member with XDP.
    let host = site.host(1);
    stdout_of(&host.netns, Command::new(program()).args(["detach", "--config"]).arg(site.config_path(1)));
    let mut netlink = host.netns.netlink().expect("netlink");
    let index = netlink.link(INTERFACE).expect("an interface").index;
    assert_eq!(netlink.filters(index).unwrap_or_default(), []);
    site.route(&[1]);
    until("the router reaches the server", || replies(&site) == [Some(1)].into());
}

#[test]
fn new_member_reaches_a_host_that_has_left_over_ipv6() {
    new_member_reaches_a_host_that_has_left(true);
}

#[test]
fn new_member_reaches_a_host_that_has_left_over_ipv4() {
    new_member_reaches_a_host_that_has_left(false);
}
