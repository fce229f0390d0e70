//! Reads how many packets interfaces have received.

/// Returns the packets that these interfaces of the calling thread's namespace have received from their links, or `None` if
/// none of them is listed. Frames that tc redirects to an interface's ingress are not among them.
pub fn received_packets(is_wanted: impl Fn(&str) -> bool) -> Option<u64> {
    let table = std::fs::read_to_string("/proc/thread-self/net/dev").ok()?;
    let rows =
        table.lines().filter_map(|line| line.split_once(':')).filter(|(name, _)| is_wanted(name.trim()));
    // The first column has the bytes.
    rows.filter_map(|(_, columns)| columns.split_whitespace().nth(1)?.parse().ok()).reduce(u64::wrapping_add)
}
