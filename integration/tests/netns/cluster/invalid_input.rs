//! Invalid input produces exit status 2 and a one-line error that names the field and the fix.

use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Output};

use phalanx_integration::{NOBODY, open_directory, program};

const GOOD: &str = r#"[member]
id = 1
address = "127.0.0.1"
seeds = ["127.0.0.1", "2@127.0.0.2"]

[cluster]
name = "refusals"
key_file = "cluster.key"
hash_seed = "00112233445566778899aabbccddeeff"

[forwarder]
interfaces = ["lo"]

[[service]]
name = "web"
address = "192.0.2.1"
port = 80
method = "ipip"

[[service.backend]]
address = "127.0.0.3"
"#;

/// Runs the program with `text` as its configuration. It is expected to exit on its own.
fn start(directory: &Path, text: &str, verb: &[&str], prepare: impl FnOnce(&mut Command)) -> Output {
    let file = directory.join("phalanx.toml");
    std::fs::write(&file, text).expect("write");
    let key = directory.join("cluster.key");
    if !key.exists() {
        phalanx_config::keys::generate(&key).expect("a key");
    }
    // If the daemon starts after all, timeout(1) stops it and exits with status 124.
    let mut command = Command::new("timeout");
    command.arg("10s").arg(directory.join("phalanx")).args(verb).arg(&file);
    prepare(&mut command);
    command.output().expect("run")
}

fn directory() -> tempfile::TempDir {
    let directory = open_directory();
    std::fs::copy(program(), directory.path().join("phalanx")).expect("copy the program");
    directory
}

/// Introduces one error into the configuration, and returns the message that both `run` and `check` print.
fn error_message(from: &str, to: &str) -> String {
    let directory = directory();
    assert!(GOOD.contains(from), "{from} is not in the good file");
    let text = GOOD.replacen(from, to, 1);
    let mut messages = Vec::new();
    for verb in [&["run", "--config"][..], &["check"]] {
        let output = start(directory.path(), &text, verb, |_| ());
        let stderr_text = String::from_utf8(output.stderr).expect("UTF-8");
        assert_eq!(output.status.code(), Some(2), "{verb:?}: {stderr_text}");
        // `check` prints the error count on an extra line.
        let lines: Vec<&str> = stderr_text.lines().filter(|line| !line.ends_with(": 1 error")).collect();
        assert_eq!(lines.len(), 1, "{verb:?} must print one line: {stderr_text}");
        messages.push(lines[0].to_owned());
    }
    assert_eq!(messages[0], messages[1], "run and check must print the same message");
    println!("{}", messages[0]);
    messages.remove(0)
}

#[test]
fn configuration_errors_print_one_line_and_exit_with_2() {
    for (from, to, words) in [
        ("\"2@127.0.0.2\"", "\"1@127.0.0.2\"", &["member.seeds", "ID 1 is used for both", "unique"][..]),
        ("id = 1", "id = 1\nwieght = 5", &["member.wieght", "unknown field", "write weight"]),
        ("id = 1", "id = 1\nweight = -5", &["member.weight", "-5 is below 0", "from 0 to"]),
        (
            "\"127.0.0.3\"",
            "\"127.0.0.3\"\nweight = -1",
            &["service.backend.weight", "-1 is below 0", "from 0 to"],
        ),
        ("\"lo\"", "\"nothere0\"", &["forwarder.interfaces", "no interface nothere0", "ip link"]),
        ("cluster.key", "nothere.key", &["cluster.key_file", "phalanx keygen"]),
    ] {
        let message = error_message(from, to);
        for word in words {
            assert!(message.contains(word), "{message:?} does not contain {word:?}");
        }
    }
}

#[test]
fn missing_raw_socket_permission_is_reported_with_exit_status_2() {
    let directory = directory();
    let run = |prepare: fn(&mut Command)| {
        start(directory.path(), GOOD, &["run", "--config"], |command| {
            // Only the key file's owner may read it.
            let key = directory.path().join("cluster.key");
            chown(&key, Some(NOBODY), Some(NOBODY)).expect("chown");
            std::fs::set_permissions(&key, PermissionsExt::from_mode(0o600)).expect("chmod");
            prepare(command);
        })
    };
    let output = run(|command| {
        command.uid(NOBODY).gid(NOBODY);
    });
    let stderr_text = String::from_utf8(output.stderr).expect("UTF-8");
    println!("{stderr_text}");
    assert_eq!(output.status.code(), Some(2), "{stderr_text}");
    assert_eq!(stderr_text.lines().count(), 1, "expected one line: {stderr_text}");
    for word in ["forwarder.kind", "no permission for raw sockets", "CAP_NET_RAW"] {
        assert!(stderr_text.contains(word), "{stderr_text:?} does not contain {word:?}");
    }
}

/// Control: the unmodified configuration passes `check`.
#[test]
fn valid_configuration_is_accepted() {
    let directory = directory();
    let output = start(directory.path(), GOOD, &["check"], |_| ());
    assert_eq!(output.status.code(), Some(0), "{output:?}");
}
