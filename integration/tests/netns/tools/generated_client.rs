//! Tests a client that is generated from a running member's `/openapi.json`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

use phalanx_integration::{Site, output, program, stdout_of};

use super::cluster_fixture::{finish, start};

/// The secrets of the tokens `ci` and `monitor`.
const SECRETS: [&str; 2] = ["secret-of-the-writer", "secret-of-the-reader"];

/// Runs a command that must succeed.
fn run(site: &Site, command: &mut Command) {
    println!("{}", stdout_of(&site.host(1).netns, command.current_dir(site.directory.path())));
}

/// Generates the package `phalanx_client` in the site's directory.
fn generate(site: &Site) {
    let (status, description) = site.get(1, "/openapi.json").expect("an answer");
    assert_eq!(status, 200);
    fs::write(site.directory.path().join("openapi.json"), description).expect("write");
    run(
        site,
        Command::new("openapi-python-client")
            .args(["generate", "--path", "openapi.json", "--output-path", "phalanx_client", "--meta", "none"])
            .arg("--fail-on-warning"),
    );
}

#[test]
fn generated_client_reads_state_and_errors_and_drains_a_backend() {
    let (site, traffic) = start(|_| String::new());
    generate(&site);
    run(
        &site,
        Command::new("python")
            .args(["-c", include_str!("client.py")])
            .arg(site.member(1).socket())
            .arg(site.world.target().to_string())
            .arg(site.world.backends[0].v4.to_string()),
    );
    finish(traffic);
}

/// Creates the second member's certificate, as the manual does, and its token file. Returns the settings for them.
fn credentials(site: &Site) -> String {
    let directory = site.directory.path();
    let openssl = Command::new("openssl")
        .args(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 365 -subj /CN=phalanx"
                .split(' '),
        )
        .args(
            "-addext basicConstraints=critical,CA:FALSE -keyout admin.key -out admin.crt -addext".split(' '),
        )
        .arg(format!("subjectAltName=IP:{}", site.host(2).v4))
        .current_dir(directory)
        .output();
    assert!(openssl.expect("openssl is in PATH").status.success());
    let ([writer, reader], tokens) = (SECRETS, directory.join("tokens"));
    fs::write(&tokens, format!("ci read-write {writer}\nmonitor read-only {reader}\n")).expect("write");
    fs::set_permissions(tokens, fs::Permissions::from_mode(0o600)).expect("chmod");
    "tls_cert = \"admin.crt\"\ntls_key = \"admin.key\"\ntoken_file = \"tokens\"".to_owned()
}

#[test]
fn generated_client_changes_the_catalog_over_tls() {
    let (site, traffic) = start(credentials);
    let (directory, member) = (site.directory.path(), site.host(2));
    generate(&site);
    run(
        &site,
        Command::new("python")
            .args(["-c", include_str!("client_tls.py")])
            .args([format!("{}:7980", member.v4), site.world.backends[0].v4.to_string()])
            .args(SECRETS),
    );
    let log = site.log(2);
    for (event, author) in [("service changed", "ci (alice)"), ("override set", "ci"), ("reload", "ci")] {
        let author = format!("\"{author}\"");
        assert!(
            log.lines().any(|line| line.contains(event) && line.contains(&author)),
            "{event} by {author}"
        );
    }
    assert!(!SECRETS.iter().any(|secret| log.contains(secret)), "a secret is in the log");

    let check = || output(&member.netns, Command::new(program()).arg("check").arg(site.config_path(2)));
    let accepted = check();
    assert!(accepted.status.success() && !String::from_utf8_lossy(&accepted.stdout).contains("admin.listen"));
    fs::write(directory.join("admin.crt"), "").expect("write");
    let refused = check();
    assert_eq!(refused.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&refused.stderr).contains("admin.crt: admin.tls_cert"));
    finish(traffic);
}
