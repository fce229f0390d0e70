//! The TCP implementation of health checks: smoltcp, on a device that passes each packet straight through.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use smoltcp::iface::{Config, Interface, PollResult, SocketHandle, SocketSet};
use smoltcp::phy::{Checksum, Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{Socket, SocketBuffer};
use smoltcp::time::Instant as StackTime;
use smoltcp::wire::{HardwareAddress, IpCidr};
use tokio::time::Instant;

/// The minimum IPv6 MTU (RFC 8200 §5), in bytes, so that checks fit through every tunnel.
const MTU: usize = 1280;

/// Sends an IP packet to the checked backend.
pub(super) type Transmit = Arc<dyn Fn(&[u8]) + Send + Sync>;

/// The TCP state of one connection.
pub(super) struct Stack {
    interface: Interface,
    sockets: SocketSet<'static>,
    handle: SocketHandle,
    transmit: Transmit,
    begun: Instant,
}

impl Stack {
    /// Prepares a connection whose send and receive buffers each have `buffer` bytes. [`Self::flush`] sends its SYN.
    pub(super) fn connect(
        local: SocketAddr,
        service: SocketAddr,
        buffer: usize,
        transmit: Transmit,
    ) -> io::Result<Self> {
        let mut interface = interface(local.ip(), &transmit);
        let buffer = || SocketBuffer::new(vec![0; buffer]);
        let mut socket = Socket::new(buffer(), buffer());
        socket.set_nagle_enabled(false);
        socket.connect(interface.context(), service, local).map_err(io::Error::other)?;
        let mut sockets = SocketSet::new(Vec::with_capacity(1));
        let handle = sockets.add(socket);
        Ok(Self { interface, sockets, handle, transmit, begun: Instant::now() })
    }

    pub(super) fn socket(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.handle)
    }

    /// Processes a packet from the backend. Its acknowledgement waits for [`Self::flush`], and so can share a packet
    /// with data.
    pub(super) fn handle_packet(&mut self, packet: &[u8]) {
        let mut link = Link { received: Some(packet), transmit: &self.transmit };
        self.interface.poll_ingress_single(self.now(), &mut link, &mut self.sockets);
    }

    /// Sends all packets that are due. Returns the delay after which it must be called again, if there is one.
    pub(super) fn flush(&mut self) -> Option<Duration> {
        let (now, mut link) = (self.now(), Link { received: None, transmit: &self.transmit });
        while self.interface.poll_egress(now, &mut link, &mut self.sockets) != PollResult::None {}
        self.interface.poll_delay(now, &self.sockets).map(Duration::from)
    }

    fn now(&self) -> StackTime {
        StackTime::from_micros(self.begun.elapsed().as_micros() as i64)
    }
}

/// Answers a packet to `local` that belongs to no connection with a RST, unless it is a RST itself.
pub(super) fn reset(local: IpAddr, packet: &[u8], transmit: &Transmit) {
    let (mut link, mut no_sockets) = (Link { received: Some(packet), transmit }, SocketSet::new(Vec::new()));
    interface(local, transmit).poll_ingress_single(StackTime::ZERO, &mut link, &mut no_sockets);
}

fn interface(local: IpAddr, transmit: &Transmit) -> Interface {
    let mut config = Config::new(HardwareAddress::Ip);
    config.random_seed = rand::random();
    let mut interface = Interface::new(config, &mut Link { received: None, transmit }, StackTime::ZERO);
    interface.update_ip_addrs(|addresses| {
        // Prefix length 0 makes every address on-link, so no routes are needed. The list holds two addresses, so the
        // push succeeds.
        let _ = addresses.push(IpCidr::new(local.into(), 0));
    });
    interface
}

/// The device that smoltcp sees during one call.
struct Link<'a> {
    received: Option<&'a [u8]>,
    transmit: &'a Transmit,
}

struct Received<'a>(&'a [u8]);

struct ToSend<'a>(&'a Transmit);

impl Device for Link<'_> {
    type RxToken<'a>
        = Received<'a>
    where
        Self: 'a;
    type TxToken<'a>
        = ToSend<'a>
    where
        Self: 'a;

    fn receive(&mut self, _: StackTime) -> Option<(Received<'_>, ToSend<'_>)> {
        Some((Received(self.received.take()?), ToSend(self.transmit)))
    }

    fn transmit(&mut self, _: StackTime) -> Option<ToSend<'_>> {
        Some(ToSend(self.transmit))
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

impl RxToken for Received<'_> {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(self.0)
    }
}

impl TxToken for ToSend<'_> {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, write: F) -> R {
        // smoltcp sends no more than the MTU of `capabilities`.
        let packet = &mut [0; MTU][..length];
        let result = write(packet);
        (self.0)(packet);
        result
    }
}
