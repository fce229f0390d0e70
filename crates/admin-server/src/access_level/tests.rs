use std::io;
use std::sync::{Arc, Mutex};

use axum::body::Body;
use phalanx_testkit::admin::{Fake, take_edits};

use crate::bodies::tests::Stalling;
use crate::catalog_routes::tests::{EDIT_ROUTES, send, send_to};
use crate::{AccessLevel, Tokens, health_only_router, router};

const WRITER: (&str, &str) = ("authorization", "Bearer secret-of-the-writer");
const READER: (&str, &str) = ("authorization", "bearer secret-of-the-reader");
const STRANGER: (&str, &str) = ("authorization", "Bearer secret-of-a-stranger");

fn tokens() -> Tokens {
    Tokens::parse("ci read-write secret-of-the-writer\ngrafana read-only secret-of-the-reader").unwrap()
}

/// Returns a request for every operation in the OpenAPI document except the probes, so that no new route is missed.
async fn documented_requests() -> Vec<String> {
    let description = send(&AccessLevel::ReadWrite, "GET /openapi.json", &[], "").await.json();
    let mut lines = vec!["GET /openapi.json".to_owned()];
    for (path, item) in description["paths"]
        .as_object()
        .unwrap()
        .iter()
        .filter(|(path, _)| !["/healthz", "/healthz/services/{name}", "/livez"].contains(&path.as_str()))
    {
        let target = path.replace("{name}", "web").replace("{address}", "10.0.2.21");
        lines.extend(
            item.as_object().unwrap().keys().map(|method| format!("{} {target}", method.to_uppercase())),
        );
    }
    assert!(EDIT_ROUTES.iter().all(|line| lines.iter().any(|known| known == line)));
    lines
}

/// The refused requests have a body that never ends, so reading it would give status 408.
#[tokio::test]
async fn every_route_needs_a_token_and_every_action_a_read_write_one() {
    let access = AccessLevel::ByToken(tokens());
    for line in documented_requests().await {
        for headers in [&[][..], &[STRANGER], &[("authorization", "Basic secret-of-the-writer")]] {
            let reply = send(&access, &line, headers, Body::new(Stalling(0))).await;
            assert_eq!(
                (reply.status, reply.header("content-type")),
                (401, "application/problem+json"),
                "{line}"
            );
            assert!(reply.header("www-authenticate").starts_with("Bearer"), "{line}");
        }
        let as_reader = send(&access, &line, &[READER], Body::new(Stalling(0))).await.status;
        assert_eq!((as_reader == 403, as_reader == 401), (!line.starts_with("GET"), false), "{line}");
        assert_eq!(take_edits(), [], "{line}");
        let as_writer = send(&access, &line, &[WRITER], "").await.status;
        assert!(![401, 403].contains(&as_writer), "{line}");
        take_edits();
    }
}

#[tokio::test]
async fn healthz_and_the_page_need_no_token() {
    for line in ["GET /healthz", "GET /healthz/services/web?backends=ignore", "GET /", "GET /page/main.js"] {
        let reply = send(&AccessLevel::ByToken(tokens()), line, &[("accept", "text/html")], "").await;
        assert_eq!(reply.status, 200, "{line}");
    }
}

#[tokio::test]
async fn plain_http_beside_tls_answers_only_the_probes() {
    let plain = health_only_router(Arc::new(Fake { ready: true }));
    assert_eq!(send_to(plain.clone(), "GET /healthz", &[], "").await.status, 200);
    assert_eq!(send_to(plain.clone(), "GET /healthz/services/web", &[], "").await.status, 503);
    assert_eq!(send_to(plain.clone(), "GET /livez", &[], "").await.status, 204);
    for line in documented_requests().await {
        let reply = send_to(plain.clone(), &line, &[WRITER], "").await;
        assert!(reply.status == 403 && reply.text.contains("https://"), "{line}: {}", reply.text);
    }
}

#[tokio::test]
async fn replaced_tokens_apply_to_the_next_request() {
    let tokens = tokens();
    let router = router(Arc::new(Fake { ready: true }), &AccessLevel::ByToken(tokens.clone()));
    let rights = async |header| send_to(router.clone(), "GET /v1/actions", &[header], "").await.json();
    assert_eq!(rights(WRITER).await, serde_json::json!({"taken": true, "socket": null, "token": "ci"}));
    tokens.replace(&Tokens::parse("new read-only secret-of-a-stranger").unwrap());
    assert_eq!(rights(WRITER).await["status"], 401);
    assert_eq!(rights(STRANGER).await, serde_json::json!({"taken": false, "socket": null, "token": "new"}));
}

#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn every_action_is_logged_with_its_author_and_without_a_secret() {
    // A subscriber for this thread alone would miss events whose call sites another test reached first.
    let log = Log::default();
    let writer = log.clone();
    tracing_subscriber::fmt().json().with_writer(move || writer.clone()).init();
    let access = AccessLevel::ByToken(Tokens::parse("audited read-write secret-of-the-writer").unwrap());
    let mut actions = documented_requests().await;
    actions.retain(|line| !line.starts_with("GET"));
    for line in &actions {
        send(&access, line, &[WRITER], "").await;
        send(&access, line, &[STRANGER], "").await;
    }
    send(&access, "POST /v1/drain", &[WRITER], r#"{"member": 1, "author": "alice"}"#).await;
    let text = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
    let count = |event: &str, author: &str| {
        text.lines().filter(|line| line.contains(event) && line.contains(&format!("\"{author}\""))).count()
    };
    assert_eq!(count("action requested", "audited"), actions.len(), "{text}");
    assert_eq!(count("action requested", "audited (alice)"), 1, "{text}");
    assert!(count("action refused", "audited") > 0 && text.contains("unknown token"), "{text}");
    assert!(!text.contains("secret-of"), "{text}");
    assert!(take_edits().iter().all(|edit| edit.author == "audited"));
}
