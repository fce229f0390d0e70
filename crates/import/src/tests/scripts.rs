//! The commands of `MISC_CHECK`.

use super::*;

fn script(lines: &str) -> Accepted {
    accepted(real_server(&format!("MISC_CHECK {{\n{lines}\n}}")))
}

fn command(lines: &str) -> Vec<String> {
    let health = script(lines).config.services[0].health.clone().unwrap();
    let phalanx_config::HealthKind::Script { command, .. } = health.kind else { panic!("{health:?}") };
    command
}

fn passes(lines: &str) -> bool {
    let command = command(lines);
    std::process::Command::new(&command[0]).args(&command[1..]).output().unwrap().status.success()
}

#[test]
fn quotes_and_escapes_are_removed_twice() {
    script("misc_path \"/bin/check -p 80 'two words'\"\nmisc_timeout 4").has(
        "command = [\"/bin/check\", \"-p\", \"80\", \"two words\"]\ninterval = \"5s\"\ntimeout = \"4s\"",
    );
    let words = command(r#"misc_path "/bin/echo 'a b' c\\ d e\ f \\\\n \x41\102 \"g h\" 1; #""#);
    assert_eq!(words, ["/bin/echo", "a b", "c d", "e", "f", "\\n", "AB", "g h", "1;", "#"]);
}

#[test]
fn arguments_outside_the_quotes_are_ignored() {
    assert_eq!(command("misc_path /bin/check 10.0.1.21"), ["/bin/check"]);
    script("misc_path /bin/check 10.0.1.21").notes(6, "keepalived ignores them too");
}

#[test]
fn shell_syntax_cannot_make_a_failing_program_pass() {
    for arguments in ["http://192.0.2.1/?a=1&b=2", "&", "; true", "| true", "|| true", "\\\\n true"] {
        for program in ["false", "/bin/false"] {
            assert!(!passes(&format!("misc_path \"{program} {arguments}\"")), "{program} {arguments}");
        }
    }
    assert!(passes("misc_path \"true a&false\""));
    script("misc_path \"/bin/a | /bin/b\"").notes(6, "plain arguments");
    script("misc_path \"/bin/sh -c '/bin/a | /bin/b'\"").is_silent_on("plain arguments");
    script("misc_path check").notes(6, "is missing");
    script("misc_path /bin/check").notes(6, "is missing");
}

#[test]
fn script_keeps_its_user() {
    script("misc_path /bin/a\nuser nobody adm").has("user = \"nobody\"\ngroup = \"adm\"").notes(5, "drop-in");
    let with = |lines: &str| {
        accepted(
            real_server(&format!("MISC_CHECK {{\nmisc_path /bin/a\n{lines}\n}}"))
                + "global_defs {\nscript_user check\n}",
        )
    };
    with("").has("user = \"check\"");
    with("user root").lacks("user").is_silent_on("drop-in");
}

#[test]
fn notes_say_where_the_sandbox_stops_a_script() {
    script("misc_path \"killall -0 haproxy\"").notes(6, "the command sends a signal");
    script("misc_path /root/check").notes(6, "hides the host's files").notes(6, "could not be read here");
    let directory = tempfile::tempdir().unwrap();
    let [program, file] = ["check", "k.conf"].map(|name| directory.path().join(name));
    let text = "#!/bin/sh\n# sudo\ndate >> /var/log/a\nmysql -phunter2 >/dev/null 2>&1 || systemctl stop keepalived\n";
    std::fs::write(&program, text).unwrap();
    std::fs::write(&file, real_server(&format!("MISC_CHECK {{\nmisc_path {}\n}}", program.display())))
        .unwrap();
    Accepted::on(from_disk(&file), &FakeHost)
        .notes(6, "in its line 3, the script writes files")
        .notes(6, "in its line 4, the script stops or starts keepalived")
        .is_silent_on("changes its user")
        .is_silent_on("hunter2");
}

#[test]
fn redirection_tests_whether_a_file_opens() {
    assert!(passes("misc_path \"</dev/null\""));
    assert!(!passes("misc_path \"</dev/null/absent\""));
}

#[test]
fn dynamic_script_fails_with_status_1_with_weight_0_and_if_it_is_missing() {
    for (status, expected) in [(0, true), (1, false), (2, false), (10, true)] {
        assert_eq!(passes(&format!("misc_path \"/bin/sh -c 'exit {status}'\"\nmisc_dynamic")), expected);
    }
    assert!(!passes("misc_path /absent\nmisc_dynamic"));
}
