//! Runs the programs of script checks.
//!
//! The command is set up so that the standard library can use `posix_spawn`. A `fork` would copy the page tables of the
//! flow table, and cause page faults on the packet path.

use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::process::{ExitStatus, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use phalanx_config::{CheckKey, CheckTarget, RunAs, printable, shown_program, without_repeated};
use rustix::process::{Pid, Signal, kill_process_group};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe::{self, Receiver};
use tokio::process::{Child, Command};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::change_user;
use super::check_failure::CheckFailure;
use super::local_error::LocalErrorReporter;

/// The most scripts that run at once, so that hanging ones cannot exhaust the host's processes or memory.
const MAX_RUNNING: usize = 32;

/// The bytes from the start of a script's output that a failure quotes.
const QUOTED: usize = 200;

/// The search path of a script, which is that of systemd's services.
const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Runs all script checks of a member, in the order of their requests.
#[derive(Clone, Debug)]
pub(crate) struct Scripts {
    slots: Arc<Semaphore>,
}

impl Default for Scripts {
    fn default() -> Self {
        Self { slots: Arc::new(Semaphore::new(MAX_RUNNING)) }
    }
}

impl Scripts {
    /// Runs `command` for the check `key`. The wait for a free slot does not count towards the check's timeout.
    /// Cancelling the future kills the script.
    pub(crate) async fn run(
        &self,
        command: &[String],
        run_as: Option<&RunAs>,
        key: &CheckKey,
        local_errors: &LocalErrorReporter,
    ) -> Result<(), CheckFailure> {
        let mut waiting = std::pin::pin!(Arc::clone(&self.slots).acquire_owned());
        let slot = loop {
            if let Ok(slot) = timeout(key.interval + key.timeout, &mut waiting).await {
                break slot;
            }
            let cause = format!(
                "{MAX_RUNNING} scripts are running and others wait; raise their interval or lower their timeout"
            );
            local_errors.record_error(Instant::now(), &cause, key.interval + key.timeout);
        };
        let environment = [
            ("PHALANX_BACKEND", key.backend.ip().to_string()),
            ("PHALANX_VIP", key.socket.ip().to_string()),
            ("PHALANX_PORT", key.socket.port().to_string()),
        ];
        // A script that judges the backend as a whole runs once for all VIPs.
        let environment = if key.target == CheckTarget::Backend { &environment[..1] } else { &environment };
        run(command, run_as, environment, key.timeout, slot).await
    }
}

/// Runs a program as a script check does, and returns why it failed. `command` has its path and its arguments.
pub async fn run_program(
    command: &[String],
    run_as: Option<&RunAs>,
    environment: &[(&str, String)],
    limit: Duration,
) -> Result<(), String> {
    run(command, run_as, environment, limit, ()).await.map_err(|failure| match failure {
        CheckFailure::Local(cause) => cause,
        failure => failure.to_string(),
    })
}

/// Runs a script, and drops `slot` when its process has ended.
async fn run(
    command: &[String],
    run_as: Option<&RunAs>,
    environment: &[(&str, String)],
    limit: Duration,
    slot: impl Send + 'static,
) -> Result<(), CheckFailure> {
    let program = shown_program(&command[0]);
    let local = |error| CheckFailure::Local(format!("cannot run script {program}: {error}"));
    let (mut child, mut pipe) = spawn(command, run_as, environment).map_err(local)?;
    let group = Group(child.id().and_then(|id| Pid::from_raw(id.cast_signed())));
    let mut output = Vec::new();
    let ended = timeout(limit, wait(&mut child, &mut pipe, &mut output)).await;
    drop(group);
    // A process in uninterruptible sleep outlives the signal, and keeps its slot.
    tokio::spawn(async move { drop((child.wait().await, slot)) });
    let output = without_repeated(&quote(output, &pipe), command[1..].iter().map(String::as_str));
    let Ok(status) = ended else { return Err(CheckFailure::ScriptTimeout(limit, output)) };
    let status = status.map_err(local)?;
    match run_as.zip(change_user::failure(status, &output)) {
        Some((run_as, why)) => {
            Err(CheckFailure::Local(format!("cannot run script {program} as {run_as}{why}")))
        }
        None => verify(status, &output),
    }
}

/// A script's process group. Dropping the value kills all its processes.
struct Group(Option<Pid>);

impl Drop for Group {
    fn drop(&mut self) {
        if let Some(leader) = self.0 {
            // This fails if all processes have ended.
            let _ = kill_process_group(leader, Signal::KILL);
        }
    }
}

/// Starts a script in a new process group, and returns it with the pipe from its standard output and error.
fn spawn(
    command: &[String],
    run_as: Option<&RunAs>,
    environment: &[(&str, String)],
) -> io::Result<(Child, Receiver)> {
    let (writer, reader) = pipe::pipe()?;
    let writer = writer.into_blocking_fd()?;
    let child = run_as
        .map_or_else(|| Command::new(&command[0]), |run_as| change_user::command(run_as, &command[0]))
        .args(&command[1..])
        .env_clear()
        .env("PATH", PATH)
        .envs(environment.iter().cloned())
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .process_group(0)
        .spawn()?;
    Ok((child, reader))
}

/// Waits for the script to exit. Meanwhile its output is read, so that it never blocks, and the start is kept.
async fn wait(child: &mut Child, pipe: &mut Receiver, output: &mut Vec<u8>) -> io::Result<ExitStatus> {
    let mut buffer = vec![0; 4096];
    loop {
        tokio::select! {
            biased;
            status = child.wait() => return status,
            read = pipe.read(&mut buffer) => match read {
                Ok(length @ 1..) => output.extend(buffer[..length].iter().take(QUOTED - output.len())),
                _ => return child.wait().await,
            },
        }
    }
}

/// Completes the start of the output from the pipe, and formats it as the end of a reason.
fn quote(mut output: Vec<u8>, pipe: &Receiver) -> String {
    let rest = &mut [0_u8; QUOTED][output.len()..];
    let length = rustix::io::read(pipe, &mut *rest).unwrap_or(0);
    output.extend_from_slice(&rest[..length]);
    let text = printable(String::from_utf8_lossy(&output).trim());
    if text.is_empty() { text } else { format!(": {text}") }
}

fn verify(status: ExitStatus, output: &str) -> Result<(), CheckFailure> {
    Err(CheckFailure::Content(match status.code() {
        Some(0) => return Ok(()),
        Some(code) => format!("script exited with status {code} instead of 0{output}"),
        None => format!(
            "script was killed by signal {} instead of exiting with status 0{output}",
            status.signal().unwrap_or_default()
        ),
    }))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use phalanx_status::{Problems, Severity};
    use phalanx_testkit::config::checked;

    use super::*;

    const LONG: Duration = Duration::from_secs(20);

    fn key(timeout: Duration) -> CheckKey {
        let service = checked().services.remove(0);
        CheckKey { timeout, interval: Duration::ZERO, ..service.check_key(&service.backends[0]).unwrap() }
    }

    async fn run(command: &[&str], timeout: Duration) -> Result<(), String> {
        let command: Vec<String> = command.iter().map(|word| (*word).to_owned()).collect();
        let result =
            Scripts::default().run(&command, None, &key(timeout), &LocalErrorReporter::default()).await;
        result.map_err(|failure| failure.to_string())
    }

    async fn until(is_done: impl Fn() -> bool) {
        let wait = async {
            while !is_done() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(LONG, wait).await.unwrap();
    }

    /// Returns true if the process whose ID is in `file` has ended.
    fn has_ended(file: &Path) -> bool {
        let id = std::fs::read_to_string(file).unwrap();
        std::fs::read_to_string(format!("/proc/{}/stat", id.trim()))
            .map_or(true, |stat| stat.contains(") Z "))
    }

    #[tokio::test]
    async fn exit_status_decides_and_the_output_is_quoted() {
        let shell = async |script| run(&["/bin/sh", "-c", script], LONG).await;
        assert_eq!(shell("head -c 1000000 /dev/zero").await, Ok(()));
        let reason = shell("echo out; printf 'err\\033' >&2; exit 3").await.unwrap_err();
        assert_eq!(reason, r"script exited with status 3 instead of 0: out\nerr\u{1b}");
        assert!(shell("yes | head -c 100000; exit 1").await.unwrap_err().len() < 3 * QUOTED);
        assert!(shell("kill -9 $$").await.unwrap_err().contains("killed by signal 9"));
        assert!(run(&["/no/such"], LONG).await.unwrap_err().starts_with("check could not run"));
    }

    #[tokio::test]
    async fn script_gets_the_backend_its_arguments_and_nothing_else() {
        let script = r#"echo "$PHALANX_BACKEND $PHALANX_VIP $PHALANX_PORT [$HOME] [$0]"; exit 1"#;
        let reason = run(&["/bin/sh", "-c", script, "$PATH; *"], LONG).await.unwrap_err();
        assert!(reason.ends_with(": 10.0.2.21 192.0.2.1 80 [] [$PATH; *]"), "{reason}");
    }

    #[tokio::test]
    async fn process_group_ends_with_a_timeout_an_exit_or_a_cancellation() {
        let directory = tempfile::tempdir().unwrap();
        let [late, left, cancelled] = ["late", "left", "cancelled"].map(|name| directory.path().join(name));
        let start = async |file: &Path, end: &str, timeout| {
            let script = format!("sleep 60 & echo $! > $0.new; mv $0.new $0; {end}");
            run(&["/bin/sh", "-c", &script, file.to_str().unwrap()], timeout).await
        };
        let reason = start(&late, "echo slow; wait", Duration::from_secs(2)).await.unwrap_err();
        assert_eq!(reason, "script did not exit within 2s: slow");
        assert_eq!(start(&left, "exit 0", LONG).await, Ok(()));
        tokio::select! {
            result = start(&cancelled, "wait", LONG) => panic!("{result:?}"),
            () = until(|| cancelled.exists()) => {}
        }
        until(|| [&late, &left, &cancelled].into_iter().all(|file| has_ended(file))).await;
    }

    #[tokio::test]
    async fn script_waits_for_a_slot_without_failing() {
        let (scripts, problems) = (Scripts::default(), Problems::default());
        let taken = scripts.slots.acquire_many(MAX_RUNNING as u32).await.unwrap();
        let (command, key) = (["/bin/true".to_owned()], key(Duration::from_secs(2)));
        let reporter = LocalErrorReporter::new(&problems);
        let release = async {
            until(|| !problems.of(Severity::Warning).is_empty()).await;
            drop(taken);
        };
        tokio::join!(scripts.run(&command, None, &key, &reporter), release).0.unwrap();
        until(|| scripts.slots.available_permits() == MAX_RUNNING).await;
    }
}
