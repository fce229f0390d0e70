//! The users of script checks, hooks and trackers, a check that tells the role, and expiring VIPs.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use phalanx_integration::KillOnDrop;

use super::*;

const KINDS: [&str; 3] = ["check", "hook", "tracker"];

/// Writes member 1's file. Each kind of script records its IDs and capabilities in the directory that is returned.
fn configure(pair: &Pair) -> PathBuf {
    let open = pair.directory.path().join("open");
    std::fs::create_dir(&open).unwrap();
    std::fs::set_permissions(pair.directory.path(), PermissionsExt::from_mode(0o755)).unwrap();
    std::fs::set_permissions(&open, PermissionsExt::from_mode(0o777)).unwrap();
    let [check, hook, tracker] = KINDS.map(|kind| {
        let script =
            format!("echo $(id -u; id -G; grep CapPrm /proc/self/status) >> {}/{kind}", open.display());
        format!("[\"/bin/sh\", \"-c\", \"{script}\"]\nuser = \"nobody\"\n")
    });
    let service = services(&format!("[service.health]\nkind = \"script\"\ncommand = {check}"));
    pair.configure(
        1,
        &format!(
            "{service}[[hook]]\non_take = {hook}group = 7\n[[tracker]]\nweight = 1\ncommand = {tracker}"
        ),
    );
    open
}

fn first_line(directory: &Path, kind: &str) -> Option<String> {
    std::fs::read_to_string(directory.join(kind)).ok()?.lines().next().map(str::to_owned)
}

#[test]
fn scripts_run_as_their_user_without_capabilities() {
    let mut pair = Pair::new();
    let open = configure(&pair);
    pair.spawn(1);
    for (kind, group) in KINDS.into_iter().zip([65534, 7, 65534]) {
        until(&format!("the {kind} has run"), || first_line(&open, kind).is_some());
        assert_eq!(first_line(&open, kind).unwrap(), format!("65534 {group} CapPrm: 0000000000000000"));
    }
}

#[test]
fn scripts_do_not_run_if_the_user_cannot_be_changed() {
    let pair = Pair::new();
    let open = configure(&pair);
    let log = open.join("log");
    let mut command = Command::new("setpriv");
    command.arg("--bounding-set=-setuid").arg(program()).args(["run", "--config"]).arg(pair.config_path(1));
    command.stdout(Stdio::null()).stderr(std::fs::File::create(&log).unwrap());
    let _daemon = KillOnDrop(pair.host(1).spawn(&mut command).unwrap());
    until("each kind of script has failed", || {
        let log = std::fs::read_to_string(&log).unwrap();
        let has_failed =
            |what| log.lines().any(|line| line.contains(what) && line.contains("lacks CAP_SETUID"));
        ["configuration warning", "unhealthy", "hook", "tracker fails"].into_iter().all(has_failed)
            && log.contains("fails to take VIP")
    });
    assert_eq!(KINDS.map(|kind| first_line(&open, kind)), [None, None, None]);
}

#[test]
fn pair_whose_check_passes_only_on_the_primary_has_no_problem_and_can_be_restarted() {
    let mut pair = Pair::new();
    let _primary = pair.server(1);
    let promoted = pair.directory.path().join("promoted-");
    let sections = |primary_only: bool| {
        let lines =
            format!("active = \"one\"\nall_down = \"withdraw\"\nprimary_only = {primary_only}\n{TCP_CHECK}");
        let command = format!("touch {}$PHALANX_MEMBER_ADDRESS", promoted.display());
        format!("{}[[hook]]\non_take = [\"/bin/sh\", \"-c\", \"{command}\"]\n", services(&lines))
    };
    let is_promoted = |id| Path::new(&format!("{}{}", promoted.display(), Family::V4.member(id))).exists();
    for id in MEMBERS {
        pair.configure(id, &sections(false));
        pair.spawn(id);
    }
    until_served_by(&pair.network.client, &[1]);
    until("the replica is a problem", || pair.problems(1).contains(&"backend_unhealthy".to_owned()));
    assert!(!pair.phalanx(1, &["wait", "--safe", "--timeout", "3s"]).status.success());

    let connections = open(&pair.network.client);
    for id in [2, 1] {
        pair.configure(id, &sections(true));
        pair.stop(id);
        pair.spawn(id);
        pair.run_ok(id, &["wait", "--safe", "--timeout", "30s"]);
    }
    until("there is no problem", || pair.problems(1).is_empty());
    assert_unbroken(&connections);
    assert_eq!(MEMBERS.map(is_promoted), [true, false]);
}

#[test]
fn vip_of_a_killed_member_expires_only_for_the_static_pod() {
    let mut pair = Pair::new();
    for id in MEMBERS {
        pair.configure(id, &services(""));
    }
    let file = std::fs::read_to_string(pair.config_path(1)).unwrap();
    pair.member(1).configure(&file.replace("[cluster]\n", "[cluster]\nhandoff_port = 7952\n")).unwrap();
    let count = |pair: &Pair, id| {
        let addresses = ip(pair.host(id), "address show lo");
        FAMILIES.iter().filter(|family| addresses.contains(&family.vip().to_string())).count()
    };
    MEMBERS.into_iter().for_each(|id| pair.spawn(id));
    until("both hosts have the VIPs", || MEMBERS.map(|id| count(&pair, id)) == [2, 2]);
    for _ in 0..20 {
        std::thread::sleep(Duration::from_millis(500));
        assert_eq!(count(&pair, 1), 2, "a running member renews its VIPs");
    }
    pair.kill_all();
    until("the VIPs expire", || count(&pair, 1) == 0);
    assert_eq!(count(&pair, 2), 2);
}
