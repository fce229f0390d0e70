//! The response that an HTTP or HTTPS health check expects: its status, a text in its body, and the body's digest.

use std::fmt;
use std::ops::RangeInclusive;

/// The status that is accepted by default.
const OK: RangeInclusive<u16> = 200..=200;

/// The conditions that a response must all meet. The default is status 200 with any body.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ExpectedResponse {
    /// The accepted statuses.
    pub statuses: Statuses,
    /// A text that the body must contain: 1 to 1,024 bytes.
    pub text: Option<String>,
    /// The MD5 digest of the whole body.
    pub md5: Option<[u8; 16]>,
}

/// A set of HTTP statuses, as at least one sorted range. The default is 200 alone.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Statuses(pub(crate) Vec<RangeInclusive<u16>>);

impl Statuses {
    /// Returns true if `status` is in the set.
    pub fn contains(&self, status: u16) -> bool {
        self.0.iter().any(|range| range.contains(&status))
    }

    pub(crate) fn ranges(&self) -> &[RangeInclusive<u16>] {
        &self.0
    }
}

impl Default for Statuses {
    fn default() -> Self {
        Self(vec![OK])
    }
}

impl fmt::Display for Statuses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(range_text).collect::<Vec<_>>().join(" or "))
    }
}

/// Formats a range of statuses as `204` or `200-299`.
pub(crate) fn range_text(range: &RangeInclusive<u16>) -> String {
    let (low, high) = (range.start(), range.end());
    if low == high { low.to_string() } else { format!("{low}-{high}") }
}
