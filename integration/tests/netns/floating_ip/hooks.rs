//! Hooks, as notifications and as the only advertisement of a VIP.

use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::PathBuf;

use super::*;

/// Returns a `[[hook]]` that runs a shell command for both events.
fn hook(lines: &str, command: &str) -> String {
    let command = format!("[\"/bin/sh\", \"-c\", '{command}']");
    format!("[[hook]]\n{lines}\non_take = {command}\non_release = {command}\n")
}

fn path(pair: &Pair, name: &str) -> PathBuf {
    pair.directory.path().join(name)
}

/// Returns the lines that the hooks of member `id` have written.
fn journal(pair: &Pair, id: u32) -> Vec<String> {
    let text = std::fs::read_to_string(path(pair, &format!("hooks-{}", Family::V4.member(id))));
    text.unwrap_or_default().lines().map(str::to_owned).collect()
}

#[test]
fn hooks_run_in_order_with_their_reasons_and_never_delay_a_failover() {
    let mut pair = Pair::new();
    let mut servers = pair.servers();
    let journals = path(&pair, "hooks-");
    let repaired = path(&pair, "repaired");
    let record = format!(
        "echo $PHALANX_EVENT $PHALANX_REASON $PHALANX_VIP >> {}$PHALANX_MEMBER_ADDRESS",
        journals.display()
    );
    let sections = [
        services(&format!("group = \"pair\"\npriority = {{ lb1 = 1 }}\n{TCP_CHECK}")),
        hook("addresses = [\"10.0.1.100\"]", &record),
        hook(
            "addresses = [\"fd00:1::64\"]\ntimeout = \"2s\"",
            &format!("test -e {} || sleep 60", repaired.display()),
        ),
    ];
    for id in MEMBERS {
        pair.configure(id, &sections.concat());
        pair.spawn(id);
        pair.until_settled();
    }
    let until_runs = |pair: &Pair, counts: [usize; 2]| {
        until(&format!("the hooks have run {counts:?} times"), || {
            MEMBERS.map(|id| journal(pair, id).len()) == counts
        });
    };
    until_runs(&pair, [1, 1]);
    until("the hanging hook is a problem", || pair.problems(2).contains(&"hook_fails".to_owned()));
    assert!(pair.run_ok(2, &["status"]).contains("fails to take VIP fd00:1::64"));

    servers[0] = None;
    pair.until_held_by(2);
    until_served_by(&pair.network.client, &[2]);
    until_runs(&pair, [2, 2]);
    std::fs::write(&repaired, "").unwrap();
    until("the retries succeed", || !pair.problems(2).contains(&"hook_fails".to_owned()));
    servers[0] = Some(pair.server(1));
    until_runs(&pair, [3, 3]);
    pair.stop(1);
    until_runs(&pair, [4, 4]);
    let expected = [
        ["take start", "release unhealthy", "take handover", "release leave"],
        ["release start", "take failover", "release handover", "take handover"],
    ];
    assert_eq!(
        MEMBERS.map(|id| journal(&pair, id)),
        expected.map(|runs| runs.map(|run| format!("{run} 10.0.1.100")))
    );
}

#[test]
fn drain_waits_for_the_hooks_of_both_members() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    let journals = path(&pair, "hooks-");
    // The take is the slower one in the first drain, and the release in the second.
    let record = format!(
        "test $PHALANX_REASON = start || test $PHALANX_MEMBER_ADDRESS = {} || sleep 5; \
         echo $PHALANX_EVENT >> {}$PHALANX_MEMBER_ADDRESS",
        Family::V4.member(1),
        journals.display()
    );
    let sections = services("group = \"pair\"\npriority = { lb1 = 1 }\npreempt = false")
        + &hook("addresses = [\"10.0.1.100\"]", &record);
    for id in MEMBERS {
        pair.configure(id, &sections);
        pair.spawn(id);
        pair.until_settled();
    }
    for (member, expected) in [("lb1", ["release", "take"]), ("lb2", ["take", "release"])] {
        pair.run_ok(1, &["drain", "--member", member, "--wait"]);
        assert_eq!(MEMBERS.map(|id| journal(&pair, id).pop().unwrap()), expected);
        pair.run_ok(1, &["undrain", "--member", member]);
    }
}

#[test]
fn hook_alone_moves_a_routed_address_and_a_leaving_member_waits_for_it() {
    let mut pair = Pair::new();
    let _servers = pair.servers();
    // The router stands in for a cloud, whose API takes longer than a leave does.
    let router = format!("/proc/{}/fd/{}", std::process::id(), pair.network.router.as_fd().as_raw_fd());
    let take =
        format!("sleep 4; nsenter --net={router} ip route replace $PHALANX_VIP via $PHALANX_MEMBER_ADDRESS");
    pair.start(&format!(
        "[[service]]\nname = \"web\"\naddress = \"10.0.9.9\"\nport = 80\nbackends = \"members\"\nmethod = \"gue\"\n\
         active = \"one\"\npriority = {{ lb1 = 1 }}\n{TCP_CHECK}\n\
         [[hook]]\naddresses = [\"10.0.9.9\"]\nadvertises = true\non_take = [\"/bin/sh\", \"-c\", '{take}']\n"
    ));
    let vip = SocketAddr::from(([10, 0, 9, 9], PORT));
    let leads_to = |pair: &Pair, id| {
        ip(&pair.network.router, "route show 10.0.9.9").contains(&Family::V4.member(id).to_string())
    };
    let until_in_place = |pair: &Pair| {
        until("member 1 has moved the address", || {
            leads_to(pair, 1) && pair.ask(2, "/v1/status")["vips"][0]["awaits_hook"] == false
        });
        until_reaches(&pair.network.client, vip, &[1]);
    };
    until_in_place(&pair);
    until("the peer knows that the hook has succeeded", || {
        pair.run_ok(2, &["status"]).contains("member lb1 (hook)")
    });
    assert_eq!(pair.problems(1), [""; 0]);

    pair.run_ok(1, &["drain", "--member", "lb1", "--wait"]);
    assert!(leads_to(&pair, 2), "the drain ended before the address had moved");
    pair.run_ok(1, &["undrain", "--member", "lb1"]);
    until_in_place(&pair);

    // In a partition both take the address, and the one that keeps it must take it again.
    ip(&pair.network.switch, "link set port1-12 nomaster");
    until("member 2 has taken the address", || leads_to(&pair, 2));
    ip(&pair.network.switch, "link set port1-12 master subnet1");
    pair.until_settled();
    until_in_place(&pair);

    pair.stop(1);
    assert!(leads_to(&pair, 2), "the member left before the address had moved");
    until_reaches(&pair.network.client, vip, &[2]);
}
