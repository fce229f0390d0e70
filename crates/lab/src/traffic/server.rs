//! The servers: one thread serves all backends, on sockets made in their namespaces.
//!
//! A server sends its backend's number, verifies every byte from the client, and replies with its own stream. It also
//! answers health checks, and fails them on request while it keeps serving.

use std::collections::BTreeSet;
use std::io;
use std::net::TcpListener as StdListener;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;

use super::byte_pattern;
use super::protocol::{
    BANNER_BYTES, Banner, HEADER_BYTES, HEALTH_CHECK, HELLO_BYTES, Hello, REPLY_BYTES, Request,
    TRICKLE_BYTES, reply,
};
use super::{Broken, ConnectionLedger, datagrams};

/// The maximum initial size of a connection's buffer.
const BUFFER_BYTES: usize = 64 * 1024;

/// The backends that currently fail their health checks.
pub(super) type FailingBackends = Arc<Mutex<BTreeSet<u32>>>;

/// Serves on the calling thread until `stop` is set.
pub(super) fn serve(
    listeners: Vec<(u32, StdListener)>,
    sockets: Vec<std::net::UdpSocket>,
    ledger: Arc<ConnectionLedger>,
    failing: FailingBackends,
    mut stop: watch::Receiver<bool>,
) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async move {
        for (backend, listener) in listeners {
            let listener = TcpListener::from_std(listener)?;
            tokio::spawn(accept(backend, listener, ledger.clone(), failing.clone()));
        }
        for socket in sockets {
            socket.set_nonblocking(true)?;
            tokio::spawn(datagrams::echo(UdpSocket::from_std(socket)?));
        }
        let _ = stop.wait_for(|stop| *stop).await;
        Ok(())
    })
}

async fn accept(
    backend: u32,
    listener: TcpListener,
    ledger: Arc<ConnectionLedger>,
    failing: FailingBackends,
) {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                tokio::spawn(connection(backend, stream, ledger.clone(), failing.clone()));
            }
            // The client gave up or file descriptors ran out. The client counts the failure.
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}

async fn connection(
    backend: u32,
    mut stream: TcpStream,
    ledger: Arc<ConnectionLedger>,
    failing: FailingBackends,
) {
    let _ = stream.set_nodelay(true);
    let mut hello = [0; HELLO_BYTES];
    // The connection's ID is unknown before the hello, so leave it to the client to count this failure.
    if stream.read_exact(&mut hello).await.is_err() {
        return;
    }
    if hello.starts_with(HEALTH_CHECK) {
        let healthy = !failing.lock().unwrap_or_else(PoisonError::into_inner).contains(&backend);
        answer_check(&mut stream, healthy).await;
        return;
    }
    ledger.note_accepted();
    let mut id = None;
    match converse(backend, &mut stream, &hello, &mut id).await {
        Ok(()) => {}
        Err(cause) => {
            if let Some(id) = id {
                ledger.note_broken(Broken::new(id, cause, true, Some(backend)));
            }
        }
    }
}

/// Runs a connection to its end. The error describes why it broke.
async fn converse(
    backend: u32,
    stream: &mut TcpStream,
    hello: &[u8; HELLO_BYTES],
    id: &mut Option<u64>,
) -> Result<(), String> {
    let hello = Hello::from_bytes(hello).ok_or("server: invalid client greeting")?;
    *id = Some(hello.id);
    let banner: [u8; BANNER_BYTES] = Banner { backend }.to_bytes();
    stream.write_all(&banner).await.map_err(|error| describe("server", &error))?;

    let (client, own) = (byte_pattern::client_seed(hello.id), byte_pattern::server_seed(hello.id));
    let (mut received, mut sent, mut number) = (0u64, 0u64, 0u64);
    let mut buffer = vec![0; BUFFER_BYTES.min(hello.largest as usize + REPLY_BYTES)];
    loop {
        let mut header = [0; HEADER_BYTES];
        if !read_or_end(stream, &mut header).await.map_err(|error| describe("server", &error))? {
            // The client has closed its side and waits for our FIN.
            let _ = stream.shutdown().await;
            return Ok(());
        }
        let request = Request::from_bytes(hello.id, number, &header)
            .ok_or_else(|| format!("server: wrong byte in the header of request {number}"))?;
        let mut left = request.length as usize;
        while left > 0 {
            let part = left.min(buffer.len());
            let part = &mut buffer[..part];
            stream.read_exact(part).await.map_err(|error| describe("server", &error))?;
            if let Some(place) = byte_pattern::first_difference(client, received, part) {
                return Err(format!("server: wrong byte at {place}"));
            }
            received += part.len() as u64;
            left -= part.len();
        }
        let total = REPLY_BYTES + request.reply as usize;
        if buffer.len() < total {
            buffer.resize(total, 0);
        }
        buffer[..REPLY_BYTES].copy_from_slice(&reply(hello.id, number));
        byte_pattern::fill(own, sent, &mut buffer[REPLY_BYTES..total]);
        let pieces = if request.pause_ms == 0 { total } else { TRICKLE_BYTES as usize };
        for piece in buffer[..total].chunks(pieces) {
            stream.write_all(piece).await.map_err(|error| describe("server", &error))?;
            if request.pause_ms > 0 {
                tokio::time::sleep(Duration::from_millis(request.pause_ms.into())).await;
            }
        }
        sent += u64::from(request.reply);
        number += 1;
    }
}

/// Answers a health check. Errors are ignored, because the checker notices a missing reply.
async fn answer_check(stream: &mut TcpStream, healthy: bool) {
    /// The maximum size of a health check request.
    const MAX_REQUEST_BYTES: usize = 4096;
    let (mut seen, mut part) = (Vec::new(), [0; 512]);
    while !seen.windows(4).any(|window| window == b"\r\n\r\n") && seen.len() < MAX_REQUEST_BYTES {
        match stream.read(&mut part).await {
            Ok(0) | Err(_) => return,
            Ok(count) => seen.extend_from_slice(&part[..count]),
        }
    }
    let status = if healthy { "200 OK" } else { "503 Service Unavailable" };
    let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    let _ = stream.write_all(answer.as_bytes()).await;
    let _ = stream.shutdown().await;
}

/// Fills `buffer`, or returns `false` if the stream ends before the first byte.
async fn read_or_end(stream: &mut TcpStream, buffer: &mut [u8]) -> io::Result<bool> {
    let first = stream.read(buffer).await?;
    if first == 0 {
        return Ok(false);
    }
    stream.read_exact(&mut buffer[first..]).await?;
    Ok(true)
}

/// Returns a short name for an error, so that reports can group equal causes.
pub(super) fn describe(side: &str, error: &io::Error) -> String {
    let what = match error.kind() {
        io::ErrorKind::ConnectionReset => "connection reset".to_owned(),
        io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        io::ErrorKind::UnexpectedEof => "ended early".to_owned(),
        io::ErrorKind::BrokenPipe => "broken pipe".to_owned(),
        io::ErrorKind::TimedOut => "timed out".to_owned(),
        io::ErrorKind::HostUnreachable => "host unreachable".to_owned(),
        io::ErrorKind::NetworkUnreachable => "network unreachable".to_owned(),
        _ => error.to_string(),
    };
    format!("{side}: {what}")
}
