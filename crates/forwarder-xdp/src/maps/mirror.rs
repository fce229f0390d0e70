//! Copies of what the daemon has written to a map, so that a forwarding plan writes only the entries that differ.

use std::collections::HashMap;
use std::hash::Hash;
use std::io;

use crate::abi::Prefix;
use crate::maps::syscalls::{Map, Plain};

/// One forwarding plan's entries in a hash map. The value is `None` if a failed write has left it unknown.
#[derive(Debug)]
pub(crate) struct HashMirror<K, V>(HashMap<K, Option<V>>);

impl<K, V> Default for HashMirror<K, V> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<K: Plain + Eq + Hash, V: Plain + PartialEq> HashMirror<K, V> {
    /// Records an entry that an earlier process wrote.
    pub(crate) fn adopt(&mut self, key: K, value: V) {
        self.0.insert(key, Some(value));
    }

    /// Records a key that an earlier process wrote. The next write replaces or deletes its entry.
    pub(crate) fn adopt_key(&mut self, key: K) {
        self.0.insert(key, None);
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &K> {
        self.0.keys()
    }

    /// Replaces the entries with `wanted`.
    pub(crate) fn write(&mut self, map: &Map<K, V>, wanted: &HashMap<K, V>) -> io::Result<()> {
        let unwanted: Vec<K> = self.keys().filter(|key| !wanted.contains_key(key)).copied().collect();
        for key in unwanted {
            map.delete(&key)?;
            self.0.remove(&key);
        }
        let changed = wanted.iter().filter(|(key, value)| self.0.get(key) != Some(&Some(**value)));
        let (keys, values): (Vec<K>, Vec<V>) = changed.map(|(key, value)| (*key, *value)).unzip();
        let result = map.put_all(&keys, &values);
        self.0.extend(keys.into_iter().zip(values.into_iter().map(|value| result.is_ok().then_some(value))));
        result
    }
}

/// Both forwarding plans' entries in a trie.
#[derive(Debug, Default)]
pub(crate) struct TrieMirror<V>(pub(crate) [HashMirror<Prefix, V>; 2]);

impl<V: Plain + PartialEq + Default> TrieMirror<V> {
    /// Records the keys that an earlier process wrote.
    pub(crate) fn adopt(map: &Map<Prefix, V>) -> io::Result<Self> {
        let mut mirror = Self::default();
        for key in map.keys()? {
            mirror.0[usize::from(key.plan & 1)].adopt_key(key);
        }
        Ok(mirror)
    }
}

/// One forwarding plan's first entries in an array.
#[derive(Debug)]
pub(crate) struct ArrayMirror<V>(pub(crate) Vec<V>);

impl<V> Default for ArrayMirror<V> {
    fn default() -> Self {
        Self(Vec::new())
    }
}

impl<V: Plain + PartialEq> ArrayMirror<V> {
    /// Replaces the first entries with `wanted`. `key_of` converts a position to a key of the map.
    pub(crate) fn write(
        &mut self,
        map: &Map<u32, V>,
        key_of: impl Fn(u32) -> u32,
        wanted: Vec<V>,
    ) -> io::Result<()> {
        // After an error nothing is known, and the next write is complete.
        let known = std::mem::take(&mut self.0);
        let changed = (0..).zip(&wanted).filter(|(index, value)| known.get(*index as usize) != Some(value));
        let (keys, values): (Vec<u32>, Vec<V>) =
            changed.map(|(index, value)| (key_of(index), *value)).unzip();
        map.put_all(&keys, &values)?;
        self.0 = wanted;
        Ok(())
    }
}
