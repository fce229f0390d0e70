//! A minimal HTTP/1.1 client that sends one request per connection, for health checks.
//!
//! A general client sets up channels, header maps and a connection task for each request, and goes on reading after the
//! response, which costs the check further packets.

use std::io;

use phalanx_config::HttpMethod;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

/// The most header fields of a response, and the most bytes that wait to be parsed. Servers' own limits are far lower.
const MAX_FIELDS: usize = 100;
const MAX_UNPARSED: usize = 256 << 10;

/// The least room for one read. Most responses to checks fit.
const READ_BYTES: usize = 2 << 10;

/// A response whose header has arrived. Dropping it closes the connection without a shutdown, because the side that sends
/// the first FIN keeps a port in TIME_WAIT.
pub(crate) struct Response<S> {
    pub(crate) status: u16,
    stream: S,
    buffer: Vec<u8>,
    /// The bytes at the start of `buffer` that have been handled.
    handled: usize,
    next: Next,
}

/// The part of the body that is read next (RFC 9112 §6.3 and §7.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    /// This many bytes, and at least one, which end the body or a chunk.
    Data {
        left: u64,
        is_chunk: bool,
    },
    /// Everything until the server closes the connection.
    Rest,
    ChunkSize,
    /// The line break after a chunk.
    ChunkEnd,
    End,
}

/// Requests `path` over `stream`, and returns the final response. The caller must apply a timeout.
pub(crate) async fn request<S: AsyncRead + AsyncWrite + Unpin>(
    mut stream: S,
    method: HttpMethod,
    host: &str,
    path: &str,
) -> io::Result<Response<S>> {
    if path.contains(' ') || path.bytes().chain(host.bytes()).any(|byte| byte.is_ascii_control()) {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the path or the host has an invalid character",
        ));
    }
    // A fragment is not part of a request's target (RFC 9110 §7.1).
    let target = path.split_once('#').map_or(path, |(target, _)| target);
    let fields =
        concat!("\r\nuser-agent: phalanx/", env!("CARGO_PKG_VERSION"), "\r\nconnection: close\r\n\r\n");
    // Servers may refuse a POST without a length, even if it has no content (RFC 9110 §8.6).
    let length = if method == HttpMethod::Post { "\r\ncontent-length: 0" } else { "" };
    let text = [method.as_str(), " ", target, " HTTP/1.1\r\nhost: ", host, length, fields].concat();
    // A database's status agent often responds as soon as it accepts a connection, and may then reset it. So a failed write
    // fails no check: the reads yield what has arrived, and then fail or end.
    if stream.write_all(text.as_bytes()).await.is_ok() {
        let _ = stream.flush().await;
    }
    let mut response = Response { status: 0, stream, buffer: Vec::new(), handled: 0, next: Next::End };
    loop {
        match parse_header(&response.buffer[response.handled..], method)? {
            Some((length, status, body)) => {
                response.handled += length;
                // Interim responses precede the final one (RFC 9110 §15.2).
                if status >= 200 || status == 101 {
                    return Ok(Response { status, next: body, ..response });
                }
            }
            None => response.receive_more().await?,
        }
    }
}

impl<S: AsyncRead + Unpin> Response<S> {
    /// Returns the next bytes of the body, or `None` at its end.
    pub(crate) async fn read(&mut self) -> io::Result<Option<&[u8]>> {
        loop {
            let unread = &self.buffer[self.handled..];
            match self.next {
                Next::End => return Ok(None),
                Next::Rest if unread.is_empty() => {
                    if self.receive().await? == 0 {
                        self.next = Next::End;
                    }
                }
                Next::Rest => {
                    let length = unread.len();
                    return Ok(Some(self.take(length)));
                }
                Next::Data { .. } if unread.is_empty() => self.receive_more().await?,
                Next::Data { left, is_chunk } => {
                    let length = left.min(unread.len() as u64);
                    self.next = match left - length {
                        0 if is_chunk => Next::ChunkEnd,
                        0 => Next::End,
                        left => Next::Data { left, is_chunk },
                    };
                    return Ok(Some(self.take(length as usize)));
                }
                Next::ChunkEnd if unread.len() < 2 => self.receive_more().await?,
                Next::ChunkEnd if unread.starts_with(b"\r\n") => {
                    self.handled += 2;
                    self.next = Next::ChunkSize;
                }
                Next::ChunkEnd => return Err(invalid("a chunk is longer than its size")),
                Next::ChunkSize => {
                    let parsed =
                        httparse::parse_chunk_size(unread).map_err(|_| invalid("invalid chunk size"))?;
                    if let httparse::Status::Complete((length, left)) = parsed {
                        self.handled += length;
                        self.next = if left == 0 { Next::End } else { Next::Data { left, is_chunk: true } };
                    } else {
                        self.receive_more().await?;
                    }
                }
            }
        }
    }

    /// Whether the whole body has been read.
    pub(crate) fn is_complete(&self) -> bool {
        self.next == Next::End
    }

    fn take(&mut self, length: usize) -> &[u8] {
        self.handled += length;
        &self.buffer[self.handled - length..self.handled]
    }

    /// Like [`Self::receive`], where the response must continue.
    async fn receive_more(&mut self) -> io::Result<()> {
        if self.receive().await? == 0 {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "connection closed before the end of the response",
            ));
        }
        Ok(())
    }

    /// Appends bytes from the server to the buffer. Returns their number, which is 0 if the server has closed the connection.
    async fn receive(&mut self) -> io::Result<usize> {
        self.buffer.drain(..self.handled);
        self.handled = 0;
        if self.buffer.len() > MAX_UNPARSED {
            return Err(invalid("the header is too large"));
        }
        self.buffer.reserve(READ_BYTES);
        self.stream.read_buf(&mut self.buffer).await
    }
}

/// Returns the length of a header, its status and the first part of its body, or `None` if the header is incomplete.
fn parse_header(bytes: &[u8], method: HttpMethod) -> io::Result<Option<(usize, u16, Next)>> {
    if bytes.is_empty() {
        return Ok(None);
    }
    let mut fields = [httparse::EMPTY_HEADER; MAX_FIELDS];
    let mut header = httparse::Response::new(&mut fields);
    // A client must accept folded lines. Further spaces in the status line or before a colon are common mistakes (RFC 9112
    // §4, §5.1 and §5.2).
    let parsed = httparse::ParserConfig::default()
        .allow_multiple_spaces_in_response_status_delimiters(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .parse_response(&mut header, bytes)
        .map_err(|error| invalid(&error.to_string()))?;
    let httparse::Status::Complete(length) = parsed else { return Ok(None) };
    let status =
        header.code.filter(|status| *status >= 100).ok_or_else(|| invalid("invalid response status"))?;
    let is_empty = method == HttpMethod::Head || matches!(status, ..200 | 204 | 304);
    let body = if is_empty { Next::End } else { framing(header.headers)? };
    Ok(Some((length, status, body)))
}

/// Determines how a body ends (RFC 9112 §6.3).
fn framing(fields: &[httparse::Header<'_>]) -> io::Result<Next> {
    let values = |name: &'static str| {
        let named = fields.iter().filter(move |field| field.name.eq_ignore_ascii_case(name));
        named.flat_map(|field| field.value.split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
    };
    if let Some(coding) = values("transfer-encoding").next_back() {
        return Ok(if coding.eq_ignore_ascii_case(b"chunked") { Next::ChunkSize } else { Next::Rest });
    }
    let mut lengths =
        values("content-length").map(|value| std::str::from_utf8(value).ok()?.parse::<u64>().ok());
    let Some(first) = lengths.next() else { return Ok(Next::Rest) };
    let is_repeated = lengths.all(|length| length == first);
    match first.filter(|_| is_repeated) {
        Some(0) => Ok(Next::End),
        Some(left) => Ok(Next::Data { left, is_chunk: false }),
        None => Err(invalid("invalid content-length")),
    }
}

fn invalid(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// A server that responds to one connection with `response`. Its task returns the request.
    async fn server(response: &'static [u8]) -> (SocketAddr, tokio::task::JoinHandle<String>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let task = tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut request = Vec::new();
            let mut buffer = [0; 1024];
            while !request.ends_with(b"\r\n\r\n") {
                let count = stream.read(&mut buffer).await.unwrap();
                request.extend_from_slice(&buffer[..count]);
            }
            stream.write_all(response).await.unwrap();
            String::from_utf8(request).unwrap()
        });
        (address, task)
    }

    async fn read_body(mut response: Response<impl AsyncRead + Unpin>) -> io::Result<String> {
        let mut body = Vec::new();
        while let Some(data) = response.read().await? {
            body.extend_from_slice(data);
        }
        Ok(String::from_utf8(body).unwrap())
    }

    async fn body(server: SocketAddr, path: &str) -> io::Result<String> {
        let stream = TcpStream::connect(server).await?;
        read_body(request(stream, HttpMethod::Get, &server.to_string(), path).await?).await
    }

    /// Returns the status and the body of a response that arrives in pieces of at most `size` bytes, or the error.
    async fn parsed(method: HttpMethod, response: &str, size: usize) -> String {
        let (reader, mut writer) = tokio::io::duplex(size);
        let send = async move {
            let _ = writer.write_all(response.as_bytes()).await;
        };
        let receive = async move {
            let response = request(tokio::io::join(reader, tokio::io::sink()), method, "h", "/").await?;
            let status = response.status;
            io::Result::Ok(format!("{status} {}", read_body(response).await?))
        };
        tokio::join!(receive, send).0.unwrap_or_else(|error| error.to_string())
    }

    #[tokio::test]
    async fn response_is_framed_alike_however_it_is_split() {
        use HttpMethod::{Get, Head};
        let ended_early = "connection closed before the end of the response";
        for (method, response, expected) in [
            (Get, "200 OK\r\nContent-Length: 2\r\n\r\nokay", "200 ok"),
            (Get, "200 OK\ncontent-length: 2, 2\n\nok", "200 ok"),
            (Get, "200\r\n\r\nok", "200 ok"),
            (Get, " 200  OK\r\n\r\nok", "200 ok"),
            (Get, " 503 Busy\r\n\r\nno", "503 no"),
            (Get, "200 OK\r\nx: a\r\n\tb\r\ncontent-length:\r\n 2\r\n\r\nokay", "200 ok"),
            (Get, "200 OK\r\ncontent-length : 2\r\n\r\nokay", "200 ok"),
            (Get, "200 OK\r\ncontent-length: 2\r\ncontent-length: 3\r\n\r\nok", "invalid content-length"),
            (Get, "200 OK\r\ncontent-length: two\r\n\r\nok", "invalid content-length"),
            (Head, "200 OK\r\ncontent-length: 2\r\n\r\n", "200 "),
            (Get, "204 No Content\r\ncontent-length: 2\r\n\r\n", "204 "),
            (Get, "103 Early Hints\r\n\r\nHTTP/1.1 503 Busy\r\n\r\nno", "503 no"),
            (
                Get,
                "200 OK\r\ncontent-length: 1\r\ntransfer-encoding: Chunked\r\n\r\n1;x=y\r\no\r\n1\r\nk\r\n0\r\n\r\n",
                "200 ok",
            ),
            (Get, "200 OK\r\ntransfer-encoding: gzip\r\n\r\nok", "200 ok"),
            (
                Get,
                "200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\nokay\r\n",
                "a chunk is longer than its size",
            ),
            (Get, "200 OK\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n", "invalid chunk size"),
            (Get, "200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nok\r\n", ended_early),
            (Get, "200 OK\r\n", ended_early),
        ] {
            for size in [1, 7, 4096] {
                assert_eq!(
                    parsed(method, &format!("HTTP/1.1 {response}"), size).await,
                    expected,
                    "{response:?} by {size}"
                );
            }
        }
        let endless = format!("HTTP/1.1 200 OK\r\nx: {}", "y".repeat(4 * MAX_UNPARSED));
        assert_eq!(parsed(Get, &endless, 64 << 10).await, "the header is too large");
    }

    #[tokio::test]
    async fn body_is_read_with_and_without_content_length() {
        for response in [
            &b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello"[..],
            b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\nhello",
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
        ] {
            let (address, request) = server(response).await;
            assert_eq!(body(address, "/x?y=1").await.unwrap(), "hello");
            let request = request.await.unwrap();
            assert!(request.starts_with("GET /x?y=1 HTTP/1.1\r\n"), "{request}");
            assert!(request.contains(&format!("host: {address}\r\n")), "{request}");
        }
    }

    #[tokio::test]
    async fn truncated_or_non_http_response_is_an_error() {
        for response in [&b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\nhello"[..], b"SSH-2.0-x\r\n", b""] {
            let (address, _request) = server(response).await;
            assert!(body(address, "/").await.is_err());
        }
    }

    #[tokio::test]
    async fn status_does_not_wait_for_the_body() {
        let (address, _request) = server(b"HTTP/1.1 503 Busy\r\ncontent-length: 900\r\n\r\n").await;
        let stream = TcpStream::connect(address).await.unwrap();
        assert_eq!(request(stream, HttpMethod::Get, "h", "/").await.unwrap().status, 503);
    }

    #[tokio::test]
    async fn request_has_the_method_and_only_a_post_has_a_length() {
        for method in HttpMethod::ALL {
            let (address, request) = server(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            let stream = TcpStream::connect(address).await.unwrap();
            super::request(stream, method, "h", "/up#part").await.unwrap();
            let request = request.await.unwrap();
            assert!(request.starts_with(&format!("{} /up HTTP/1.1\r\n", method.as_str())), "{request}");
            assert_eq!(
                request.contains("\r\ncontent-length: 0\r\n"),
                method == HttpMethod::Post,
                "{request}"
            );
        }
    }

    #[tokio::test]
    async fn response_may_precede_the_request() {
        for ending in ["stays", "closes", "resets"] {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let (mut agent, _) = listener.accept().await.unwrap();
            agent.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nsynced").await.unwrap();
            if ending == "resets" {
                socket2::SockRef::from(&agent).set_linger(Some(std::time::Duration::ZERO)).unwrap();
            }
            let _open = (ending == "stays").then_some(agent);
            stream.readable().await.unwrap();
            let response = request(stream, HttpMethod::Get, "h", "/").await.expect(ending);
            assert_eq!(read_body(response).await.expect(ending), "synced");
        }
    }
}
