//! No password reaches the output, a note or a refusal.

use super::*;

#[track_caller]
fn assert_hidden(text: &str) {
    let outcome = outcome(text.as_bytes(), &options());
    assert!(!format!("{outcome:?}").contains("hunter"), "{text}\n{outcome:#?}");
}

#[test]
fn password_settings_are_never_shown() {
    for lines in [
        "authentication { auth_type PASS auth_pass hunter2 }",
        "authentication {\nauth_pass a}hunter2\n}",
        "authentication {\nauth_pass\nhunter2\n}",
        "auth_pass {{hunter2",
        "auth_pass \"hunter2",
        "interface auth_pass hunter2",
        "notify \"/bin/mail --password hunter2\"",
        "}\nSSL {\npassword hunter2",
    ] {
        let text = format!("vrrp_instance a {{\n{lines}\n}}\n");
        assert_hidden(&text);
        assert_hidden(&(text + &real_server("")));
    }
    assert_hidden(DIRECT_ROUTING);
}

#[test]
fn checks_with_a_password_are_not_copied() {
    let known = "$DB_PASSWORD=hunter3\nvrrp_instance a {\nauthentication {\nauth_pass hunter4\n}\n}\n";
    for command in [
        "/usr/bin/mysqladmin -u root -phunter2 ping",
        "/bin/check -p hunter2",
        "/bin/check --password=hunter2",
        "/bin/check --token hunter2",
        "/usr/bin/redis-cli -a hunter2 ping",
        "/usr/bin/curl -u admin:hunter2 10.0.1.21",
        "/usr/bin/curl -fsu admin:hunter2 10.0.1.21",
        "/usr/bin/curl -sSuadmin:hunter2 10.0.1.21",
        "/usr/bin/curl --proxy-user admin:hunter2 10.0.1.21",
        "/usr/bin/curl -H 'X-Api-Key: hunter2' 10.0.1.21",
        "/usr/bin/curl -H Authorization:hunter2 10.0.1.21",
        "/usr/bin/curl http://admin:hunter2@10.0.1.21/",
        "/bin/sh -c 'PGPASSWORD=hunter2 psql'",
        "/bin/check $DB_PASSWORD",
        "/bin/check hunter4",
    ] {
        let text = real_server(&format!("MISC_CHECK {{\nmisc_path \"{command}\"\n}}"));
        assert_hidden(&format!("{known}{text}"));
        assert_left_out(&format!("{known}{text}"), "seems to have a password");
    }
    let url = |path: &str| real_server(&format!("HTTP_GET {{\nurl {{\npath {path}\n}}\n}}"));
    assert_hidden(&url("/health?user=lb&password=hunter2"));
    assert_left_out(&url("/health?token=hunter2"), "seems to have a password");
    // Negative control: other text is copied.
    accepted(url("/health?user=hunter2")).has("path = \"/health?user=hunter2\"");
}

#[test]
fn argument_that_may_be_a_login_is_copied_with_a_note() {
    let with = |command: &str| accepted(real_server(&format!("MISC_CHECK {{\nmisc_path \"{command}\"\n}}")));
    with("/bin/check admin:hunter2")
        .has("kind = \"script\"")
        .notes(6, "the admin API shows commands")
        .is_silent_on("hunter");
    for command in [
        "/usr/bin/curl -fs -o/dev/null -H Host:example.org http://10.0.1.21:8080/a:b",
        "/bin/check auth:8080 10.0.1.21:80/health 2001:db8::21 [2001:db8::21]:80 -w 1:5",
    ] {
        with(command).has("kind = \"script\"").is_silent_on("password");
    }
}
