//! Encoding of the fixed-size items and of the backend dictionary that they refer to.

use std::collections::HashMap;

use phalanx_flow::{BackendId, FlowFlags, FlowKey, FlowState, Method, Record};

use super::{BACKEND_LEN, CodecError, ITEM_LEN, Item, MAX_ITEMS, NO_BACKEND};

pub(super) const ASSOCIATE: u8 = 1;
const END: u8 = 2;
const TOUCH: u8 = 3;
const IDLE_QUERY: u8 = 5;
const IDLE_REPLY: u8 = 6;
const CACHE_FILL: u8 = 7;

/// Bit 0 of an item's fourth byte: the item is for the flow cache.
pub(super) const BIT_CACHE: u8 = 1;
/// Bit 1 of an item's fourth byte: the member that replies to an idle query has no record.
const BIT_ABSENT: u8 = 2;

/// The position of the record's block in an item, whose last field it is.
const BLOCK_AT: usize = 62;

pub(super) fn encode_items(
    bytes: &mut Vec<u8>,
    number: u64,
    items: impl ExactSizeIterator<Item = Item> + Clone,
) {
    assert!(items.len() <= MAX_ITEMS, "a frame has at most MAX_ITEMS items");
    let count = items.len() as u16;
    let mut dictionary = Dictionary::default();
    let indexes: Vec<u16> = items
        .clone()
        .map(|item| match item {
            Item::Associate { record, .. } | Item::CacheFill { record, .. } => {
                dictionary.index(&record.backend)
            }
            _ => NO_BACKEND,
        })
        .collect();
    let dictionary = dictionary.backends;
    bytes.extend_from_slice(&number.to_le_bytes());
    bytes.extend_from_slice(&(dictionary.len() as u16).to_le_bytes());
    bytes.extend_from_slice(&count.to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);
    for backend in &dictionary {
        bytes.extend_from_slice(&backend.address);
        bytes.extend_from_slice(&backend.port);
        bytes.extend_from_slice(&[backend.method, backend.family]);
    }
    for (item, index) in items.zip(indexes) {
        bytes.extend_from_slice(&encode_item(&item, index));
    }
}

/// Number of backends that are searched linearly before the hash map is used. Most services have no more, and comparing
/// is cheaper than hashing.
pub(super) const LINEAR_SEARCH_LEN: usize = 16;

/// The distinct backends of one frame.
#[derive(Default)]
struct Dictionary {
    backends: Vec<BackendId>,
    indexes: HashMap<BackendId, u16>,
}

impl Dictionary {
    fn index(&mut self, backend: &BackendId) -> u16 {
        let near = self.backends.iter().take(LINEAR_SEARCH_LEN).position(|known| known == backend);
        if let Some(index) = near {
            return index as u16;
        }
        *self.indexes.entry(*backend).or_insert_with(|| {
            self.backends.push(*backend);
            // The cast is lossless: there are no more backends than items, and fewer items than `NO_BACKEND`.
            (self.backends.len() - 1) as u16
        })
    }
}

/// An item's fields in wire order. Fields that its kind does not use are zero.
pub(super) struct Fields {
    pub(super) kind: u8,
    state: u8,
    flags: u8,
    pub(super) bits: u8,
    backend: u16,
    /// Used only by a cache fill.
    token: u16,
    created_at: u64,
    update: u32,
    idle_ms: u32,
    block: u16,
}

#[inline]
fn encode_item(item: &Item, index: u16) -> [u8; ITEM_LEN] {
    let none = Fields {
        kind: 0,
        state: 0,
        flags: 0,
        bits: 0,
        backend: NO_BACKEND,
        token: 0,
        created_at: 0,
        update: 0,
        idle_ms: 0,
        block: 0,
    };
    let of_record = |kind, record: &Record, bits| Fields {
        kind,
        state: record.state as u8,
        flags: record.flags.with(FlowFlags::LOCAL, false).0,
        bits,
        backend: index,
        token: 0,
        created_at: record.created_at,
        update: record.update,
        idle_ms: record.idle_ms,
        block: record.block,
    };
    let fields = match *item {
        Item::Associate { ref record, cache } => {
            of_record(ASSOCIATE, record, if cache { BIT_CACHE } else { 0 })
        }
        Item::CacheFill { ref record, token } => Fields { token, ..of_record(CACHE_FILL, record, 0) },
        Item::End { created_at, idle_ms, cache, .. } => {
            Fields { kind: END, created_at, idle_ms, bits: if cache { BIT_CACHE } else { 0 }, ..none }
        }
        Item::Touch { created_at, idle_ms, .. } => Fields { kind: TOUCH, created_at, idle_ms, ..none },
        Item::IdleQuery { created_at, .. } => Fields { kind: IDLE_QUERY, created_at, ..none },
        Item::IdleReply { created_at, idle_ms: Some(idle_ms), .. } => {
            Fields { kind: IDLE_REPLY, created_at, idle_ms, ..none }
        }
        Item::IdleReply { created_at, idle_ms: None, .. } => {
            Fields { kind: IDLE_REPLY, created_at, bits: BIT_ABSENT, ..none }
        }
    };
    let key = item.key();
    let mut bytes = [0; ITEM_LEN];
    bytes[0] = fields.kind;
    bytes[1] = fields.state;
    bytes[2] = fields.flags;
    bytes[3] = fields.bits;
    bytes[4..6].copy_from_slice(&fields.backend.to_le_bytes());
    bytes[6..8].copy_from_slice(&fields.token.to_le_bytes());
    bytes[8..16].copy_from_slice(&fields.created_at.to_le_bytes());
    bytes[16..20].copy_from_slice(&fields.update.to_le_bytes());
    bytes[20..24].copy_from_slice(&fields.idle_ms.to_le_bytes());
    bytes[24..40].copy_from_slice(&key.source);
    bytes[40..56].copy_from_slice(&key.destination);
    bytes[56..58].copy_from_slice(&key.source_port);
    bytes[58..60].copy_from_slice(&key.destination_port);
    bytes[60] = key.protocol;
    bytes[61] = key.family;
    bytes[BLOCK_AT..].copy_from_slice(&fields.block.to_le_bytes());
    bytes
}

/// Decodes a body into its sequence number or chunk id, and the result of `decode` for each item.
#[inline]
pub(super) fn decode_items<T>(
    body: &[u8],
    mut decode: impl FnMut(&[u8; ITEM_LEN], &[BackendId]) -> Result<T, CodecError>,
) -> Result<(u64, Vec<T>), CodecError> {
    let mut reader = Reader(body);
    let number = u64::from_le_bytes(reader.take()?);
    let backends = usize::from(u16::from_le_bytes(reader.take()?));
    let count = usize::from(u16::from_le_bytes(reader.take()?));
    if reader.take::<4>()? != [0; 4] {
        return Err(CodecError::Unknown("batch header"));
    }
    // Validate the counts before allocating, so that the body's real length bounds the allocations.
    if count > MAX_ITEMS || backends > count || reader.0.len() != backends * BACKEND_LEN + count * ITEM_LEN {
        return Err(CodecError::Length);
    }
    let mut dictionary = Vec::with_capacity(backends);
    for _ in 0..backends {
        let backend = BackendId {
            address: reader.take()?,
            port: reader.take()?,
            method: reader.byte()?,
            family: reader.byte()?,
        };
        if Method::from_u8(backend.method).is_none() || !matches!(backend.family, 4 | 6) {
            return Err(CodecError::Unknown("backend"));
        }
        dictionary.push(backend);
    }
    let mut items = Vec::with_capacity(count);
    for _ in 0..count {
        items.push(decode(&reader.take()?, &dictionary)?);
    }
    Ok((number, items))
}

impl Fields {
    #[inline]
    pub(super) fn decode(bytes: &[u8; ITEM_LEN]) -> Result<Self, CodecError> {
        let mut reader = Reader(bytes);
        let [kind, state, flags, bits] = reader.take()?;
        let backend = u16::from_le_bytes(reader.take()?);
        let token = u16::from_le_bytes(reader.take()?);
        if token != 0 && kind != CACHE_FILL {
            return Err(CodecError::Unknown("item"));
        }
        let created_at = u64::from_le_bytes(reader.take()?);
        let update = u32::from_le_bytes(reader.take()?);
        let idle_ms = u32::from_le_bytes(reader.take()?);
        let allowed_bits = match kind {
            ASSOCIATE | END => BIT_CACHE,
            IDLE_REPLY => BIT_ABSENT,
            _ => 0,
        };
        if bits & !allowed_bits != 0 {
            return Err(CodecError::Unknown("item"));
        }
        let block = u16::from_le_bytes([bytes[BLOCK_AT], bytes[BLOCK_AT + 1]]);
        if block != 0 && !matches!(kind, ASSOCIATE | CACHE_FILL) {
            return Err(CodecError::Unknown("item"));
        }
        Ok(Self { kind, state, flags, bits, backend, token, created_at, update, idle_ms, block })
    }

    #[inline]
    pub(super) fn record(&self, key: FlowKey, dictionary: &[BackendId]) -> Result<Record, CodecError> {
        Ok(Record {
            key,
            backend: *dictionary.get(usize::from(self.backend)).ok_or(CodecError::Unknown("backend"))?,
            created_at: self.created_at,
            update: self.update,
            state: FlowState::from_u8(self.state).ok_or(CodecError::Unknown("flow state"))?,
            flags: FlowFlags(self.flags & (FlowFlags::RECOVERED | FlowFlags::DORMANT | FlowFlags::EVICTED)),
            idle_ms: self.idle_ms,
            block: self.block,
        })
    }
}

/// Offset of the flow key in an item.
const KEY: usize = 24;

#[inline]
pub(super) fn key_of(bytes: &[u8; ITEM_LEN]) -> Result<FlowKey, CodecError> {
    let mut reader = Reader(&bytes[KEY..]);
    let key = FlowKey {
        source: reader.take()?,
        destination: reader.take()?,
        source_port: reader.take()?,
        destination_port: reader.take()?,
        protocol: reader.byte()?,
        family: reader.byte()?,
        reserved: [0; 2],
    };
    if matches!(key.family, 4 | 6) { Ok(key) } else { Err(CodecError::Unknown("address family")) }
}

pub(super) fn decode_item(bytes: &[u8; ITEM_LEN], dictionary: &[BackendId]) -> Result<Item, CodecError> {
    let fields = Fields::decode(bytes)?;
    let key = key_of(bytes)?;
    let Fields { bits, created_at, idle_ms, .. } = fields;
    Ok(match fields.kind {
        ASSOCIATE => {
            Item::Associate { record: fields.record(key, dictionary)?, cache: bits & BIT_CACHE != 0 }
        }
        CACHE_FILL => Item::CacheFill { record: fields.record(key, dictionary)?, token: fields.token },
        END => Item::End { key, created_at, idle_ms, cache: bits & BIT_CACHE != 0 },
        TOUCH => Item::Touch { key, created_at, idle_ms },
        IDLE_QUERY => Item::IdleQuery { key, created_at },
        IDLE_REPLY => {
            Item::IdleReply { key, created_at, idle_ms: (bits & BIT_ABSENT == 0).then_some(idle_ms) }
        }
        _ => return Err(CodecError::Unknown("item")),
    })
}

/// Reads fixed-size fields from the front of a slice.
struct Reader<'a>(&'a [u8]);

impl Reader<'_> {
    #[inline]
    fn take<const N: usize>(&mut self) -> Result<[u8; N], CodecError> {
        let (piece, rest) = self.0.split_first_chunk::<N>().ok_or(CodecError::Length)?;
        self.0 = rest;
        Ok(*piece)
    }

    #[inline]
    fn byte(&mut self) -> Result<u8, CodecError> {
        self.take::<1>().map(|[byte]| byte)
    }
}
