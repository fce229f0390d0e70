//! The service catalog with real members: changes under traffic, replication, storage, and older releases.

mod changes;
mod old_release;
mod replication;
mod storage;

use std::collections::BTreeSet;
use std::process::Output;

use phalanx::lab::member::Member;
use phalanx_forwarder::ForwarderKind;
use serde_json::Value;

use crate::operator_site::{Site, backends, text};

/// The exit status of a change that was accepted, but that some member lacks.
const LAGGING: i32 = 3;

/// Completes a member's settings with a state directory and no services.
fn stored(member: &Member, settings: String) -> String {
    member.with_state_dir(&settings)
}

impl Site {
    /// Starts members with state directories, and applies the service with both backends.
    fn with_catalog(members: u32, forwarder: ForwarderKind) -> Self {
        let mut site = Self::stopped(members, forwarder);
        (1..=members).for_each(|id| site.configure(id, stored));
        site.restart_all();
        site.run_ok(1, &["apply", &site.document(&[1, 2])]);
        site
    }

    /// Kills the members that run, and then starts all members.
    fn restart_all(&mut self) {
        self.kill_all();
        self.members.iter_mut().for_each(|member| member.start().expect("start"));
        self.until_ready(&self.members.iter().map(|member| member.id).collect::<Vec<_>>());
    }

    fn kill_all(&mut self) {
        self.members.iter_mut().for_each(|member| member.kill().expect("SIGKILL"));
    }

    /// Writes a document that defines the service with these backends, and returns its path.
    fn document(&self, numbers: &[u32]) -> String {
        let mut file = self.file.clone();
        file.backends.retain(|backend| numbers.contains(&backend.number));
        let path = self.directory.path().join("services.toml");
        std::fs::write(&path, file.services_toml()).expect("write");
        path.display().to_string()
    }

    /// Returns a member's applied services.
    fn exported(&self, member: u32) -> Value {
        self.ask(member, "/v1/services/-/export")["service"].clone()
    }

    /// Returns the backends that take new connections.
    fn backends_in_use(&self) -> BTreeSet<u32> {
        backends(&self.connect_often())
    }

    fn log(&self, member: u32) -> String {
        std::fs::read_to_string(self.members[member as usize - 1].log_path()).expect("the member's log")
    }
}

/// Asserts a command's exit status, and that it printed `words`.
#[track_caller]
fn assert_reports(output: &Output, status: i32, words: &str) {
    assert_eq!(output.status.code(), Some(status), "{output:?}");
    assert!((text(&output.stdout) + &text(&output.stderr)).contains(words), "no {words:?} in {output:?}");
}
