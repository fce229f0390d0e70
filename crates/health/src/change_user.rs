//! Runs a program as another user.
//!
//! `posix_spawn` cannot change the user, and the daemon must not `fork`. It therefore spawns its own program under another
//! name, which gives up its privileges and then executes the script.

use std::convert::Infallible;
use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;
use std::process::{ExitCode, ExitStatus};

use phalanx_config::{Account, RunAs};
use rustix::process::{Gid, Uid};
use rustix::thread::{
    CapabilitySet, CapabilitySets, set_capabilities, set_thread_groups, set_thread_res_gid,
    set_thread_res_uid,
};
use tokio::process::Command;

/// The name under which the program changes the user. It also begins the output of a failure.
const NAME: &str = "phalanx-change-user";

/// The exit status if the script did not start, as with `env` and `chroot`.
const NOT_STARTED: u8 = 125;

/// Returns the command that runs `program` as `run_as`. The program's arguments must follow.
pub(crate) fn command(run_as: &RunAs, program: &str) -> Command {
    // This path still leads to the running version after a package has replaced the file.
    let mut command = Command::new("/proc/self/exe");
    command.arg0(NAME).args([&run_as.user, run_as.group.as_deref().unwrap_or_default(), program]);
    command
}

/// If the result of a [`command`] shows that the script did not start, returns why. `output` is the end of a reason.
pub(crate) fn failure(status: ExitStatus, output: &str) -> Option<&str> {
    output.strip_prefix(": ")?.strip_prefix(NAME).filter(|_| status.code() == Some(NOT_STARTED.into()))
}

/// Executes a script if the daemon has started this process for that. Returns `None` in any other process, and an exit
/// status if the script cannot start. Call it before the first thread is started.
pub fn execute_script_if_asked() -> Option<ExitCode> {
    let mut arguments = std::env::args_os();
    if arguments.next()? != NAME {
        return None;
    }
    let Err(why) = execute(&arguments.collect::<Vec<_>>());
    eprintln!("{NAME}: {why}");
    Some(NOT_STARTED.into())
}

fn execute(arguments: &[OsString]) -> Result<Infallible, String> {
    let [user, group, program, arguments @ ..] = arguments else {
        return Err("too few arguments".to_owned());
    };
    let group = Some(group.to_string_lossy().into_owned()).filter(|group| !group.is_empty());
    let account = Account::find(&RunAs { user: user.to_string_lossy().into_owned(), group })?;
    if let Some(why) = account.obstacle() {
        return Err(why.to_owned());
    }
    if !account.is_current() {
        change_to(&account).map_err(|error| format!("cannot change the user: {error}"))?;
    }
    Err(std::process::Command::new(program).args(arguments).exec().to_string())
}

/// Changes the IDs of the only thread, and so of the process.
fn change_to(account: &Account) -> rustix::io::Result<()> {
    let uid = Uid::from_raw(account.uid);
    let gid = Gid::from_raw(account.gid);
    set_thread_groups(&account.groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>())?;
    set_thread_res_gid(gid, gid, gid)?;
    set_thread_res_uid(uid, uid, uid)?;
    if uid.is_root() {
        return Ok(());
    }
    // The kernel drops the capabilities only if the daemon's user is root (capabilities(7)).
    let none = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })
}
