//! The offload state of a frame, and its encoding as a virtio header.

use phalanx_flow::key::TCP;
use phalanx_flow::packet::Packet;

/// `VIRTIO_NET_HDR_F_NEEDS_CSUM`
const NEEDS_CHECKSUM: u8 = 1;

/// The work that a frame's sender left to the NIC, in the terms of `struct virtio_net_hdr` (virtio 1.2 §5.1.6).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offload {
    /// Set if the checksum is partial, which means that it holds only the pseudo-header sum. The values are
    /// `csum_start`, from the start of the frame, and `csum_offset`, from there.
    pub checksum: Option<(u16, u16)>,
    /// Set if the frame contains several segments (GRO, GSO).
    pub merged: Option<Merged>,
}

/// The GSO parameters of a frame that contains several segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Merged {
    /// `VIRTIO_NET_HDR_GSO_*`, with its ECN bit.
    pub kind: u8,
    /// The payload of one segment in bytes. Never 0.
    pub size: u16,
    /// The length of all headers, including Ethernet. Only a hint.
    pub header_length: u16,
}

impl Merged {
    /// `VIRTIO_NET_HDR_GSO_TCPV4`
    pub const TCP_V4: u8 = 1;
    /// `VIRTIO_NET_HDR_GSO_TCPV6`
    pub const TCP_V6: u8 = 4;
    /// `VIRTIO_NET_HDR_GSO_UDP_L4`
    pub const UDP: u8 = 5;

    /// `VIRTIO_NET_HDR_GSO_ECN`
    const ECN: u8 = 0x80;

    /// The parameters of `packet`, if each of its segments has `size` bytes of payload.
    pub const fn of(packet: &Packet, size: u16) -> Self {
        let kind = match (packet.key.protocol, packet.key.family) {
            (TCP, 4) => Self::TCP_V4,
            (TCP, _) => Self::TCP_V6,
            _ => Self::UDP,
        };
        Self { kind, size, header_length: packet.payload_offset() }
    }

    /// Whether the segments are those of TCP, possibly inside a tunnel.
    pub(super) const fn is_tcp(self) -> bool {
        matches!(self.kind & !Self::ECN, Self::TCP_V4 | Self::TCP_V6)
    }

    /// The length of the IP packet that carries a full segment of `packet`.
    pub(super) fn segment_length(self, packet: &Packet) -> u16 {
        packet.payload_offset().saturating_sub(packet.l3_offset).saturating_add(self.size)
    }
}

impl Offload {
    /// A plain frame that needs no offload.
    pub const NONE: Self = Self { checksum: None, merged: None };

    /// The length of `struct virtio_net_hdr`, without `num_buffers`.
    pub const VNET_HEADER: usize = 10;

    /// Decodes a virtio header.
    #[inline]
    pub fn from_vnet_header(header: &[u8; Self::VNET_HEADER]) -> Self {
        let [flags, kind, h0, h1, g0, g1, s0, s1, o0, o1] = *header;
        let size = u16::from_ne_bytes([g0, g1]);
        Self {
            checksum: (flags & NEEDS_CHECKSUM != 0)
                .then(|| (u16::from_ne_bytes([s0, s1]), u16::from_ne_bytes([o0, o1]))),
            merged: (kind != 0 && size != 0).then(|| Merged {
                kind,
                size,
                header_length: u16::from_ne_bytes([h0, h1]),
            }),
        }
    }

    /// Encodes a virtio header for the kernel.
    #[inline]
    pub fn vnet_header(self) -> [u8; Self::VNET_HEADER] {
        let mut header = [0; Self::VNET_HEADER];
        if let Some((start, offset)) = self.checksum {
            header[0] = NEEDS_CHECKSUM;
            header[6..8].copy_from_slice(&start.to_ne_bytes());
            header[8..10].copy_from_slice(&offset.to_ne_bytes());
        }
        if let Some(merged) = self.merged {
            header[1] = merged.kind;
            header[2..4].copy_from_slice(&merged.header_length.to_ne_bytes());
            header[4..6].copy_from_slice(&merged.size.to_ne_bytes());
        }
        header
    }

    /// The work that is left for the packet at `offset` in a tunnel. A tc hook on the same host leaves it to a veth.
    pub(super) fn of_inner_packet(self, offset: usize) -> Self {
        let checksum = self.checksum.filter(|(start, _)| usize::from(*start) > offset);
        Self { checksum, ..self }.moved(offset.cast_signed())
    }

    /// Adjusts the offsets after the frame's head has moved by `delta` bytes. A positive `delta` means that bytes were
    /// removed.
    pub(super) fn moved(self, delta: isize) -> Self {
        let shift = |offset: u16| {
            u16::try_from(isize::try_from(offset).unwrap_or(0).saturating_sub(delta)).unwrap_or(0)
        };
        Self {
            checksum: self.checksum.map(|(start, offset)| (shift(start), offset)),
            merged: self.merged.map(|merged| Merged { header_length: shift(merged.header_length), ..merged }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offload_round_trips_through_virtio_header() {
        let merged = Merged { kind: 1, size: 1448, header_length: 66 };
        for offload in [
            Offload::NONE,
            Offload { checksum: Some((34, 16)), merged: None },
            Offload { checksum: Some((34, 16)), merged: Some(merged) },
            Offload { checksum: None, merged: Some(merged) },
        ] {
            assert_eq!(Offload::from_vnet_header(&offload.vnet_header()), offload);
        }
        // A GSO type without a segment size means a plain frame.
        assert_eq!(Offload::from_vnet_header(&[0, 1, 0, 0, 0, 0, 0, 0, 0, 0]), Offload::NONE);
    }
}
