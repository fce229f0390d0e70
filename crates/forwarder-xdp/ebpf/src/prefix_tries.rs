//! Lookups in the longest-prefix-match tries, whose key is a [`Prefix`].

use aya_ebpf::maps::LpmTrie;
use aya_ebpf::maps::lpm_trie::Key;

use crate::abi::Prefix;
use crate::flow_keys::Aligned;

/// The part of a [`Prefix`] after its length.
type Data = [u8; size_of::<Prefix>() - size_of::<u32>()];

pub(crate) type Trie<V> = LpmTrie<Data, V>;

/// The fields of a [`Prefix`] to look up, with the address and the port in memory order.
#[derive(Clone, Copy)]
pub(crate) struct Query {
    pub(crate) plan: u32,
    pub(crate) protocol: u8,
    pub(crate) service: u16,
    pub(crate) address: [u64; 2],
    pub(crate) port: u16,
}

impl Query {
    #[inline(always)]
    pub(crate) const fn new(plan: u32, address: [u64; 2]) -> Self {
        Self { plan, protocol: 0, service: 0, address, port: 0 }
    }

    /// Returns the value of the longest matching prefix.
    #[inline(always)]
    pub(crate) fn find<V>(self, trie: &'static Trie<V>) -> Option<&'static V> {
        let scope = self.plan | u32::from(self.protocol) << 8 | u32::from(self.service) << 16;
        let [first, second] = self.address;
        let key =
            Aligned([u64::from(Prefix::WHOLE) | u64::from(scope) << 32, first, second, self.port.into()]);
        // SAFETY: the words have the size of the key, which is valid for any bit pattern.
        trie.get(unsafe { &*(&raw const key).cast::<Key<Data>>() })
    }
}
