//! Tests `forwarder.kind`.

use std::path::Path;

use crate::fixtures::{FakeHost, SMALL, good};
use crate::read::from_toml;
use crate::read::purpose::Purpose;
use crate::{Config, ForwarderKind, names_forwarder};

fn with_kind(kind: &str) -> String {
    SMALL.replace("[forwarder]", &format!("[forwarder]\nkind = {kind:?}"))
}

fn reloaded(running: &Config, text: &str) -> Config {
    from_toml::build(Path::new("/etc/phalanx/phalanx.toml"), text, &FakeHost, Purpose::Reload(running))
        .unwrap()
}

#[test]
fn only_a_file_without_kind_gets_advice_and_it_keeps_raw_sockets() {
    assert_eq!(good(SMALL).forwarder.kind_name(), "rawsock");
    assert!(!names_forwarder(SMALL));
    assert!(names_forwarder(&with_kind("rawsock")) && names_forwarder("forwarder = { kind = \"auto\" }"));
}

#[test]
fn reload_keeps_the_choice_of_auto() {
    let mut running = good(&with_kind("auto"));
    assert_eq!((running.forwarder.kind_name(), running.forwarder.kind), ("auto", ForwarderKind::Rawsock));
    running.forwarder.kind = ForwarderKind::Tc;
    assert!(running.needs_restart(&reloaded(&running, &with_kind("auto"))).is_empty());
    assert_eq!(running.needs_restart(&reloaded(&running, SMALL)), ["[forwarder]"]);

    let running = good(SMALL);
    assert_eq!(running.needs_restart(&reloaded(&running, &with_kind("auto"))), ["[forwarder]"]);
}
