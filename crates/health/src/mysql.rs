//! The `mysql` health check: logs in without a password, and quits.
//!
//! MySQL and MariaDB log every connection that ends before its login, and block its host after `max_connect_errors` of them.

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

use super::check_failure::CheckFailure;
use super::exchange::{quote_error, read_body, until_closed};

/// The first byte of each kind of packet from the server.
const OK: u8 = 0x00;
const GREETING: u8 = 10;
const AUTH_SWITCH: u8 = 0xfe;
const ERROR: u8 = 0xff;

const COM_QUIT: u8 = 1;

/// `CLIENT_LONG_PASSWORD`, `CLIENT_PROTOCOL_41`, `CLIENT_SECURE_CONNECTION` and `CLIENT_PLUGIN_AUTH`.
const CAPABILITIES: u32 = 0x1 | 0x200 | 0x8000 | 0x8_0000;
const MAX_PACKET: u32 = 1 << 24;
const UTF8_GENERAL_CI: u8 = 33;

pub(super) async fn check(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    user: &str,
    deadline: Instant,
) -> Result<(), CheckFailure> {
    let greeting = receive(&mut stream).await?;
    if greeting.first() != Some(&GREETING) {
        return Err(failure(&greeting));
    }
    send(&mut stream, 1, &login(user)).await?;
    let mut reply = receive(&mut stream).await?;
    if reply.first() == Some(&AUTH_SWITCH) {
        // The account has another authentication plugin. An empty packet is an empty password.
        send(&mut stream, 3, &[]).await?;
        reply = receive(&mut stream).await?;
    }
    if reply.first() != Some(&OK) {
        return Err(failure(&reply));
    }
    send(&mut stream, 0, &[COM_QUIT]).await?;
    until_closed(stream, deadline).await;
    Ok(())
}

/// Returns a `HandshakeResponse41` with an empty password.
fn login(user: &str) -> Vec<u8> {
    let mut packet = [CAPABILITIES.to_le_bytes(), MAX_PACKET.to_le_bytes()].concat();
    packet.push(UTF8_GENERAL_CI);
    packet.extend([0; 23]);
    packet.extend(user.as_bytes());
    packet.extend(b"\0\0mysql_native_password\0");
    packet
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), sequence: u8, body: &[u8]) -> Result<(), CheckFailure> {
    let mut header = (body.len() as u32).to_le_bytes();
    header[3] = sequence;
    stream.write_all(&[&header, body].concat()).await.map_err(CheckFailure::Database)
}

async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, CheckFailure> {
    let header = stream.read_u32_le().await.map_err(CheckFailure::Database)?;
    read_body(stream, (header & 0xff_ffff) as usize).await
}

fn failure(packet: &[u8]) -> CheckFailure {
    CheckFailure::Content(match packet {
        // An error in place of the greeting has no SQL state.
        [ERROR, low, high, b'#', _, _, _, _, _, message @ ..] | [ERROR, low, high, message @ ..] => {
            format!("MySQL error {}: {}", u16::from_le_bytes([*low, *high]), quote_error(message))
        }
        _ => "the reply is neither a MySQL greeting nor the result of a login without a password".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Runs a check against a server that sends these packets. Returns the result, and what the server has received.
    async fn run(packets: &[&[u8]]) -> (Result<(), String>, Vec<u8>) {
        let (ours, mut theirs) = tokio::io::duplex(4096);
        for packet in packets {
            send(&mut theirs, 0, packet).await.unwrap();
        }
        theirs.shutdown().await.unwrap();
        let result = check(ours, "probe", Instant::now() + Duration::from_secs(10)).await;
        let mut received = Vec::new();
        theirs.read_to_end(&mut received).await.unwrap();
        (result.map_err(|failure| failure.to_string()), received)
    }

    #[tokio::test]
    async fn check_logs_in_and_quits() {
        let (result, received) = run(&[b"\x0a8.4.0\0", b"\0"]).await;
        assert_eq!(result, Ok(()));
        assert!(received.ends_with(b"probe\0\0mysql_native_password\0\x01\0\0\0\x01"), "{received:?}");
        let (result, received) = run(&[b"\x0a8.4.0\0", b"\xfecaching_sha2_password\0", b"\0"]).await;
        assert_eq!(result, Ok(()));
        assert!(received.ends_with(b"password\0\0\0\0\x03\x01\0\0\0\x01"), "{received:?}");
    }

    #[tokio::test]
    async fn each_refusal_has_its_reason() {
        let table: [(&[&[u8]], &str); 5] = [
            (&[b"\xff\x10\x04Too many connections"], "MySQL error 1040: Too many connections"),
            (&[b"\x0a", b"\xff\x15\x04#28000Access denied"], "MySQL error 1045: Access denied"),
            (&[b"\x0a"], "no valid response from the database"),
            (&[b""], "the reply is neither"),
            (&[b"\x0a", b"\xff"], "the reply is neither"),
        ];
        for (packets, reason) in table {
            let found = run(packets).await.0.unwrap_err();
            assert!(found.starts_with(reason), "{found}");
        }
    }
}
