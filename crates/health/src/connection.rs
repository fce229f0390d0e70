//! A user-space TCP connection for a health check. smoltcp implements TCP, the forwarder sends the packets, and packet
//! sockets receive the replies.
//!
//! ```text
//!   check ──► Connection (AsyncRead, AsyncWrite) ──► smoltcp ──► drive ──► ProbeSender ──► backend
//!                                                       ▲                                    │
//!                                                       └──── inbox ◄── Ports ◄── tap ◄──────┘
//! ```
//!
//! The kernel's TCP cannot be used: the VIP may be a local address, and the kernel never sends packets for one to the
//! network. A task drives each connection and outlives it by a second, to answer the backend's late packets with a RST.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use phalanx_forwarder::SendError;
use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{Checksum, Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{RecvError, Socket, SocketBuffer, State};
use smoltcp::time::Instant as StackTime;
use smoltcp::wire::{HardwareAddress, IpCidr};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

use super::lock;
use super::ports::{Port, Ports};

/// The minimum IPv6 MTU (RFC 8200 §5), in bytes, so that checks fit through every tunnel.
const MTU: usize = 1280;

/// The size of the send and receive buffers, in bytes. It fits an HTTP request, or the start of a response.
const BUFFER: usize = 8 << 10;

/// The capacity of a connection's receive queue: a full window of small packets.
const INBOX: usize = 32;

/// The time for which a connection's task keeps running after the connection is dropped.
const LINGER: Duration = Duration::from_secs(1);

/// The error from the most recent attempt to send a packet to a backend, if it failed.
pub(super) type LastSendError = Arc<Mutex<Option<SendError>>>;

/// A health check's established TCP connection. Dropping this value resets the connection.
pub(super) struct Connection(Arc<ConnectionState>);

struct ConnectionState {
    stack: Mutex<Stack>,
    /// Wakes the connection's task after a read, a write or a close.
    changed: Notify,
}

/// The TCP state and packet queues of one health check's connection.
struct Stack {
    interface: Interface,
    sockets: SocketSet<'static>,
    handle: SocketHandle,
    packets: Packets,
    begun: Instant,
    /// The time at which the [`Connection`] was dropped.
    dropped_at: Option<Instant>,
}

impl Connection {
    /// Connects from `source` to `service`. `send` delivers each packet to the backend.
    pub(super) async fn open(
        ports: &Arc<Ports>,
        source: IpAddr,
        service: SocketAddr,
        send_error: LastSendError,
        send: impl Fn(&[u8]) -> Result<(), SendError> + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, inbox) = mpsc::channel(INBOX);
        let port = ports.open(source, service, sender)?;
        let stack = Stack::connect(port.local, service)?;
        let shared = Arc::new(ConnectionState { stack: Mutex::new(stack), changed: Notify::new() });
        // From here on, cancelling this future resets the connection.
        let connection = Self(Arc::clone(&shared));
        tokio::spawn(drive(shared, inbox, port, send_error, send));
        std::future::poll_fn(|context| {
            let mut stack = lock(&connection.0.stack);
            let socket = stack.socket();
            match socket.state() {
                State::SynSent | State::SynReceived => {
                    socket.register_send_waker(context.waker());
                    Poll::Pending
                }
                State::Closed => Poll::Ready(Err(io::Error::from(io::ErrorKind::ConnectionRefused))),
                _ => Poll::Ready(Ok(())),
            }
        })
        .await?;
        Ok(connection)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        let mut stack = lock(&self.0.stack);
        // Abort with a RST, so that frequent checks leave no connection state on the backend.
        stack.socket().abort();
        stack.dropped_at = Some(Instant::now());
        self.0.changed.notify_one();
    }
}

/// Sends and receives a connection's packets until [`LINGER`] after it is dropped.
async fn drive(
    shared: Arc<ConnectionState>,
    mut inbox: mpsc::Receiver<Vec<u8>>,
    _port: Port,
    send_error: LastSendError,
    send: impl Fn(&[u8]) -> Result<(), SendError>,
) {
    loop {
        let (to_send, wait) = {
            let mut stack = lock(&shared.stack);
            if stack.dropped_at.is_some_and(|dropped_at| dropped_at.elapsed() >= LINGER) {
                return;
            }
            stack.poll()
        };
        for packet in to_send {
            *lock(&send_error) = send(&packet).err();
        }
        tokio::select! {
            Some(packet) = inbox.recv() => lock(&shared.stack).packets.received.push_back(packet),
            () = shared.changed.notified() => {}
            () = tokio::time::sleep(wait) => {}
        }
    }
}

impl Stack {
    fn connect(local: SocketAddr, service: SocketAddr) -> io::Result<Self> {
        let mut packets = Packets::default();
        let mut config = Config::new(HardwareAddress::Ip);
        config.random_seed = rand::random();
        let mut interface = Interface::new(config, &mut packets, StackTime::ZERO);
        interface.update_ip_addrs(|addresses| {
            // Prefix length 0 makes every address on-link, so no routes are needed. The list holds two addresses, so
            // the push succeeds.
            let _ = addresses.push(IpCidr::new(local.ip().into(), 0));
        });
        let buffer = || SocketBuffer::new(vec![0; BUFFER]);
        let mut socket = Socket::new(buffer(), buffer());
        socket.set_nagle_enabled(false);
        socket.connect(interface.context(), service, local).map_err(io::Error::other)?;
        let mut sockets = SocketSet::new(Vec::new());
        let handle = sockets.add(socket);
        Ok(Self { interface, sockets, handle, packets, begun: Instant::now(), dropped_at: None })
    }

    fn socket(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.handle)
    }

    /// Processes received packets. Returns the packets to send, and the longest allowed delay before the next call.
    fn poll(&mut self) -> (Vec<Vec<u8>>, Duration) {
        let now = StackTime::from_micros(self.begun.elapsed().as_micros() as i64);
        self.interface.poll(now, &mut self.packets, &mut self.sockets);
        let wait = self.interface.poll_delay(now, &self.sockets).map_or(LINGER, Duration::from);
        (std::mem::take(&mut self.packets.to_send), wait.min(LINGER))
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut stack = lock(&self.0.stack);
        let socket = stack.socket();
        if !socket.can_recv() && socket.may_recv() {
            socket.register_recv_waker(context.waker());
            return Poll::Pending;
        }
        let received = socket.recv(|bytes| {
            let length = bytes.len().min(buffer.remaining());
            buffer.put_slice(&bytes[..length]);
            (length, ())
        });
        // Reading opened the receive window, so the task may have to send a window update.
        self.0.changed.notify_one();
        Poll::Ready(match received {
            Ok(()) | Err(RecvError::Finished) => Ok(()),
            Err(RecvError::InvalidState) => Err(io::ErrorKind::ConnectionReset.into()),
        })
    }
}

impl AsyncWrite for Connection {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut stack = lock(&self.0.stack);
        let socket = stack.socket();
        if !socket.can_send() && socket.may_send() {
            socket.register_send_waker(context.waker());
            return Poll::Pending;
        }
        let sent = socket.send_slice(bytes).map_err(|_| io::ErrorKind::ConnectionReset.into());
        self.0.changed.notify_one();
        Poll::Ready(sent)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        lock(&self.0.stack).socket().close();
        self.0.changed.notify_one();
        Poll::Ready(Ok(()))
    }
}

/// The device that smoltcp sees: two queues of IP packets.
#[derive(Default)]
struct Packets {
    received: VecDeque<Vec<u8>>,
    to_send: Vec<Vec<u8>>,
}

struct Received(Vec<u8>);

struct ToSend<'a>(&'a mut Vec<Vec<u8>>);

impl Device for Packets {
    type RxToken<'a> = Received;
    type TxToken<'a> = ToSend<'a>;

    fn receive(&mut self, _: StackTime) -> Option<(Received, ToSend<'_>)> {
        let packet = self.received.pop_front()?;
        Some((Received(packet), ToSend(&mut self.to_send)))
    }

    fn transmit(&mut self, _: StackTime) -> Option<ToSend<'_>> {
        Some(ToSend(&mut self.to_send))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = MTU;
        // Do not verify TCP checksums: packet sockets see unfinished ones with checksum offload and on virtual links.
        capabilities.checksum.tcp = Checksum::Tx;
        capabilities
    }
}

impl RxToken for Received {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(&self.0)
    }
}

impl TxToken for ToSend<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, write: F) -> R {
        let mut packet = vec![0; length];
        let result = write(&mut packet);
        self.0.push(packet);
        result
    }
}
