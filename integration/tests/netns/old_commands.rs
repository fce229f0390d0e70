//! The commands of every release work with a member of this version. `PHALANX_OLD_RELEASES` names a directory with a
//! program `COMMIT/phalanx` for each release; `cargo xtask upgrade --build-only` fills the default one.

use std::path::{Path, PathBuf};
use std::process::Command;

use phalanx_integration::{Site, stdout_of, until};
use serde_json::json;

/// Each release's commit, and the commands that it added.
const RELEASES: [(&str, &[&str]); 8] = [
    ("c412739", &["members", "services", "explain CLIENT VIP"]),
    ("c7b7256", &["drain web BACKEND --socket SOCKET", "undrain web BACKEND --socket SOCKET"]),
    ("842021d0", &["status", "connections", "export --socket SOCKET", "reload --socket SOCKET"]),
    (
        "e44e9ec5",
        &["events", "top", "services web", "drain --host BACKEND --dry-run --force --socket SOCKET"],
    ),
    (
        "d82f4eb9",
        &[
            "rebalance web --dry-run --socket SOCKET",
            "rebalance web --stop --socket SOCKET",
            "connections --source 10.0.2.227:41234",
            "wait --peered",
        ],
    ),
    ("2b3d0fc7", &["rebalance sticky --release-pins --dry-run --socket SOCKET"]),
    ("e3f6c480", &[]),
    ("884d8160", &["drain --host BACKEND --keep-others --dry-run --force --socket SOCKET"]),
];

/// The first release with `phalanx forget`. That command needs a member that has failed, so it has a test of its own.
const FIRST_WITH_FORGET: &str = "d82f4eb9";

#[test]
fn commands_of_every_release_read_backends_in_every_state() {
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
    for (index, (commit, _)) in RELEASES.iter().enumerate() {
        let program = old_program(commit);
        for line in RELEASES[..=index].iter().flat_map(|(_, added)| *added) {
            let line =
                values.iter().fold((*line).to_owned(), |line, (name, value)| line.replace(name, value));
            assert_ne!(stdout_of(&site.host(1).netns, Command::new(&program).args(line.split(' '))), "");
        }
    }
}

#[test]
fn releases_with_forget_remove_a_failed_member() {
    for (commit, _) in RELEASES.iter().skip_while(|(commit, _)| *commit != FIRST_WITH_FORGET) {
        let mut site = Site::builder(2).build();
        site.start(&site.web());
        site.kill(2);
        until("member 2 is lost", || site.ask(1, "/v1/members")["lost"][0]["id"] == 2);
        let mut forget = Command::new(old_program(commit));
        forget.args(["forget", "2", "--socket"]).arg(site.member(1).socket());
        assert_ne!(stdout_of(&site.host(1).netns, &mut forget), "");
        until("member 2 is forgotten", || site.ask(1, "/v1/members")["lost"] == json!([]));
    }
}

fn old_program(commit: &str) -> PathBuf {
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/upgrade");
    let releases = std::env::var_os("PHALANX_OLD_RELEASES").map_or(built, PathBuf::from);
    releases.join(commit).join("phalanx").canonicalize().expect("run `cargo xtask upgrade --build-only`")
}
