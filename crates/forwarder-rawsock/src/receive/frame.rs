//! A frame as the kernel delivers it: behind a virtio header, and with its VLAN tag in the metadata.

use phalanx_flow::packet::{FrameBuf, HEADROOM};
use phalanx_forwarder::rewrite::{Merged, Offload};

/// The headroom of a frame, for the encapsulation and the virtio header that precedes it when it is sent.
pub(super) const RESERVE: usize = HEADROOM + 32;

/// The length of a VLAN tag (IEEE 802.1Q), which follows the two MAC addresses.
const VLAN_TAG: usize = 4;
const MAC_ADDRESSES: usize = 12;

/// A frame that has been received. It is rewritten in place.
pub(crate) struct Received<'b> {
    pub(crate) frame: FrameBuf<'b>,
    pub(crate) offload: Offload,
}

/// The fields of a frame's metadata that describe its VLAN tag.
#[derive(Clone, Copy)]
pub(super) struct Tag {
    pub(super) status: u32,
    pub(super) tpid: u16,
    pub(super) tci: u16,
}

impl<'b> Received<'b> {
    /// The frame from `start` to the end of `storage`. Its virtio header and its headroom precede it.
    #[inline]
    pub(super) fn new(storage: &'b mut [u8], mut start: usize, tag: Tag) -> Option<Self> {
        let mut offload = Offload::from_vnet_header(storage.get(..start)?.last_chunk()?);
        if tag.status & libc::TP_STATUS_VLAN_VALID != 0 {
            start -= VLAN_TAG;
            restore_vlan_tag(&mut storage[start..], &mut offload, tag)?;
        }
        let length = storage.len() - start;
        Some(Self { frame: FrameBuf::new(storage, start, length)?, offload })
    }
}

/// Reinserts the VLAN tag that the kernel moved into the frame's metadata. A reply to the frame must carry the tag.
///
/// `frame` begins with the room for the tag.
#[cold]
fn restore_vlan_tag(frame: &mut [u8], offload: &mut Offload, tag: Tag) -> Option<()> {
    let addresses = frame.get_mut(..MAC_ADDRESSES + VLAN_TAG)?;
    addresses.copy_within(VLAN_TAG.., 0);
    let has_tpid = tag.status & libc::TP_STATUS_VLAN_TPID_VALID != 0;
    let tpid = if has_tpid { tag.tpid } else { libc::ETH_P_8021Q as u16 };
    addresses[MAC_ADDRESSES..][..2].copy_from_slice(&tpid.to_be_bytes());
    addresses[MAC_ADDRESSES + 2..].copy_from_slice(&tag.tci.to_be_bytes());
    let behind = VLAN_TAG as u16;
    offload.checksum = offload.checksum.map(|(from, field)| (from.saturating_add(behind), field));
    offload.merged = offload
        .merged
        .map(|merged| Merged { header_length: merged.header_length.saturating_add(behind), ..merged });
    Some(())
}
