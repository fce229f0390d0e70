use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, Request};
use phalanx_admin::*;
use phalanx_config::DocumentFormat;
use phalanx_testkit::admin::{Fake, WEB, definitions, take_edits};
use serde_json::Value;
use tower::ServiceExt as _;

use crate::bodies::MAX_DOCUMENT_BYTES;
use crate::bodies::tests::Stalling;
use crate::tests::read_only;
use crate::*;

/// One request for each kind of edit.
pub(crate) const EDIT_ROUTES: [&str; 5] = [
    "POST /v1/services",
    "PUT /v1/services/web",
    "DELETE /v1/services/web",
    "PUT /v1/services/web/backends/10.0.2.21",
    "DELETE /v1/services/web/backends/10.0.2.21",
];

pub(crate) struct Reply {
    pub(crate) status: u16,
    headers: HeaderMap,
    pub(crate) text: String,
}

impl Reply {
    /// Returns a header's value, or an empty string.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", |value| value.to_str().unwrap())
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap()
    }
}

/// Sends the request `METHOD TARGET` to a listener with these rights.
pub(crate) async fn send(
    access: &AccessLevel,
    line: &str,
    headers: &[(&str, &str)],
    body: impl Into<Body>,
) -> Reply {
    send_to(local_names_only(router(Arc::new(Fake { ready: true }), access), &[]), line, headers, body).await
}

pub(crate) async fn send_to(
    router: axum::Router,
    line: &str,
    headers: &[(&str, &str)],
    body: impl Into<Body>,
) -> Reply {
    let (method, target) = line.split_once(' ').unwrap();
    let request = Request::builder().method(method).uri(target);
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    let (head, body) = router.oneshot(request.body(body.into()).unwrap()).await.unwrap().into_parts();
    let text = String::from_utf8(axum::body::to_bytes(body, 1 << 20).await.unwrap().into()).unwrap();
    Reply { status: head.status.as_u16(), headers: head.headers, text }
}

async fn socket(line: &str, headers: &[(&str, &str)], body: impl Into<Body>) -> Reply {
    send(&AccessLevel::ReadWrite, line, headers, body).await
}

#[tokio::test]
async fn apply_passes_its_options_and_returns_the_result_with_its_tag() {
    let headers =
        [("content-type", "Application/TOML; charset=utf-8"), ("if-match", "\"c1\""), ("if-match", "\"c0\"")];
    let reply = socket(
        "POST /v1/services?prune=true&dry_run=true&force=false&take_addresses=true&author=al%20ice",
        &headers,
        WEB,
    )
    .await;
    assert_eq!((reply.status, reply.header("etag")), (200, "\"e2\""), "{}", reply.text);
    assert!(serde_json::from_str::<EditResult>(&reply.text).unwrap().dry_run);
    let expected = EditRequest {
        edit: Edit::Apply {
            document: Document { text: WEB.into(), format: DocumentFormat::Toml },
            prune: true,
        },
        dry_run: true,
        force: false,
        take_addresses: true,
        site: None,
        author: "al ice".into(),
        if_match: Some(Tags::OneOf(vec!["c1".into(), "c0".into()])),
        if_none_match: None,
    };
    assert_eq!(take_edits(), [expected]);
}

#[tokio::test]
async fn each_route_makes_its_edit() {
    let document = || Document { text: "{}".into(), format: DocumentFormat::Json };
    let (service, backend) = (|| "-".to_owned(), || "2001:db8::1".to_owned());
    for (line, body, edit) in [
        ("POST /v1/services", "{}", Edit::Apply { document: document(), prune: false }),
        ("PUT /v1/services/-", "{}", Edit::PutService { service: service(), document: document() }),
        ("DELETE /v1/services/a%2Fb", "", Edit::RemoveService { service: "a/b".into() }),
        (
            "PUT /v1/services/-/backends/2001:db8::1",
            "{}",
            Edit::PutBackend { service: service(), backend: backend(), document: document() },
        ),
        (
            "DELETE /v1/services/-/backends/2001%3Adb8%3A%3A1",
            "",
            Edit::RemoveBackend { service: service(), backend: backend() },
        ),
    ] {
        assert_eq!(
            socket(&format!("{line}?force=true"), &[("if-none-match", "*")], body).await.status,
            200,
            "{line}"
        );
        let request = take_edits().remove(0);
        assert_eq!((request.edit, request.force, request.if_none_match), (edit, true, Some(Tags::Any)));
    }
}

#[tokio::test]
async fn malformed_request_changes_nothing() {
    for line in EDIT_ROUTES {
        for (query, parameter) in [
            ("dryrun=true", "dryrun"),
            ("dry-run=true", "dry-run"),
            ("dry_run", "dry_run"),
            ("dry_run=1", "dry_run"),
            ("dry_run=false&dry_run=true", "dry_run"),
        ] {
            let reply = socket(&format!("{line}?{query}"), &[], "").await;
            assert_eq!(
                (reply.status, &reply.json()["parameter"]),
                (400, &parameter.into()),
                "{line}?{query}"
            );
        }
        assert_eq!(socket(line, &[("if-match", "unquoted")], "").await.status, 400, "{line}");
        assert_eq!(socket(line, &[], vec![0xff]).await.status, 400, "{line}");
    }
    for (line, body, status) in [
        ("PUT /v1/services/web?prune=true", "{}", 400),
        ("PUT /v1/services/%ff", "{}", 400),
        ("POST /v1/services?prune=true", " \n", 400),
        ("DELETE /v1/services/web", "{\"dry_run\": true}", 400),
        ("DELETE /v1/services/web/backends/10.0.2.21", "{\"dry_run\": true}", 400),
        ("DELETE /v1/services", "", 405),
        ("PATCH /v1/services/web", "{}", 405),
    ] {
        let reply = socket(line, &[], body).await;
        assert_eq!(
            (reply.status, reply.header("content-type")),
            (status, "application/problem+json"),
            "{line}"
        );
    }
    assert_eq!(take_edits(), []);
    assert_eq!(socket("POST /v1/services?prune=true&force=true", &[], "").await.status, 200);
}

#[tokio::test]
async fn refusals_are_problems_that_name_the_field() {
    assert_eq!(socket("DELETE /v1/services/stale", &[], "").await.status, 412);
    assert_eq!(socket("DELETE /v1/services/busy", &[], "").await.status, 409);
    let problem: Problem =
        serde_json::from_str(&socket("PUT /v1/services/invalid", &[], "{}").await.text).unwrap();
    assert_eq!(
        (problem.status, problem.errors.len(), problem.body.parameter),
        (422, 2, Some("service.port".into()))
    );
    assert!(problem.detail.ends_with(": line 3: service.port: must be at least 1 (and 1 more in `errors`)"));
}

#[tokio::test]
async fn oversized_body_is_a_problem_with_or_without_a_length() {
    for (line, limit) in
        [("POST /v1/services", MAX_DOCUMENT_BYTES), ("POST /v1/drain", bodies::MAX_ORDER_BYTES)]
    {
        for body in [Body::from(vec![b' '; limit + 1]), Body::new(Stalling(limit / 1000 + 1))] {
            let reply = socket(line, &[], body).await;
            assert_eq!(
                (reply.status, reply.header("content-type")),
                (413, "application/problem+json"),
                "{line}"
            );
            assert!(reply.text.contains(&limit.to_string()), "{}", reply.text);
        }
    }
    assert_eq!(take_edits(), []);
    assert_eq!(socket("POST /v1/services", &[], vec![b' '; MAX_DOCUMENT_BYTES]).await.status, 200);
}

#[tokio::test]
async fn edits_are_refused_when_read_only_cross_origin_or_misdirected() {
    for line in EDIT_ROUTES {
        let reply = send(&read_only(), line, &[], "").await;
        assert!(
            reply.status == 403 && reply.text.contains("/run/phalanx/admin.sock"),
            "{line}: {}",
            reply.text
        );
        assert_eq!(
            socket(line, &[("host", "localhost"), ("origin", "https://example.com")], "").await.status,
            403
        );
        assert_eq!(socket(line, &[("sec-fetch-site", "cross-site")], "").await.status, 403, "{line}");
        assert_eq!(socket(line, &[("host", "example.com")], "").await.status, 421, "{line}");
    }
    assert_eq!(take_edits(), []);
}

#[tokio::test]
async fn export_is_accepted_by_the_validator_in_both_formats() {
    for (accept, format) in
        [("application/json", DocumentFormat::Json), ("application/toml", DocumentFormat::Toml)]
    {
        let reply = send(&read_only(), "GET /v1/services/-/export", &[("accept", accept)], "").await;
        assert_eq!((reply.header("content-type"), reply.header("etag")), (accept, "\"c1\""));
        assert_eq!(definitions(&reply.text, format), definitions(WEB, DocumentFormat::Toml));
    }
    assert!(!socket("GET /v1/services/-/export?source=file", &[], "").await.text.contains("web"));
    assert_eq!(socket("GET /v1/services/-/export?source=other", &[], "").await.status, 400);
    assert_eq!(socket("GET /v1/services/-/export?site=misspelt", &[], "").await.status, 400);
}

#[tokio::test]
async fn conditional_reads_compare_only_tags_that_cover_the_response() {
    for (target, header, status, etag) in [
        ("/v1/services/web", ("if-none-match", "W/\"s1\""), 304, "\"s1\""),
        ("/v1/services/web", ("if-none-match", "\"s0\""), 200, "\"s1\""),
        ("/v1/services/web", ("if-match", "\"s1\""), 200, "\"s1\""),
        ("/v1/services/web", ("if-match", "\"s0\""), 412, "\"s1\""),
        ("/v1/services/other", ("if-match", "*"), 404, ""),
        ("/v1/services/-/export", ("if-none-match", "\"c1\""), 304, "\"c1\""),
        ("/v1/services/-/export?source=all", ("if-none-match", "\"c1\""), 200, "\"c1\""),
        ("/v1/services", ("if-none-match", "\"c1\""), 200, "\"c1\""),
    ] {
        let reply = send(&read_only(), &format!("GET {target}"), &[header], "").await;
        assert_eq!((reply.status, reply.header("etag")), (status, etag), "{target} {header:?}");
    }
}
