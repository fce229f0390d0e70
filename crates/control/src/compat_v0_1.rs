//! Detects legacy members (version 0.1). While one is in the cluster, hand-offs are not fragmented, because its XDP
//! program loses the fragments. Legacy members skip the bytes that hold a hand-off's token, and never request cache
//! fills.

use phalanx_membership::MemberView;

/// The version prefix of legacy (version 0.1) members.
const LEGACY_VERSION_PREFIX: &str = "0.1.";

/// Whether a member runs version 0.1. A member whose version is still unknown is not ranked, so it receives nothing.
pub(crate) fn is_legacy(member: &MemberView) -> bool {
    member.known && member.metadata.version.starts_with(LEGACY_VERSION_PREFIX)
}
