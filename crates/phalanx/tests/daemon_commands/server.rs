//! A server that gives every request the same response, and keeps the requests.

use std::io::{self, BufRead as _, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::{Arc, mpsc};

use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};

/// A larger request body is not read, like one that a daemon refuses at once.
pub(super) const MAX_BODY: usize = 100_000;

/// The server's thread ends with the test process.
pub(super) struct Server {
    requests: mpsc::Receiver<String>,
    /// The TCP port, or 0 for a Unix socket.
    pub(super) port: u16,
}

impl Server {
    /// Listens on `admin.sock` in `directory`, in place of an earlier server.
    pub(super) fn unix(directory: &Path, status: u16, body: impl ToString) -> Self {
        let path = directory.join("admin.sock");
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(path).expect("bind");
        Self::start(0, status, body.to_string(), move || Ok(listener.accept()?.0))
    }

    pub(super) fn plain(status: u16, body: impl ToString) -> Self {
        let (listener, port) = loopback();
        Self::start(port, status, body.to_string(), move || Ok(listener.accept()?.0))
    }

    /// Serves TLS with a new certificate for `localhost`, which it writes to `ca.pem` in `directory`.
    pub(super) fn tls(directory: &Path, status: u16, body: impl ToString) -> Self {
        let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).expect("a certificate");
        let base64 = data_encoding::BASE64.encode(issued.cert.der());
        let pem = format!("-----BEGIN CERTIFICATE-----\n{base64}\n-----END CERTIFICATE-----\n");
        std::fs::write(directory.join("ca.pem"), pem).expect("write");
        let key = PrivateKeyDer::Pkcs8(issued.signing_key.serialize_der().into());
        let config = ServerConfig::builder().with_no_client_auth();
        let config = Arc::new(config.with_single_cert(vec![issued.cert.der().clone()], key).expect("a key"));
        let (listener, port) = loopback();
        Self::start(port, status, body.to_string(), move || {
            let session = ServerConnection::new(Arc::clone(&config)).map_err(io::Error::other)?;
            Ok(StreamOwned::new(session, listener.accept()?.0))
        })
    }

    fn start<S: Read + Write>(
        port: u16,
        status: u16,
        body: String,
        accept: impl Fn() -> io::Result<S> + Send + 'static,
    ) -> Self {
        let (sender, requests) = mpsc::channel();
        let response =
            format!("HTTP/1.1 {status} X\r\netag: \"3f2a\"\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        std::thread::spawn(move || {
            while let Ok(mut stream) = accept() {
                let Ok(request) = read_request(&mut stream) else { continue };
                let _ = sender.send(request);
                let _ = stream.write_all(response.as_bytes()).and_then(|()| stream.flush());
            }
        });
        Self { requests, port }
    }

    /// Returns the oldest request that has not been returned yet.
    pub(super) fn request(&self) -> Option<String> {
        self.requests.try_recv().ok()
    }
}

fn loopback() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let port = listener.local_addr().expect("an address").port();
    (listener, port)
}

fn read_request(stream: impl Read) -> io::Result<String> {
    let (mut reader, mut request) = (BufReader::new(stream), String::new());
    while !request.ends_with("\r\n\r\n") {
        if reader.read_line(&mut request)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let length: usize = length.filter(|length| *length <= MAX_BODY).unwrap_or(0);
    reader.take(length as u64).read_to_string(&mut request)?;
    Ok(request)
}
