//! The service catalog with real members: changes under traffic, replication and storage.

mod automation;
mod changes;
mod replication;
mod retirement;
mod secrets;
mod storage;

use std::process::Output;

use phalanx_integration::{Site, SiteBuilder, text};
use serde_json::Value;

/// The exit status of a change that was accepted, but that some member lacks.
const LAGGING: i32 = 3;

/// Starts members with state directories, and applies the service with both backends.
fn with_catalog(builder: SiteBuilder) -> Site {
    let mut site = builder.state_dirs().build();
    site.start("");
    site.run_clean(1, &["apply", &document(&site, &[1, 2])]);
    site
}

/// Writes a document that defines the service with these backends, and returns its path.
fn document(site: &Site, numbers: &[u32]) -> String {
    let mut file = site.file.clone();
    file.backends.retain(|backend| numbers.contains(&backend.number));
    let path = site.directory.path().join("services.toml");
    std::fs::write(&path, file.services_toml()).expect("write");
    path.display().to_string()
}

/// Returns a member's applied services.
fn exported(site: &Site, member: u32) -> Value {
    site.ask(member, "/v1/services/-/export")["service"].take()
}

/// Asserts a command's exit status, and that it printed `words`.
#[track_caller]
fn assert_reports(output: &Output, status: i32, words: &str) {
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    assert!((text(&output.stdout) + &text(&output.stderr)).contains(words), "no {words:?} in {output:?}");
}
