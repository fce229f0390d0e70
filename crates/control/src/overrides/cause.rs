//! Tells the overrides that members set by themselves from those of operators.
//!
//! The wire and the state directory carry the cause as a reserved author. A provisional drain has an author of its own.

use super::{MAX_NAME, Override};

/// Why a member has set an override by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The backend's handshakes fail, and its service has `eject_for`.
    Ejection,
    /// The backend has failed a check with `on_recovery = "manual"`.
    Failure,
}

impl Cause {
    /// The author of the overrides with this cause.
    pub const fn author(self) -> &'static str {
        match self {
            Self::Ejection => "eject_for",
            Self::Failure => "on_recovery",
        }
    }

    /// The author of the provisional overrides with this cause.
    pub const fn provisional_author(self) -> &'static str {
        match self {
            Self::Ejection => "eject_for (provisional)",
            Self::Failure => "on_recovery (provisional)",
        }
    }

    fn of(author: &str) -> Option<Self> {
        [Self::Ejection, Self::Failure]
            .into_iter()
            .find(|cause| [cause.author(), cause.provisional_author()].contains(&author))
    }
}

impl Override {
    /// Returns `None` for an operator's override.
    pub fn cause(&self) -> Option<Cause> {
        Cause::of(&self.author)
    }

    /// Returns true if a member set this while others were missing, so that one of those may refute it.
    pub fn is_provisional(&self) -> bool {
        self.cause().is_some_and(|cause| cause.provisional_author() == self.author)
    }

    /// The author as the API and the log have it.
    pub fn shown_author(&self) -> &str {
        self.cause().map_or(&self.author, |cause| cause.author())
    }
}

/// Returns the author for an operator with this name. It has no control characters and at most [`MAX_NAME`] bytes, and
/// never stands for a [`Cause`].
pub fn operator(name: &str) -> String {
    let mut name: String = name.chars().filter(|character| !character.is_control()).collect();
    name.truncate(name.floor_char_boundary(MAX_NAME));
    if name.trim().is_empty() {
        "unknown".to_owned()
    } else if Cause::of(&name).is_some() {
        format!("operator {name}")
    } else {
        name
    }
}
