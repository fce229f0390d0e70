use std::time::Duration;

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{IpProtocol, Ipv4Packet, Ipv4Repr, TcpPacket, TcpSeqNumber};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::*;

const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const PSH: u8 = 0x08;
const ACK: u8 = 0x10;

/// A scripted backend that sees each packet of one connection.
struct Backend {
    ports: Arc<Ports>,
    packets: mpsc::UnboundedReceiver<Vec<u8>>,
    last: Vec<u8>,
}

impl Backend {
    /// Opens a connection in a task, and passes it to `client`.
    fn start<F: Future<Output: Send> + Send + 'static>(
        client: impl FnOnce(Connection) -> F + Send + 'static,
    ) -> (Self, JoinHandle<F::Output>) {
        let (ports, (sender, packets)) = (Arc::new(Ports::default()), mpsc::unbounded_channel());
        let backend = Self { ports: Arc::clone(&ports), packets, last: Vec::new() };
        let transmit: Transmit = Arc::new(move |packet| drop(sender.send(packet.to_vec())));
        let (source, service) = ([127, 0, 0, 1].into(), ([192, 0, 2, 1], 80).into());
        let run = async move {
            client(Connection::open(&ports, source, service, 1024, &transmit).await.unwrap()).await
        };
        (backend, tokio::spawn(run))
    }

    /// Waits for a packet, and returns its TCP flags.
    async fn receive(&mut self) -> u8 {
        self.last =
            tokio::time::timeout(Duration::from_secs(20), self.packets.recv()).await.unwrap().unwrap();
        Ipv4Packet::new_unchecked(&self.last[..]).payload()[13]
    }

    /// Sends a segment that acknowledges the last packet.
    fn reply(&self, flags: u8, sequence: i32, data: &[u8]) {
        let ip = Ipv4Packet::new_unchecked(&self.last[..]);
        let request = TcpPacket::new_unchecked(ip.payload());
        let header = Ipv4Repr {
            src_addr: ip.dst_addr(),
            dst_addr: ip.src_addr(),
            next_header: IpProtocol::Tcp,
            payload_len: 20 + data.len(),
            hop_limit: 64,
        };
        let mut packet = [&[0; 40], data].concat();
        header.emit(&mut Ipv4Packet::new_unchecked(&mut packet), &ChecksumCapabilities::default());
        packet[33] = flags;
        let mut tcp = TcpPacket::new_unchecked(&mut packet[20..]);
        tcp.set_src_port(request.dst_port());
        tcp.set_dst_port(request.src_port());
        tcp.set_seq_number(TcpSeqNumber(sequence));
        tcp.set_ack_number(request.seq_number() + request.segment_len());
        tcp.set_header_len(20);
        tcp.set_window_len(1024);
        self.ports.deliver(&packet);
    }
}

#[tokio::test]
async fn tcp_check_completes_the_handshake_and_resets_late_packets() {
    let (mut backend, client) = Backend::start(async |connection| drop(connection));
    assert_eq!(backend.receive().await, SYN);
    backend.reply(SYN | ACK, 0, b"");
    client.await.unwrap();
    assert_eq!([backend.receive().await, backend.receive().await], [ACK, RST | ACK]);
    // Negative control: a late RST gets no answer.
    backend.reply(RST, 1, b"");
    backend.packets.try_recv().unwrap_err();
    backend.reply(ACK, 1, b"220 ready");
    assert_eq!(backend.receive().await, RST);
}

#[tokio::test]
async fn lost_syn_and_lost_request_are_retransmitted() {
    // Like hyper, the client is already waiting to read when it writes.
    let (mut backend, client) = Backend::start(async |connection| {
        let (mut reader, mut writer) = tokio::io::split(connection);
        tokio::join!(biased; reader.read_u8(), writer.write_all(b"?")).0.unwrap()
    });
    assert_eq!([backend.receive().await, backend.receive().await], [SYN, SYN]);
    backend.reply(SYN | ACK, 0, b"");
    assert_eq!(backend.receive().await, ACK);
    assert_eq!([backend.receive().await, backend.receive().await], [PSH | ACK; 2]);
    backend.reply(ACK, 1, b"!");
    assert_eq!(client.await.unwrap(), b'!');
    assert_eq!(backend.receive().await, RST | ACK);
}
