//! Says where a script will fail under phalanx.service, or in a pair without keepalived.
//!
//! It searches the command, and the script's file if this host has it. Notes never quote a script, which may have passwords.

use std::collections::HashMap;

use crate::files::Files;
use crate::notes::{Location, Notes};

/// The most scripts that are read. Each real server may name its own.
const MAX_FILES: usize = 64;

/// The most lines of a script that are searched, and that a note names.
const MAX_LINES: usize = 2000;
const NAMED_LINES: usize = 3;

/// The directories that the unit hides or replaces.
const HIDDEN: &[&str] = &["/home/", "/root/", "/run/user/", "/tmp/", "/var/tmp/"];

/// The directories in which a script can write.
const WRITABLE: &[&str] =
    &["/dev/", "/tmp/", "/var/tmp/", "/proc/sys/net/", "/run/phalanx/", "/var/lib/phalanx/"];

/// What a script may do, each with a test of a line and its words.
type Finding = (fn(&str, &[&str]) -> bool, &'static str);

const FINDINGS: [Finding; 8] = [
    (
        |_, words| {
            runs(words, &["keepalived", "keepalived.service"])
                && runs(words, &["systemctl", "service", "killall", "pkill", "stop"])
        },
        "stops or starts keepalived, which moves nothing any more: let a check exit with status 1 instead",
    ),
    (
        |_, words| runs(words, &["kill", "killall", "pkill"]),
        "sends a signal, which the sandbox allows only within one user: test with pidof instead, or as root use the drop-in \
         script-users.conf",
    ),
    (
        |_, words| runs(words, &["su", "sudo", "runuser"]),
        "changes its user, which the sandbox forbids: set user instead",
    ),
    (
        |line, words| writes(line) || runs(words, &["touch", "mkdir", "rm", "mv", "cp", "tee"]),
        "writes files, but the sandbox makes all but a private /tmp read-only: write to standard output, or add \
         ReadWritePaths= with `systemctl edit phalanx`",
    ),
    (
        |_, words| words.iter().any(|word| HIDDEN.iter().any(|directory| word.starts_with(directory))),
        "uses /home, /root or /tmp, where the sandbox hides the host's files: move them",
    ),
    (
        |_, words| {
            runs(words, &["mount", "umount", "modprobe", "drbdadm", "iptables", "chown", "java", "node"])
        },
        "needs mounts, devices, privileges or a JIT compiler, which the sandbox forbids: let it start a unit with systemctl",
    ),
    (
        |line, words| {
            runs(words, &["nohup", "setsid"]) || line.ends_with(" &") || line.contains("/etc/init.d/")
        },
        "starts a lasting process, which is killed or stays in the sandbox: use systemctl",
    ),
    (
        |_, words| {
            runs(words, &["ifconfig"]) || runs(words, &["ip"]) && runs(words, &["a", "addr", "address"])
        },
        "looks at the host's addresses, which no longer show the machine that has a VIP",
    ),
];

pub(super) struct Sandbox<'a> {
    files: &'a dyn Files,
    /// The findings in each program that has been read, or `None` if it is not on this host.
    read: HashMap<String, Option<Vec<String>>>,
}

impl<'a> Sandbox<'a> {
    pub(super) fn new(files: &'a dyn Files) -> Self {
        Self { files, read: HashMap::new() }
    }

    pub(super) fn note(&mut self, command: &[String], location: &Location, notes: &mut Notes) {
        let line = command.join(" ");
        for (_, what) in FINDINGS.iter().filter(|(test, _)| test(&line, &words(&line))) {
            notes.review_traffic(location, format!("the command {what}"));
        }
        let program = &command[0];
        if self.read.len() < MAX_FILES && !self.read.contains_key(program) {
            self.read.insert(program.clone(), search(self.files, program));
        }
        match self.read.get(program) {
            Some(Some(findings)) => findings.iter().for_each(|finding| notes.review_traffic(location, finding)),
            _ if !program.starts_with('/') => {}
            _ => notes.review(
                location,
                "the script could not be read here: in the sandbox it cannot write files, use /home, /root or /tmp, read \
                 other users' private files, signal their processes, or run sudo",
            ),
        }
    }
}

fn search(files: &dyn Files, program: &str) -> Option<Vec<String>> {
    // `find` returns only regular files.
    let path = files.find(&glob::Pattern::escape(program)).pop().filter(|_| program.starts_with('/'))?;
    let bytes = files.read_regular(&path).ok()?;
    if bytes.starts_with(b"\x7fELF") {
        return Some(Vec::new());
    }
    let text = String::from_utf8_lossy(&bytes);
    let lines =
        (1..).zip(text.lines().map(str::trim)).take(MAX_LINES).filter(|(_, line)| !line.starts_with('#'));
    let describe = |(test, what): &Finding| {
        let found = lines.clone().filter(|(_, line)| test(line, &words(line))).take(NAMED_LINES);
        let numbers: Vec<String> = found.map(|(number, _): (usize, _)| number.to_string()).collect();
        let noun = if numbers.len() == 1 { "line" } else { "lines" };
        (!numbers.is_empty()).then(|| format!("in its {noun} {}, the script {what}", numbers.join(", ")))
    };
    Some(FINDINGS.iter().filter_map(describe).collect())
}

fn words(line: &str) -> Vec<&str> {
    line.split(|character: char| character.is_whitespace() || "\"'`;|&()<>=".contains(character)).collect()
}

/// Returns true if a word is one of `programs`, with or without a directory.
fn runs(words: &[&str], programs: &[&str]) -> bool {
    words.iter().filter_map(|word| word.rsplit('/').next()).any(|name| programs.contains(&name))
}

/// Returns true if output is redirected to a variable or to a path that is not writable.
fn writes(line: &str) -> bool {
    let mut targets = line.split('>').skip(1).map(|target| target.trim_start_matches([' ', '"', '\'']));
    targets.any(|target| {
        target.starts_with(['/', '$']) && !WRITABLE.iter().any(|directory| target.starts_with(directory))
    })
}
