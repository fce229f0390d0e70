use std::time::Instant;

use phalanx_catalog::{Answer, Author, Catalog, Definition, Origin, ReplicaId, Stamp, Statement};
use phalanx_control::overrides::{Override, OverrideValue};
use phalanx_testkit::config::small;
use phalanx_testkit::released::assert_same;
use tempfile::TempDir;

use super::*;
use crate::applied::Applied;
use crate::catalog_store::CatalogStore;
use crate::override_store;
use crate::protocol::{LeftOut, Progress};

fn open(directory: &TempDir, cluster: &str) -> Arc<StateDirectory> {
    let mut config = small("");
    (config.member.state_dir, config.cluster.name) = (Some(directory.path().to_owned()), cluster.to_owned());
    StateDirectory::open(&config, &Problems::default()).unwrap()
}

fn saved() -> (TempDir, Arc<StateDirectory>) {
    let directory = TempDir::new().unwrap();
    let store = open(&directory, "lab");
    store.save("list", &[1, 2, 3]).unwrap();
    (directory, store)
}

#[test]
fn any_truncation_or_changed_byte_is_set_aside_and_the_copy_is_used() {
    let (directory, store) = saved();
    let path = directory.path().join("list");
    let intact = fs::read(&path).unwrap();
    assert_eq!(store.load::<Vec<u8>>("list"), [[1, 2, 3]; 2]);
    for at in 0..intact.len() {
        let mut changed = intact.clone();
        changed[at] ^= 1;
        for damaged in [&intact[..at], &changed] {
            fs::write(&path, damaged).unwrap();
            assert_eq!(store.load::<Vec<u8>>("list"), [[1, 2, 3]], "byte {at}");
            assert_eq!(fs::read(directory.path().join("list.damaged")).unwrap(), damaged);
        }
    }
}

#[test]
fn deleted_file_log_or_directory_is_noticed_and_takes_no_entry_until_it_is_saved_again() {
    for deleted in ["list", "list.copy", "list.log", "list.copy.log", ""] {
        let (directory, store) = saved();
        store.append("list", &4).unwrap();
        assert!(!store.has_lost("list"));
        let path = directory.path().join(deleted);
        if deleted.is_empty() { fs::remove_dir_all(path) } else { fs::remove_file(path) }.unwrap();
        assert!(store.has_lost("list"), "{deleted}");
        assert!(store.append("list", &5).is_err(), "{deleted}");

        store.save("list", &[1, 2, 3, 4, 5]).unwrap();
        assert!(!store.has_lost("list") && !store.is_failing(), "{deleted}");
        assert_eq!(store.load::<Vec<u8>>("list"), [[1, 2, 3, 4, 5]; 2]);
        assert!(File::open(directory.path()).unwrap().try_lock().is_err(), "the directory is locked");
    }
}

#[test]
fn failed_write_keeps_the_old_contents_and_is_a_problem_until_one_succeeds() {
    let (directory, store) = saved();
    let obstacle = directory.path().join("list.new");
    fs::create_dir(&obstacle).unwrap();
    assert!(store.save("list", &[4]).is_err());
    assert_eq!(store.load::<Vec<u8>>("list"), [[1, 2, 3]; 2]);
    assert_eq!(store.problems.of(Severity::Warning).len(), 1);
    fs::remove_dir(&obstacle).unwrap();
    store.save("list", &[4]).unwrap();
    assert_eq!(store.problems.of(Severity::Warning), [""; 0]);
}

#[test]
fn files_of_another_cluster_or_a_later_format_are_kept_but_not_used() {
    let (directory, store) = saved();
    drop(store);
    fs::write(directory.path().join("list.copy"), "phalanx-state 2 anything\n[]").unwrap();
    assert!(open(&directory, "other").load::<Vec<u8>>("list").is_empty());
    assert!(["list.ignored", "list.copy.ignored"].iter().all(|name| directory.path().join(name).exists()));
}

#[test]
fn second_member_neither_reads_nor_writes_a_locked_directory() {
    let (directory, _first) = saved();
    let second = open(&directory, "lab");
    assert!(second.load::<Vec<u8>>("list").is_empty());
    assert!(second.save("list", &[4]).unwrap_err().contains("another member"));
}

#[test]
fn restarted_member_waits_for_the_lock_of_its_exiting_process() {
    let (directory, exiting) = saved();
    std::thread::scope(|scope| {
        let restarted = scope.spawn(|| open(&directory, "lab"));
        std::thread::sleep(Duration::from_millis(200));
        drop(exiting);
        assert_eq!(restarted.join().unwrap().load::<Vec<u8>>("list"), [[1, 2, 3]; 2]);
    });
}

/// Adds a service, and stores the catalog.
fn add(store: &mut CatalogStore, catalog: &mut Catalog, service: &str) {
    let services = [(service.to_owned(), Some(Definition::default()))].into();
    let author = Author { name: String::new(), member: 1 };
    catalog.state(
        1,
        Statement { services, restates: false, acknowledges: false, author, stamp: Stamp::default() },
    );
    store.save(catalog).unwrap();
}

#[test]
fn log_survives_a_damaged_copy_and_a_rename_but_is_never_applied_over_a_gap() {
    let directory = TempDir::new().unwrap();
    let path = |name: &str| directory.path().join(name);
    let load = |cluster| {
        let mut catalog = Catalog::new(ReplicaId(2));
        let (_, is_renamed) = CatalogStore::load(open(&directory, cluster), &mut catalog);
        (catalog.services().map(|(name, _)| name).collect::<String>(), is_renamed)
    };
    let mut catalog = Catalog::new(ReplicaId(1));
    let (mut store, _) = CatalogStore::load(open(&directory, "lab"), &mut catalog);
    add(&mut store, &mut catalog, "a");
    let backup = fs::read(path("catalog")).unwrap();
    add(&mut store, &mut catalog, "b");
    assert_eq!(fs::read(path("catalog")).unwrap(), backup, "only the log has grown");
    store.forget();
    ["c", "d", "e"].into_iter().for_each(|service| add(&mut store, &mut catalog, service));
    drop(store);

    let log = fs::read(path("catalog.log")).unwrap();
    fs::write(path("catalog.log"), &log[..log.len() / 4]).unwrap();
    assert_eq!(load("renamed"), ("abcde".to_owned(), true));
    fs::write(path("catalog.copy.log"), &log[..log.len() - 2]).unwrap();
    assert_eq!(load("lab"), ("abcd".to_owned(), false));
    ["catalog", "catalog.copy"].into_iter().for_each(|name| fs::write(path(name), &backup).unwrap());
    assert_eq!(load("lab").0, "a");
}

/// The fixtures were written by a daemon. They must never be regenerated: every release has to read them.
#[test]
fn format_1_is_read() {
    let directory = TempDir::new().unwrap();
    fs::write(directory.path().join("catalog"), include_bytes!("../../tests/fixtures/format-1/catalog"))
        .unwrap();
    fs::write(directory.path().join("overrides"), include_bytes!("../../tests/fixtures/format-1/overrides"))
        .unwrap();
    let store = open(&directory, "lab");

    let mut catalog = Catalog::new(ReplicaId(1));
    catalog.merge(store.load("catalog").pop().unwrap());
    let applied = Applied::new(catalog, None);
    assert_eq!(applied.problems, [""; 0]);
    let expected = include_str!("../../tests/fixtures/format-1/services.toml");
    let expected =
        phalanx_config::Validator::default().services(expected, phalanx_config::DocumentFormat::Toml);
    let mut services = applied.services.to_vec();
    services.sort_by(|a, b| a.name.cmp(&b.name));
    assert_eq!(services, expected.unwrap().value);

    // One drain lasts, and one weight ends an hour after it was stored.
    let active =
        |wall_ms| override_store::load(&store, Origin::Unknown, wall_ms).active(Instant::now()).count();
    let stored_ms = applied.catalog.latest_ms();
    assert_eq!([active(stored_ms + 1_800_000), active(stored_ms + 7_200_000)], [2, 1]);
}

/// A daemon of 0.8 wrote the catalog and its export. If this release stored the same services in other words, applying
/// them again would be a change.
#[test]
fn services_of_0_8_are_stored_and_exported_as_by_that_release() {
    let directory = TempDir::new().unwrap();
    fs::write(directory.path().join("catalog"), include_bytes!("../../tests/fixtures/release-0.8/catalog"))
        .unwrap();
    let mut catalog = Catalog::new(ReplicaId(1));
    catalog.merge(open(&directory, "lab").load("catalog").pop().unwrap());
    let applied = Applied::new(catalog, None);
    assert_eq!(applied.problems, [""; 0]);

    let service = applied.services.iter().map(phalanx_config::ServiceSpec::definition).collect();
    let exported = phalanx_config::ServiceDefinitions { service }.to_toml();
    assert_eq!(exported, include_str!("../../tests/fixtures/release-0.8/services.toml"));
    for service in applied.services.iter() {
        let stored = applied.catalog.service(&crate::applied::identity(service)).unwrap();
        let mut records = crate::applied::definition(service);
        if service.has_one_writer() {
            // The next edit also spells out the defaults for one writer.
            let mut settings = service.definition();
            for (spec, backend) in service.backends.iter().zip(std::mem::take(&mut settings.backend)) {
                if backend.health.is_some() {
                    let record = serde_json::to_string(&backend).unwrap();
                    records.backends.insert(crate::applied::backend_identity(spec), record);
                }
            }
            records.settings = serde_json::to_string(&settings).unwrap();
        }
        assert_eq!(Some(records), stored.definition());
    }
}

/// Returns a copy of the state directory that a daemon of 0.9 has left.
fn directory_of_0_9() -> (TempDir, Arc<StateDirectory>) {
    let directory = TempDir::new().unwrap();
    for file in
        fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/release-0.9/state")).unwrap()
    {
        let file = file.unwrap();
        fs::copy(file.path(), directory.path().join(file.file_name())).unwrap();
    }
    let store = open(&directory, "lab");
    (directory, store)
}

#[test]
fn catalog_of_0_9_is_read_and_exchanged_as_by_that_release() {
    const RELEASED: &str = include_str!("../../tests/fixtures/release-0.9/messages.txt");
    fn assert_message<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(
        name: &str,
        message: &T,
    ) {
        let bytes = postcard::to_stdvec(message).unwrap();
        assert_same(RELEASED, name, &bytes);
        assert_eq!(postcard::from_bytes(&bytes).as_ref(), Ok(message));
    }
    let (_directory, store) = directory_of_0_9();
    let mut catalog = Catalog::new(ReplicaId(1));
    CatalogStore::load(store, &mut catalog);
    let applied = Applied::new(catalog, None);
    assert_eq!(applied.problems, [""; 0]);
    let mut services = applied.services.to_vec();
    services.sort_by(|a, b| a.name.cmp(&b.name));
    let service = services.iter().map(phalanx_config::ServiceSpec::definition).collect();
    let exported = phalanx_config::ServiceDefinitions { service }.to_toml();
    assert_eq!(exported, include_str!("../../tests/fixtures/release-0.9/services.toml"));

    let catalog = &applied.catalog;
    assert_message("digests", &(catalog.digest(), catalog.content_digest(), catalog.revisions().count()));
    // The bytes of records are in the daemon's fixture, in the request `Catalog`.
    let delta = catalog.answer(&catalog.pull());
    let ticket = serde_json::from_str(r#"{"since_ms":300,"member":2}"#).unwrap();
    assert_message("answer", &Answer { delta, ticket, wall_ms: Some(301), origin: Origin::Unknown });
    assert_message("origins", &[Origin::Own, Origin::Unknown, Origin::Foreign]);
    let progress =
        Progress { not_in_force: Some("a".into()), not_stored: Some("b".into()), has_state_directory: true };
    assert_message("progress", &(progress, LeftOut::from([("c".into(), "d".into())])));
}

#[test]
fn events_and_successors_of_0_9_are_read() {
    type Events = (u64, Vec<phalanx_admin::Event>);
    let (_directory, store) = directory_of_0_9();
    assert_eq!(store.load::<Events>("events").len(), 1);
    let events: Vec<_> =
        store.load_log::<Events>("events").into_iter().flat_map(|(_, events)| events).collect();
    assert!(events.iter().any(|event| event.text.starts_with("service web added by root")), "{events:?}");
    assert_eq!(store.successors(1_799_421_827_834), (Vec::new(), Duration::from_secs(30)));
}

#[test]
fn overrides_of_0_9_are_read() {
    let (_directory, store) = directory_of_0_9();
    let saved_at_ms = store.load::<serde_json::Value>("overrides")[0]["saved_at_ms"].as_u64().unwrap();
    let active = |after_ms: u64| {
        let overrides = override_store::load(&store, Origin::Own, saved_at_ms + after_ms);
        let now = Instant::now();
        let describe = |(subject, set): (_, &Override)| {
            let replaced = set.weight(now).filter(|_| set.value == OverrideValue::Drain);
            let replaced = replaced.map(|replaced| format!(" instead of {}", replaced.weight));
            format!("{}: {:?}{}", overrides.describe(subject), set.value, replaced.unwrap_or_default())
        };
        overrides.active(now).map(describe).collect::<Vec<_>>()
    };
    let expected = [
        "backend 10.0.1.23 of service dns: Weight(3)",
        "backend 10.0.1.21:80 of service web: Drain instead of 5",
        "backend 10.0.1.22:80 of service web: Weight(7)",
        "member 1: Weight(50)",
        "198.51.100.0/24 in all services: Block",
        "203.0.113.0/24 in service web: Block",
        "site a: Drain",
    ];
    let mut found = active(0);
    found.sort_by_key(|line| expected.iter().position(|one| one == line));
    assert_eq!(found, expected);
    assert_eq!(active(7_200_000).len(), expected.len() - 1, "weight 7 lasts for an hour");
}

/// As in [`format_1_is_read`], for the files of a member on a Kubernetes node.
#[test]
fn format_1_of_kubernetes_is_read() {
    let directory = TempDir::new().unwrap();
    let write = |name, bytes: &[u8]| fs::write(directory.path().join(name), bytes).unwrap();
    write("kubernetes-services", include_bytes!("../../tests/fixtures/format-1/kubernetes-services"));
    write("kubernetes-node", include_bytes!("../../tests/fixtures/format-1/kubernetes-node"));
    let store = open(&directory, "kubernetes");
    let ip = |text: &str| text.parse::<std::net::IpAddr>().unwrap();
    let nodes = ["192.0.2.11", "192.0.2.12", "192.0.2.13"].map(ip);

    let node = store.node_defaults("node1").unwrap();
    assert_eq!((node.address, node.seeds, node.site), (nodes[0], nodes.to_vec(), String::new()));

    let stored = store.kubernetes_services().unwrap();
    assert_eq!((stored.services.len(), stored.nodes.len()), (6, 3));
    assert_eq!(stored.nodes[1], [nodes[1], ip("2001:db8::c")]);
    let service = &stored.services[4];
    assert_eq!((&*service.name, service.address), ("default.local.7.udp", ip("192.0.2.240")));
    assert_eq!(service.protocol, phalanx_config::Protocol::Udp);
    let backends: Vec<_> = service.backends.iter().map(|one| (one.address, one.weight, one.drain)).collect();
    assert_eq!(backends, [(nodes[0], 1, false), (nodes[1], 1, true), (nodes[2], 1, false)]);
}
