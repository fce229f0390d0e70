//! A cluster with a member of release 0.2, which has no catalog. `PHALANX_OLD_RELEASES` names a directory with its
//! program, `c7b7256/phalanx`.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{program, until};

use super::{assert_reports, stored};
use crate::operator_site::{Connection, MEMBERS, Site};

fn old_program() -> PathBuf {
    let built = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/upgrade");
    let path = std::env::var_os("PHALANX_OLD_RELEASES").map_or(built, PathBuf::from).join("c7b7256/phalanx");
    path.canonicalize().expect("release 0.2: run `cargo xtask upgrade --from 0.2 --build-only`")
}

#[test]
fn apply_is_refused_until_the_old_member_is_upgraded_and_everything_else_works() {
    let mut site = Site::stopped(MEMBERS, ForwarderKind::Rawsock);
    for id in 1..=MEMBERS {
        site.configure(id, |member, settings| stored(member, settings) + &site.file.services_toml());
    }
    site.member(3).set_program(&old_program());
    site.restart_all();
    let mut old = site.connect_often();

    let add = ["service", "add", "other", "192.0.2.99:80", "--method", "l2"];
    for words in [&["apply", &site.document(&[2])][..], &add] {
        let message = site.run_refused(1, words);
        assert!(message.contains("member 3"), "{message}");
    }
    assert!(site.exported(1).as_array().is_none_or(Vec::is_empty), "a refused change changes nothing");

    for words in [&["status"][..], &["members"], &["services"], &["reload"], &["export", "--source", "file"]]
    {
        assert!(site.phalanx(1, words).status.success());
    }
    until("the backups list the old member's connections", || {
        let list = site.run_ok(1, &["connections", "--limit", "0"]);
        list.starts_with(&format!("{} connections\nwarning: member 3 runs version 0.2", old.len()))
    });
    site.run_ok(1, &["drain", &site.backend(1)]);
    assert_eq!(site.backends_in_use(), [2].into());
    old.iter_mut().for_each(Connection::assert_works);

    site.route(&[1, 2]);
    site.member(3).kill().expect("SIGKILL");
    site.member(3).set_program(&program());
    site.member(3).start().expect("start");
    site.until_ready(&[1, 2, 3]);
    assert!(site.phalanx(1, &add).status.success());
    assert_eq!(site.exported(3)[0]["name"], "other");
    old.iter_mut().for_each(Connection::assert_works);
}

#[test]
fn new_setting_is_refused_while_an_old_member_is_present_and_then_keeps_it_out() {
    let mut site = Site::stopped(MEMBERS, ForwarderKind::Rawsock);
    let plain = site.file.services_toml();
    let sticky = plain.replacen("[[service]]\n", "[[service]]\naffinity = \"client\"\n", 1);
    (1..=MEMBERS).for_each(|id| site.configure(id, |_, settings| settings + &plain));
    site.member(3).set_program(&old_program());
    site.restart_all();

    site.configure(1, |_, settings| settings + &sticky);
    assert_reports(&site.phalanx(1, &["reload"]), 2, "runs version 0.2");
    let mut check = Command::new(program());
    check.arg("check").arg(site.directory.path().join("member1.toml")).stdout(Stdio::piped());
    let check =
        site.world.members[0].netns.spawn(&mut check).expect("start").wait_with_output().expect("run");
    assert_reports(&check, 0, "member 3 (");

    site.member(3).kill().expect("SIGKILL");
    site.until_ready(&[1, 2]);
    until("the old member is gone", || site.phalanx(1, &["reload"]).status.success());
    site.configure(2, |_, settings| settings + &sticky);
    assert!(site.phalanx(2, &["reload"]).status.success());
    site.member(3).start().expect("start");
    until("the old member reports that it cannot join", || {
        site.ask(3, "/healthz").to_string().contains("[[service]]")
    });
    assert_eq!(site.ask(1, "/v1/members")["members"].as_array().map(Vec::len), Some(2));
}
