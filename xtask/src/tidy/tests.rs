//! Tests each check with valid and invalid input.
use super::*;

fn source(path: &str, text: &str) -> Source {
    Source { path: path.into(), text: text.to_owned() }
}

fn workspace(texts: &[(&str, &str)]) -> Manifests {
    let sources: Vec<_> = texts.iter().map(|(path, text)| source(path, text)).collect();
    manifests(&sources).unwrap()
}

const FLOW: (&str, &str) = ("crates/flow/Cargo.toml", "[package]\nname = \"phalanx-flow\"\n");

#[test]
fn only_upward_dependency_is_reported() {
    let replication = |dependency: &str| {
        let text =
            format!("[package]\nname = \"phalanx-replication\"\n[dependencies]\n{dependency} = \"1\"\n");
        dependencies(&workspace(&[
            FLOW,
            ("crates/forwarder/Cargo.toml", "[package]\nname = \"phalanx-forwarder\"\n"),
            ("crates/replication/Cargo.toml", &text),
        ]))
    };
    assert!(replication("phalanx-flow").is_empty());
    assert!(replication("serde").is_empty());
    assert_eq!(replication("phalanx-forwarder").len(), 1);
    assert_eq!(
        replication("tokio").len(),
        2,
        "tokio is both restricted to the program and banned in core crates"
    );
    assert_eq!(replication("libc").len(), 1);
}

#[test]
fn dependency_of_flow_and_unlisted_crate_are_reported() {
    let flow = "[package]\nname = \"phalanx-flow\"\n[target.'cfg(unix)'.dependencies]\nserde = \"1\"\n";
    assert_eq!(dependencies(&workspace(&[("crates/flow/Cargo.toml", flow)])).len(), 1);
    let dev = "[package]\nname = \"phalanx-flow\"\n[dev-dependencies]\nproptest = \"1\"\n";
    assert!(dependencies(&workspace(&[("crates/flow/Cargo.toml", dev)])).is_empty());
    assert_eq!(dependencies(&workspace(&[("x/Cargo.toml", "[package]\nname = \"phalanx-x\"\n")])).len(), 1);
    let own = "[package]\nname = \"ebpf\"\n[workspace]\n";
    assert!(dependencies(&workspace(&[("ebpf/Cargo.toml", own)])).is_empty());
}

#[test]
fn core_crate_without_clock_ban_is_reported() {
    let manifest = "[package]\nname = \"phalanx-membership\"\n[lints]\nworkspace = true\n";
    let manifests = workspace(&[("crates/membership/Cargo.toml", manifest)]);
    let bans: Vec<_> = BANNED_IN_CORES.iter().map(|path| format!("{{ path = \"{path}\" }}")).collect();
    let clippy = format!("disallowed-methods = [{}]", bans.join(", "));
    assert!(lints(&manifests, &[source("crates/membership/clippy.toml", &clippy)]).is_empty());
    assert_eq!(lints(&manifests, &[]).len(), BANNED_IN_CORES.len());
}

#[test]
fn crate_without_workspace_lints_is_reported() {
    let manifests = workspace(&[("crates/linux/Cargo.toml", "[package]\nname = \"phalanx-linux\"\n")]);
    assert_eq!(lints(&manifests, &[]).len(), 1);
    let safe = source("crates/linux/src/lib.rs", "#![forbid(unsafe_code)]\n");
    assert!(lints(&manifests, &[safe]).is_empty());
}

#[test]
fn ignore_attribute_is_reported_only_in_code() {
    let attribute = format!("#[{}]\nfn f() {{}}", "ignore");
    assert_eq!(ignored(&[source("a.rs", &attribute)]).len(), 1);
    assert_eq!(ignored(&[source("a.rs", &attribute.replace(']', " = \"slow\"]"))]).len(), 1);
    assert!(ignored(&[source("a.rs", "// No `#[ignore]` here."), source("a.md", &attribute)]).is_empty());
}

#[test]
fn broken_links_are_reported() {
    let paths: BTreeSet<PathBuf> = ["docs", "docs/a.md", "docs/b.md", "README.md"].map(PathBuf::from).into();
    let found = |text: &str| {
        links::check(
            &[source("docs/a.md", text), source("docs/b.md", "# One, `two`\n```\n# Three\n```\n")],
            &paths,
        )
    };
    for good in [
        "[b](b.md)",
        "[r](../README.md)",
        "[d](../docs)",
        "[x](https://x.org/y)",
        "[h](b.md#one-two)",
        "`[c](c.md)`",
    ] {
        assert!(found(good).is_empty(), "{good}");
    }
    assert!(found("```\n[c](c.md)\n```\n").is_empty());
    for bad in [
        "[c](c.md)",
        "[out](../../x.md)",
        "[h](b.md#three)",
        "![i](i.svg)",
        "<img src=\"i.svg\">",
        "# A\n[s](#b)",
    ] {
        assert_eq!(found(bad).len(), 1, "{bad}");
    }
}

#[test]
fn claim_without_test_is_reported() {
    let page: String = (1..=22).map(|claim| format!("## Claim {claim}: it\n- `a/b.rs::shown`\n")).collect();
    assert!(patent_claims::check(&page).is_empty());
    assert_eq!(patent_claims::check(&page.replacen("`a/b.rs::shown`", "", 1)).len(), 1);
    assert_eq!(patent_claims::check(&page.replacen("Claim 22", "Claim 23", 1)).len(), 1);
}
