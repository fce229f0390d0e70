//! Holds the released public interface, so that a change that breaks it fails CI.
//!
//! `released/KIND.txt` lists the interface of the last release, one entry per line. The entries were taken from the
//! release, not from today's code. Each test describes the format of its kind, and passes made-up entries as negative
//! controls. `integration/tests/netns/release_compatibility.rs` checks what needs a running cluster.

mod api;
mod command_line;
mod configuration;
mod inventory;
#[cfg(feature = "lab")]
mod lab;
mod log;
mod problems;
#[expect(dead_code, reason = "only `cargo xtask reference` reads a call's position and severity")]
mod source_scan;

/// Returns the code of the daemon's crates that `is_wanted` selects by directory name.
fn source(is_wanted: impl Fn(&str) -> bool) -> String {
    let mut crates = source_scan::daemon_crates(&inventory::crates());
    crates.retain(|path| is_wanted(&path.file_name().unwrap_or_default().to_string_lossy()));
    crates.iter().map(|path| source_scan::crate_code(path)).collect()
}
