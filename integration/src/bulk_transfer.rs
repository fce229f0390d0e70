//! Large transfers whose bytes are checked.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

/// Sends `length` bytes in each direction of a connection, first from the client.
///
/// # Errors
/// If a byte differs, or one end makes no progress for `timeout`.
pub fn transfer_both_ways(
    client: &TcpStream,
    server: &TcpStream,
    length: usize,
    timeout: Duration,
) -> io::Result<()> {
    // The period is no multiple of a segment size, so a misplaced segment shows.
    let sent: Vec<u8> = (0..length).map(|position| (position % 251) as u8).collect();
    for (what, mut from, mut to) in [("upload", client, server), ("download", server, client)] {
        from.set_write_timeout(Some(timeout))?;
        to.set_read_timeout(Some(timeout))?;
        let mut received = vec![0; length];
        std::thread::scope(|scope| {
            let sent = &sent;
            // If writing fails, so does reading.
            scope.spawn(move || from.write_all(sent));
            to.read_exact(&mut received)
        })
        .map_err(|error| io::Error::other(format!("{what}: {error}")))?;
        if received != sent {
            return Err(io::Error::other(format!("{what}: the bytes differ")));
        }
    }
    Ok(())
}
