//! Imports whole inputs, and checks what the configuration reader makes of the output.

use std::path::Path;

use phalanx_config::init::check_draft;
use phalanx_config::{Config, Environment};
use phalanx_testkit::config::FakeHost;

use crate::{Disk, Files, ImportResult, ImportSource, NoFiles, Note, Options, import};

mod checks;
mod defaults;
mod floating;
mod haproxy;
mod hosts;
mod keywords;
mod large_input;
mod mutations;
mod notes;
mod obstacles;
mod passwords;
mod scripts;
mod services;
mod syntax;

const DIRECT_ROUTING: &str = include_str!("tests/fixtures/direct-routing.conf");
const NAT: &str = include_str!("tests/fixtures/nat.conf");
const IPVSADM: &str = include_str!("tests/fixtures/ipvsadm-save.txt");

fn options() -> Options {
    Options {
        name: "imported".to_owned(),
        key_file: "cluster.key".into(),
        hash_seed: "6f1c9e0b5a7d4e38a2b1c0d9e8f7a6b5".to_owned(),
        config_id: "lb1".to_owned(),
        ..Options::default()
    }
}

/// A virtual server on 192.0.2.1:80 with direct routing and these lines, which start on line 3. Its default is TCP.
fn server(lines: &str) -> String {
    format!("virtual_server 192.0.2.1 80 {{ protocol TCP\nlb_kind DR\n{lines}\n}}\n")
}

/// [`server`] with one real server that has these lines, which start on line 5.
fn real_server(lines: &str) -> String {
    server(&format!("delay_loop 5\nreal_server 10.0.1.21 80 {{\n{lines}\n}}"))
}

fn outcome(bytes: &[u8], options: &Options) -> ImportResult {
    import(ImportSource { path: Path::new("k.conf"), bytes }, options, &NoFiles, &FakeHost)
}

fn from_disk(path: &Path) -> ImportResult {
    import(ImportSource { path, bytes: &Disk.read(path).unwrap() }, &options(), &Disk, &FakeHost)
}

fn accepted(text: impl AsRef<[u8]>) -> Accepted {
    accepted_with(text, &options())
}

fn accepted_with(text: impl AsRef<[u8]>, options: &Options) -> Accepted {
    Accepted::on(outcome(text.as_ref(), options), &FakeHost)
}

fn refusal(text: impl AsRef<[u8]>) -> String {
    outcome(text.as_ref(), &options()).result.unwrap_err().to_string()
}

/// Asserts that no service can be imported, and that a note on a loss has `reason`.
#[track_caller]
fn assert_left_out(text: &str, reason: &str) {
    let outcome = outcome(text.as_bytes(), &options());
    let is_reason = |note: &Note| note.importance == crate::Importance::Loss && note.message.contains(reason);
    let shown = format!("{outcome:#?}");
    assert!(
        outcome.result.is_err() && outcome.notes.iter().any(is_reason) && !shown.contains("hunter2"),
        "{text}\n{shown}"
    );
}

struct Accepted {
    toml: String,
    config: Config,
    notes: Vec<Note>,
}

impl Accepted {
    fn on(outcome: ImportResult, host: &dyn Environment) -> Self {
        let notes = outcome.notes;
        let toml = outcome.result.unwrap_or_else(|refusal| panic!("{refusal}\n{notes:#?}")).toml;
        let config = check_draft(Path::new("phalanx.toml"), &toml, host);
        Self { config: config.unwrap_or_else(|errors| panic!("{errors:#?}\n{toml}")), toml, notes }
    }

    /// Asserts that the output has these consecutive lines.
    #[track_caller]
    fn has(&self, lines: &str) -> &Self {
        assert!(
            self.toml.contains(&format!("\n{lines}\n")),
            "no\n{lines}\nin\n{}\n{:#?}",
            self.toml,
            self.notes
        );
        self
    }

    #[track_caller]
    fn lacks(&self, text: &str) -> &Self {
        assert!(!self.toml.contains(text), "{text} is in\n{}", self.toml);
        self
    }

    /// Asserts that a note on this line has `text`.
    #[track_caller]
    fn notes(&self, line: usize, text: &str) -> &Self {
        assert!(self.is_noted(line, text), "no note on line {line} with {text:?}: {:#?}", self.notes);
        self
    }

    fn is_noted(&self, line: usize, text: &str) -> bool {
        let mut matching = self.notes.iter().filter(|note| note.to_string().contains(text));
        matching.any(|note| note.locations.iter().any(|location| location.line == line))
    }

    /// Asserts that no note has `text`.
    #[track_caller]
    fn is_silent_on(&self, text: &str) -> &Self {
        assert!(self.notes.iter().all(|note| !note.message.contains(text)), "{text:?}: {:#?}", self.notes);
        self
    }

    fn names(&self) -> Vec<&str> {
        self.config.services.iter().map(|service| service.name.as_str()).collect()
    }

    /// Returns the addresses of the first service's backends.
    fn backends(&self) -> Vec<String> {
        self.config.services[0].backends.iter().map(|backend| backend.address.to_string()).collect()
    }
}
