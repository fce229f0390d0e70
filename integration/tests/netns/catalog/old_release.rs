//! A cluster with a member of release 0.2, which has no catalog. `PHALANX_OLD_RELEASES` names a directory with its
//! program, `c7b7256/phalanx`.

use std::path::{Path, PathBuf};
use std::process::Command;

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{Connection, Site, output, program, until};

use super::{assert_reports, document, exported};

/// Release 0.2 has no tc forwarder.
const OLD_FORWARDER: ForwarderKind = ForwarderKind::Rawsock;

fn old_program() -> PathBuf {
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/upgrade");
    let path = std::env::var_os("PHALANX_OLD_RELEASES").map_or(built, PathBuf::from).join("c7b7256/phalanx");
    path.canonicalize().expect("release 0.2: run `cargo xtask upgrade --from 0.2 --build-only`")
}

#[test]
fn apply_is_refused_until_the_old_member_is_upgraded_and_everything_else_works() {
    let mut site = Site::builder(3).forwarder(OLD_FORWARDER).state_dirs().build();
    site.member_mut(3).set_program(&old_program());
    site.start(&site.web());
    let mut old = site.open_many();

    let add = ["service", "add", "other", "192.0.2.99:80", "--method", "l2"];
    for words in [&["apply", &document(&site, &[2])][..], &add] {
        let message = site.run_refused(1, words);
        assert!(message.contains("member 3"), "{message}");
    }
    assert!(exported(&site, 1).as_array().is_none_or(Vec::is_empty), "a refused change changes nothing");

    for words in [&["status"][..], &["members"], &["services"], &["reload"], &["export", "--source", "file"]]
    {
        site.run_ok(1, words);
    }
    until("the backups list the old member's connections", || {
        let list = site.run_clean(1, &["connections", "--limit", "0"]);
        list.starts_with(&format!("{} connections\nwarning: member 3 runs version 0.2", old.len()))
    });
    site.run_clean(1, &["drain", &site.backend_address(1)]);
    assert_eq!(site.backends_in_use(), [2].into());
    old.iter_mut().for_each(Connection::assert_works);

    site.route(&[1, 2]);
    site.kill(3);
    site.member_mut(3).set_program(&program());
    site.spawn(3);
    site.converge();
    site.run_ok(1, &add);
    assert_eq!(exported(&site, 3)[0]["name"], "other");
    old.iter_mut().for_each(Connection::assert_works);
}

#[test]
fn new_setting_is_refused_while_an_old_member_is_present_and_then_keeps_it_out() {
    let mut site = Site::builder(3).forwarder(OLD_FORWARDER).build();
    let plain = site.web();
    let sticky = plain.replacen("[[service]]\n", "[[service]]\naffinity = \"client\"\n", 1);
    site.member_mut(3).set_program(&old_program());
    site.start(&plain);

    site.configure(1, &sticky);
    assert_reports(&site.phalanx(1, &["reload"]), 2, "runs version 0.2");
    let check = output(&site.host(1).netns, Command::new(program()).arg("check").arg(site.config_path(1)));
    assert_reports(&check, 0, "member 3 (");

    site.kill(3);
    site.converge();
    until("the old member is gone", || site.phalanx(1, &["reload"]).status.success());
    site.configure(2, &sticky);
    site.run_ok(2, &["reload"]);
    site.spawn(3);
    until("the old member reports that it cannot join", || {
        site.ask(3, "/healthz").to_string().contains("[[service]]")
    });
    assert_eq!(site.ask(1, "/v1/members")["members"].as_array().map(Vec::len), Some(2));
}

#[test]
fn old_member_is_named_by_a_block_and_gets_it_once_upgraded() {
    let mut site = Site::builder(2).forwarder(OLD_FORWARDER).state_dirs().build();
    site.member_mut(2).set_program(&old_program());
    site.start(&site.web());
    let reply = site.phalanx(1, &["block", "198.51.100.77", "--service", "web"]);
    assert_reports(&reply, 0, "runs version 0.2.0, which ignores blocks");
    // The old member still reads the other overrides.
    site.run_clean(1, &["drain", &site.backend_address(1)]);
    assert_eq!(site.backends_in_use(), [2].into());
    until("it is a problem", || site.ask(1, "/v1/problems").to_string().contains("blocks_ignored"));

    site.kill(2);
    site.member_mut(2).set_program(&program());
    site.spawn(2);
    until("the upgraded member has the block", || site.ask(2, "/v1/status")["blocks"][0]["service"] == "web");
}
