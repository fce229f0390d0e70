//! The programs that run when a member takes or releases a VIP.

use std::net::IpAddr;
use std::time::Duration;

use serde::Serialize;

use crate::RunAs;
use crate::model::show;

/// A `[[hook]]` section. Only the configuration file can have one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HookConfig {
    /// The VIPs for which the hook runs. They may belong to applied services.
    ///
    /// Value: a list of IPv4 and IPv6 addresses. Default: all VIPs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// The program that runs when this member takes a VIP: its absolute path and its arguments. No shell is involved.
    ///
    /// Value: a list of strings. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_take: Option<Vec<String>>,
    /// The program that runs when this member releases a VIP, and when it starts without it.
    ///
    /// Value: a list of strings. Default: none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_release: Option<Vec<String>>,
    /// The user as whom the programs run. That needs the drop-in `script-users.conf` for the systemd unit.
    ///
    /// Value: a name or a number. Default: the daemon's user.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// With `user`: the primary group.
    ///
    /// Value: a name or a number. Default: the user's group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The time limit of one run. A program that exceeds it is killed, and is run again like one that fails. A hook that
    /// advertises may have at most two minutes.
    ///
    /// Default: `"30s"`.
    #[serde(serialize_with = "show::duration")]
    pub timeout: Duration,
    /// If true, `on_take` is what advertises the VIPs, for example by moving a cloud's address to this host. One member
    /// is elected for each, and none answers ARP or NDP. Needs `addresses` and `on_take`.
    ///
    /// Default: `false`.
    pub advertises: bool,
}

impl HookConfig {
    /// Returns `user` and `group`.
    pub fn run_as(&self) -> Option<RunAs> {
        RunAs::new(self.user.as_ref(), self.group.as_ref())
    }

    /// Returns true if the hook runs for `vip`.
    pub fn covers(&self, vip: IpAddr) -> bool {
        self.addresses.is_empty() || self.addresses.contains(&vip)
    }
}
