//! The commands of `MISC_CHECK`.

use super::*;

fn script(lines: &str) -> Accepted {
    accepted(real_server(&format!("MISC_CHECK {{\n{lines}\n}}")))
}

fn command(lines: &str) -> Vec<String> {
    let health = script(lines).config.services[0].health.clone().unwrap();
    let phalanx_config::HealthKind::Script { command } = health.kind else { panic!("{health:?}") };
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
    script("misc_path \"/bin/echo 'a\"").lacks("command").notes(5, "unclosed quote");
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
    script("misc_path check").notes(6, "no absolute path");
}

#[test]
fn redirection_tests_whether_a_file_opens() {
    assert!(passes("misc_path \"</dev/null\""));
    assert!(!passes("misc_path \"</dev/null/absent\""));
}

#[test]
fn dynamic_script_fails_only_with_status_1() {
    for (status, expected) in [(0, true), (1, false), (10, true)] {
        assert_eq!(passes(&format!("misc_path \"/bin/sh -c 'exit {status}'\"\nmisc_dynamic")), expected);
    }
}
