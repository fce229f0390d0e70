//! The running kernel's version.

use std::ffi::CStr;

/// The running kernel's version, as `uname -r` prints it.
pub fn kernel_release() -> String {
    // SAFETY: `utsname` consists of byte arrays, for which zero is a valid value.
    let mut name: libc::utsname = unsafe { std::mem::zeroed() };
    // SAFETY: the pointer is valid, which rules out the only error of uname(2).
    unsafe { libc::uname(&raw mut name) };
    // SAFETY: the kernel terminates each field with a zero.
    unsafe { CStr::from_ptr(name.release.as_ptr()) }.to_string_lossy().into_owned()
}

/// Whether the kernel has at least this version. Only for a feature that cannot be probed, because it misses backports.
pub fn is_kernel_at_least(major: u32, minor: u32) -> bool {
    version(&kernel_release()).is_some_and(|version| version >= (major, minor))
}

fn version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_ignores_the_distributions_suffix() {
        for (release, expected) in [
            ("6.1.0-28-amd64", Some((6, 1))),
            ("6.12-rc1", Some((6, 12))),
            ("7.0+", Some((7, 0))),
            ("", None),
        ] {
            assert_eq!(version(release), expected, "{release}");
        }
    }
}
