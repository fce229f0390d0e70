//! The user and group of a script or a hook.

use std::fmt;

/// The values of `user` and `group`. Each is a name or a number.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RunAs {
    /// The user.
    pub user: String,
    /// The group, default the user's primary group.
    pub group: Option<String>,
}

impl fmt::Display for RunAs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "user {}", self.user)?;
        self.group.as_ref().map_or(Ok(()), |group| write!(f, " and group {group}"))
    }
}

impl RunAs {
    pub(crate) fn new(user: Option<&String>, group: Option<&String>) -> Option<Self> {
        user.map(|user| Self { user: user.clone(), group: group.cloned() })
    }
}
