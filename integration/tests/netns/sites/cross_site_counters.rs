//! Compares the members' cross-site counters with the packets seen on the links between sites.

use std::net::UdpSocket;

use phalanx_integration::{SOON, poll_until, start_members, until};
use phalanx_lab::{Lab, LabAction, LabOptions, metrics};
use serde_json::Value;

const SOCKETS: u64 = 40;
const EACH: u64 = 10;

/// Returns the total packets sent to members and to backends at the other site.
fn counted(lab: &Lab) -> [u64; 2] {
    ["member", "backend"].map(|to| {
        let name = format!("phalanx_crossings_total{{to=\"{to}\"}}");
        let hosts = lab.world().members.iter();
        let of =
            |text: &str| metrics::samples(text).find(|(sample, _)| *sample == name).map_or(0.0, |(_, n)| n);
        hosts.map(|host| of(&metrics::get(&host.netns, "/metrics").expect("metrics").1) as u64).sum()
    })
}

/// Drains the only backend at the clients' site, so that all traffic goes to the other site.
#[test]
fn crossings_are_counted() {
    let options = LabOptions { traffic: false, udp: true, backends: 2, ..super::sites(2, &[]) };
    let mut lab = Lab::new(options).expect("a lab");
    start_members(&mut lab);
    lab.carry_out(LabAction::DrainBackend(1)).expect("a reload");
    poll_until(&mut lab, SOON, "all members know of the drain", |lab| {
        lab.world().members.iter().all(|host| {
            let json: Option<Value> = metrics::ask(&host.netns, "/v1/services");
            json.is_some_and(|json| json["services"][0]["backends"][0]["drain"] == true)
        })
    });
    let target = lab.world().target();
    let crossed = || lab.world().wan.as_ref().expect("links between sites").crossed();
    // Starting members have pinged the VIP.
    let at_start = crossed();
    let send = || {
        let sockets: Vec<UdpSocket> =
            (0..SOCKETS).map(|_| UdpSocket::bind("0.0.0.0:0").expect("a socket")).collect();
        for _ in 0..EACH {
            let before = crossed();
            for socket in &sockets {
                socket.send_to(&[7; 100], target).expect("sent");
            }
            // The test interfaces queue only 256 frames and drop the rest.
            until("the packets have crossed", || crossed() >= before + SOCKETS);
        }
    };
    lab.world().client.enter(send).expect("the client's host");
    let packets = SOCKETS * EACH;
    poll_until(&mut lab, SOON, "every crossing is counted", |lab| {
        let [to_members, to_backends] = counted(lab);
        let crossed = lab.world().wan.as_ref().expect("links between sites").crossed() - at_start;
        println!("{crossed} packets crossed; counted: {to_members} to members, {to_backends} to backends");
        // Every packet must cross, either to a backend or to a member that then forwards it.
        crossed >= packets && to_backends > 0 && to_members + to_backends == crossed
    });
}
