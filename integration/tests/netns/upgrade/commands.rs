//! The previous release's commands work with a member of this version.

use std::process::Command;

use phalanx_integration::{Site, stdout_of, until};
use serde_json::json;

use super::previous;

const COMMANDS: [&str; 19] = [
    "members",
    "services",
    "services web",
    "status",
    "events",
    "top",
    "explain CLIENT VIP",
    "connections",
    "connections --source 10.0.2.227:41234",
    "wait --peered",
    "export --socket SOCKET",
    "reload --socket SOCKET",
    "drain web BACKEND --socket SOCKET",
    "undrain web BACKEND --socket SOCKET",
    "drain --host BACKEND --dry-run --force --socket SOCKET",
    "drain --host BACKEND --keep-others --dry-run --force --socket SOCKET",
    "rebalance web --dry-run --socket SOCKET",
    "rebalance web --stop --socket SOCKET",
    "rebalance sticky --release-pins --dry-run --socket SOCKET",
];

#[test]
fn previous_commands_read_backends_in_every_state() {
    let mut site = Site::builder(1).build();
    (0..2).for_each(|backend| site.serve(backend, 80));
    let check = "[service.health]\nkind = \"tcp\"\n";
    let undecided =
        "[service.health]\nkind = \"script\"\ncommand = [\"/bin/sleep\", \"50\"]\ntimeout = \"1m\"\n";
    let settled = [
        site.service("web", 80, check),
        site.service("plain", 81, ""),
        site.service("refusing", 82, &format!("all_down = \"refuse\"\n{check}on_recovery = \"manual\"")),
        site.service("sticky", 83, "affinity = \"client\"\naffinity_timeout = \"1m\""),
    ];
    site.start(&settled.concat());
    site.reload(1, &(settled.concat() + &site.service("undecided", 84, undecided)));
    until("a service refuses", || site.ask(1, "/v1/services")["services"][2]["refuses"] == true);
    assert_eq!(site.backend_status(1, 4, 0)["awaits_check"], true);

    let connections = site.connect(80);
    let values = [
        ("CLIENT", connections[0].local_addr().expect("an address").to_string()),
        ("VIP", site.vip(80).to_string()),
        ("BACKEND", site.backend_address(1)),
        ("SOCKET", site.member(1).socket().display().to_string()),
    ];
    for line in COMMANDS {
        let line = values.iter().fold(line.to_owned(), |line, (name, value)| line.replace(name, value));
        assert_ne!(stdout_of(&site.host(1).netns, Command::new(previous()).args(line.split(' '))), "");
    }
}

#[test]
fn previous_forget_removes_a_failed_member() {
    let mut site = Site::builder(2).start();
    site.kill(2);
    until("member 2 is lost", || site.ask(1, "/v1/members")["lost"][0]["id"] == 2);
    let mut forget = Command::new(previous());
    forget.args(["forget", "2", "--socket"]).arg(site.member(1).socket());
    assert_ne!(stdout_of(&site.host(1).netns, &mut forget), "");
    until("member 2 is forgotten", || site.ask(1, "/v1/members")["lost"] == json!([]));
}
