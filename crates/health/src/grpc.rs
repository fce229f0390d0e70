//! Calls `grpc.health.v1.Health/Check`, by doc/health-checking.md and doc/PROTOCOL-HTTP2.md of the gRPC repository.

use std::io;

use hyper::body::Bytes;
use hyper::{HeaderMap, Request, StatusCode, header};
use percent_encoding::percent_decode;
use phalanx_config::shown;
use tokio::io::{AsyncRead, AsyncWrite};

use super::check_failure::CheckFailure;

/// The most bytes of a response's headers, and of its message. The message has one small field.
const MAX_RESPONSE: usize = 8 << 10;

/// The bytes in front of each message: a compression flag and the length.
const PREFIX: usize = 5;

/// The values of `HealthCheckResponse.ServingStatus`.
const SERVING_STATUSES: [&str; 4] = ["UNKNOWN", "SERVING", "NOT_SERVING", "SERVICE_UNKNOWN"];
const SERVING: u64 = 1;

/// Asks for the status of `service`. The caller must apply a timeout.
pub(super) async fn check(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    is_tls: bool,
    host: &str,
    service: &str,
) -> Result<(), CheckFailure> {
    let scheme = if is_tls { "https" } else { "http" };
    let request = Request::post(format!("{scheme}://{host}/grpc.health.v1.Health/Check"))
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .header(header::USER_AGENT, concat!("phalanx/", env!("CARGO_PKG_VERSION")))
        .body(())
        .map_err(|error| CheckFailure::Local(format!("cannot make a gRPC request to {host}: {error}")))?;
    let call = async {
        let mut settings = h2::client::Builder::new();
        settings.enable_push(false).max_header_list_size(MAX_RESPONSE as u32);
        let (sender, connection) = settings.handshake::<_, Bytes>(stream).await?;
        let response = async {
            let (response, mut body) = sender.ready().await?.send_request(request, false)?;
            body.send_data(encode(service).into(), true)?;
            read(response.await?).await
        };
        // The connection makes progress only while it is polled.
        tokio::pin!(response);
        tokio::select! {
            biased;
            response = &mut response => response,
            // A stream learns of the connection's end, and still returns what has arrived.
            _ = connection => response.await,
        }
    };
    call.await.map_err(|error| CheckFailure::Grpc(io::Error::other(error)))?.map_err(CheckFailure::Content)
}

/// Reads the response. The inner error says why it fails the check.
async fn read(response: hyper::Response<h2::RecvStream>) -> Result<Result<(), String>, h2::Error> {
    let (head, mut body) = response.into_parts();
    if head.status != StatusCode::OK {
        return Ok(Err(format!("HTTP status {} instead of a gRPC response", head.status.as_u16())));
    }
    let mut message = Vec::new();
    while let Some(data) = body.data().await {
        message.extend_from_slice(&data?);
        if message.len() > MAX_RESPONSE {
            return Ok(Err(format!("gRPC response has more than {MAX_RESPONSE} bytes")));
        }
    }
    // A call that fails at once has its status in the only block of headers.
    Ok(verify(&body.trailers().await?.unwrap_or(head.headers), &message))
}

/// Checks the trailers and the message of a response. The error says why they fail the check.
pub(super) fn verify(trailers: &HeaderMap, message: &[u8]) -> Result<(), String> {
    let value =
        |name| trailers.get(name).map(|value| shown(&percent_decode(value.as_bytes()).decode_utf8_lossy()));
    let code = value("grpc-status").ok_or("HTTP/2 response has no gRPC status")?;
    if code != "0" {
        let meaning = match code.as_str() {
            "5" => " (NOT_FOUND), so the server does not know grpc_service",
            "12" => " (UNIMPLEMENTED), so the server lacks the health service",
            "14" => " (UNAVAILABLE)",
            "16" => " (UNAUTHENTICATED)",
            _ => "",
        };
        let text = value("grpc-message").filter(|text| !text.is_empty());
        return Err(format!(
            "gRPC error {code}{meaning}{}",
            text.map(|text| format!(": {text}")).unwrap_or_default()
        ));
    }
    match decode(message).ok_or("gRPC response is not a health status")? {
        SERVING => Ok(()),
        status => Err(match SERVING_STATUSES.get(status as usize) {
            Some(name) => format!("gRPC status {name} instead of SERVING"),
            None => format!("gRPC status {status} instead of SERVING"),
        }),
    }
}

/// Encodes a `HealthCheckRequest`, whose field 1 is the service's name.
fn encode(service: &str) -> Vec<u8> {
    let mut message = vec![1 << 3 | 2];
    let mut length = service.len();
    while length >= 0x80 {
        message.push(length as u8 | 0x80);
        length >>= 7;
    }
    message.push(length as u8);
    message.extend_from_slice(service.as_bytes());
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat()
}

/// Returns field 1 of a `HealthCheckResponse`. Protocol Buffers omit a value of 0, and readers skip unknown fields.
fn decode(framed: &[u8]) -> Option<u64> {
    let ([0, length @ ..], mut rest) = framed.split_first_chunk::<PREFIX>()? else { return None };
    if u32::from_be_bytes(*length) as usize != rest.len() {
        return None;
    }
    let mut status = 0;
    while !rest.is_empty() {
        let tag = varint(&mut rest)?;
        let skipped = match (tag >> 3, tag & 7) {
            (1, 0) => {
                status = varint(&mut rest)?;
                0
            }
            (_, 0) => varint(&mut rest).map(|_| 0)?,
            (_, 1) => 8,
            (_, 2) => usize::try_from(varint(&mut rest)?).ok()?,
            (_, 5) => 4,
            _ => return None,
        };
        rest = rest.get(skipped..)?;
    }
    Some(status)
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut value = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = bytes.split_off_first()?;
        value |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(value);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_has_the_wire_format() {
        assert_eq!(encode("a.B"), b"\0\0\0\0\x05\x0a\x03a.B");
        assert!(encode(&"a".repeat(300)).starts_with(b"\0\0\0\x01\x2f\x0a\xac\x02aa"));
    }

    #[test]
    fn only_serving_passes() {
        let verify = |code: &str, message: &[u8]| {
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", code.parse().unwrap());
            trailers.insert("grpc-message", "no%20such%1b".parse().unwrap());
            verify(&trailers, &[&[0, 0, 0, 0, message.len() as u8], message].concat())
        };
        assert_eq!(verify("0", b"\x08\x01"), Ok(()));
        assert_eq!(verify("0", b"\x12\x02\x08\x02\x08\x01\x18\x82\x01"), Ok(()), "unknown fields");
        assert_eq!(verify("0", b"\x08\x02").unwrap_err(), "gRPC status NOT_SERVING instead of SERVING");
        assert_eq!(verify("0", b"").unwrap_err(), "gRPC status UNKNOWN instead of SERVING");
        assert_eq!(verify("13", b"\x08\x01").unwrap_err(), r"gRPC error 13: no such\u{1b}");
        for invalid in [&b"\x08"[..], b"\x08\x01\x12\x09", &[0xff; 12]] {
            assert!(verify("0", invalid).unwrap_err().contains("not a health status"));
        }
        assert_eq!(
            [decode(b""), decode(b"\x01\0\0\0\x02\x08\x01"), decode(b"\0\0\0\0\x03\x08\x01")],
            [None; 3]
        );
    }

    #[tokio::test]
    async fn server_without_http2_fails() {
        let stream = tokio::io::join(&b"HTTP/1.1 400 Bad Request\r\n\r\n"[..], tokio::io::sink());
        let failure = check(stream, false, "h", "").await.unwrap_err();
        assert!(matches!(failure, CheckFailure::Grpc(_)), "{failure}");
    }
}
