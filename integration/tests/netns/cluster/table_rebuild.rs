//! A member keeps doing its other work while it rebuilds its backend tables.

use std::fmt::Write as _;
use std::fs;

use phalanx::lab::bpffs::Pins;
use phalanx::lab::member::{ClusterFile, Member, ProcessState, write_key};
use phalanx::lab::metrics;
use phalanx::lab::network::{World, WorldOptions};
use phalanx_forwarder::ForwarderKind;
use phalanx_integration::manual_cluster::{cluster_file, directory, hosts};
use phalanx_integration::{PrintLogsOnPanic, program, until};
use serde_json::Value;

/// Services whose tables take ten seconds or more to compute, because every backend has a weight of its own. The test
/// does not wait for them.
fn expensive_services() -> String {
    let mut text = String::new();
    for service in 1..=200 {
        let _ = writeln!(
            text,
            "[[service]]\nname = \"s{service}\"\naddress = \"198.18.0.{service}\"\nport = 80\nmethod = \"ipip\""
        );
        for backend in 1..=200 {
            let _ =
                writeln!(text, "[[service.backend]]\naddress = \"198.19.0.{backend}\"\nweight = {backend}");
        }
    }
    text
}

#[test]
fn failover_does_not_wait_for_a_rebuild() {
    let directory = directory();
    let _logs = PrintLogsOnPanic(directory.path().to_owned());
    let pins = Pins::mount(directory.path()).expect("a BPF file system");
    let world =
        World::build(WorldOptions { xdp: true, ..hosts(2, 1) }).expect("a site: this test needs root");
    let key = directory.path().join("cluster.key");
    write_key(&key).expect("a key");
    let [(mut survivor, text), (mut victim, _)] = [&world.members[0], &world.members[1]].map(|host| {
        let pin_dir = Some(pins.of(host.number));
        let file = ClusterFile { forwarder: ForwarderKind::Xdp, pin_dir, ..cluster_file(&world) };
        let mut member = Member::new(host.number, host.netns.clone(), &program(), directory.path());
        let text = member.with_socket(&file.to_toml(host.number, host.v4, 100, &key));
        member.configure(&text).expect("write");
        member.start().expect("start");
        (member, text)
    });
    // The control task publishes a row table after it has installed the plan with it.
    let rows_owned = || {
        let members: Value = metrics::ask(&world.members[0].netns, "/v1/members")?;
        members["members"][0]["rows_owned"].as_u64()
    };
    until("the members share the rows", || rows_owned().is_some_and(|rows| (1..65_536).contains(&rows)));

    let ProcessState::Running(child) = &survivor.process_state else { panic!("the member is not running") };
    let threads = format!("/proc/{}/task", child.id());
    let is_computing = || {
        let mut threads = fs::read_dir(&threads).expect("the member's threads").flatten();
        threads
            .any(|thread| fs::read(thread.path().join("comm")).is_ok_and(|name| name == b"phalanx-slots\n"))
    };
    survivor.configure(&(text + &expensive_services())).expect("write");
    survivor.reload().expect("SIGHUP");
    until("the rebuild begins", is_computing);
    victim.kill().expect("SIGKILL");
    until("the survivor owns all rows", || rows_owned() == Some(65_536));
    assert!(is_computing(), "the failover waited for the rebuild");
    let log = fs::read_to_string(directory.path().join("member1.log")).expect("the log");
    assert!(!log.contains("configuration reloaded"), "the reload is reported before it is in force");
    survivor.kill().expect("SIGKILL");
}
