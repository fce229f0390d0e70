//! The `postgres` health check: begins a session, and ends it when the server asks for credentials.
//!
//! PostgreSQL does not log a client that closes the connection at that point, because `psql` does so to prompt for a password.

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

use super::check_failure::CheckFailure;
use super::exchange::{quote_error, read_body, until_closed};

const SSL_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";
const PROTOCOL_3_0: &str = "\0\x03\0\0";
const TERMINATE: &[u8] = b"X\0\0\0\x04";

/// The body of the authentication request that says that the client is admitted.
const AUTHENTICATION_OK: [u8; 4] = [0; 4];

/// The most messages that a check reads. A server reports about 15 parameters before it is ready.
const MAX_MESSAGES: usize = 100;

/// Asks the server to continue with a TLS handshake.
pub(super) async fn request_tls<S: AsyncRead + AsyncWrite + Unpin>(mut stream: S) -> Result<S, CheckFailure> {
    send(&mut stream, SSL_REQUEST).await?;
    match stream.read_u8().await.map_err(CheckFailure::Database)? {
        b'S' => Ok(stream),
        _ => Err(CheckFailure::Content("the server does not accept TLS".to_owned())),
    }
}

/// With an empty `database`, the server takes the user's name. Any refusal after the authentication then passes, because that
/// database need not exist.
pub(super) async fn check(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    user: &str,
    database: &str,
    deadline: Instant,
) -> Result<(), CheckFailure> {
    let startup = format!("{PROTOCOL_3_0}user\0{user}\0database\0{database}\0application_name\0phalanx\0\0");
    let length = (startup.len() as u32 + 4).to_be_bytes();
    send(&mut stream, &[&length, startup.as_bytes()].concat()).await?;
    let mut is_authenticated = false;
    for _ in 0..MAX_MESSAGES {
        let (kind, body) = receive(&mut stream).await?;
        match kind {
            b'E' if is_authenticated && database.is_empty() => {}
            b'E' => return Err(failure(&body)),
            b'R' if body != AUTHENTICATION_OK => {}
            b'Z' => send(&mut stream, TERMINATE).await?,
            // The server may still refuse a client that it has authenticated.
            b'R' => {
                is_authenticated = true;
                continue;
            }
            b'S' | b'K' | b'N' => continue,
            _ => break,
        }
        let _ = stream.shutdown().await;
        until_closed(stream, deadline).await;
        return Ok(());
    }
    Err(CheckFailure::Content("the reply is not in the database's protocol".to_owned()))
}

async fn send(stream: &mut (impl AsyncWrite + Unpin), message: &[u8]) -> Result<(), CheckFailure> {
    stream.write_all(message).await.map_err(CheckFailure::Database)?;
    stream.flush().await.map_err(CheckFailure::Database)
}

async fn receive(stream: &mut (impl AsyncRead + Unpin)) -> Result<(u8, Vec<u8>), CheckFailure> {
    let kind = stream.read_u8().await.map_err(CheckFailure::Database)?;
    // The length includes itself.
    let length = stream.read_u32().await.map_err(CheckFailure::Database)?.saturating_sub(4);
    Ok((kind, read_body(stream, length as usize).await?))
}

/// Describes an `ErrorResponse` by its SQL state and its message.
fn failure(body: &[u8]) -> CheckFailure {
    let field = |tag: u8| {
        let value = body.split(|byte| *byte == 0).find_map(|field| field.strip_prefix(&[tag]));
        quote_error(value.unwrap_or_default())
    };
    CheckFailure::Content(format!("PostgreSQL error {}: {}", field(b'C'), field(b'M')))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Runs a check against a server that sends these bytes. Returns the result, and what the server has received.
    async fn run(reply: &[u8]) -> (Result<(), String>, Vec<u8>) {
        run_with("b", reply).await
    }

    async fn run_with(database: &str, reply: &[u8]) -> (Result<(), String>, Vec<u8>) {
        let (ours, mut theirs) = tokio::io::duplex(4096);
        theirs.write_all(reply).await.unwrap();
        theirs.shutdown().await.unwrap();
        let result = check(ours, "a", database, Instant::now() + Duration::from_secs(10)).await;
        let mut received = Vec::new();
        theirs.read_to_end(&mut received).await.unwrap();
        (result.map_err(|failure| failure.to_string()), received)
    }

    #[tokio::test]
    async fn only_a_session_that_has_begun_is_terminated() {
        const STARTUP: &[u8] = b"\0\0\0\x34\0\x03\0\0user\0a\0database\0b\0application_name\0phalanx\0\0";
        assert_eq!(run(b"R\0\0\0\x08\0\0\0\x03").await, (Ok(()), STARTUP.to_vec()));
        let admitted = b"R\0\0\0\x08\0\0\0\0S\0\0\0\x06\0\0Z\0\0\0\x05I";
        assert_eq!(run(admitted).await, (Ok(()), [STARTUP, TERMINATE].concat()));
    }

    #[tokio::test]
    async fn without_a_database_only_a_refusal_before_the_authentication_fails() {
        assert_eq!(run_with("", b"R\0\0\0\x08\0\0\0\0E\0\0\0\x0cC3D000\0\0").await.0, Ok(()));
        assert!(run_with("", b"E\0\0\0\x0cC57P03\0\0").await.0.is_err());
    }

    #[tokio::test]
    async fn each_refusal_has_its_reason() {
        let table: [(&[u8], &str); 5] = [
            (b"E\0\0\0\x19C57P03\0Mstarting up\0\0", "PostgreSQL error 57P03: starting up"),
            (b"R\0\0\0\x08\0\0\0\0E\0\0\0\x0cC3D000\0\0", "PostgreSQL error 3D000"),
            (b"R\0\0\0\x08\0\0\0\0", "no valid response from the database"),
            (b"HTTP/1.1 400", "the reply is not in"),
            (b"?\0\0\0\0", "the reply is not in"),
        ];
        for (reply, reason) in table {
            let found = run(reply).await.0.unwrap_err();
            assert!(found.starts_with(reason), "{found}");
        }
    }
}
