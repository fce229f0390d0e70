//! Tests the binary's output and exit status as an operator sees them. Needs neither root nor a network.

mod check_services;
mod daemon_commands;
mod import_command;
mod static_pod;
mod surface;

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

struct Directory(PathBuf);

impl Directory {
    fn new(name: &str) -> Self {
        let path = std::env::temp_dir().join(format!("phalanx-cli-{name}-{}", std::process::id()));
        std::fs::create_dir_all(&path).expect("a directory");
        Self(path)
    }

    /// Writes a valid configuration for the loopback interface, with `from` replaced by `to`.
    fn config(&self, from: &str, to: &str) -> PathBuf {
        let text = include_str!("../../../docs/reference/phalanx.toml").replace("\"eth0\"", "\"lo\"");
        assert!(text.contains(from), "{from} is not in the example");
        let file = self.0.join("phalanx.toml");
        std::fs::write(&file, text.replacen(from, to, 1)).expect("write");
        file
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

fn phalanx(words: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_phalanx")).args(words).env_remove("PHALANX_ADMIN").output().expect("run")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("UTF-8")
}

fn show(path: &Path) -> &str {
    path.to_str().expect("UTF-8")
}

#[test]
fn example_with_a_new_key_is_valid() {
    let directory = Directory::new("good");
    let key = directory.0.join("cluster.key");
    let made = phalanx(&["keygen", show(&key)]);
    assert!(made.status.success(), "{made:?}");
    assert!(text(&made.stdout).contains("hash_seed = \""));
    let checked = phalanx(&["check", show(&directory.config("[member]", "[member]"))]);
    assert!(checked.status.success(), "{checked:?}");
    assert!(text(&checked.stdout).contains("OK: member 1 of cluster example, 2 services"));
    let derived = phalanx(&["check", show(&directory.config("\nid = 1", "\nid = \"10.0.1.11\""))]);
    assert!(derived.status.success() && !text(&derived.stdout).contains("167772427"), "{derived:?}");
    // A second `keygen` does not overwrite the key file.
    assert_eq!(phalanx(&["keygen", show(&key)]).status.code(), Some(2));
}

#[test]
fn init_of_a_further_site_names_the_flag_to_correct() {
    let directory = Directory::new("init-site");
    let [first, second] = ["a/phalanx.toml", "b/phalanx.toml"].map(|name| directory.0.join(name));
    let init = |flags: &[&str]| {
        phalanx(&[&["init", "--interfaces", "lo", "--remote-seeds", "127.0.0.9"], flags].concat())
    };
    let output = init(&["--site", "a", "--seeds", "7@127.0.0.1", "--config", show(&first)]);
    assert!(output.status.success(), "{output:?}");
    for (seed, file, status, words) in [
        ("7@127.0.0.1", &second, 2, "--remote-seeds"),
        ("8@127.0.0.1", &first, 2, "--config"),
        ("8@127.0.0.1", &second, 0, ""),
    ] {
        let output = init(&["--site", "b", "--seeds", seed, "--from", show(&first), "--config", show(file)]);
        assert!(output.status.code() == Some(status) && text(&output.stderr).contains(words), "{output:?}");
    }
}

#[test]
fn init_writes_valid_private_files_and_overwrites_nothing() {
    use std::os::unix::fs::PermissionsExt as _;

    let directory = Directory::new("init");
    let [file, key] = ["etc/phalanx.toml", "etc/cluster.key"].map(|name| directory.0.join(name));
    let init = |name: &str| {
        let flags = ["--seeds", "7@127.0.0.1", "--interfaces", "lo", "--state-dir", "state", "--name", name];
        phalanx(&[&["init", "--config", show(&file)], &flags[..]].concat())
    };
    let contents = || [&file, &key].map(|path| std::fs::read_to_string(path).ok());
    let assert_refused = |name: &str, words: &str| {
        let (before, output) = (contents(), init(name));
        assert!(output.status.code() == Some(2) && text(&output.stderr).contains(words), "{output:?}");
        assert_eq!(contents(), before);
    };
    let assert_created = || {
        let output = init("office");
        assert!(output.status.success() && text(&output.stdout).contains("phalanx apply"), "{output:?}");
        let modes = [&file, &key].map(|path| path.metadata().expect("a file").permissions().mode() & 0o777);
        assert_eq!(modes, [0o600; 2]);
        let checked = phalanx(&["check", show(&file)]);
        assert!(text(&checked.stdout).contains("OK: member 7 of cluster office, 0 services"), "{checked:?}");
    };
    assert_refused("a\"b", "cluster.name: expected");
    assert_created();
    assert_refused("office", "phalanx.toml already exists");
    std::fs::remove_file(&file).expect("remove");
    assert_refused("office", "cluster.key already exists");
    std::fs::remove_file(&key).expect("remove");
    std::fs::write(&file, "# An operator's notes.\n").expect("write");
    assert_refused("office", "phalanx.toml already exists");
    // The package's placeholder is no configuration, and may be replaced.
    std::fs::write(&file, phalanx_config::init::PLACEHOLDER).expect("write");
    assert_eq!(phalanx(&["check", show(&file)]).status.code(), Some(2));
    assert_created();
}

#[test]
fn config_errors_make_check_and_run_exit_with_status_2() {
    let directory = Directory::new("bad");
    let file = directory.config("weight = 100", "weight = -1\nwieght = 1");
    let written = std::fs::read_to_string(&file).expect("a file");
    let line_of = |start: &str| 1 + written.lines().position(|line| line.starts_with(start)).expect(start);
    for words in [&["check", show(&file)][..], &["run", "--config", show(&file)]] {
        let refused = phalanx(words);
        assert_eq!(refused.status.code(), Some(2), "{refused:?}");
        let stderr_text = text(&refused.stderr);
        let file = show(&file);
        for line in [
            format!("{file}:{}: member.weight: -1 is below 0", line_of("weight")),
            format!("{file}:{}: member.wieght: unknown field", line_of("wieght")),
            // No key file was generated.
            format!(
                "{file}:{}: cluster.key_file: {}",
                line_of("key_file"),
                directory.0.join("cluster.key").display()
            ),
        ] {
            assert!(stderr_text.contains(&line), "{line} is missing in\n{stderr_text}");
        }
    }
    let missing = phalanx(&["run", "--config", "/nonexistent/phalanx.toml"]);
    assert_eq!(missing.status.code(), Some(2));
    assert!(text(&missing.stderr).contains("check the path"));
}

#[test]
fn check_takes_the_file_as_run_does() {
    let directory = Directory::new("option");
    assert!(phalanx(&["keygen", show(&directory.0.join("cluster.key"))]).status.success());
    let file = directory.config("[member]", "[member]");
    let checked = phalanx(&["check", "--config", show(&file)]);
    assert!(checked.status.success(), "{checked:?}");
    assert_eq!(checked.stdout, phalanx(&["check", show(&file)]).stdout);
    assert_eq!(phalanx(&["check", show(&file), "--config", show(&file)]).status.code(), Some(2));
    // The verdict names the default file, whether or not this host has one.
    let default = phalanx(&["check"]);
    assert!(text(&[default.stdout, default.stderr].concat()).contains("/etc/phalanx/phalanx.toml: "));
}

#[test]
fn completions_cover_commands_and_flags() {
    for shell in ["bash", "elvish", "fish", "powershell", "zsh"] {
        let output = phalanx(&["completions", shell]);
        let script = text(&output.stdout);
        assert!(
            output.status.success() && script.contains("undrain") && script.contains("pin-dir"),
            "{shell}"
        );
    }
    assert_eq!(phalanx(&["completions", "other"]).status.code(), Some(2));
}

/// Runs `phalanx wait` against a server that sends these `(ready, safe_to_lose)` states in turn. Also returns the number
/// of requests.
fn wait_through(states: &'static [(bool, bool)], flags: &[&str]) -> (Output, usize) {
    use std::io::{BufRead as _, BufReader, Write as _};
    use std::net::{TcpListener, TcpStream};

    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = listener.local_addr().expect("an address");
    let server = std::thread::spawn(move || {
        let serve = |(ready, safe): &&(bool, bool)| {
            let (mut stream, _) = listener.accept().expect("a connection");
            let head =
                BufReader::new(&stream).lines().map_while(Result::ok).take_while(|line| !line.is_empty());
            if head.count() == 0 {
                return false;
            }
            let body = serde_json::json!({"ready": ready, "safe_to_lose": safe, "reasons": ["a reason"]})
                .to_string();
            let status = if *ready { "200 OK" } else { "503 Service Unavailable" };
            write!(stream, "HTTP/1.1 {status}\r\ncontent-length: {}\r\n\r\n{body}", body.len()).is_ok()
        };
        let served = states.iter().take_while(serve).count();
        (served, listener)
    });
    let output = phalanx(&[&["wait", "--admin", &address.to_string()], flags].concat());
    // An empty request ends a server that has states left.
    drop(TcpStream::connect(address));
    (output, server.join().expect("a server").0)
}

#[test]
fn wait_returns_at_the_requested_state_or_fails_with_the_reason() {
    const JOIN: &[(bool, bool)] = &[(false, true), (true, false), (true, true)];
    for (flags, requests) in [(&["--timeout", "20s"][..], 2), (&["--timeout", "20s", "--safe"], 3)] {
        let (output, served) = wait_through(JOIN, flags);
        assert_eq!((output.status.code(), served), (Some(0), requests), "{output:?}");
    }
    let (output, _) = wait_through(JOIN, &["--timeout", "0s"]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("not ready after 0s: a reason"), "{output:?}");
}

#[test]
fn query_without_daemon_exits_with_status_1() {
    let closed = phalanx_testkit::ClosedPort::reserve().expect("bind");
    let asked = phalanx(&["members", "--admin", &closed.address.to_string()]);
    assert_eq!(asked.status.code(), Some(1));
    assert!(text(&asked.stderr).contains("is it running"), "{asked:?}");
}

#[test]
fn broken_pipe_is_not_a_failure() {
    let directory = Directory::new("left");
    let (key, spare) = (directory.0.join("cluster.key"), directory.0.join("spare.key"));
    assert!(phalanx(&["keygen", show(&key)]).status.success());
    let file = directory.config("[member]", "[member]");
    let run = |words: &[&str], stderr_too: bool| {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let mut command = Command::new(env!("CARGO_BIN_EXE_phalanx"));
        command.args(words).stdout(writer.try_clone().expect("a descriptor"));
        if stderr_too {
            command.stderr(writer);
        } else {
            command.stderr(std::process::Stdio::piped());
        }
        command.spawn().and_then(std::process::Child::wait_with_output).expect("run")
    };
    for words in [&["check", show(&file)][..], &["check", "--show", show(&file)], &["keygen", show(&spare)]] {
        let output = run(words, false);
        assert!(output.status.success(), "{words:?}: {output:?}");
        assert!(!text(&output.stderr).contains("panicked"), "{output:?}");
    }
    // An invalid file still gives status 2 when stderr is closed.
    let file = directory.config("id = 1 ", "id = 0 ");
    assert_eq!(run(&["check", show(&file)], true).status.code(), Some(2));
}

#[test]
fn show_prints_only_the_config_without_secrets() {
    let directory = Directory::new("show");
    let key = directory.0.join("cluster.key");
    assert!(phalanx(&["keygen", show(&key)]).status.success());
    let secret = std::fs::read_to_string(&key).expect("the key");
    let secret = secret.lines().last().expect("a line");
    let file = directory.config("[member]", "[member]");
    let toml = phalanx(&["check", "--show", show(&file)]);
    let json = phalanx(&["check", "--show", "--json", show(&file)]);
    for output in [&toml, &json] {
        assert!(output.status.success(), "{output:?}");
        let shown = text(&output.stdout);
        assert!(
            !shown.contains(secret) && !shown.contains("00112233") && !shown.contains("warning"),
            "{shown}"
        );
        assert!(text(&output.stderr).contains("warning: cluster.hash_seed"), "{output:?}");
    }
    let toml: toml::Table = text(&toml.stdout).parse().expect("TOML");
    let json: serde_json::Value = serde_json::from_slice(&json.stdout).expect("JSON");
    assert_eq!(toml["service"][1]["idle_timeout"].as_str(), Some("1m"), "a default");
    assert_eq!(json["service"][1]["idle_timeout"].as_str(), Some("1m"));
}
