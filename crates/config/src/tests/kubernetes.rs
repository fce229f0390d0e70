//! Tests `[kubernetes]`, the settings that come from a Node, and the files of a Secret.

use std::os::unix::fs::{PermissionsExt as _, symlink};

use super::*;
use crate::keys::KeyFileError;

/// The file of a DaemonSet. Line 9 has the pool's addresses.
const SHARED: &str = r#"[member]
[cluster]
name = "lab"
key_file = "cluster.key"
hash_seed = "6b1f0a5d2c8e49738f1d3b7a90c2e4f6"
[kubernetes]
[[kubernetes.pool]]
name = "lan"
addresses = ["192.0.2.0/28", "192.0.2.100 - 192.0.2.120", "2001:db8::1"]
"#;

/// The pod on `node1`, whose `eth0` has 10.0.1.11.
struct Pod {
    has_kubernetes: bool,
}

impl Environment for Pod {
    fn interface_exists(&self, name: &str) -> bool {
        name.starts_with("eth")
    }

    fn read_keys(&self, path: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        FakeHost.read_keys(path)
    }

    fn network(&self) -> Option<&dyn Network> {
        Some(self)
    }

    fn has_kubernetes(&self) -> bool {
        self.has_kubernetes
    }

    fn node_name(&self) -> Option<String> {
        Some("node1".to_owned())
    }
}

impl Network for Pod {
    fn route_to(&self, _: std::net::IpAddr) -> Option<RouteInfo> {
        None
    }

    fn addresses(&self) -> Vec<(std::net::IpAddr, u8)> {
        vec![([10, 0, 1, 11].into(), 24)]
    }

    fn interface_with(&self, _: std::net::IpAddr) -> Option<String> {
        Some("eth0".to_owned())
    }

    fn uplinks(&self) -> Vec<String> {
        vec!["bond0".to_owned(), "eth0".to_owned()]
    }
}

fn in_pod(text: &str, purpose: Purpose<'_>) -> Result<Config, Vec<ConfigError>> {
    from_toml::build(Path::new("/etc/phalanx/phalanx.toml"), text, &Pod { has_kubernetes: true }, purpose)
}

fn node() -> NodeDefaults {
    let seeds = vec![[10, 0, 1, 11].into(), [10, 0, 1, 12].into()];
    NodeDefaults { address: seeds[0], seeds, site: "east".to_owned() }
}

#[test]
fn node_supplies_the_identity_also_in_a_reload() {
    let first = in_pod(SHARED, Purpose::Start).unwrap();
    assert_eq!((first.awaited_node(), &first.warnings[..]), (Some("node1"), &[][..]));

    let config = in_pod(SHARED, Purpose::OnNode(&node())).unwrap();
    assert_eq!((config.awaited_node(), config.member.id), (None, MemberId(0x0a00_010b)));
    assert_eq!(
        (config.member.site.as_str(), &config.forwarder.interfaces[..]),
        ("east", &["eth0".to_owned(), "bond0".to_owned()][..])
    );
    assert_eq!(config.member.seeds[1].address, "10.0.1.12:7946".parse().unwrap());
    assert_eq!(in_pod(SHARED, Purpose::Reload(&config)).unwrap(), config);

    let changed = in_pod(&SHARED.replace("/28", "/29"), Purpose::Reload(&config)).unwrap();
    assert_eq!(config.settings_that_need_restart(&changed), [""; 0]);
    assert_eq!(config.reloaded(changed.clone()).kubernetes, changed.kubernetes);
}

#[test]
fn interface_of_a_pool_is_added_by_a_restart() {
    let config = in_pod(SHARED, Purpose::OnNode(&node())).unwrap();
    let text = format!("{SHARED}interfaces = [\"eth1\", \"absent0\"]");
    let changed = in_pod(&text, Purpose::Reload(&config)).unwrap();
    assert_eq!(changed.forwarder.interfaces, ["eth0", "bond0", "eth1"]);
    assert_eq!(config.settings_that_need_restart(&changed), ["forwarder.interfaces"]);
    let listed = in_pod(&format!("{text}\n[forwarder]\ninterfaces = [\"eth0\"]"), Purpose::OnNode(&node()));
    assert_eq!(listed.unwrap().forwarder.interfaces, ["eth0"]);
}

#[test]
fn placement_follows_the_pool_and_the_labels() {
    const EXCLUDED: &str = KubernetesConfig::EXCLUSION_LABEL;
    let is_placed = |text: &str, label: &str| {
        let labels = [(label.to_owned(), "a".to_owned())].into();
        in_pod(text, Purpose::Start).unwrap().placement([192, 0, 2, 1].into(), &labels) == Placement::Anywhere
    };
    for (limit, label, expected) in [
        ("", "edge", true),
        ("", EXCLUDED, false),
        ("nodes = ['node1']", "edge", true),
        ("nodes = ['node2']", "edge", false),
        ("node_selector = ['edge=a', 'edge', '!core', 'core!=a', 'edge!=b']", "edge", true),
        ("node_selector = ['edge', 'edge=b']", "edge", false),
        ("node_selector = ['!edge']", "edge", false),
        ("node_selector = ['edge!=a']", "edge", false),
    ] {
        assert_eq!(is_placed(&format!("{SHARED}{limit}"), label), expected, "{limit} {label}");
    }
    assert!(is_placed(
        &SHARED.replace("[kubernetes]", "[kubernetes]\nignore_exclusion_label = true"),
        EXCLUDED
    ));
}

#[test]
fn file_wins_over_the_node() {
    let with = |lines: &str, purpose| {
        in_pod(&SHARED.replace("[member]", &format!("[member]\n{lines}")), purpose).unwrap()
    };
    let node = node();
    let member = with("site = \"west\"\naddress = \"10.0.3.11\"\nid = 5", Purpose::OnNode(&node)).member;
    assert_eq!(
        (member.site.as_str(), member.address, member.id),
        ("west", [10, 0, 3, 11].into(), MemberId(5))
    );
    assert_eq!(with("seeds = [\"10.0.1.11\"]", Purpose::Start).awaited_node(), None);
    let outside =
        in_pod(&SHARED.replace("[kubernetes]", "[kubernetes]\nnode = \"\""), Purpose::Start).unwrap_err();
    assert_eq!(outside[0].field, "member.address");
}

#[test]
fn shown_section_round_trips() {
    let fields = "[kubernetes]\nclass = \"example.org/lb\"\ndefault_class = true\nkubeconfig = \"admin.conf\"\n\
                  namespace = \"lb\"\nmethod = \"gue\"";
    let limits = "nodes = ['a']\nnamespaces = ['b']\ninterfaces = ['c']\nnode_selector = ['d!=e', '!f']";
    let config =
        in_pod(&(SHARED.replace("[kubernetes]", fields) + limits), Purpose::OnNode(&node())).unwrap();
    let kubernetes = config.kubernetes.as_ref().unwrap();
    assert_eq!(kubernetes.kubeconfig.as_deref(), Some(Path::new("/etc/phalanx/admin.conf")));
    assert_eq!(kubernetes.pools[0].addresses[1].to_string(), "192.0.2.100-192.0.2.120");
    let shown = config.to_toml().unwrap();
    let text = [SHARED.split("[kubernetes]").next().unwrap(), &shown[shown.find("[kubernetes]").unwrap()..]]
        .concat();
    assert_eq!(in_pod(&text, Purpose::Start).unwrap().kubernetes, config.kubernetes);
}

#[test]
fn mistakes_are_reported_with_their_line() {
    let second_pool = "::1\"]\n[[kubernetes.pool]]\nname = \"lan\"\naddresses = [\"10.9.0.1\"]";
    for (from, to, line, words) in [
        ("192.0.2.0/28", "192.0.2.1/28", 9, "write \"192.0.2.0/28\""),
        ("192.0.2.0/28", "192.0.2.0/25", 9, "overlaps 192.0.2.0/25 on line 9"),
        ("192.0.2.0/28", "10.0.0.9-10.0.0.1", 9, "write \"10.0.0.1-10.0.0.9\""),
        ("192.0.2.0/28", "10.0.0.9-2001:db8::9", 9, "mixes IPv4 and IPv6"),
        ("192.0.2.0/28", "10.0.0.1-9", 9, "expected an address, a prefix"),
        ("192.0.2.0/28", "126.0.0.1-128.0.0.1", 9, "cannot be VIPs"),
        ("192.0.2.0/28", "ff02::/120", 9, "cannot be VIPs"),
        ("addresses = [", "addresses = [] # ", 9, "the list is empty"),
        ("addresses = [", "# ", 7, "lacks this required field"),
        ("::1\"]", "::1\"]\nnode_selector = ['a == b']", 10, "expected a label"),
        ("::1\"]", "::1\"]\nnamespaces = ['Shop']", 10, "expected a namespace"),
        ("::1\"]", "::1\"]\ninterfaces = ['eth*']", 10, "name of an interface"),
        ("::1\"]", second_pool, 11, "two pools are named lan"),
        ("[kubernetes]", "[kubernetes]\nmethod = \"nat\"", 7, "kubernetes.method"),
        ("[kubernetes]", "[kubernetes]\nclass = \"a/b/c\"", 7, "kubernetes.class"),
        ("[kubernetes]", "[kubernetes]\nnamespace = \"a.b\"", 7, "kubernetes.namespace"),
        ("[kubernetes]", "[kubernetes]\nnode = \"Node1\"", 7, "lower-case"),
        ("[kubernetes]", "[kubernetes]\nclas = \"a\"", 7, "write class"),
    ] {
        let errors = in_pod(&SHARED.replacen(from, to, 1), Purpose::Start).unwrap_err();
        assert_eq!(errors.len(), 1, "{errors:#?}");
        assert_error(&errors[0].to_string(), line, &[words]);
    }
}

#[test]
fn build_without_the_controller_refuses_the_section() {
    let errors =
        Config::parse(Path::new("/etc/phalanx/phalanx.toml"), SHARED, &Pod { has_kubernetes: false })
            .unwrap_err();
    assert_eq!(errors.len(), 1, "{errors:#?}");
    assert_error(&errors[0].to_string(), 6, &["--features kubernetes"]);
}

#[test]
fn key_and_seed_are_read_through_the_symlinks_of_a_secret_volume() {
    let directory = tempfile::tempdir().unwrap();
    let (key, seed) = (directory.path().join("..key"), directory.path().join("..seed"));
    keys::generate(&key).unwrap();
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o400)).unwrap();
    symlink(&key, directory.path().join("cluster.key")).unwrap();
    symlink(&seed, directory.path().join("hash-seed")).unwrap();
    let text = SMALL.replace("eth0", "lo").replace("hash_seed = ", "hash_seed_file = \"hash-seed\" # ");
    let read = |text: &str| Config::parse(&directory.path().join("phalanx.toml"), text, &System::default());
    let error = |text: &str| read(text).unwrap_err()[0].to_string();

    assert!(error(&text).contains(":7: cluster.hash_seed_file: "), "{}", error(&text));
    std::fs::write(&seed, "00112233445566778899aabbccddeef\n").unwrap();
    assert!(error(&text).contains("found 31 digits") && !error(&text).contains("001122"));
    std::fs::write(&seed, "00112233445566778899aabbccddeeff\n").unwrap();
    assert_eq!(read(&text).unwrap().cluster.hash_seed, good(SMALL).cluster.hash_seed);
    assert!(error(&text.replace(" # ", "\nhash_seed = ")).contains("is set too"));
}
