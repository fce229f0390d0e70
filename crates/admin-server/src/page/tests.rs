use std::sync::Arc;

use axum::body::Body;
use axum::http::{Request, StatusCode};
use phalanx_testkit::admin::Fake;
use tower::ServiceExt as _;

use super::*;
use crate::router;
use crate::tests::read_only;

/// The limit on the total size of the page's files.
const MAX_BYTES: usize = 170_000;

/// Requests `path` with this `Accept` header.
async fn get(path: &str, accept: Option<&str>) -> Response {
    let request =
        accept.iter().fold(Request::get(path), |request, kind| request.header(header::ACCEPT, *kind));
    router(Arc::new(Fake { ready: true }), &read_only())
        .oneshot(request.body(Body::empty()).unwrap())
        .await
        .unwrap()
}

fn header_of(answer: &Response, name: HeaderName) -> &str {
    answer.headers().get(name).expect("the header").to_str().unwrap()
}

/// The `Accept` header that browsers send for a page.
const BROWSER: &str = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";

#[tokio::test]
async fn root_serves_page_only_to_browsers() {
    let page = get("/", Some(BROWSER)).await;
    assert_eq!((page.status(), header_of(&page, header::CONTENT_TYPE)), (StatusCode::OK, INDEX.kind));
    assert_eq!(header_of(&page, header::VARY), "accept");
    for accept in [None, Some("*/*"), Some("application/json"), Some("text/plain, text/htmlx")] {
        let other = get("/", accept).await;
        assert_eq!(other.status(), StatusCode::NOT_FOUND, "{accept:?}");
        assert_eq!(header_of(&other, header::CONTENT_TYPE), "application/json", "{accept:?}");
    }
}

#[tokio::test]
async fn files_have_content_type_and_strict_policy() {
    for file in FILES {
        let answer = get(file.path, None).await;
        assert_eq!(answer.status(), StatusCode::OK, "{}", file.path);
        assert_eq!(header_of(&answer, header::CONTENT_TYPE), file.kind);
        assert_eq!(header_of(&answer, header::X_CONTENT_TYPE_OPTIONS), "nosniff");
        let policy = header_of(&answer, header::CONTENT_SECURITY_POLICY).to_owned();
        assert!(policy.starts_with("default-src 'none'; script-src 'self'; style-src 'self';"), "{policy}");
        for hole in ["unsafe", "http", "*", "data:", "blob:"] {
            assert!(!policy.contains(hole), "{hole} in {policy}");
        }
    }
    assert_eq!(get("/page/other.js", Some(BROWSER)).await.status(), StatusCode::NOT_FOUND);
}

/// Returns the patterns in a file that violate the content security policy or refer to other hosts.
fn forbidden_patterns(text: &str) -> Vec<&'static str> {
    let text = text.replace("http://www.w3.org/2000/svg", "");
    let bad = [
        "http:",
        "https:",
        "//cdn",
        "<script>",
        " style=",
        " onclick=",
        " onload=",
        "javascript:",
        "innerHTML",
        "outerHTML",
        "insertAdjacentHTML",
        "document.write",
        "eval(",
        "@import",
        "url(",
    ];
    bad.into_iter().filter(|bad| text.contains(bad)).collect()
}

#[test]
fn page_is_small_and_self_contained() {
    let files = || FILES.iter().chain([&INDEX]);
    let bytes: usize = files().map(|file| file.text.len()).sum();
    assert!(bytes < MAX_BYTES, "{bytes} bytes");
    for file in files() {
        assert_eq!(forbidden_patterns(file.text), [""; 0], "{}", file.path);
        let loaded =
            file.text.split(['"', '\'']).filter(|path| path.starts_with("page/") || path.starts_with("./"));
        for path in loaded {
            let path = format!("/page/{}", path.trim_start_matches("page/").trim_start_matches("./"));
            // Only type annotations in comments import this path, so no browser requests it.
            assert!(path == "/page/api" || FILES.iter().any(|file| file.path == path), "{path}");
        }
    }
    assert_eq!(forbidden_patterns("<p style=\"x\"><script>a.innerHTML = b</script>").len(), 3);
}

/// Checks that `api.d.ts`, against which the page is type-checked, matches the Rust types.
///
/// Regenerate it with `UPDATE_EXPECT=1 cargo test -p phalanx-admin-server`.
#[test]
fn typescript_types_match_rust_types() {
    let made = typescript(concat!(
        include_str!("../../../admin/src/types.rs"),
        include_str!("../../../admin/src/orders.rs"),
        include_str!("../../../admin/src/overview.rs"),
        include_str!("../../../admin/src/catalog_types.rs"),
        include_str!("../../../admin/src/takeover_types.rs"),
        include_str!("../../../admin/src/problem_types.rs"),
        include_str!("../../../admin/src/event_types.rs"),
        include_str!("../../../admin/src/connection_types.rs"),
        include_str!("../../../admin/src/top_types.rs"),
        include_str!("../../../admin/src/bgp_types.rs"),
        include_str!("../../../admin/src/block_types.rs"),
        include_str!("../../../admin/src/rebalance_types.rs")
    ));
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/page/api.d.ts");
    if std::env::var_os("UPDATE_EXPECT").is_some() {
        std::fs::write(file, &made).unwrap();
    }
    let kept = std::fs::read_to_string(file).unwrap();
    assert_eq!(
        kept, made,
        "{file} is outdated: regenerate it with UPDATE_EXPECT=1 cargo test -p phalanx-admin-server"
    );
}

/// Translates the structs and enums that have a schema, in a file like `types.rs`, to TypeScript.
fn typescript(rust: &str) -> String {
    let mut out =
        "// The API's JSON types. Generated from crates/admin/src by a test in src/page/tests.rs.\n"
            .to_owned();
    let (mut doc, mut absent, mut names) = (Vec::new(), false, None::<Vec<String>>);
    let (mut has_schema, mut is_kebab_case) = (false, false);
    for line in rust.lines().map(str::trim) {
        let comment =
            |indent: &str, doc: &mut Vec<&str>| format!("{indent}/** {} */\n", std::mem::take(doc).join(" "));
        if let Some(text) = line.strip_prefix("/// ") {
            doc.push(text);
        } else if line.starts_with("#[derive") {
            (has_schema, is_kebab_case) = (line.contains("ToSchema"), false);
        } else if !has_schema {
            doc.clear();
        } else if line.starts_with("#[serde") && line.contains("kebab-case") {
            is_kebab_case = true;
        } else if line.starts_with("#[serde") && line.contains("skip_serializing_if") {
            absent = true;
        } else if let Some(name) = line.strip_prefix("pub struct ").and_then(|line| line.strip_suffix(" {")) {
            out += &format!("\n{}export interface {name} {{\n", comment("", &mut doc));
        } else if let Some(name) = line.strip_prefix("pub enum ").and_then(|line| line.strip_suffix(" {")) {
            out += &format!("\n{}export type {name} = ", comment("", &mut doc));
            names = Some(Vec::new());
        } else if let Some((name, kind)) = line.strip_prefix("pub ").and_then(|line| line.split_once(": ")) {
            let optional = if std::mem::take(&mut absent) { "?" } else { "" };
            let kind = typescript_of(kind.trim_end_matches(','));
            let kind = if optional.is_empty() { &kind } else { kind.trim_end_matches(" | null") };
            out += &format!("{}  {name}{optional}: {kind};\n", comment("  ", &mut doc));
        } else if line == "}" {
            has_schema = false;
            out += &names.take().map_or("}\n".to_owned(), |names| format!("{};\n", names.join(" | ")));
        } else if let Some((names, name)) = names.as_mut().zip(line.strip_suffix(',')) {
            doc.clear();
            let mut name = name.to_owned();
            if let Some(word) = name.rfind(char::is_uppercase).filter(|at| is_kebab_case && *at > 0) {
                name.insert(word, '-');
            }
            names.push(format!("\"{}\"", name.to_lowercase()));
        }
    }
    out
}

fn typescript_of(rust: &str) -> String {
    let inside =
        |name: &str| rust.strip_prefix(name)?.strip_prefix('<')?.strip_suffix('>').map(typescript_of);
    let rust = rust.trim_start_matches("std::net::").trim_start_matches("crate::");
    match rust {
        "u8" | "u16" | "u32" | "u64" | "usize" | "f64" => "number".to_owned(),
        "bool" => "boolean".to_owned(),
        "String" | "IpAddr" | "IpNet" | "SocketAddr" | "BackendKey" => "string".to_owned(),
        _ => inside("Vec")
            .map(|kind| if kind.contains(' ') { format!("({kind})[]") } else { format!("{kind}[]") })
            .or_else(|| inside("Option").map(|kind| format!("{kind} | null")))
            .unwrap_or_else(|| {
                assert!(rust.chars().all(char::is_alphanumeric), "add a TypeScript mapping for {rust}");
                rust.to_owned()
            }),
    }
}

#[test]
fn rust_types_translate_to_typescript() {
    let rust = "/// A.\n#[derive(ToSchema)]\npub struct A {\n/// B.\n#[serde(default, skip_serializing_if = \"Option::is_none\")]\npub b: Option<u32>,\n/// C.\npub c: Vec<Option<B>>,\n}\n\
                impl A {\n/// F.\npub const F: u32 = 1;\n}\n/// B.\n#[derive(ToSchema)]\n#[serde(rename_all = \"kebab-case\")]\npub enum B {\n/// D.\nDaDa,\n/// E.\nE,\n}";
    let expected = "\n/** A. */\nexport interface A {\n  /** B. */\n  b?: number;\n  /** C. */\n  c: (B | null)[];\n}\n\n/** B. */\nexport type B = \"da-da\" | \"e\";\n";
    assert!(typescript(rust).ends_with(expected), "{}", typescript(rust));
}
