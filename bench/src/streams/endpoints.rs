//! The client and the server. The client's first byte selects what the server does.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

/// The size of each read and write, as with iperf3.
const CHUNK: usize = 128 << 10;
/// A connection without progress for this long is broken.
const TIMEOUT: Duration = Duration::from_secs(5);
const ECHO: u8 = 2;

/// The direction of a bulk transfer.
#[derive(Clone, Copy, Debug)]
pub enum Direction {
    /// From the client to the server.
    Upload = 0,
    /// From the server to the client.
    Download = 1,
}

/// Serves connections until the process exits.
pub(super) fn serve(listener: TcpListener) -> io::Result<()> {
    listener.set_nonblocking(false)?;
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // The client ends a download by closing its socket, which is an error here.
            std::thread::spawn(move || _ = answer(stream));
        }
    });
    Ok(())
}

fn answer(mut stream: TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut buffer = vec![0; CHUNK];
    stream.read_exact(&mut buffer[..1])?;
    match buffer[0] {
        ECHO => loop {
            stream.write_all(&[ECHO])?;
            stream.read_exact(&mut [0])?;
        },
        request if request == Direction::Download as u8 => loop {
            stream.write_all(&buffer)?;
        },
        _ => {
            while stream.read(&mut buffer)? > 0 {}
            Ok(())
        }
    }
}

/// Returns the bytes that arrived, and the time that they took.
pub(super) fn transfer(
    mut stream: TcpStream,
    direction: Direction,
    time: Duration,
) -> io::Result<(u64, Duration)> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(&[direction as u8])?;
    let mut buffer = vec![0; CHUNK];
    let mut bytes = 0;
    let start = Instant::now();
    while start.elapsed() < time {
        match direction {
            Direction::Upload => stream.write_all(&buffer)?,
            Direction::Download => stream.read_exact(&mut buffer)?,
        }
        bytes += CHUNK as u64;
    }
    if matches!(direction, Direction::Upload) {
        // The server closes once it has read everything.
        stream.shutdown(Shutdown::Write)?;
        stream.read_to_end(&mut buffer)?;
    }
    Ok((bytes, start.elapsed()))
}

/// Sends each request as soon as the previous reply has arrived. Returns the time of each round trip, of which there is at
/// least one.
pub(super) fn round_trips(mut stream: TcpStream, time: Duration) -> io::Result<Vec<Duration>> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut times = Vec::new();
    let start = Instant::now();
    while times.is_empty() || start.elapsed() < time {
        let sent = Instant::now();
        stream.write_all(&[ECHO])?;
        stream.read_exact(&mut [0])?;
        times.push(sent.elapsed());
    }
    Ok(times)
}

/// Opens and closes connections without a pause, each with one round trip. Returns their number, which is at least one.
pub(super) fn connections(server: SocketAddr, time: Duration) -> io::Result<u32> {
    let (start, mut count) = (Instant::now(), 0);
    while count == 0 || start.elapsed() < time {
        let mut stream = TcpStream::connect_timeout(&server, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(&[ECHO])?;
        stream.read_exact(&mut [0])?;
        count += 1;
    }
    Ok(count)
}
