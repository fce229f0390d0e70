//! Looks up users and groups, and finds out whether this process can run a program as one of them.

use std::ffi::CString;
use std::mem::MaybeUninit;

use rustix::process::{getegid, geteuid};
use rustix::thread::{CapabilitySet, capabilities};

use crate::RunAs;

/// The space for the texts of one entry. That of a group lists all its members.
const ENTRY_BYTES: usize = 1 << 20;

/// The most supplementary groups (`NGROUPS_MAX` in include/uapi/linux/limits.h).
const MAX_GROUPS: usize = 65_536;

/// The IDs with which a program runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Account {
    /// The user ID.
    pub uid: u32,
    /// The primary group ID.
    pub gid: u32,
    /// The supplementary group IDs.
    pub groups: Vec<u32>,
}

impl Account {
    /// Looks up the IDs. The error is a clause.
    pub fn find(run_as: &RunAs) -> Result<Self, String> {
        let RunAs { user, group } = run_as;
        let name = CString::new(user.as_str()).map_err(|error| error.to_string())?;
        let entry = user_ids(&name);
        let uid = entry
            .map(|(uid, _)| uid)
            .or_else(|| id(user))
            .ok_or_else(|| format!("there is no user {user}"))?;
        let gid = match group {
            Some(group) => {
                group_id(group).or_else(|| id(group)).ok_or_else(|| format!("there is no group {group}"))?
            }
            None => entry
                .map(|(_, gid)| gid)
                .ok_or_else(|| format!("user {user} is a number, so it needs a group"))?,
        };
        let groups = if entry.is_some() { groups_of(&name, gid) } else { vec![gid] };
        Ok(Self { uid, gid, groups })
    }

    /// Returns true if this process has these IDs already.
    pub fn is_current(&self) -> bool {
        geteuid().as_raw() == self.uid && getegid().as_raw() == self.gid
    }

    /// Returns why this process cannot run a program with these IDs and stop it again, as a clause.
    pub fn obstacle(&self) -> Option<&'static str> {
        let needed = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::KILL;
        let is_able =
            self.is_current() || capabilities(None).is_ok_and(|sets| sets.effective.contains(needed));
        (!is_able).then_some(
            "the daemon lacks CAP_SETUID, CAP_SETGID or CAP_KILL: with systemd, install the drop-in script-users.conf \
             and restart it",
        )
    }
}

/// Parses a numeric ID. To the kernel, the highest one means "leave unchanged" (setresuid(2)).
fn id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

fn user_ids(name: &CString) -> Option<(u32, u32)> {
    let mut entry = MaybeUninit::uninit();
    let mut texts = vec![0; ENTRY_BYTES];
    let mut found = std::ptr::null_mut();
    // SAFETY: all pointers are valid for the call, and the length is that of `texts`. Afterwards `found` is null or points
    // to the initialised `entry`.
    unsafe {
        libc::getpwnam_r(name.as_ptr(), entry.as_mut_ptr(), texts.as_mut_ptr(), texts.len(), &raw mut found);
        found.as_ref().map(|user| (user.pw_uid, user.pw_gid))
    }
}

fn group_id(name: &str) -> Option<u32> {
    let name = CString::new(name).ok()?;
    let mut entry = MaybeUninit::uninit();
    let mut texts = vec![0; ENTRY_BYTES];
    let mut found = std::ptr::null_mut();
    // SAFETY: all pointers are valid for the call, and the length is that of `texts`. Afterwards `found` is null or points
    // to the initialised `entry`.
    unsafe {
        libc::getgrnam_r(name.as_ptr(), entry.as_mut_ptr(), texts.as_mut_ptr(), texts.len(), &raw mut found);
        found.as_ref().map(|group| group.gr_gid)
    }
}

/// Returns `gid` and the groups that list the user.
fn groups_of(name: &CString, gid: u32) -> Vec<u32> {
    let mut groups = vec![0; MAX_GROUPS];
    let mut count = MAX_GROUPS as libc::c_int;
    // SAFETY: `groups` has room for `count` IDs, and the function writes no more.
    let result = unsafe { libc::getgrouplist(name.as_ptr(), gid, groups.as_mut_ptr(), &raw mut count) };
    usize::try_from(result)
        .ok()
        .and_then(|count| groups.get(..count))
        .map_or_else(|| vec![gid], <[u32]>::to_vec)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(user: &str, group: Option<&str>) -> Result<(u32, u32), String> {
        let run_as = RunAs { user: user.to_owned(), group: group.map(str::to_owned) };
        Account::find(&run_as).map(|account| (account.uid, account.gid))
    }

    #[test]
    fn unknown_ids_never_become_those_of_root() {
        assert_eq!(find("root", None), Ok((0, 0)));
        assert_eq!(find("54321", Some("54322")), Ok((54321, 54322)));
        assert!(find("54321", None).unwrap_err().contains("needs a group"));
        assert!(find("no-such-user", Some("root")).unwrap_err().contains("no user"));
        assert!(find("root", Some("no-such-group")).unwrap_err().contains("no group"));
        assert!(find("4294967295", Some("1")).is_err() && find("1", Some("4294967295")).is_err());
    }
}
