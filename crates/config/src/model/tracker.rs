//! The programs whose results change a member's priority.

use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;

use crate::RunAs;
use crate::model::show;

/// A `[[tracker]]` section. Only the configuration file can have one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct TrackerConfig {
    /// The VIPs whose priority changes. Each stands for its whole `group`.
    ///
    /// Value: a list of IPv4 and IPv6 addresses. Default: all VIPs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// The program's absolute path and its arguments. It passes with exit status 0.
    ///
    /// Value: a list of strings.
    pub command: Vec<String>,
    /// The user as whom the program runs. That needs the drop-in `script-users.conf` for the systemd unit.
    ///
    /// Value: a name or a number. Default: the daemon's user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// With `user`: the primary group.
    ///
    /// Value: a name or a number. Default: the user's group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// A positive weight is added to this member's priority while the program passes, and a negative one while it fails.
    ///
    /// Value: -65535 to 65535, except 0.
    pub weight: i32,
    /// The time between the starts of two runs. Runs never overlap.
    ///
    /// Default: `"1s"`.
    #[serde(serialize_with = "show::duration")]
    pub interval: Duration,
    /// The time limit of a run. A program that exceeds it is killed, and fails.
    ///
    /// Default: `"1s"`, or `interval` if that is shorter.
    #[serde(serialize_with = "show::duration")]
    pub timeout: Duration,
    /// Consecutive successes after which the tracker passes again. The first result decides by itself.
    ///
    /// Default: `2`.
    pub rise: u32,
    /// Consecutive failures after which the tracker fails.
    ///
    /// Default: `3`.
    pub fall: u32,
}

impl TrackerConfig {
    /// Returns `user` and `group`.
    pub fn run_as(&self) -> Option<RunAs> {
        RunAs::new(self.user.as_ref(), self.group.as_ref())
    }

    /// Returns what the tracker adds to the priority.
    pub fn change(&self, passes: bool) -> i32 {
        if passes { self.weight.max(0) } else { self.weight.min(0) }
    }
}
