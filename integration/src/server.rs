//! The tests' TCP server. A function decides what it does with each connection.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use phalanx_lab::netns::Netns;
use socket2::SockRef;

/// More than any test opens at once.
const BACKLOG: i32 = 1024;

/// Serves each connection on a thread of its own. Dropping it closes the listener, and the open connections go on.
#[derive(Debug)]
#[must_use = "the server stops when it is dropped"]
pub struct Server {
    listener: Arc<TcpListener>,
    acceptor: Option<JoinHandle<()>>,
}

impl Server {
    /// Listens on an address of `host`.
    pub fn start(
        host: &Netns,
        address: SocketAddr,
        serve: impl Fn(&TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        Self::on(host.listen(address, BACKLOG).expect("a listener"), serve)
    }

    /// Serves the connections of `listener`.
    pub fn on(
        listener: TcpListener,
        serve: impl Fn(&TcpStream) -> io::Result<()> + Send + Sync + 'static,
    ) -> Self {
        listener.set_nonblocking(false).expect("a blocking listener");
        let listener = Arc::new(listener);
        let accepting = Arc::clone(&listener);
        let serve = Arc::new(serve);
        let acceptor = thread::spawn(move || {
            loop {
                match accepting.accept() {
                    Ok((stream, _)) => {
                        let serve = Arc::clone(&serve);
                        thread::spawn(move || serve(&stream));
                    }
                    // `drop` has shut the listener down.
                    Err(error) if error.kind() == io::ErrorKind::InvalidInput => return,
                    Err(_) => thread::yield_now(),
                }
            }
        });
        Self { listener, acceptor: Some(acceptor) }
    }

    /// Keeps serving until the process exits.
    pub fn detach(self) {
        std::mem::forget(self);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if SockRef::from(&*self.listener).shutdown(Shutdown::Both).is_ok() {
            let _ = self.acceptor.take().map(JoinHandle::join);
        }
    }
}

/// Returns all bytes to the client.
pub fn echo(mut stream: &TcpStream) -> io::Result<()> {
    io::copy(&mut { stream }, &mut stream).map(drop)
}

/// Replies to each byte with `name`.
pub fn reply_with(mut stream: &TcpStream, name: u8) -> io::Result<()> {
    loop {
        stream.read_exact(&mut [0])?;
        stream.write_all(&[name])?;
    }
}
