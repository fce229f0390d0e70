//! What a change to the catalog does to connections.

use std::io::{Read as _, Write as _};
use std::time::Duration;

use phalanx_integration::{Connection, Site, at, backends, lossless_with_a_third_deviating, site, until};
use phalanx_lab::{LabAction, LabOptions};

use super::{assert_reports, document, with_catalog};

#[test]
fn random_changes_break_nothing() {
    lossless_with_a_third_deviating(LabOptions {
        duration: Some(Duration::from_secs(1)),
        ..site(200, &[at(0.2, LabAction::ChangeCatalog(30))])
    });
}

#[test]
fn removed_backend_drains_and_a_service_with_connections_is_only_removed_by_force() {
    let site = with_catalog(Site::builder(3));
    let mut old = site.open_many();
    assert_eq!(backends(&old), [1, 2].into());
    let mistyped = site.run_refused(2, &["backend", "remove", "web", "wbe1"]);
    assert!(mistyped.contains("nor a backend's name"), "{mistyped}");
    let mistyped = site.run_refused(2, &["backend", "remove", "wbe", "web1"]);
    assert!(mistyped.contains("there is no service wbe"), "{mistyped}");
    site.run_clean(2, &["backend", "remove", "web", &site.backend_address(1)]);
    assert_eq!(site.backends_in_use(), [2].into());
    old.iter_mut().for_each(Connection::assert_works);

    for words in [&["service", "remove", "web"][..], &["backend", "remove", "web", &site.backend_address(2)]]
    {
        let message = site.run_refused(3, words);
        assert!(message.contains("connection") && message.contains("--force"), "{message}");
    }
    old.iter_mut().for_each(Connection::assert_works);

    site.run_ok(3, &["service", "remove", "web", "--force"]);
    let Connection { client, server, .. } = &mut old[0];
    client.write_all(b"ping").expect("the client writes");
    server.set_read_timeout(Some(Duration::from_millis(500))).expect("a timeout");
    assert!(server.read(&mut [0]).is_err(), "the removed service still forwards");
}

#[test]
fn service_moves_from_the_files_to_the_catalog_without_a_broken_connection() {
    let site = Site::builder(3).state_dirs().start();
    let mut old = site.open_many();
    let source = |id| site.ask(id, "/v1/services")["services"][0]["source"].clone();

    // The applied service lacks a backend, so that half of the connections depend on their records after the move.
    assert_reports(
        &site.phalanx(1, &["apply", &document(&site, &[2])]),
        super::LAGGING,
        "the configuration file defines",
    );
    assert_eq!(site.backends_in_use(), [1, 2].into(), "the files win");
    assert!(site.ask(2, "/v1/services")["catalog"]["conflicts"][0].is_string());
    for id in site.ids() {
        assert_eq!(source(id), "file");
        site.configure(id, "");
        site.run_ok(id, &["reload"]);
        until("the applied service is in force", || source(id) == "api");
        old.extend(site.open_many());
        old.iter_mut().for_each(Connection::assert_works);
    }
    assert_eq!(site.backends_in_use(), [2].into());
}
