//! Members that also have the VIP and act as backends, as in a deployment with only two machines.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener};
use std::time::{Duration, Instant};

use phalanx_integration::server::Server;
use phalanx_integration::{open_directory, poll_until, site, start_members};
use phalanx_lab::{Lab, LabOptions, metrics};
use phalanx_linux::Address;

/// The chance that this many connections miss one of three backends is below one in two million.
const CONNECTIONS: usize = 40;
/// A generous timeout, because the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The upload's size in bytes: larger than one frame merged by GRO.
const UPLOAD: usize = 200_000;

/// Reads each connection to EOF, and replies with the server's number and the received data.
fn serve(number: u8, listener: TcpListener) {
    let server = Server::on(listener, move |mut stream| {
        let mut received = vec![number];
        stream.read_to_end(&mut received)?;
        stream.write_all(&received)
    });
    server.detach();
}

/// Starts members that each have the VIP and a server, plus one separate backend, on one segment.
fn machines(members: u32, keep: &std::path::Path, health: &str) -> Lab {
    let own: String = ["10.0.1.11", "10.0.1.12"][..members as usize]
        .iter()
        .map(|own| format!("[[service.backend]]\naddress = \"{own}\"\n"))
        .collect();
    let options = site(0, &[]);
    let mut lab = Lab::new(LabOptions {
        members,
        backends: 1,
        traffic: false,
        service_lines: format!("{health}{own}"),
        keep: Some(keep.to_owned()),
        ..options
    })
    .expect("a lab");
    let target = lab.world().target();
    for host in &lab.world().members {
        host.netns
            .sysctl(&[
                ("net/ipv4/conf/all/arp_ignore", "1"),
                ("net/ipv4/conf/all/arp_announce", "2"),
                // A strict reverse path filter must not drop what a member forwards to itself.
                ("net/ipv4/conf/all/rp_filter", "1"),
            ])
            .expect("sysctl");
        let mut netlink = host.netns.netlink().expect("netlink");
        let index = netlink.link("lo").expect("lo").index;
        netlink.add_address(&Address { index, address: target.ip(), prefix: 32 }).expect("the address");
        serve(host.number as u8, host.netns.listen(target, 128).expect("a server"));
    }
    serve(3, lab.world().backends[0].netns.listen(target, 128).expect("a server"));
    start_members(&mut lab);
    lab
}

/// Makes connections sequentially, and returns the numbers of the servers that handled them.
fn served(lab: &Lab) -> BTreeSet<u8> {
    let one = |_| {
        let start = Instant::now();
        let mut stream =
            lab.world().client.connect(lab.world().target(), Duration::from_secs(10)).expect("a connection");
        stream.set_read_timeout(Some(Duration::from_secs(10))).expect("a timeout");
        stream.write_all(&[7; UPLOAD]).expect("write");
        stream.shutdown(Shutdown::Write).expect("shutdown");
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).unwrap_or_else(|error| panic!("{error} after {:?}", start.elapsed()));
        assert_eq!(answer.len(), 1 + UPLOAD);
        answer[0]
    };
    (0..CONNECTIONS).map(one).collect()
}

fn healthy(lab: &Lab) -> usize {
    let of_member = |netns| {
        let (_, text) = metrics::get(netns, "/metrics").unwrap_or_default();
        let samples = metrics::samples(&text);
        samples.filter(|(name, value)| name.starts_with("phalanx_backend_healthy") && *value == 1.0).count()
    };
    lab.world().members.iter().map(|host| of_member(&*host.netns)).sum()
}

#[test]
fn members_are_backends_of_each_other_and_of_themselves() {
    let keep = open_directory();
    let health = "[service.health]\nkind = \"tcp\"\ninterval = \"200ms\"\n";
    let mut lab = machines(2, keep.path(), health);
    poll_until(&mut lab, TIMEOUT, "every member finds every backend healthy", |lab| healthy(lab) == 6);
    assert_eq!(served(&lab), BTreeSet::from([1, 2, 3]));
    // Backends start out healthy, so wait long enough for three checks in a row to fail.
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(healthy(&lab), 6);
    // Negative control: without the VIP, a member is an unhealthy backend both to itself and to its peer.
    let netns = &lab.world().members[0].netns;
    let mut netlink = netns.netlink().expect("netlink");
    let index = netlink.link("lo").expect("lo").index;
    let address = Address { index, address: lab.world().target().ip(), prefix: 32 };
    netlink.delete_address(&address).expect("no address");
    poll_until(&mut lab, TIMEOUT, "both members find one backend dead", |lab| healthy(lab) == 4);
}

#[test]
fn member_is_its_own_backend() {
    let keep = open_directory();
    let lab = machines(1, keep.path(), "");
    assert_eq!(served(&lab), BTreeSet::from([1, 3]));
}
