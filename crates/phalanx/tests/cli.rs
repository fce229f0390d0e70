//! Tests the binary's output and exit status as an operator sees them. Needs neither root nor a network.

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
        let text = include_str!("../../../docs/operating/phalanx.toml").replace("\"eth0\"", "\"lo\"");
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
    // The key is not overwritten.
    assert_eq!(phalanx(&["keygen", show(&key)]).status.code(), Some(2));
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
fn query_without_daemon_exits_with_status_1() {
    // A listener that is dropped at once leaves a port where nobody listens.
    let address = std::net::TcpListener::bind("127.0.0.1:0").expect("bind").local_addr().expect("address");
    let asked = phalanx(&["members", "--admin", &address.to_string()]);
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
