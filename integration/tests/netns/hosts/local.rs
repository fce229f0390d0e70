//! The service's address and its backends on the members themselves: two machines that do everything.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener};
use std::time::{Duration, Instant};

use phalanx::config::ForwarderKind;
use phalanx::lab::{Lab, LabOptions, metrics};
use phalanx_integration::{open_directory, poll_until, site};
use phalanx_netlink::Address;

/// So many connections leave out one of three backends once in two million runs.
const CONNECTIONS: usize = 40;
/// Far more than it takes, for a machine that does other things too.
const PATIENCE: Duration = Duration::from_secs(20);
/// More than one merged frame.
const UPLOAD: usize = 200_000;

/// Reads each connection to its end and answers with the server's number and what came.
fn serve(number: u8, listener: TcpListener) {
    // Else it goes round and round while nobody comes, and takes a processor from all tests after this one.
    listener.set_nonblocking(false).expect("blocking");
    std::thread::spawn(move || {
        while let Ok((mut stream, _)) = listener.accept() {
            std::thread::spawn(move || {
                let mut said = Vec::new();
                let _ = stream.read_to_end(&mut said);
                let _ = stream.write_all(&[&[number][..], &said].concat());
            });
        }
    });
}

/// Members that have the service's address and a server each, and one more backend, on one segment.
fn machines(members: u32, forwarder: ForwarderKind, keep: &std::path::Path, health: &str) -> Lab {
    let own: String = ["10.0.1.11", "10.0.1.12"][..members as usize]
        .iter()
        .map(|own| format!("[[service.backend]]\naddress = \"{own}\"\n"))
        .collect();
    let options = site(0, &[]);
    let mut lab = Lab::new(LabOptions {
        members,
        forwarder,
        forwarder_lines: "max_flows = 65536".to_owned(),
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
    lab.start_members().expect("start");
    lab
}

/// Makes connections one after the other, and returns who served them.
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
    let mut lab = machines(2, ForwarderKind::Rawsock, keep.path(), health);
    poll_until(&mut lab, PATIENCE, "every member finds every backend healthy", |lab| healthy(lab) == 6);
    assert_eq!(served(&lab), BTreeSet::from([1, 2, 3]));
    // They are taken for healthy until three checks in a row have failed.
    std::thread::sleep(Duration::from_secs(2));
    assert_eq!(healthy(&lab), 6);
    // The twin: without its server a member is a dead backend, for itself and for the other one.
    let netns = &lab.world().members[0].netns;
    let mut netlink = netns.netlink().expect("netlink");
    let index = netlink.link("lo").expect("lo").index;
    let address = Address { index, address: lab.world().target().ip(), prefix: 32 };
    netlink.delete_address(&address).expect("no address");
    poll_until(&mut lab, PATIENCE, "both members find one backend dead", |lab| healthy(lab) == 4);
}

#[test]
fn a_member_with_xdp_is_a_backend_of_its_own() {
    let keep = open_directory();
    let lab = machines(1, ForwarderKind::Xdp, keep.path(), "");
    assert_eq!(served(&lab), BTreeSet::from([1, 3]));
}
