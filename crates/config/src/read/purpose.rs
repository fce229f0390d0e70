//! Why a configuration file is read.

use crate::{Config, NodeDefaults};

/// The reason for reading a file. It decides what happens if the host does not reveal the member's address or interface.
#[derive(Clone, Copy)]
pub(crate) enum Purpose<'a> {
    /// A member starts, so that is an error.
    Start,
    /// A member starts, and has learned the settings of its Kubernetes Node.
    OnNode(&'a NodeDefaults),
    /// The file may be for other hosts, so it is checked as the first seed's.
    Check,
    /// The member runs with this configuration, and keeps its values.
    Reload(&'a Config),
}
