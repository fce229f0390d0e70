//! Makes every panic fatal, because a partly working member is worse than a dead one.

/// Aborts the process when any thread or task panics. A member that lost a component would still report ready, whereas
/// a dead one fails over to its backups at once and is restarted by its supervisor.
pub(super) fn abort_on_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        default_hook(panic);
        std::process::abort();
    }));
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_panic_in_any_thread_ends_the_process() {
        const CHILD: &str = "PHALANX_TEST_PANIC";
        if let Some(value) = std::env::var_os(CHILD) {
            if value == "hook" {
                abort_on_panic();
            }
            let _ = std::thread::spawn(|| panic!("simulated bug")).join();
            std::process::exit(0);
        }
        let child = |value| {
            let name = "daemon::panics::tests::a_panic_in_any_thread_ends_the_process";
            let program = std::env::current_exe().expect("this program");
            let mut command = Command::new(program);
            command.args(["--exact", name, "--nocapture"]).env(CHILD, value);
            command.output().expect("a process")
        };
        let hooked = child("hook");
        assert_eq!(hooked.status.signal(), Some(libc::SIGABRT), "{hooked:?}");
        assert!(String::from_utf8_lossy(&hooked.stderr).contains("simulated bug"), "{hooked:?}");
        assert!(child("no hook").status.success(), "without the hook the process survives");
    }
}
