//! Tests the commands that talk to a daemon against servers with prepared responses: the requests that they send, and
//! their output and exit status.

mod catalog;
mod connection;
mod server;

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

/// The result of one command.
#[derive(Debug)]
struct Ran {
    status: i32,
    stdout: String,
    stderr: String,
}

/// Runs `phalanx LINE` in `directory` with only these environment variables. The default socket is `admin.sock` there.
fn run(directory: &Path, line: &str, environment: &[(&str, &str)], stdin: &str) -> Ran {
    let mut child = Command::new(env!("CARGO_BIN_EXE_phalanx"))
        .args(line.split(' '))
        .current_dir(directory)
        .env_clear()
        .env("PHALANX_SOCKET", "admin.sock")
        .envs(environment.iter().copied())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("a process");
    child.stdin.take().expect("a pipe").write_all(stdin.as_bytes()).expect("write");
    let output = child.wait_with_output().expect("an exit");
    let [stdout, stderr] = [output.stdout, output.stderr].map(|bytes| crate::text(&bytes));
    Ran { status: output.status.code().expect("a status"), stdout, stderr }
}

impl Ran {
    #[track_caller]
    fn assert_failed(&self, status: i32, words: &str) {
        assert!(
            self.status == status && self.stderr.contains(words),
            "expected {status}, {words:?}: {self:?}"
        );
    }
}
