//! Short hashes by which members compare settings and views.

use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// The first 64 bits of a SHA-256 hash. All traffic is authenticated, so it only has to detect accidental differences.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Digest(pub u64);

impl Digest {
    /// Computes the digest of `bytes`.
    pub fn of(bytes: &[u8]) -> Self {
        let hash = digest(&SHA256, bytes);
        Self(hash.as_ref().iter().take(8).fold(0, |sum, byte| sum << 8 | u64::from(*byte)))
    }
}
