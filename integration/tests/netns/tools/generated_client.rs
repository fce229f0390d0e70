//! Tests a client that is generated from a running member's `/openapi.json`.

use std::fs;
use std::process::Command;

use phalanx::lab::metrics;

use super::cluster_fixture::{Site, output};

/// Runs a command that must succeed.
fn run(site: &Site, command: &mut Command) {
    let output = output(&site.world.members[0].netns, command.current_dir(site.directory.path()));
    println!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn generated_client_reads_state_and_errors_and_drains_a_backend() {
    let site = Site::start();
    let (status, description) =
        metrics::get(&site.world.members[0].netns, "/openapi.json").expect("an answer");
    assert_eq!(status, 200);
    fs::write(site.directory.path().join("openapi.json"), description).expect("write");
    run(
        &site,
        Command::new("openapi-python-client")
            .args(["generate", "--path", "openapi.json", "--output-path", "phalanx_client", "--meta", "none"])
            .arg("--fail-on-warning"),
    );
    run(
        &site,
        Command::new("python")
            .args(["-c", include_str!("client.py")])
            .arg(site.socket(1))
            .arg(site.world.target().to_string())
            .arg(site.world.backends[0].v4.to_string()),
    );
    site.finish();
}
