//! A host with its own `/etc/keepalived`, `/etc/phalanx` and `/run`, on which an operator's commands run unchanged.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use phalanx_integration::program;
use phalanx_lab::metrics;
use phalanx_linux::Mac;
use serde_json::Value;

use crate::network_fixture::Host;

/// Mounts the machine's directories, and stands in for the two commands that need systemd and an SSH server.
/// `$1` is the machine's directory, which is named after its address, and `$2` the program.
const PRELUDE: &str = r#"
machine=$1 program=$2
mkdir -p /etc/keepalived /etc/phalanx
mount --bind "$machine/keepalived" /etc/keepalived
mount --bind "$machine/phalanx" /etc/phalanx
mount --bind "$machine/run" /run
phalanx() { "$program" "$@"; }
systemctl() {
    local unit=${!#}
    local pid=$machine/$unit.pid
    case "$1 $unit" in
    "start keepalived")
        keepalived --dont-fork --log-console --no-syslog </dev/null &>>"$machine.log" &
        echo $! >"$pid" ;;
    "start phalanx" | "enable phalanx")
        "$program" run </dev/null &>>"$machine.log" &
        echo $! >"$pid"
        # The unit has Type=notify.
        until "$program" members &>/dev/null; do kill -0 "$(<"$pid")"; sleep 1; done ;;
    "reload keepalived") kill -HUP "$(<"$pid")" ;;
    "disable keepalived")
        kill "$(<"$pid")"
        while [[ -e /run/keepalived.pid ]]; do sleep 0.2; done
        rm "$pid" ;;
    *) return 1 ;;
    esac
}
scp() {
    local word words=()
    for word; do
        [[ $word != *:/etc/* ]] || word=$machine/../${word/:\/etc/}
        words+=("$word")
    done
    cp "${words[@]}"
}
"#;

pub(super) struct Machine {
    host: Host,
    directory: PathBuf,
}

impl Machine {
    /// The machine's files and its log go into `parent`.
    pub(super) fn new(host: Host, parent: &Path, address: &str) -> Self {
        let directory = parent.join(address);
        for name in ["keepalived", "phalanx", "run/phalanx"] {
            fs::create_dir_all(directory.join(name)).expect("create the machine's directories");
        }
        Self { host, directory }
    }

    /// Writes a file, given by its path below `/etc`.
    pub(super) fn write(&self, path: &str, text: &str) {
        fs::write(self.directory.join(path), text).expect("write a file");
    }

    /// Runs shell commands, which must succeed, and returns their output.
    pub(super) fn run(&self, commands: &str) -> String {
        let mut shell = Command::new("unshare");
        shell.args(["--mount", "bash", "-ec", &format!("exec 2>&1{PRELUDE}{commands}"), "bash"]);
        let output = self.host.output(shell.arg(&self.directory).arg(program()), "");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(output.status.success(), "{commands}\n{text}");
        text
    }

    /// Kills a unit's main process, if it runs. keepalived's children end with their parent.
    pub(super) fn kill(&self, unit: &str) {
        let file = self.directory.join(format!("{unit}.pid"));
        if let Ok(pid) = fs::read_to_string(&file) {
            // The process may have ended by itself.
            let _ = Command::new("kill").args(["-KILL", pid.trim()]).status();
            let _ = fs::remove_file(file);
        }
    }

    /// Returns the admin API's reply, or null if there is none.
    pub(super) fn get(&self, path: &str) -> Value {
        let body = metrics::get(&self.host.netns, path).map(|(_, body)| body);
        body.ok().and_then(|body| serde_json::from_str(&body).ok()).unwrap_or_default()
    }

    pub(super) fn mac(&self) -> Option<Mac> {
        self.host.netlink().link("eth0").expect("eth0").mac
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        self.kill("phalanx");
        self.kill("keepalived");
    }
}
