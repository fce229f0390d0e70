//! Cluster formation, and the admission or rejection of joining members.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::thread::sleep;
use std::time::{Duration, Instant};

use phalanx_integration::{SOON, at, configuration, poll_until, site, start_members};
use phalanx_lab::{Lab, LabAction, LabOptions, Topology, metrics};
use serde_json::Value;

/// Starts `members` members simultaneously, without traffic and with one spare host.
fn start(members: u32, topology: Topology) -> (Lab, tempfile::TempDir) {
    let keep = tempfile::tempdir().expect("a directory");
    let options = LabOptions {
        members,
        topology,
        traffic: false,
        connections: 0,
        keep: Some(keep.path().to_owned()),
        // This event never fires. It makes the lab create a spare member host.
        ..site(0, &[at(3600.0, LabAction::Join(None))])
    };
    let mut lab = Lab::new(options).expect("a site");
    start_members(&mut lab);
    poll_until(&mut lab, Duration::from_secs(5), "one view", |lab| agree(lab, members as usize));
    (lab, keep)
}

/// Returns the `/v1/members` response of member `number`, counted from 1.
fn members_response(lab: &Lab, number: usize) -> Option<Value> {
    let netns = &lab.world().members[number - 1].netns;
    let (status, body) = metrics::get(netns, "/v1/members").ok()?;
    (status == 200).then(|| serde_json::from_str(&body).expect("JSON"))
}

fn sample(lab: &Lab, number: usize, name: &str) -> f64 {
    let (_, text) = metrics::get(&lab.world().members[number - 1].netns, "/metrics").expect("metrics");
    metrics::samples(&text).filter(|(sample, _)| sample.starts_with(name)).map(|(_, value)| value).sum()
}

/// Returns true if the first `count` members have the same view, with `count` active members.
fn agree(lab: &Lab, count: usize) -> bool {
    let mut views = BTreeSet::new();
    for number in 1..=count {
        let Some(response) = members_response(lab, number) else { return false };
        let listed = response["members"].as_array().expect("members");
        let active =
            listed.iter().filter(|member| member["state"] == "active" && member["liveness"] == "alive");
        if active.count() != count {
            return false;
        }
        views.insert(response["view_digest"].as_str().expect("a digest").to_owned());
    }
    views.len() == 1
}

#[test]
fn simultaneously_started_members_form_one_cluster() {
    for round in 0..3 {
        let begin = Instant::now();
        let (mut lab, _keep) = start(3, if round == 0 { Topology::Routed } else { Topology::Lan });
        println!("round {round}: one cluster after {:?}", begin.elapsed());
        // The cluster must stay intact.
        let until = Instant::now() + Duration::from_secs(1);
        while Instant::now() < until {
            lab.poll().expect("poll");
            sleep(Duration::from_millis(100));
            assert!(agree(&lab, 3), "{:?}", members_response(&lab, 1));
        }
        assert_eq!(lab.problems(), [""; 0]);
    }
}

/// Starts a fourth member with one configuration change. Asserts that it waits without joining, and returns its reason.
fn wait_reason(from: &str, to: &str) -> String {
    let (mut lab, keep) = start(3, Topology::Lan);
    configuration(keep.path(), 4, from, to);
    lab.carry_out(LabAction::Join(Some(4))).expect("start");
    let health = |lab: &Lab| metrics::get(&lab.world().members[3].netns, "/healthz").ok();
    let reports_reason = |lab: &Lab| {
        health(lab)
            .is_some_and(|(status, response)| status == 503 && response.contains("the same on every member"))
    };
    poll_until(&mut lab, Duration::from_secs(30), "a reason", reports_reason);
    assert_eq!(lab.problems(), [""; 0], "it goes on asking");
    let mut response = None;
    poll_until(&mut lab, Duration::from_secs(10), "the others go on, and it says why", |lab| {
        response = health(lab);
        response.is_some() && agree(lab, 3)
    });
    response.expect("an answer").1
}

/// Starts a fourth member with one configuration change. Asserts that it exits, and returns its error message.
fn refused(from: &str, to: &str) -> String {
    let (mut lab, keep) = start(3, Topology::Lan);
    configuration(keep.path(), 4, from, to);
    lab.carry_out(LabAction::Join(Some(4))).expect("start");
    poll_until(&mut lab, SOON, "a refusal", |lab| !lab.problems().is_empty());
    let response = lab.problems()[0].clone();
    println!("{response}");
    assert!(response.contains("member 4 exited with exit status 2"), "{response}");
    assert!(agree(&lab, 3), "the others go on");
    response
}

#[test]
fn joiner_with_different_hash_seed_waits_and_names_it() {
    let response = wait_reason("00112233445566778899aabbccddeeff", "10112233445566778899aabbccddeeff");
    assert!(response.contains("cluster.hash_seed"), "{response}");
}

#[test]
fn joiner_with_different_scoring_waits_and_names_it() {
    let response = wait_reason("\"rendezvous\"", "\"crc8-lowest\"");
    assert!(response.contains("cluster.scoring"), "{response}");
}

#[test]
fn joiner_with_duplicate_id_is_refused() {
    let response = refused("id = 4", "id = 2");
    assert!(response.contains("member.id") && response.contains("in use"), "{response}");
}

/// Control for the rejection tests: a compatible member is admitted. Different backends only cause a warning.
#[test]
fn joiner_with_different_backends_is_admitted_with_a_warning() {
    let (mut lab, keep) = start(3, Topology::Lan);
    configuration(keep.path(), 4, "10.0.1.103", "10.0.1.104");
    lab.carry_out(LabAction::Join(Some(4))).expect("start");
    poll_until(&mut lab, SOON, "four members", |lab| agree(lab, 4));
    let warns = |lab: &Lab| {
        let response = members_response(lab, 1).expect("an answer");
        response["warnings"]
            .as_array()
            .expect("warnings")
            .iter()
            .any(|warning| warning.to_string().contains("backend"))
    };
    poll_until(&mut lab, Duration::from_secs(15), "a warning", warns);
}

#[test]
fn joiner_with_different_key_is_ignored_and_counted() {
    let (mut lab, keep) = start(3, Topology::Lan);
    let before = sample(&lab, 1, "phalanx_gossip_dropped_total{reason=\"foreign\"}");
    let key = keep.path().join("other.key");
    phalanx_config::keys::generate(&key).expect("a key");
    configuration(keep.path(), 4, "cluster.key", "other.key");
    lab.carry_out(LabAction::Join(Some(4))).expect("start");
    poll_until(&mut lab, SOON, "foreign datagrams", |lab| {
        sample(lab, 1, "phalanx_gossip_dropped_total{reason=\"foreign\"}") > before
    });
    sleep(Duration::from_secs(1));
    poll_until(&mut lab, Duration::from_secs(10), "the others go on", |lab| agree(lab, 3));
}

#[test]
fn garbage_datagrams_are_dropped_and_counted() {
    let (mut lab, _keep) = start(3, Topology::Lan);
    let target = lab.world().members[0].v4;
    let dropped = |lab: &Lab| sample(lab, 1, "phalanx_gossip_dropped_total");
    let before = dropped(&lab);
    let handoffs = |lab: &Lab| sample(lab, 1, "phalanx_drops_total");
    let handoffs_before = handoffs(&lab);
    lab.world()
        .client
        .enter(|| {
            let socket = UdpSocket::bind("0.0.0.0:0").expect("bind");
            // Deterministic garbage of varying length. Half of it starts like a hand-off.
            for number in 0..200u32 {
                let mut bytes: Vec<u8> =
                    (0..number * 7 % 1400).map(|place| (place * 31 + number * 17) as u8).collect();
                if number % 2 == 0 && bytes.len() > 8 {
                    // Geneve with one option of 16 bytes, and Ethernet or IPv4 inside (RFC 8926 §3.4).
                    bytes[..4].copy_from_slice(&[0x05, 0, 0x08, 0x00]);
                }
                for port in [7946, 7947, 6081] {
                    // An ICMP port unreachable error is harmless here.
                    let _ = socket.send_to(&bytes, SocketAddr::new(target, port));
                }
            }
            // The admin API listens only on loopback, so a remote connection is refused.
            let admin = SocketAddr::new(target, 7980);
            TcpStream::connect_timeout(&admin, Duration::from_secs(1)).expect_err("the admin API is local");
        })
        .expect("enter");
    poll_until(&mut lab, Duration::from_secs(5), "counted datagrams", |lab| {
        dropped(lab) > before + 100.0 && handoffs(lab) > handoffs_before + 50.0
    });
    poll_until(&mut lab, Duration::from_secs(10), "one view", |lab| agree(lab, 3));
    assert_eq!(lab.problems(), [""; 0]);
}

#[test]
fn invalid_reload_is_refused_and_keeps_the_old_configuration() {
    let (mut lab, keep) = start(3, Topology::Lan);
    let reloads =
        |lab: &Lab, result: &str| sample(lab, 1, &format!("phalanx_reloads_total{{result=\"{result}\"}}"));
    configuration(keep.path(), 1, "weight = 100", "weight = -1");
    lab.carry_out(LabAction::Reload(Some(1))).expect("SIGHUP");
    poll_until(&mut lab, Duration::from_secs(5), "a refused reload", |lab| reloads(lab, "refused") > 0.5);
    assert!(reloads(&lab, "done") < 0.5);
    assert!(agree(&lab, 3));
    configuration(keep.path(), 1, "weight = -1", "weight = 50");
    lab.carry_out(LabAction::Reload(Some(1))).expect("SIGHUP");
    poll_until(&mut lab, Duration::from_secs(10), "a reload", |lab| reloads(lab, "done") > 0.5);
    poll_until(&mut lab, Duration::from_secs(10), "half the weight everywhere", |lab| {
        (1..=3).all(|number| {
            members_response(lab, number).is_some_and(|response| response["members"][0]["weight"] == 50)
                && agree(lab, 3)
        })
    });
}
