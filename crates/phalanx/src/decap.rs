//! A small decapsulator for backends and test hosts whose kernel lacks `ipip` or `fou`.
//!
//! It receives IP in IP (RFC 2003, RFC 2473, RFC 4213) and IP in UDP (GUE version 1, which has no header of its own:
//! draft-ietf-intarea-gue-09 §3.2). It injects the inner packets into the kernel through a TUN device, or through a
//! veth pair where TUN is unavailable, as in a user namespace. The host needs the VIP on loopback
//! (docs/set-up/backends.md).

use std::io;

use anyhow::{Context as _, Result};
use phalanx_host::DeliveryDevice;
use phalanx_host::decapsulation::{TunInjector, inner_packet};
use phalanx_linux::{Family, FrameSender, Mac, Netlink, TunnelReceiver, Veth, capture_ipv4};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

use crate::output::print_error;

/// IP protocol numbers: IPv4 and IPv6 as payload.
const IPPROTO_IPIP: i32 = 4;
const IPPROTO_IPV6: i32 = 41;
/// The most reads from one socket before the next gets its turn, so that none starves.
const BURST: usize = 64;

/// The arguments of `phalanx decap`.
#[derive(Clone, Debug, clap::Args)]
pub struct DecapArgs {
    /// Name of the device to create for the decapsulated packets, at most 14 bytes.
    #[arg(long, value_name = "NAME", default_value = "phx-decap")]
    pub device: String,
    /// Type of the device. A TUN device is removed when this process exits; a veth pair persists, and needs no
    /// /dev/net/tun.
    #[arg(long, value_enum, default_value_t)]
    pub kind: DeviceKind,
    /// UDP port for packets sent with method "gue".
    #[arg(long, value_name = "PORT", default_value_t = 6080)]
    pub gue_port: u16,
}

/// The type of device through which inner packets enter the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum DeviceKind {
    /// A TUN device if possible, otherwise a veth pair.
    #[default]
    Auto,
    /// A TUN device.
    Tun,
    /// A veth pair.
    Veth,
}

/// Decapsulates packets until the process is terminated.
pub fn run(args: &DecapArgs) -> Result<()> {
    let mut sources = Vec::new();
    for protocol in [IPPROTO_IPIP, IPPROTO_IPV6] {
        for outer in [Family::V4, Family::V6] {
            sources.push(TunnelReceiver::ip(outer, protocol).with_context(|| {
                format!(
                    "cannot open a raw socket for IP protocol {protocol}: run as root or with CAP_NET_RAW"
                )
            })?);
        }
    }
    sources.push(TunnelReceiver::udp(args.gue_port).with_context(|| {
        format!("cannot bind UDP port {} (is a kernel FOU listener using it?)", args.gue_port)
    })?);
    let mut sink = Sink::open(args)?;
    let device = match &sink {
        Sink::Tun(tun) => tun.start_device()?,
        Sink::Veth { feeder, .. } => DeliveryDevice::start(&args.device, capture_ipv4(*feeder)?)?,
    };
    if let Some(problem) = device.ipv6_problem() {
        print_error(&format!("phalanx decap: warning: {problem}"));
    }
    pump(&sources, &mut sink)
}

fn pump(sources: &[TunnelReceiver], sink: &mut Sink) -> Result<()> {
    let mut polls: Vec<_> = sources.iter().map(|source| PollFd::new(source, PollFlags::IN)).collect();
    let mut buffer = vec![0; TunnelReceiver::BUFFER_BYTES];
    loop {
        retry_on_intr(|| poll(&mut polls, None)).context("cannot wait for packets")?;
        for (source, _) in sources.iter().zip(&polls).filter(|(_, poll)| !poll.revents().is_empty()) {
            for _ in 0..BURST {
                let received = source.receive(&mut buffer, |inner| {
                    if let Some(packet) = inner_packet(inner) {
                        // If the kernel rejects the packet or the device is down, the packet is lost, as on any link.
                        let _ = sink.deliver(packet);
                    }
                });
                if received.is_err() {
                    break;
                }
            }
        }
        if let Sink::Tun(tun) = sink {
            tun.flush();
        }
    }
}

/// The device that injects inner packets into the kernel.
enum Sink {
    Tun(TunInjector),
    /// Sends packets into one end of a veth pair, so that the kernel receives them on the other.
    Veth {
        sender: FrameSender,
        /// The index of the sending end.
        feeder: u32,
        /// The address of the receiving end.
        mac: Mac,
    },
}

impl Sink {
    fn open(args: &DecapArgs) -> Result<Self> {
        let mut netlink = Netlink::open()?;
        Ok(match args.kind {
            DeviceKind::Tun => Self::Tun(TunInjector::open(&args.device)?),
            DeviceKind::Veth => Self::open_veth(&mut netlink, &args.device)?,
            DeviceKind::Auto => match TunInjector::open(&args.device) {
                Ok(tun) => Self::Tun(tun),
                Err(reason) => Self::open_veth(&mut netlink, &args.device)
                    .with_context(|| format!("neither TUN ({reason:#}) nor veth can be used"))?,
            },
        })
    }

    fn open_veth(netlink: &mut Netlink, name: &str) -> Result<Self> {
        let feeder = format!("{name}0");
        // Reuse a pair that an earlier run left behind.
        match netlink.create_veth(&Veth {
            name,
            peer: &feeder,
            peer_netns: None,
            mtu: Some(VETH_MTU),
            mac: Some(VETH_MAC),
            peer_mac: None,
        }) {
            Err(error) if !error.is_exists() => return Err(error.into()),
            Ok(()) | Err(_) => {}
        }
        let mac = netlink.link(name)?.mac.context("the veth has no MAC address")?;
        let feeder = netlink.link(&feeder)?;
        netlink.set_up(feeder.index)?;
        Ok(Self::Veth { sender: FrameSender::open()?, feeder: feeder.index, mac })
    }

    fn deliver(&mut self, inner: &[u8]) -> io::Result<()> {
        match self {
            Self::Tun(tun) => {
                tun.push(inner);
                Ok(())
            }
            Self::Veth { sender, feeder, mac } => sender.send_ip(*feeder, *mac, inner),
        }
    }
}

/// The largest MTU of a veth device, in bytes, so that every decapsulated packet fits.
const VETH_MTU: u32 = 65_535;

/// The address of the receiving end of a veth pair. udev would replace a random one after this process has read it.
const VETH_MAC: Mac = Mac(*b"\x02PHLX\x01");
