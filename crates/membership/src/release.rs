//! The releases of Phalanx, which decide what a peer supports.

use std::fmt;

/// The major and minor number of a version. A later release is greater, and patch versions add no features.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Release {
    major: u32,
    minor: u32,
}

impl Release {
    /// The oldest release with which this one forms a cluster.
    pub const V0_9: Self = Self::new(0, 9);
    /// The first release that refuses members before 0.9.
    pub const V0_10: Self = Self::new(0, 10);

    /// Returns true if a member of this release refuses one of `peer`. Tests run this code under the versions of other
    /// releases, which then admit each other as the real ones do.
    pub(crate) fn refuses(self, peer: Self) -> bool {
        self >= Self::V0_10 && peer < Self::V0_9
    }

    const fn new(major: u32, minor: u32) -> Self {
        Self { major, minor }
    }

    /// Returns the release of a version such as `0.9.1`, or `None` if the text does not begin with two numbers.
    pub fn of(version: &str) -> Option<Self> {
        let mut numbers = version.split('.');
        let major = numbers.next()?.parse().ok()?;
        let minor = numbers.next()?.parse().ok()?;
        Some(Self::new(major, minor))
    }
}

impl fmt::Display for Release {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_are_ordered_by_their_numbers() {
        let versions = ["0.1.9", "0.2.0", "0.9.3", "0.10.1", "0.20.0", "1.0.0-rc.1"];
        let releases = versions.map(|version| Release::of(version).expect(version));
        assert!(releases.is_sorted_by(|earlier, later| earlier < later), "{releases:?}");
        assert_eq!(Release::of("0.9.7"), Some(Release::V0_9));
        assert_eq!(Release::V0_10.to_string(), "0.10");
        assert!(Release::of(env!("CARGO_PKG_VERSION")) >= Some(Release::V0_10));
    }

    #[test]
    fn text_without_two_numbers_is_no_release() {
        for version in ["", "x", "1", "1.", "v0.9.0", "0.x.1", "0.99999999999"] {
            assert_eq!(Release::of(version), None, "{version}");
        }
    }
}
