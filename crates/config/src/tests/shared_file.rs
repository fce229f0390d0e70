//! Tests the fields whose defaults come from the host, which let all members share one file.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use phalanx_flow::MemberId;
use phalanx_linux::RouteKind;

use crate::fixtures::{FakeHost, SMALL};
use crate::keys::{ClusterKey, KeyFileError};
use crate::read::from_toml;
use crate::read::purpose::Purpose;
use crate::{Config, ConfigError, Environment, Network, RouteInfo, System};

/// A host whose addresses are on `eth0`, except those in 10.9.0.0/16, which are on `lo`. Each has a route to the
/// addresses that begin with the same four characters.
struct Host(&'static [&'static str]);

impl Environment for Host {
    fn interface_exists(&self, name: &str) -> bool {
        FakeHost.interface_exists(name)
    }

    fn read_keys(&self, path: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        FakeHost.read_keys(path)
    }

    fn network(&self) -> Option<&dyn Network> {
        Some(self)
    }

    fn state_directory(&self) -> Option<PathBuf> {
        Some("/var/lib/phalanx".into())
    }

    fn check_directory(&self, path: &Path) -> std::io::Result<()> {
        if path.starts_with("/usr") { Err(std::io::ErrorKind::ReadOnlyFilesystem.into()) } else { Ok(()) }
    }
}

impl Network for Host {
    fn route_to(&self, destination: IpAddr) -> Option<RouteInfo> {
        let text = destination.to_string();
        let source = self.0.iter().find(|own| own[..4] == text[..4])?.parse().ok();
        let kind = if self.0.contains(&text.as_str()) { RouteKind::Local } else { RouteKind::Unicast };
        Some(RouteInfo { interface: "eth0".to_owned(), gateway: None, source, kind })
    }

    fn addresses(&self) -> Vec<(IpAddr, u8)> {
        self.0.iter().map(|own| (own.parse().unwrap(), 24)).collect()
    }

    fn interface_with(&self, address: IpAddr) -> Option<String> {
        let text = address.to_string();
        self.0
            .contains(&text.as_str())
            .then(|| if text.starts_with("10.9.") { "lo" } else { "eth0" }.to_owned())
    }
}

const SEEDS: &str = "seeds = [\"10.0.1.11\", \"2@10.0.1.12\", \"3@10.0.1.13:7000\", \"10.1.1.14\"]";

/// Reads a file that has only `lines` in `[member]`, and neither `[forwarder]` nor services.
fn read_for(
    purpose: Purpose<'_>,
    lines: &str,
    host: &'static [&'static str],
) -> Result<Config, Vec<ConfigError>> {
    let cluster = &SMALL[SMALL.find("[cluster]").unwrap()..SMALL.find("[forwarder]").unwrap()];
    let cluster = cluster.replace("00112233445566778899aabbccddeeff", "371d25bb72b81d4686db68c7e93c1128");
    let text = format!("[member]\n{lines}\n{cluster}");
    from_toml::build(Path::new("/etc/phalanx/phalanx.toml"), &text, &Host(host), purpose)
}

fn read(lines: &str, host: &'static [&'static str]) -> Config {
    read_for(Purpose::Start, lines, host).unwrap_or_else(|errors| panic!("{lines}: {errors:#?}"))
}

#[test]
fn only_a_routed_address_gives_way_to_a_better_one() {
    let routed: &[&str] = &["10.0.7.7"];
    // The lines of the file, the host's addresses at the start and later, and the better address.
    for (lines, at_start, later, expected) in [
        ("", routed, routed, None),
        ("", routed, &["10.0.7.7", "10.0.1.11"], Some("10.0.1.11")),
        ("", routed, &["10.0.1.50"], Some("10.0.1.50")),
        ("", routed, &[], None),
        ("", &["10.0.1.11"], routed, None),
        ("address = \"10.0.7.7\"", routed, &["10.0.7.7", "10.0.1.11"], None),
    ] {
        let member = read(&format!("{SEEDS}\n{lines}"), at_start).member;
        let better = member.better_address(&Host(later)).map(|address| address.to_string());
        assert_eq!(better.as_deref(), expected, "{lines} {at_start:?} {later:?}");
    }
}

#[test]
fn address_and_id_follow_from_the_seeds_and_the_host() {
    let cases: [(&str, &'static [&'static str], &str, u32); 7] = [
        ("", &["10.0.7.7", "10.0.1.11"], "10.0.1.11", 0x0a00_010b),
        ("", &["10.0.1.12"], "10.0.1.12", 2),
        // The seed on another port is another member on the same host.
        ("", &["10.0.1.13"], "10.0.1.13", 0x0a00_010d),
        ("", &["10.1.1.99"], "10.1.1.99", 0x0a01_0163),
        ("id = 9", &["10.0.1.11"], "10.0.1.11", 9),
        ("id = 2", &["10.0.1.11", "10.0.1.12"], "10.0.1.12", 2),
        ("address = \"10.0.1.12\"", &["10.0.1.11", "10.0.1.12"], "10.0.1.12", 2),
    ];
    for (line, host, address, id) in cases {
        let config = read(&format!("{SEEDS}\n{line}"), host);
        assert_eq!((config.member.address, config.member.id), (address.parse().unwrap(), MemberId(id)));
        assert_eq!((config.forwarder.interfaces, config.warnings), (vec!["eth0".to_owned()], vec![]));
    }
}

#[test]
fn id_of_an_ipv6_address_never_changes() {
    let seeds = "seeds = [\"fd00:1::11\", \"[fd00:2::11]:7946\"]";
    let ids = [read(seeds, &["fd00:1::11"]), read(seeds, &["fd00:2::11"])].map(|config| config.member.id.0);
    assert_eq!(ids, [2_119_501_242, 1_420_567_583]);
}

#[test]
fn ambiguous_or_unknown_defaults_are_errors() {
    let cases: [(&str, &'static [&'static str], &str); 8] = [
        ("", &["10.0.1.11"], "member.address: the address cannot be derived without seeds"),
        ("seeds = [\"lb1\"]", &["10.0.1.11"], "member.seeds: expected a seed"),
        (SEEDS, &["10.0.1.11", "10.0.1.12"], "several seeds (10.0.1.11 and 10.0.1.12)"),
        (SEEDS, &["10.0.1.99", "10.1.1.99"], "several addresses (10.0.1.99 and 10.1.1.99)"),
        (SEEDS, &[], "neither a seed's address nor a route"),
        ("seeds = [\"fe80::1\"]", &["fe80::2"], "neither a seed's address nor a route"),
        ("seeds = [\"10.9.0.1\"]", &["10.9.0.1"], "forwarder.interfaces: this field has no default"),
        (&format!("{SEEDS}\nid = 2"), &["10.0.1.11"], "ID 2 is used for both"),
    ];
    for (lines, host, words) in cases {
        let errors = read_for(Purpose::Start, lines, host).expect_err(words);
        assert!(errors.len() == 1 && errors[0].to_string().contains(words), "{words}: {errors:#?}");
    }
}

#[test]
fn check_and_reload_only_warn_without_a_route() {
    let running = read(SEEDS, &["10.0.1.12"]);
    let [checked, reloaded] =
        [Purpose::Check, Purpose::Reload(&running)].map(|purpose| read_for(purpose, SEEDS, &[]).unwrap());
    assert_eq!(running.needs_restart(&reloaded), [""; 0]);
    for (config, words) in [(checked, "checked for 10.0.1.11"), (reloaded, "could not restart now")] {
        assert!(
            config.warnings.len() == 1 && config.warnings[0].message.contains(words),
            "{:?}",
            config.warnings
        );
    }
    let moved = read_for(Purpose::Reload(&running), SEEDS, &["10.0.1.11"]).unwrap();
    assert!(running.settings_that_need_restart(&moved).contains(&"member.address".to_owned()));
}

#[test]
fn state_directory_has_a_default_and_is_never_an_error() {
    for (line, expected, warnings) in [
        ("", Some("/var/lib/phalanx"), 0),
        ("state_dir = \"state\"", Some("/etc/phalanx/state"), 0),
        ("state_dir = \"/usr/state\"", Some("/usr/state"), 1),
        // The warning is about having neither services nor a place to store them.
        ("state_dir = \"\"", None, 1),
    ] {
        let config = read(&format!("{SEEDS}\n{line}"), &["10.0.1.11"]);
        assert_eq!((config.member.state_dir, config.warnings.len()), (expected.map(PathBuf::from), warnings));
    }
}

#[test]
fn system_accepts_a_directory_that_exists_or_can_be_created() {
    let temporary = std::env::temp_dir();
    let is_usable = |path: &Path| System::default().check_directory(path).is_ok();
    assert!(is_usable(&temporary) && is_usable(&temporary.join("phalanx-absent")));
    assert!(!is_usable(&temporary.join("phalanx-absent/state")) && !is_usable(Path::new("/dev/null")));
}
