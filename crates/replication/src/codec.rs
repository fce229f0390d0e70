//! The replication wire format, specified in `docs/contributing/protocol.md`.
//!
//! A stream is a sequence of frames, each with a 12-byte header and a bounded body. Flows are encoded as fixed-size
//! items, with one dictionary of backends per frame. All other messages are a [`Signal`] encoded with bincode. Only
//! this module uses bincode, which is unmaintained (2.0.1 is its last usable version).
//!
//! Invariant: any input decodes to a frame or to a [`CodecError`], and no allocation exceeds [`MAX_BODY`].

use std::net::IpAddr;

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use phalanx_flow::position::UNKNOWN_BLOCK;
use phalanx_flow::{FlowKey, Record};
use serde::{Deserialize, Serialize};

mod fixed_size_items;

use fixed_size_items::{
    ASSOCIATE, BIT_CACHE, Fields, LINEAR_SEARCH_LEN, decode_item, decode_items, encode_items, key_of,
};

/// The first four bytes of every frame.
pub const MAGIC: [u8; 4] = *b"PHXR";
/// The wire format's version. The decoder rejects any other, so every format change needs a new number.
pub const VERSION: u8 = 2;
/// Size of a frame header in bytes.
pub const HEADER_LEN: usize = 12;
/// Maximum number of items in a frame, and so of records in a chunk of a transfer table.
pub const MAX_ITEMS: usize = 4096;
/// Size of an item (a message about one flow) in bytes.
pub const ITEM_LEN: usize = 64;
/// Size of an entry of a frame's backend dictionary in bytes.
const BACKEND_LEN: usize = 20;
/// Size of the body's own header, which precedes the dictionary and the items.
const BODY_HEADER_LEN: usize = 16;
/// Maximum body size, reached when every item has a different backend.
pub const MAX_BODY: usize = BODY_HEADER_LEN + MAX_ITEMS * (ITEM_LEN + BACKEND_LEN);
/// The backend dictionary index of an item without a backend.
const NO_BACKEND: u16 = u16::MAX;
/// Maximum size of a control message. It fits an acknowledgement that refuses every item, with an index and a reason
/// each.
const MAX_CONTROL: usize = 64 * 1024;

/// Maximum number of rows in one [`Signal::Digests`] or [`Signal::Differing`]. A row takes at most 16
/// bytes.
pub const MAX_ROWS: usize = 3072;

/// Maximum number of hash slots in one [`PinList`]. A slot takes at most 16 bytes.
pub const MAX_PINS: usize = MAX_ROWS;

const _: () = assert!(MAX_ROWS * 16 + 64 <= MAX_CONTROL);
const _: () = assert!(MAX_ITEMS < NO_BACKEND as usize);
const _: () = assert!(MAX_CONTROL <= MAX_BODY);
const _: () = assert!(MAX_ITEMS * 8 + 64 <= MAX_CONTROL);

/// A decoding failure. The stream cannot recover from it, so the caller must close the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    /// A frame does not start with [`MAGIC`]: the peer uses another protocol, or the stream has lost its framing.
    #[error("not a replication frame")]
    Magic,
    /// The peer uses another protocol version.
    #[error("the peer uses replication protocol version {0}, but this member uses {VERSION}")]
    Version(u8),
    /// The frame kind, item kind, state, method or address family is unknown, or a reserved byte is not zero.
    #[error("unknown or malformed {0}")]
    Unknown(&'static str),
    /// The declared body length exceeds the limit or does not match the body's contents.
    #[error("length out of bounds")]
    Length,
    /// A control message does not decode.
    #[error("malformed control message")]
    Signal,
}

/// A message about one flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Item {
    /// The flow's association with a backend: the receiver stores or caches the record.
    Associate {
        /// The sender's record.
        record: Record,
        /// The record is for the receiver's flow cache instead of its flow table.
        cache: bool,
    },
    /// The flow with this creation time has ended, and so has any earlier use of its tuple.
    End {
        /// The flow.
        key: FlowKey,
        /// Records created at or before this time have ended.
        created_at: u64,
        /// Milliseconds since the last packet that the sender knows of. A receiver that has seen a later one keeps the
        /// flow.
        idle_ms: u32,
        /// The end applies to the receiver's flow cache instead of its flow table.
        cache: bool,
    },
    /// The sender has seen a packet of the flow.
    Touch {
        /// The flow.
        key: FlowKey,
        /// The creation time of the sender's record.
        created_at: u64,
        /// Milliseconds since the packet.
        idle_ms: u32,
    },
    /// A cache fill: the record that the receiver requested in a hand-off. It is never sent unrequested.
    CacheFill {
        /// The record that the sender forwards by.
        record: Record,
        /// The token from the request.
        token: u16,
    },
    /// The sender's record has exceeded its idle timeout, and the sender requests the receiver's idle time.
    IdleQuery {
        /// The flow.
        key: FlowKey,
        /// The creation time of the sender's record.
        created_at: u64,
    },
    /// The reply to [`Item::IdleQuery`].
    IdleReply {
        /// The flow.
        key: FlowKey,
        /// The creation time from the query.
        created_at: u64,
        /// Milliseconds since the replying member saw a packet, or `None` if it has no record.
        idle_ms: Option<u32>,
    },
}

impl Item {
    /// The key of the item's flow.
    pub const fn key(&self) -> &FlowKey {
        match self {
            Self::Associate { record, .. } | Self::CacheFill { record, .. } => &record.key,
            Self::End { key, .. }
            | Self::Touch { key, .. }
            | Self::IdleQuery { key, .. }
            | Self::IdleReply { key, .. } => key,
        }
    }
}

/// The reason why the receiver did not apply an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ItemRefusal {
    /// The receiver's flow table is full.
    Full,
    /// The receiver cannot reach the backend.
    UnknownBackend,
}

/// A control message: anything that is not about a single flow.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Signal {
    /// The receiver has applied this batch to its forwarder.
    Ack {
        /// The batch's [`PeerFrame::Batch::seq`].
        seq: u64,
        /// Items that were not applied, by index in the batch.
        refused: Vec<(u16, ItemRefusal)>,
    },
    /// The receiver has applied this chunk of a transfer table to its forwarder.
    ChunkAck {
        /// The chunk's [`PeerFrame::Chunk::id`].
        id: u64,
        /// Records that were not applied, by index in the chunk.
        refused: Vec<(u16, ItemRefusal)>,
    },
    /// The sender's row digests, for the receiver to compare with its own.
    Digests(Digests),
    /// The reply to [`Signal::Digests`].
    Differing {
        /// The request's [`Digests::round`].
        round: u64,
        /// Rows whose digests differ. The receiver of this reply sends its records of those rows.
        rows: Vec<u32>,
    },
    /// Pinned hash slots of one service.
    Pins(PinList),
}

/// Hash slots of a service with `affinity_timeout` that are pinned to one backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinList {
    /// The service's VIP, first port and protocol.
    pub service: (IpAddr, u16, u8),
    /// The length of the client's prefix that selects the hash slot.
    pub prefix: u8,
    /// The fields of the backend's [`BackendId`](phalanx_flow::BackendId): address, port, method and family.
    pub backend: ([u8; 16], [u8; 2], u8, u8),
    /// Each slot with the timestamp at which it was pinned, and the milliseconds for which it stays so. At most [`MAX_PINS`].
    pub slots: Vec<(u16, u64, u32)>,
}

/// One member's digests for a range of rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    /// Identifies the request.
    pub round: u64,
    /// The sender is a previous holder (owner or backup) of the rows. It only asks whether the receiver,
    /// a current holder, lacks any of its records.
    pub former: bool,
    /// The first row of the range.
    pub first: u32,
    /// The last row of the range, inclusive.
    pub last: u32,
    /// Row, record count and hash sum of each row in which the sender has records. At most [`MAX_ROWS`].
    pub rows: Vec<(u32, u32, u64)>,
}

/// One message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerFrame {
    /// Replication items: records, ends, touches, idle queries and their replies.
    Batch {
        /// Increases by one with every batch to this peer. The acknowledgement repeats it.
        seq: u64,
        /// The messages about single flows, at most [`MAX_ITEMS`].
        items: Vec<Item>,
    },
    /// A part of a transfer table. On the wire, every item is an [`Item::Associate`].
    Chunk {
        /// Identifies the chunk. A retransmission after a reconnect has the same id.
        id: u64,
        /// The flow records, at most [`MAX_ITEMS`].
        records: Vec<Record>,
        /// Sorted indexes of the records that are for the receiver's flow cache instead of its flow table.
        cached: Vec<u16>,
    },
    /// A control message.
    Signal(Signal),
}

impl PeerFrame {
    /// Makes the block of each of its records unknown.
    pub(crate) fn forget_blocks(&mut self) {
        match self {
            Self::Batch { items, .. } => {
                for item in items {
                    if let Item::Associate { record, .. } | Item::CacheFill { record, .. } = item {
                        record.block = UNKNOWN_BLOCK;
                    }
                }
            }
            Self::Chunk { records, .. } => records.iter_mut().for_each(|record| record.block = UNKNOWN_BLOCK),
            Self::Signal(_) => {}
        }
    }
}

const KIND_BATCH: u8 = 1;
const KIND_CHUNK: u8 = 2;
const KIND_CONTROL: u8 = 3;

/// Encodes `frame`.
///
/// # Panics
/// If the frame has more than [`MAX_ITEMS`] items or refusals. No caller in this crate builds such a frame.
pub fn encode(frame: &PeerFrame) -> Vec<u8> {
    match frame {
        PeerFrame::Batch { seq, items } => {
            let mut bytes = begin(KIND_BATCH, body_capacity(items.len()));
            encode_items(&mut bytes, *seq, items.iter().copied());
            finish(bytes)
        }
        PeerFrame::Chunk { id, records, cached } => {
            let items = records.iter().enumerate().map(|(index, &record)| {
                // The cast is lossless: `encode_chunk` panics above `MAX_ITEMS`.
                (record, cached.binary_search(&(index as u16)).is_ok())
            });
            encode_chunk(*id, items)
        }
        PeerFrame::Signal(control) => {
            let mut bytes = begin(KIND_CONTROL, 64);
            let body = bincode::serde::encode_to_vec(control, control_config())
                .expect("every control message is serialisable, and writing to a Vec cannot fail");
            bytes.extend_from_slice(&body);
            finish(bytes)
        }
    }
}

/// Encodes a [`PeerFrame::Chunk`]. Each record is paired with a flag that selects the receiver's cache. The iterator is
/// traversed twice.
///
/// # Panics
/// If there are more than [`MAX_ITEMS`] records.
pub(crate) fn encode_chunk(
    id: u64,
    records: impl ExactSizeIterator<Item = (Record, bool)> + Clone,
) -> Vec<u8> {
    let mut bytes = begin(KIND_CHUNK, body_capacity(records.len()));
    encode_items(&mut bytes, id, records.map(|(record, cache)| Item::Associate { record, cache }));
    finish(bytes)
}

/// Buffer size for `items` items and the backends of a typical service.
const fn body_capacity(items: usize) -> usize {
    BODY_HEADER_LEN + items * ITEM_LEN + LINEAR_SEARCH_LEN * BACKEND_LEN
}

/// Starts a frame: writes a header with length zero, and reserves `capacity` bytes for the body.
fn begin(kind: u8, capacity: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEADER_LEN + capacity);
    bytes.extend_from_slice(&MAGIC);
    bytes.extend_from_slice(&[VERSION, kind, 0, 0, 0, 0, 0, 0]);
    bytes
}

/// Writes the body length into the header.
fn finish(mut bytes: Vec<u8>) -> Vec<u8> {
    let length = u32::try_from(bytes.len() - HEADER_LEN).expect("a frame has at most MAX_ITEMS items");
    assert!(length as usize <= MAX_BODY, "a frame has at most MAX_ITEMS items");
    bytes[8..12].copy_from_slice(&length.to_le_bytes());
    bytes
}

/// Splits a byte stream into frames.
///
/// After every [`FrameDecoder::handle_data`], call [`FrameDecoder::poll_frame`] until it returns `None`. The decoder
/// then buffers at most one incomplete frame, whatever the size of the input.
#[derive(Debug, Default)]
pub struct FrameDecoder {
    buffer: Vec<u8>,
    /// Number of bytes of `buffer` that have been decoded.
    start: usize,
}

impl FrameDecoder {
    /// Creates a decoder for a new stream.
    pub fn new() -> Self {
        Self::default()
    }

    /// Appends received bytes.
    pub fn handle_data(&mut self, bytes: &[u8]) {
        if self.start > 0 {
            self.buffer.drain(..self.start);
            self.start = 0;
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next complete frame. After an error, no further frame can be decoded.
    pub fn poll_frame(&mut self) -> Result<Option<PeerFrame>, CodecError> {
        let pending = &self.buffer[self.start..];
        let Some((header, rest)) = pending.split_first_chunk::<HEADER_LEN>() else {
            // Reject a wrong magic number without waiting for the full header.
            return if MAGIC.starts_with(&pending[..pending.len().min(4)]) {
                Ok(None)
            } else {
                Err(CodecError::Magic)
            };
        };
        let length = body_length(header)?;
        let Some(body) = rest.get(..length) else { return Ok(None) };
        let frame = decode_body(header[5], body)?;
        self.start += HEADER_LEN + length;
        Ok(Some(frame))
    }
}

/// Validates a frame header and returns the body length.
fn body_length(header: &[u8; HEADER_LEN]) -> Result<usize, CodecError> {
    let [m0, m1, m2, m3, version, kind, r0, r1, l0, l1, l2, l3] = *header;
    if [m0, m1, m2, m3] != MAGIC {
        return Err(CodecError::Magic);
    }
    if version != VERSION {
        return Err(CodecError::Version(version));
    }
    let limit = match kind {
        KIND_BATCH | KIND_CHUNK => MAX_BODY,
        KIND_CONTROL => MAX_CONTROL,
        _ => return Err(CodecError::Unknown("frame")),
    };
    if [r0, r1] != [0, 0] {
        return Err(CodecError::Unknown("frame header"));
    }
    let length = u32::from_le_bytes([l0, l1, l2, l3]) as usize;
    if length > limit { Err(CodecError::Length) } else { Ok(length) }
}

fn decode_body(kind: u8, body: &[u8]) -> Result<PeerFrame, CodecError> {
    match kind {
        KIND_BATCH => decode_items(body, decode_item).map(|(seq, items)| PeerFrame::Batch { seq, items }),
        KIND_CHUNK => {
            let mut cached = Vec::new();
            let mut index = 0_u16;
            let (id, records) = decode_items(body, |bytes, dictionary| {
                let fields = Fields::decode(bytes)?;
                if fields.kind != ASSOCIATE {
                    return Err(CodecError::Unknown("item in a transfer table"));
                }
                if fields.bits & BIT_CACHE != 0 {
                    cached.push(index);
                }
                index += 1;
                fields.record(key_of(bytes)?, dictionary)
            })?;
            Ok(PeerFrame::Chunk { id, records, cached })
        }
        KIND_CONTROL => {
            let (control, used) = bincode::serde::decode_from_slice::<Signal, _>(body, control_config())
                .map_err(|_| CodecError::Signal)?;
            if used == body.len() { Ok(PeerFrame::Signal(control)) } else { Err(CodecError::Length) }
        }
        _ => Err(CodecError::Unknown("frame")),
    }
}

/// Selects fixed-size integers, so that sizes are predictable, and limits what a message can make the decoder allocate.
fn control_config() -> Configuration<LittleEndian, Fixint, Limit<MAX_CONTROL>> {
    bincode::config::standard().with_fixed_int_encoding().with_limit::<MAX_CONTROL>()
}

#[cfg(test)]
mod release_0_9;
#[cfg(test)]
mod tests;
