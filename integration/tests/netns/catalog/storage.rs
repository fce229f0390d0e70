//! The state directory: restarts, kills during writes, a full disk and damaged files.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use phalanx_forwarder::ForwarderKind;
use phalanx_integration::{Connection, Site, SiteBuilder, backends, until};
use phalanx_lab::admin_socket::CatalogEdit;
use phalanx_lab::bpffs::enter_private_mount_namespace;
use serde_json::{Value, json};

use super::{LAGGING, assert_reports, document, exported, with_catalog};

/// The files in a state directory. Each has a second copy.
const FILES: [&str; 2] = ["catalog", "overrides"];

/// Starts members with the applied service, and drains its first backend.
fn drained(builder: SiteBuilder) -> Site {
    let site = with_catalog(builder);
    site.run_ok(1, &["drain", &site.backend_address(1)]);
    site
}

#[test]
fn services_and_drains_survive_the_loss_of_all_members() {
    let mut site = drained(Site::builder(3));
    let before = exported(&site, 1);
    site.kill_all();
    // The member that accepted the changes stays down, and member 3 has lost its disk.
    fs::remove_dir_all(site.member(3).state_dir()).expect("remove");
    for id in [2, 3] {
        site.spawn(id);
    }
    site.converge();
    until("member 3 has the catalog", || exported(&site, 3) == before);
    until("only the second backend is in use", || site.backends_in_use() == [2].into());
    site.run_ok(3, &["undrain", &site.backend_address(1)]);
    assert_eq!(site.backends_in_use(), [1, 2].into());
}

/// Negative control.
#[test]
fn without_a_state_directory_apply_warns_and_a_restart_loses_the_services() {
    let mut site = Site::builder(1).api_only().build();
    site.start("");
    assert_reports(&site.phalanx(1, &["apply", &document(&site, &[1])]), 0, "state_dir");
    assert_eq!(site.backends_in_use(), [1].into());
    site.restart_all();
    assert_eq!(site.ask(1, "/v1/services")["services"], json!([]));
}

/// A daemon of 0.6 wrote the catalog and its export, so neither may be regenerated. That release added the order of spares
/// to the stored records.
#[test]
fn catalog_of_release_0_6_is_read() {
    const CATALOG: &[u8] = include_bytes!("../../../../crates/services/tests/fixtures/release-0.6/catalog");
    const EXPORT: &str = include_str!("../../../../crates/services/tests/fixtures/release-0.6/services.toml");
    let mut site = Site::builder(1).api_only().state_dirs().build();
    let state_dir = site.member(1).state_dir();
    fs::create_dir(&state_dir).expect("a state directory");
    fs::write(state_dir.join("catalog"), CATALOG).expect("write");
    site.spawn_all("");
    until("the member has the services", || exported(&site, 1)[1].is_object());
    let services = |text: &str| text.parse::<toml::Table>().expect("TOML");
    assert_eq!(services(&site.run_ok(1, &["export"])), services(EXPORT));
}

#[test]
fn xdp_member_resumes_its_pinned_tables_with_the_applied_services() {
    let mut site = with_catalog(Site::builder(1).forwarder(ForwarderKind::Xdp).pinned());
    let mut old = site.open_many();
    assert_eq!(backends(&old), [1, 2].into());
    site.run_clean(1, &["backend", "remove", "web", &site.backend_address(1)]);
    site.restart_all();
    assert!(site.log(1).contains("resuming from pinned maps"));
    old.iter_mut().for_each(Connection::assert_works);
    assert_eq!(site.backends_in_use(), [2].into());
}

#[test]
fn kills_during_writes_lose_nothing_that_was_acknowledged() {
    const KILLS: u64 = 12;
    let mut site = with_catalog(Site::builder(1).api_only());
    let (socket, backend) = (site.member(1).socket(), site.backend_address(1));
    // Each write raises the weight by one.
    let write =
        |weight: u64| CatalogEdit::put_backend("web", &backend, format!("weight = {weight}")).send(&socket);
    let mut weight = 101;
    for kill in 0..KILLS {
        write(weight).expect("a write");
        let interrupted = thread::scope(|scope| {
            let writer = scope.spawn(|| (weight + 1..).find(|weight| write(*weight).is_err()));
            // The delays differ, so that the kills hit different phases of a write.
            thread::sleep(Duration::from_micros(20_000 + kill * 3_700));
            site.kill_all();
            writer.join().expect("the writer").expect("a failed write")
        });
        site.restart_all();
        let found = exported(&site, 1)[0]["backend"][0]["weight"].as_u64().expect("a weight");
        assert!((interrupted - 1..=interrupted).contains(&found), "{found} after write {interrupted} failed");
        weight = interrupted + 1;
    }
    assert!(!site.log(1).contains("damaged"), "a kill damaged a file");
}

#[test]
fn damaged_file_is_replaced_by_its_copy() {
    let mut site = drained(Site::builder(1).api_only());
    let (before, state_dir) = (exported(&site, 1), site.member(1).state_dir());
    type Damage = fn(&mut Vec<u8>);
    let damages: [(&str, Damage); 4] = [
        ("", |bytes| bytes.truncate(bytes.len() / 2)),
        (".copy", Vec::clear),
        ("", |bytes| {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
        }),
        (".copy", |bytes| bytes.fill(0xff)),
    ];
    // The copies take turns, so a start that did not repair one would lose the state in the next round.
    for (suffix, damage) in damages {
        site.kill_all();
        for name in FILES {
            let path = state_dir.join(format!("{name}{suffix}"));
            let mut bytes = fs::read(&path).expect("a stored file");
            damage(&mut bytes);
            fs::write(&path, bytes).expect("write");
        }
        site.restart_all();
        assert_eq!(exported(&site, 1), before);
        assert_eq!(site.backends_in_use(), [2].into());
        for name in FILES {
            fs::remove_file(state_dir.join(format!("{name}{suffix}.damaged")))
                .expect("the damaged file is kept");
            until("the file is repaired", || state_dir.join(format!("{name}{suffix}")).exists());
        }
    }
}

#[test]
fn member_whose_files_are_all_damaged_refills_them_from_its_peer() {
    let mut site = drained(Site::builder(2).api_only());
    let (before, state_dir) = (exported(&site, 1), site.member(2).state_dir());
    site.kill(2);
    let files = FILES.iter().flat_map(|name| [state_dir.join(name), state_dir.join(format!("{name}.copy"))]);
    files.clone().for_each(|path| fs::write(path, "not a state file").expect("write"));
    site.spawn(2);
    site.converge();
    until("the files are refilled", || {
        site.ask(2, "/v1/services")["catalog"]["lagging"] == json!([])
            && site.ask(2, "/v1/services")["services"][0]["backends"][0]["overridden"] != Value::Null
            && files.clone().all(|path| path.exists())
    });

    site.kill_all();
    site.spawn(2);
    site.converge();
    assert_eq!(exported(&site, 2), before);
    assert_eq!(site.backends_in_use(), [2].into());
}

#[test]
fn full_disk_is_reported_and_keeps_what_was_stored() {
    let mut site = Site::builder(1).api_only().state_dirs().build();
    let state_dir = site.member(1).state_dir();
    let _disk = SmallDisk::mount(&state_dir);
    site.start("");
    site.run_clean(1, &["apply", &document(&site, &[1])]);
    let filler = state_dir.join("filler");
    fs::write(&filler, vec![1; SmallDisk::BYTES]).expect_err("the disk is full");

    assert_reports(
        &site.phalanx(1, &["apply", &document(&site, &[2])]),
        LAGGING,
        "(10.0.1.11) has the change in force, but not on disk",
    );
    assert_eq!(site.backends_in_use(), [2].into(), "the change is in force");
    let (_, metrics) = site.get(1, "/metrics").expect("metrics");
    for name in ["state_directory_failing", "state_directory_volatile", "catalog_lagging_members"] {
        assert!(metrics.contains(&format!("phalanx_{name} 1")), "{name}");
    }
    site.restart_all();
    assert_eq!(site.backends_in_use(), [1].into(), "the member starts with what it had stored");

    assert_reports(
        &site.phalanx(1, &["apply", &document(&site, &[2])]),
        LAGGING,
        "(10.0.1.11) has the change in force, but not on disk",
    );
    fs::remove_file(filler).expect("remove");
    until("the member has stored the change", || {
        site.ask(1, "/v1/services")["catalog"]["lagging"] == json!([])
    });
    site.restart_all();
    assert_eq!(site.backends_in_use(), [2].into());
}

/// A small tmpfs that only the calling thread and its children see. It is unmounted when dropped.
struct SmallDisk<'a>(&'a Path);

impl<'a> SmallDisk<'a> {
    const BYTES: usize = 64 << 10;

    fn mount(path: &'a Path) -> Self {
        fs::create_dir(path).expect("a mount point");
        enter_private_mount_namespace().expect("a mount namespace");
        let size = format!("size={}", Self::BYTES);
        let status = Command::new("mount").args(["-t", "tmpfs", "-o", &size, "tmpfs"]).arg(path).status();
        assert!(status.expect("mount").success());
        Self(path)
    }
}

impl Drop for SmallDisk<'_> {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(self.0).status();
    }
}
