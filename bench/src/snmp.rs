//! Reads the kernel's protocol counters of a network namespace.

use std::fs;

use anyhow::{Context as _, Result};

/// Reads a counter from a file such as `/proc/PID/net/netstat`, which has a line of names above each line of values.
pub(super) fn counter(file: &str, section: &str, name: &str) -> Result<f64> {
    let text = fs::read_to_string(file)?;
    let mut lines = text.lines().filter(|line| line.starts_with(section)).map(str::split_whitespace);
    let mut fields = lines.next().into_iter().flatten().zip(lines.next().into_iter().flatten());
    let (_, value) =
        fields.find(|(field, _)| *field == name).with_context(|| format!("{file} has no {name}"))?;
    Ok(value.parse()?)
}
