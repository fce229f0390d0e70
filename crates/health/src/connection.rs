//! A user-space TCP connection for a health check. smoltcp implements TCP, the forwarder sends the packets, and packet
//! sockets receive the replies.
//!
//! ```text
//!   check ──► Connection (AsyncRead, AsyncWrite) ──► Stack ──► ProbeSender ──► backend
//!                                                      ▲                          │
//!                                                      └── Port ◄── Ports ◄── tap
//! ```
//!
//! The kernel's TCP cannot be used: the VIP may be a local address, and the kernel never sends packets for one to the
//! network. A connection has no task of its own. It makes progress while the check waits to read or write.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use phalanx_config::Protocol;
use smoltcp::socket::tcp::{RecvError, Socket, State};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

use super::ports::{Port, Ports};
use super::tcp_stack::{Stack, Transmit};

/// A health check's established TCP connection. Dropping this value resets the connection.
pub(super) struct Connection {
    stack: Box<Stack>,
    /// The timer for retransmissions and delayed acknowledgements.
    timer: Option<Pin<Box<Sleep>>>,
    /// True from the backend's SYN-ACK until the first write. If nothing is written, the ACK may still be unsent.
    owes_handshake_ack: bool,
    port: Port,
}

impl Connection {
    /// Connects from `source` to `service`, with send and receive buffers of `buffer` bytes each.
    pub(super) async fn open(
        ports: &Arc<Ports>,
        source: IpAddr,
        service: SocketAddr,
        buffer: usize,
        transmit: &Transmit,
    ) -> io::Result<Self> {
        let port = ports.open(Protocol::Tcp, source, service, Arc::clone(transmit))?;
        let stack = Box::new(Stack::connect(port.local(), service, buffer, Arc::clone(transmit))?);
        // From here on, cancelling this future resets the connection.
        let mut connection = Self { stack, timer: None, owes_handshake_ack: false, port };
        let is_answered =
            |socket: &Socket<'_>| !matches!(socket.state(), State::SynSent | State::SynReceived);
        std::future::poll_fn(|context| connection.poll_until(context, is_answered)).await;
        if connection.stack.socket().state() == State::Closed {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        connection.owes_handshake_ack = true;
        Ok(connection)
    }

    /// Receives and sends packets until `is_done` returns true.
    fn poll_until(&mut self, context: &mut Context<'_>, is_done: impl Fn(&Socket<'_>) -> bool) -> Poll<()> {
        while !is_done(self.stack.socket()) {
            let Poll::Ready(packet) = self.port.poll_reply(context) else {
                self.flush(context);
                return Poll::Pending;
            };
            self.stack.handle_packet(&packet);
        }
        Poll::Ready(())
    }

    /// Sends the packets that are due, and has the task woken when more are.
    fn flush(&mut self, context: &mut Context<'_>) {
        let Some(delay) = self.stack.flush() else {
            self.timer = None;
            return;
        };
        // Postponing a timer costs less than registering another.
        let deadline = Instant::now() + delay;
        let timer = self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
        timer.as_mut().reset(deadline);
        if timer.as_mut().poll(context).is_ready() {
            context.waker().wake_by_ref();
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if self.owes_handshake_ack {
            // A TCP check completes the handshake too, so that it fills the queue of a server that no longer accepts.
            self.stack.flush();
        }
        // Abort with a RST, so that frequent checks leave no connection state on the backend.
        self.stack.socket().abort();
        self.stack.flush();
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_until(context, |socket| socket.can_recv() || !socket.may_recv()));
        let received = self.stack.socket().recv(|bytes| {
            let length = bytes.len().min(buffer.remaining());
            buffer.put_slice(&bytes[..length]);
            (length, ())
        });
        Poll::Ready(match received {
            Ok(()) | Err(RecvError::Finished) => Ok(()),
            Err(RecvError::InvalidState) => Err(io::ErrorKind::ConnectionReset.into()),
        })
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_until(context, |socket| socket.can_send() || !socket.may_send()));
        let sent = self.stack.socket().send_slice(bytes).map_err(|_| io::ErrorKind::ConnectionReset.into());
        self.owes_handshake_ack = false;
        self.flush(context);
        Poll::Ready(sent)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stack.socket().close();
        self.flush(context);
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests;
