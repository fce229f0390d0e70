//! What members say they sent to another site, held against what the links between the sites saw.

use std::net::UdpSocket;
use std::thread::sleep;
use std::time::Duration;

use phalanx::config::ForwarderKind;
use phalanx::lab::{Action, Lab, LabOptions, metrics};
use phalanx_integration::{SOON, poll_until};
use serde_json::Value;

const SOCKETS: u64 = 40;
const EACH: u64 = 10;

/// What all members together sent to members of the other site, and to backends there.
fn counted(lab: &Lab) -> [u64; 2] {
    ["member", "backend"].map(|to| {
        let name = format!("phalanx_crossings_total{{to=\"{to}\"}}");
        let hosts = lab.world().members.iter();
        let of =
            |text: &str| metrics::samples(text).find(|(sample, _)| *sample == name).map_or(0.0, |(_, n)| n);
        hosts.map(|host| of(&metrics::get(&host.netns, "/metrics").expect("metrics").1) as u64).sum()
    })
}

/// The one backend of the clients' site takes nothing new, so all goes to the other site's.
fn crossings_are_counted(forwarder: ForwarderKind) {
    let options = LabOptions { traffic: false, udp: true, backends: 2, forwarder, ..super::sites(2, &[]) };
    let mut lab = Lab::new(options).expect("a lab");
    lab.start_members().expect("a cluster");
    lab.carry_out(Action::DrainBackend(1)).expect("a reload");
    poll_until(&mut lab, SOON, "all members know of the drain", |lab| {
        lab.world().members.iter().all(|host| {
            let said: Option<Value> = metrics::ask(&host.netns, "/v1/services");
            said.is_some_and(|said| said["services"][0]["backends"][0]["drain"] == true)
        })
    });
    let target = lab.world().target();
    let send = || {
        let sockets: Vec<UdpSocket> =
            (0..SOCKETS).map(|_| UdpSocket::bind("0.0.0.0:0").expect("a socket")).collect();
        for _ in 0..EACH {
            for socket in &sockets {
                socket.send_to(&[7; 100], target).expect("sent");
            }
            // Interfaces of a test hold 256 frames, and lose what is more.
            sleep(Duration::from_millis(10));
        }
    };
    lab.world().client.enter(send).expect("the client's host");
    let packets = SOCKETS * EACH;
    poll_until(&mut lab, SOON, "every crossing is counted", |lab| {
        let [to_members, to_backends] = counted(lab);
        let crossed = lab.world().wan.as_ref().expect("links between sites").crossed();
        // Each has to cross, and a member of the other site may be the one that sends it on.
        crossed >= packets && to_backends > 0 && to_members + to_backends == crossed
    });
}

#[test]
fn what_raw_sockets_send_to_another_site_is_counted() {
    crossings_are_counted(ForwarderKind::Rawsock);
}

#[test]
fn what_xdp_sends_to_another_site_is_counted() {
    crossings_are_counted(ForwarderKind::Xdp);
}
