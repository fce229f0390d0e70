//! A minimal HTTP client that sends one request per connection, for health checks.

use std::io;

use http_body_util::Empty;
use hyper::body::{Bytes, Incoming};
use hyper::{Request, Response, header};
use hyper_util::rt::TokioIo;
use phalanx_config::HttpMethod;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::request_first::RequestFirst;

/// Requests `path` over `stream`, and passes the response to `read`. The caller must apply a timeout.
pub(crate) async fn exchange<F: Future>(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    method: HttpMethod,
    host: &str,
    path: &str,
    read: impl FnOnce(Response<Incoming>) -> F,
) -> io::Result<F::Output> {
    let request = Request::builder()
        .method(method.as_str())
        .uri(path)
        .header(header::HOST, host)
        .header(header::USER_AGENT, concat!("phalanx/", env!("CARGO_PKG_VERSION")))
        .header(header::CONNECTION, "close")
        .body(Empty::<Bytes>::new())
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    let stream = TokioIo::new(RequestFirst::new(stream));
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(stream).await.map_err(io::Error::other)?;
    let response = async { Ok(read(sender.send_request(request).await.map_err(io::Error::other)?).await) };
    // The connection makes progress only while it is polled, and dropping it closes it. Skip the shutdown, because the
    // side that sends the first FIN keeps a port in TIME_WAIT.
    let connection = connection.without_shutdown();
    tokio::pin!(response);
    let ended = tokio::select! {
        biased;
        response = &mut response => return response,
        ended = connection => ended,
    };
    // The connection has passed on all that arrived. An error after the response, such as a RST, fails no check.
    response.await.map_err(|error| ended.err().map_or(error, io::Error::other))
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use http_body_util::BodyExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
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

    async fn body(server: SocketAddr, path: &str) -> io::Result<Bytes> {
        let stream = TcpStream::connect(server).await?;
        let body = exchange(stream, HttpMethod::Get, &server.to_string(), path, |response| {
            response.into_body().collect()
        })
        .await?;
        Ok(body.map_err(io::Error::other)?.to_bytes())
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
        let status = exchange(stream, HttpMethod::Get, "h", "/", |response| async move { response.status() });
        assert_eq!(status.await.unwrap(), 503);
    }

    #[tokio::test]
    async fn request_has_the_method() {
        for method in HttpMethod::ALL {
            let (address, request) = server(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await;
            let stream = TcpStream::connect(address).await.unwrap();
            exchange(stream, method, "h", "/up", |_| async {}).await.unwrap();
            let request = request.await.unwrap();
            assert!(request.starts_with(&format!("{} /up HTTP/1.1\r\n", method.as_str())), "{request}");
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
            let body = exchange(stream, HttpMethod::Get, "h", "/", |response| response.into_body().collect());
            assert_eq!(body.await.expect(ending).expect(ending).to_bytes(), "synced");
        }
    }
}
