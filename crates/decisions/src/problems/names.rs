//! The names by which the daemon's sentences and its text log call the members.
//!
//! A process has one member, whose every part words messages, so the names are global to it, as its log is.

use std::sync::{Arc, LazyLock};

use arc_swap::ArcSwap;
use phalanx_admin::MemberNames;
use phalanx_flow::MemberId;
use phalanx_membership::MemberView;

static NAMES: LazyLock<ArcSwap<MemberNames>> = LazyLock::new(ArcSwap::default);

/// A member's ID, as the cores or the admin API have it.
pub trait Id: Copy {
    /// The ID as a number.
    fn number(self) -> u32;
}

/// Returns a member's [label](MemberNames::label). It never blocks.
pub fn named(id: impl Id) -> String {
    NAMES.load().label(id.number())
}

/// The names of all members that this process has seen.
pub fn all() -> Arc<MemberNames> {
    NAMES.load_full()
}

/// Learns the names of these members.
pub fn learn(members: &[MemberView]) {
    let mut names = MemberNames::clone(&all());
    let mut has_changed = false;
    for member in members {
        has_changed |= names.set(member.id.0, &member.metadata.name);
        has_changed |= names.set_address(member.id.0, member.address.ip());
    }
    if has_changed {
        NAMES.store(Arc::new(names));
    }
}

/// Forgets the name of a member that will not return.
pub fn forget(id: MemberId) {
    let mut names = MemberNames::clone(&all());
    names.remove(id.0);
    NAMES.store(Arc::new(names));
}

impl Id for MemberId {
    fn number(self) -> u32 {
        self.0
    }
}

impl Id for u32 {
    fn number(self) -> u32 {
        self
    }
}

impl<T: Id> Id for &T {
    fn number(self) -> u32 {
        T::number(*self)
    }
}
