//! The manual's table of settings that work together is what the reader accepts.

use crate::fixtures::{SMALL, parse};

const PAGE: &str = include_str!("../../../../docs/reference/combinations.md");

const METHODS: [&str; 5] = ["l2", "ipip", "gue", "nat", "snat"];

/// A row's name, and its lines in `[[service]]` and in `[cluster]`. `OTHER` stands for an address of the other family.
type Feature = (&'static str, &'static str, &'static str);

const FEATURES: [Feature; 13] = [
    ("UDP", "protocol = \"udp\"", ""),
    ("`stateless`", "protocol = \"udp\"\nstateless = true", ""),
    ("a range of ports", "port = \"80-90\"", ""),
    ("backends of the other family", "backend = [{ address = \"OTHER\" }]", ""),
    ("`affinity` alone", "affinity = \"client\"", ""),
    ("`affinity_timeout`", "affinity = \"client\"\naffinity_timeout = \"1m\"", ""),
    ("`least_connections`", "balance = \"least_connections\"", ""),
    ("`slow_start`", "slow_start = \"30s\"", ""),
    ("`eject_for`", "eject_for = \"1m\"", ""),
    ("`previous`", "previous = \"OLD\"", ""),
    ("`backends = \"members\"`", "backends = \"members\"", ""),
    ("`owner_site = \"entry\"`", "", "owner_site = \"entry\"\nsites = [\"a\", \"b\"]"),
    ("the `crc8` scores", "", "scoring = \"crc8-highest\""),
];

/// The VIP, a backend, an address of the other family, the previous load balancer and the source prefix.
const FAMILIES: [[&str; 5]; 2] = [
    ["192.0.2.1", "10.0.2.21", "2001:db8:2::21", "10.0.1.9", "10.0.2.224/28"],
    ["2001:db8::1", "2001:db8:2::21", "10.0.2.21", "2001:db8:1::9", "2001:db8:2::e0/124"],
];

fn file(method: &str, features: &[Feature], [vip, backend, other, old, source]: [&str; 5]) -> String {
    let mut lines: Vec<&str> = features.iter().flat_map(|feature| feature.1.lines()).collect();
    lines.sort_unstable();
    lines.dedup();
    let mut service = lines.join("\n").replace("OTHER", other).replace("OLD", old);
    for (key, default, is_needed) in [
        ("port", "port = 80".to_owned(), true),
        ("backend", format!("backend = [{{ address = \"{backend}\" }}]"), true),
        ("source", format!("source = \"{source}\""), method == "snat"),
    ] {
        if is_needed && !lines.iter().any(|line| line.starts_with(key)) {
            service += &format!("\n{default}");
        }
    }
    let cluster: Vec<&str> = features.iter().map(|feature| feature.2).collect();
    let head = SMALL[..SMALL.find("[[service]]").unwrap()]
        .replace("[cluster]", &format!("site = \"a\"\n[cluster]\n{}", cluster.join("\n")));
    format!("{head}[[service]]\nname = \"web\"\naddress = \"{vip}\"\nmethod = \"{method}\"\n{service}\n")
}

/// Whether the reader accepts the features together. The address family must not matter.
fn is_accepted(method: &str, features: &[Feature]) -> bool {
    let [v4, v6] = FAMILIES.map(|family| parse(&file(method, features, family)).err());
    assert_eq!(v4.is_none(), v6.is_none(), "{method} with {features:?}: {v4:?}, {v6:?}");
    v4.is_none()
}

fn row(feature: Feature) -> String {
    let methods: Vec<&str> = METHODS.into_iter().filter(|method| is_accepted(method, &[feature])).collect();
    let conflicts = FEATURES.into_iter().filter(|other| *other != feature).filter(|other| {
        let shared = methods.iter().filter(|method| is_accepted(method, &[*other]));
        let results: Vec<bool> = shared.map(|method| is_accepted(method, &[feature, *other])).collect();
        assert!(
            results.windows(2).all(|pair| pair[0] == pair[1]),
            "the table has no place for {feature:?} with {other:?}"
        );
        results.contains(&false)
    });
    let conflicts: Vec<&str> = conflicts.map(|other| other.0).collect();
    let cells = METHODS.map(|method| if methods.contains(&method) { "yes" } else { "no" });
    format!("| {} | {} | {} |", feature.0, cells.join(" | "), conflicts.join(", "))
}

#[test]
fn table_in_the_manual_is_what_the_reader_accepts() {
    let rows = FEATURES.map(row);
    let table: Vec<&str> = PAGE.lines().filter(|line| line.starts_with('|')).skip(2).collect();
    assert!(table == rows, "the table should have these rows:\n{}", rows.join("\n"));
}
