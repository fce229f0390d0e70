//! Reads the memory use of a process, in bytes.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context as _, Result};

/// The resident set size.
pub fn resident(pid: u32) -> Result<u64> {
    of_status(pid, "VmRSS:")
}

/// The highest resident set size so far.
pub fn peak_resident(pid: u32) -> Result<u64> {
    of_status(pid, "VmHWM:")
}

/// The resident heap and stacks. The rest of the resident set is the program's file, and BPF maps that it has mapped.
pub fn anonymous(pid: u32) -> Result<u64> {
    of_status(pid, "RssAnon:")
}

/// The kernel's memory for the BPF maps that the process has open.
pub fn bpf_maps(pid: u32) -> Result<u64> {
    Ok(each_bpf_map(pid)?.values().sum())
}

/// The kernel's memory for each BPF map that the process has open, by the map's id.
pub fn each_bpf_map(pid: u32) -> Result<BTreeMap<u64, u64>> {
    let descriptors = fs::read_dir(format!("/proc/{pid}/fdinfo"))?.flatten();
    let texts = descriptors.filter_map(|entry| fs::read_to_string(entry.path()).ok());
    // A map may have several descriptors.
    Ok(texts.filter_map(|text| field(&text, "map_id:").zip(field(&text, "memlock:"))).collect())
}

fn of_status(pid: u32, name: &str) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    Ok(field(&status, name).with_context(|| format!("process {pid} has no {name}"))? * 1024)
}

fn field(text: &str, name: &str) -> Option<u64> {
    text.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next()?.parse().ok())
}
