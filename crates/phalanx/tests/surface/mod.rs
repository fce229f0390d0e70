//! Holds the public interface of every release, so that a change that breaks it fails CI.
//!
//! `releases/VERSION/KIND.txt` lists what that release added, one entry per line. The entries were taken from the
//! release, not from today's code. Each test describes the format of its kind, and passes made-up entries as negative
//! controls. `integration/tests/netns/release_compatibility.rs` checks what needs a running cluster.

mod api;
mod command_line;
mod configuration;
mod inventory;
#[cfg(feature = "lab")]
mod lab;
mod log;

use std::path::Path;

/// Returns the Rust source of the crates that `is_wanted` selects by directory name, without tests and comment lines.
fn source(is_wanted: impl Fn(&str) -> bool) -> String {
    let mut text = String::new();
    for entry in std::fs::read_dir(inventory::crates()).expect("the crates") {
        let entry = entry.expect("a crate");
        if is_wanted(&entry.file_name().to_string_lossy()) {
            append_source(&entry.path().join("src"), &mut text);
        }
    }
    text
}

fn append_source(path: &Path, text: &mut String) {
    if path.file_stem().is_some_and(|stem| stem == "tests") {
        return;
    }
    if path.is_dir() {
        for entry in std::fs::read_dir(path).expect("a directory") {
            append_source(&entry.expect("a file").path(), text);
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        let file = std::fs::read_to_string(path).expect("a source file");
        let code = file.lines().take_while(|line| *line != "mod tests {");
        text.extend(code.filter(|line| !line.trim_start().starts_with("//")).flat_map(|line| [line, "\n"]));
    }
}
