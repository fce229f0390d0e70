//! The passwords and tokens of health checks reach only callers who may write.

use phalanx_integration::{Site, stdout_of, text};

const SECRET: &str = "hunter2";

#[test]
fn secret_of_a_check_is_in_no_log_and_no_readers_response() {
    let mut site = Site::builder(2).api_only().state_dirs().build();
    site.start("");
    let apply = |query: &str, request: &str| {
        let http = format!("health = {{ kind = 'http', path = '/health{query}' }}");
        let tcp = format!("health = {{ kind = 'tcp', send = '{request}', expect = '+' }}");
        let path = site.directory.path().join("services.toml");
        std::fs::write(&path, site.service("web", 80, &http) + &site.service("cache", 81, &tcp))
            .expect("write");
        let output = site.phalanx(1, &["apply", &path.display().to_string()]);
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(!printed.contains(SECRET), "{printed}");
        output.status.success()
    };
    let assert_hidden = || {
        for id in site.ids() {
            for route in [
                "services",
                "services/web",
                "services/cache",
                "services/-/export",
                "history",
                "events",
                "changes",
                "problems",
            ] {
                let (status, body) = site.get(id, &format!("/v1/{route}")).expect("a response");
                assert!(status == 200 && !body.contains(SECRET), "{route}: {status} {body}");
            }
            assert!(!site.log(id).contains(SECRET), "{}", site.log(id));
        }
    };

    assert!(apply(&format!("?token={SECRET}"), &format!("AUTH {SECRET}")));
    assert_hidden();
    assert_eq!(site.run_ok(2, &["export"]).matches(SECRET).count(), 2, "a writer gets both");

    // Root's export needs no option, although the default listener is read-only.
    let mut export = std::process::Command::new(phalanx_integration::program());
    export.arg("export").env("PHALANX_SOCKET", site.member(2).socket());
    assert_eq!(stdout_of(&site.host(2).netns, &mut export).matches(SECRET).count(), 2);

    assert!(apply(&format!("', host = 'admin:{SECRET}@example.org"), "PING"));
    assert_hidden();

    assert!(!apply(&format!("?token={SECRET} x"), "PING"), "a path has no spaces");
    assert!(!apply("", "(not shown)"), "a reader's export is no backup");
    assert!(apply("", "PING"));
    assert_hidden();
}
