//! Compares the reply to a TCP or UDP check with what the check expects.

use phalanx_config::{BytePattern, Exchange, counted, printable, shown};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

use super::check_failure::CheckFailure;

/// The most bytes that a check reads from a connection, so that an endless reply cannot occupy the checks' thread.
const MAX_REPLY: usize = 64 << 10;

/// The bytes from the start of a reply that a failure quotes, as text and as hexadecimal digits.
const QUOTED_TEXT: usize = 60;
const QUOTED_BINARY: usize = 20;

/// The bytes of a database's error message that a failure quotes.
const QUOTED_ERROR: usize = 200;

/// Sends the request, and reads until the reply decides the check. A reply that is still incomplete at `deadline` is
/// quoted, but the caller must apply the timeout for silence.
pub(super) async fn over_tcp(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    exchange: &Exchange,
    deadline: Instant,
) -> Result<(), CheckFailure> {
    // A server may have replied and reset the connection without reading the request.
    let sent = stream.write_all(exchange.request()).await.map_err(CheckFailure::Connect);
    let Some(expected) = &exchange.expect else { return sent };
    let mut reply = Vec::with_capacity(1024);
    if stream.read_buf(&mut reply).await.map_err(CheckFailure::Connect)? == 0 {
        return sent.and(Err(CheckFailure::NoReply));
    }
    let mut stream = stream.take((MAX_REPLY - reply.len()) as u64);
    while let Some(reason) = mismatch(exchange, &reply) {
        if expected.start.as_ref().is_some_and(|start| !start.agrees_with(&reply)) {
            return Err(CheckFailure::Content(reason));
        }
        match tokio::time::timeout_at(deadline, stream.read_buf(&mut reply)).await {
            Ok(Ok(1..)) => {}
            Ok(Ok(0)) => return Err(CheckFailure::Content(reason)),
            Ok(Err(_)) | Err(_) => return Err(CheckFailure::Incomplete(reason)),
        }
    }
    Ok(())
}

/// Waits until the server has closed the connection, or until `deadline`. A database logs an error if the RST that ends a
/// check reaches it sooner.
pub(super) async fn until_closed(stream: impl AsyncRead + Unpin, deadline: Instant) {
    let mut rest = stream.take(MAX_REPLY as u64);
    let _ = tokio::time::timeout_at(deadline, tokio::io::copy(&mut rest, &mut tokio::io::sink())).await;
}

/// Reads the body of a database's message, whose header has announced this length.
pub(super) async fn read_body(
    stream: &mut (impl AsyncRead + Unpin),
    length: usize,
) -> Result<Vec<u8>, CheckFailure> {
    if length > MAX_REPLY {
        return Err(CheckFailure::Content("the reply is not in the database's protocol".to_owned()));
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.map_err(CheckFailure::Database)?;
    Ok(body)
}

/// Quotes the start of a database's error message.
pub(super) fn quote_error(message: &[u8]) -> String {
    printable(&String::from_utf8_lossy(&message[..message.len().min(QUOTED_ERROR)]))
}

/// Describes how `reply` differs from the expected one, if it does.
pub(super) fn mismatch(exchange: &Exchange, reply: &[u8]) -> Option<String> {
    let expected = exchange.expect.as_ref()?;
    let fault = if let Some(start) = &expected.start
        && (reply.len() < start.length() || !start.agrees_with(reply))
    {
        format!("does not begin with {}", shown(&start.to_string()))
    } else if let Some(text) = &expected.text
        && memchr::memmem::find(reply, text.as_bytes()).is_none()
    {
        format!("lacks \"{}\"", shown(text))
    } else if let Some(length) = &expected.length
        && !u16::try_from(reply.len()).is_ok_and(|found| length.contains(&found))
    {
        match length.len() {
            1 => format!("does not have {} bytes", length.start()),
            _ => format!("does not have {} to {} bytes", length.start(), length.end()),
        }
    } else {
        return None;
    };
    if exchange.is_secret() {
        // Redis, for one, repeats the arguments of a command that it does not know.
        return Some(format!("reply {fault} (not shown, because it may repeat the request)"));
    }
    Some(format!("reply {fault} ({})", quote(reply, expected.text.is_some())))
}

fn quote(reply: &[u8], is_text: bool) -> String {
    let size = counted(reply.len(), "byte", "bytes");
    let start = &reply[..reply.len().min(if is_text { QUOTED_TEXT } else { QUOTED_BINARY })];
    let more = if start.len() < reply.len() { "…" } else { "" };
    match start {
        [] => size,
        _ if is_text => format!("{size}: \"{}{more}\"", printable(&String::from_utf8_lossy(start))),
        _ => format!("{size}: {}{more}", BytePattern::from(start)),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use phalanx_config::{ExpectedReply, Payload, SecretBytes};

    use super::*;

    fn text(text: &str) -> ExpectedReply {
        ExpectedReply { text: Some(text.to_owned()), ..ExpectedReply::default() }
    }

    fn start(digits: &str) -> ExpectedReply {
        ExpectedReply { start: BytePattern::parse(digits), ..ExpectedReply::default() }
    }

    /// Runs a check against a server that sends `reply` in pieces of three bytes after the request, and may then close.
    async fn check(expected: ExpectedReply, reply: &[u8], closes: bool) -> Result<(), CheckFailure> {
        let (ours, mut theirs) = tokio::io::duplex(3);
        let reply = reply.to_vec();
        tokio::spawn(async move {
            let mut request = [0; 4];
            theirs.read_exact(&mut request).await.unwrap();
            assert_eq!(&request, b"PING");
            if theirs.write_all(&reply).await.is_ok() && !closes {
                std::future::pending().await
            }
        });
        let exchange = Exchange { send: Some(Payload::Text("PING".to_owned())), expect: Some(expected) };
        over_tcp(ours, &exchange, Instant::now() + Duration::from_millis(200)).await
    }

    #[tokio::test]
    async fn reply_may_arrive_in_pieces() {
        for expected in [text("role:master"), start("23 xx 5x 65"), ExpectedReply::default()] {
            check(expected, b"# Replication\r\nrole:master\r\n", false).await.unwrap();
        }
    }

    #[tokio::test]
    async fn wrong_reply_is_quoted() {
        let reason = check(text("+PONG"), b"-LOADING\r\n", false).await.unwrap_err();
        assert_eq!(reason.to_string(), r#"reply lacks "+PONG" (10 bytes: "-LOADING\r\n")"#);
        assert!(reason.is_negative_reply());
        // A wrong start needs no wait, and neither does a closed connection.
        for (digits, closes) in [("2b", false), ("2d 4c 00", true)] {
            let reason = check(start(digits), b"-L", closes).await.unwrap_err();
            assert!(matches!(reason, CheckFailure::Content(_)), "{reason}");
            assert_eq!(reason.to_string(), format!("reply does not begin with {digits} (2 bytes: 2d 4c)"));
        }
        let reason = check(ExpectedReply::default(), b"", true).await.unwrap_err();
        assert_eq!(reason.to_string(), "the server closed the connection without a reply");
    }

    #[tokio::test]
    async fn endless_reply_is_cut() {
        let endless = tokio::io::join(tokio::io::repeat(b'y'), tokio::io::sink());
        let exchange = Exchange { send: None, expect: Some(text("n")) };
        let reason =
            over_tcp(endless, &exchange, Instant::now() + Duration::from_secs(60)).await.unwrap_err();
        assert!(reason.to_string().contains("(65536 bytes: \"yyy"), "{reason}");
    }

    #[test]
    fn reply_to_a_request_that_may_have_a_password_is_not_quoted() {
        let request = "AUTH hunter2\r\n";
        let file = Payload::File { path: "/request".into(), content: SecretBytes(request.into()) };
        for (send, is_quoted) in [
            (Payload::Text("PING\r\n".to_owned()), true),
            (Payload::Text(request.to_owned()), false),
            (Payload::Binary(request.into()), false),
            (file, false),
        ] {
            let exchange = Exchange { send: Some(send), expect: Some(text("+PONG")) };
            let reason = mismatch(&exchange, b"-ERR unknown command: hunter2").unwrap();
            assert_eq!(reason.contains("hunter2"), is_quoted, "{reason}");
        }
    }

    #[test]
    fn length_includes_both_ends() {
        let expected = ExpectedReply { length: Some(1..=2), ..ExpectedReply::default() };
        let exchange = Exchange { send: None, expect: Some(expected) };
        let passes = [0, 1, 2, 3].map(|length| mismatch(&exchange, &vec![0; length]).is_none());
        assert_eq!(passes, [false, true, true, false]);
    }
}
