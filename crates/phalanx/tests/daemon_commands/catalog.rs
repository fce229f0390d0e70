//! `phalanx apply`, `service`, `backend` and `export`.

use serde_json::{Value, json};

use super::run;
use super::server::Server;

/// The response to a change that adds service `web`.
fn added(lagging: &[u32]) -> Value {
    let lagging =
        lagging.iter().map(|id| json!({ "member": id, "reason": format!("member {id} has a full disk") }));
    json!({
        "dry_run": false,
        "changes": [{ "service": "web", "kind": "added", "fields": [], "backends": [] }],
        "lagging": lagging.collect::<Vec<_>>(),
        "warnings": ["line 3: service.backend: there is none"],
        "warning_details": [{ "line": 3, "message": "service.backend: there is none" }],
    })
}

#[test]
fn apply_sends_the_text_with_its_format_and_options() {
    let directory = tempfile::tempdir().expect("a directory");
    let here = directory.path();
    let server = Server::unix(here, 200, added(&[]));
    std::fs::write(here.join("web.json"), "\u{feff}[[service]]\r\n").expect("write");
    let ran = run(here, "apply web.json --prune --dry-run --if-match 3f2a", &[("USER", "a&b c")], "");
    assert_eq!((ran.status, &*ran.stdout), (0, "+ service web\n1 service added\n"), "{ran:?}");
    assert_eq!(ran.stderr, "web.json:3: warning: service.backend: there is none.\n");
    let request = server.request().expect("a request");
    assert!(
        request.starts_with("POST /v1/services?prune=true&author=a%26b%20c&dry_run=true HTTP"),
        "{request}"
    );
    for part in ["content-type: application/toml\r\n", "if-match: \"3f2a\"\r\n", "\r\n\r\n[[service]]\r\n"] {
        assert!(request.contains(part), "{request}");
    }

    let ran = run(here, "apply - --json", &[], " {\"service\": []}");
    assert_eq!(serde_json::from_str::<Value>(&ran.stdout).expect("JSON"), added(&[]));
    assert!(server.request().expect("a request").contains("content-type: application/json\r\n"));
}

#[test]
fn prune_with_no_services_needs_force() {
    let directory = tempfile::tempdir().expect("a directory");
    let server = Server::unix(directory.path(), 200, added(&[]));
    for text in ["", "# nothing\n", "service = []", "{}", "{\"service\": []}"] {
        run(directory.path(), "apply - --prune", &[], text).assert_failed(2, "<stdin>: has no services");
        assert_eq!(server.request(), None);
    }
    assert_eq!(run(directory.path(), "apply - --prune --force", &[], "").status, 0);
    assert!(server.request().expect("a request").contains("prune=true&force=true"));
}

#[test]
fn invalid_definition_is_reported_as_check_does() {
    let directory = tempfile::tempdir().expect("a directory");
    let here = directory.path();
    let errors = [json!({ "field": "service.port", "line": 4, "message": "0 is below 1" })];
    let _server = Server::unix(here, 422, json!({ "error": "invalid", "errors": errors }));
    std::fs::write(here.join("web.toml"), "").expect("write");
    run(here, "apply web.toml", &[], "")
        .assert_failed(2, "web.toml:4: service.port: 0 is below 1.\nweb.toml: 1 error\n");
    run(here, "service add web 192.0.2.1:80 --method l2", &[], "")
        .assert_failed(2, "phalanx: service.port: 0 is");
    run(here, "apply missing.toml", &[], "").assert_failed(2, "missing.toml: cannot read the file");
}

#[test]
fn lagging_members_are_named_with_exit_status_3() {
    let directory = tempfile::tempdir().expect("a directory");
    let server = Server::unix(directory.path(), 200, added(&[2, 5]));
    for line in ["apply -", "apply - --json", "service remove web", "backend remove web 10.0.2.21 --wait"] {
        let ran = run(directory.path(), line, &[], "");
        ran.assert_failed(3, "lagging: member 5 has a full disk\n");
        ran.assert_failed(3, "lagging: member 2 has a full disk\n");
        ran.assert_failed(3, "on these members");
        assert!(server.request().is_some() && server.request().is_none(), "{line}");
    }
}

#[test]
fn single_changes_become_requests_for_one_resource() {
    let directory = tempfile::tempdir().expect("a directory");
    let server = Server::unix(directory.path(), 200, added(&[]));
    let service = json!({
        "address": "192.0.2.1", "port": 53, "protocol": "udp", "method": "gue",
        "health": { "kind": "http", "port": 8080, "path": "/up" },
        "backend": [{ "address": "10.0.2.21" }, { "address": "10.0.2.22" }],
    });
    for (line, start, body) in [
        (
            "service add dns 192.0.2.1:53 --protocol udp --method gue --backend 10.0.2.21,10.0.2.22 --health http \
             --health-port 8080 --health-path /up",
            "PUT /v1/services/dns ",
            Some(service),
        ),
        ("service remove a/b?c --force", "DELETE /v1/services/a%2Fb%3Fc?force=true ", None),
        (
            "backend add web 2001:db8::21 --weight 50",
            "PUT /v1/services/web/backends/2001%3Adb8%3A%3A21 ",
            Some(json!({ "weight": 50, "drain": false })),
        ),
        ("backend remove web 10.0.2.21", "DELETE /v1/services/web/backends/10.0.2.21 ", None),
    ] {
        assert_eq!(run(directory.path(), line, &[], "").status, 0, "{line}");
        let request = server.request().expect("a request");
        let (head, sent) = request.split_once("\r\n\r\n").expect("a head");
        assert!(head.starts_with(start), "{head}");
        assert_eq!(head.contains("if-none-match: *"), line.starts_with("service add"), "{head}");
        assert_eq!(serde_json::from_str::<Value>(sent).ok(), body);
    }
}

#[test]
fn export_prints_the_document_and_saves_its_tag() {
    let directory = tempfile::tempdir().expect("a directory");
    let server = Server::unix(directory.path(), 200, "[[service]]\n");
    let ran = run(directory.path(), "export --socket admin.sock --source file --etag-file tag", &[], "");
    assert_eq!((ran.status, &*ran.stdout), (0, "[[service]]\n"), "{ran:?}");
    let request = server.request().expect("a request");
    assert!(
        request.contains("/export?source=file ") && request.contains("accept: application/toml"),
        "{request}"
    );
    assert_eq!(std::fs::read_to_string(directory.path().join("tag")).expect("a file"), "3f2a\n");
}

#[test]
fn failed_action_prints_one_json_document() {
    let directory = tempfile::tempdir().expect("a directory");
    let printed = |line: &str, status| {
        let ran = run(directory.path(), &format!("{line} --json"), &[], "");
        assert_eq!(ran.status, status, "{ran:?}");
        serde_json::from_str::<Value>(&ran.stdout).expect(line)
    };
    assert_eq!(printed("apply missing.toml", 2)["changed"], false);
    let _server = Server::unix(directory.path(), 409, json!({ "error": "no", "forcible": "why" }));
    for line in [
        "drain 10.0.2.21 --wait",
        "undrain 10.0.2.21",
        "block 10.9.0.1",
        "leave",
        "reload",
        "rebalance web",
        "apply -",
        "backend add web 10.0.2.21",
    ] {
        assert_eq!(printed(line, 1), json!({ "error": "no", "forcible": "why", "changed": false }), "{line}");
    }
    // The daemon may have acted.
    let _server = Server::unix(directory.path(), 200, "garbled");
    assert_eq!(printed("drain 10.0.2.21", 1).get("changed"), Some(&Value::Null));
}
