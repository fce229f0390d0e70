//! Waits until a new process survives a SIGHUP. On a busy machine, no fixed time is long enough for that.

use std::time::{Duration, Instant};

/// A process that is paused or has exited never sets up its signals, so the wait ends this long after its start.
const TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Waits until the process blocks or catches SIGHUP.
pub(crate) fn await_hangup_handling(pid: u32, started: Instant) {
    while started.elapsed() < TIMEOUT && !handles_hangup(pid) {
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn handles_hangup(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status
        .lines()
        .filter_map(|line| line.strip_prefix("SigBlk:").or_else(|| line.strip_prefix("SigCgt:")))
        .filter_map(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .any(|mask| mask & (1 << (libc::SIGHUP - 1)) != 0)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use rustix::process::{Pid, Signal, kill_process};

    use super::*;

    #[test]
    fn process_that_starts_slowly_survives_the_signal() {
        // Only builtins: a shell may block all signals while it forks, which would end the wait early.
        let script = "read line; trap 'exit 7' HUP; read line";
        let mut command = Command::new("sh");
        // SAFETY: the closure makes one system call. A shell cannot trap a signal that it inherits as ignored.
        unsafe {
            command.pre_exec(|| {
                libc::signal(libc::SIGHUP, libc::SIG_DFL);
                Ok(())
            });
        }
        let mut shell = command.args(["-c", script]).stdin(Stdio::piped()).spawn().unwrap();
        let mut input = shell.stdin.take().unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                std::thread::sleep(Duration::from_millis(300));
                writeln!(input).unwrap();
            });
            await_hangup_handling(shell.id(), Instant::now());
            kill_process(Pid::from_child(&shell), Signal::HUP).unwrap();
        });
        drop(input);
        assert_eq!(shell.wait().unwrap().code(), Some(7));
    }
}
