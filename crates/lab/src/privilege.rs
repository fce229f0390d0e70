//! Obtains the privileges that the lab needs, in a user namespace if the caller is not root.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;

use anyhow::{Context as _, Result, bail};
use rustix::process::{Resource, Rlimit, getegid, geteuid, getrlimit, setrlimit};

/// Set in the environment when the program re-executes itself in a user namespace.
const MARK: &str = "PHALANX_LAB_ROOTLESS";

/// Ensures that the caller can create network namespaces. For root this does nothing. Otherwise it re-executes the
/// program with the same arguments, as root of a new user namespace, and returns only on error.
///
/// Call this while the process has only one thread.
pub fn become_root() -> Result<()> {
    let (uid, gid) = (geteuid().as_raw(), getegid().as_raw());
    if uid == 0 {
        return Ok(());
    }
    if std::env::var_os(MARK).is_some() {
        bail!("the user namespace did not make this process root: run the lab as root");
    }
    // SAFETY: unshare takes no pointers; it fails in a process of several threads.
    if unsafe { libc::unshare(libc::CLONE_NEWUSER | libc::CLONE_NEWNET | libc::CLONE_NEWNS) } != 0 {
        return Err(io::Error::last_os_error()).context(
            "this kernel does not let you create a user namespace (check /proc/sys/user/max_user_namespaces and \
             kernel.apparmor_restrict_unprivileged_userns): run the lab as root",
        );
    }
    // A group map by an unprivileged process is allowed only after giving up setgroups (user_namespaces(7)).
    fs::write("/proc/self/setgroups", "deny").context("cannot disable setgroups")?;
    fs::write("/proc/self/uid_map", format!("0 {uid} 1")).context("cannot map the user ID")?;
    fs::write("/proc/self/gid_map", format!("0 {gid} 1")).context("cannot map the group ID")?;
    let program = std::env::current_exe()?;
    let error = Command::new(program).args(std::env::args_os().skip(1)).env(MARK, "1").exec();
    Err(error).context("cannot re-execute in the user namespace")
}

/// Raises the limit on open files as far as possible, and fails if it stays below `wanted`.
pub fn raise_file_limit(wanted: u64) -> Result<()> {
    // `None` means unlimited.
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    if let Some(maximum) = maximum.filter(|maximum| *maximum < wanted) {
        // Root can raise the hard limit too.
        if setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), maximum: Some(wanted) }).is_ok() {
            return Ok(());
        }
        bail!(
            "the lab needs {wanted} open files and the limit is {maximum}: raise it (ulimit -Hn) or open fewer connections"
        );
    }
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum })
        .context("cannot raise the open file limit")
}
