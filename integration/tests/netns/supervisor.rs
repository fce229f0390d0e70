//! Tests a member's readiness and watchdog notifications to systemd (sd_notify). Needs root.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use phalanx_integration::{Site, forwarder, output, program, start_members};
use phalanx_lab::{Lab, LabOptions, metrics};

/// A generous timeout, because the machine may be busy.
const SOON: Duration = Duration::from_secs(20);
/// The watchdog timeout. A member sends four keep-alives in this time.
const WATCHDOG: Duration = Duration::from_secs(1);

/// A fake supervisor: a notification socket, and a script that starts the program with systemd's environment.
struct Supervisor {
    socket: UnixDatagram,
    directory: tempfile::TempDir,
}

impl Supervisor {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("notify");
        let socket = UnixDatagram::bind(&path).expect("a socket");
        let script = format!(
            "#!/bin/sh\necho $$ >{0}/pid\nexport NOTIFY_SOCKET={0}/notify WATCHDOG_USEC={1} WATCHDOG_PID=$$\nexec {2} \"$@\"\n",
            directory.path().display(),
            WATCHDOG.as_micros(),
            program().display()
        );
        let starter = directory.path().join("phalanx");
        std::fs::write(&starter, script).expect("write");
        std::fs::set_permissions(&starter, PermissionsExt::from_mode(0o755)).expect("chmod");
        Self { socket, directory }
    }

    /// Returns the next message, if one arrives within `within`.
    fn receive(&self, within: Duration) -> Option<String> {
        self.socket.set_read_timeout(Some(within.max(Duration::from_millis(1)))).expect("a time");
        let mut buffer = [0; 4096];
        match self.socket.recv(&mut buffer) {
            Ok(length) => Some(String::from_utf8(buffer[..length].to_vec()).expect("UTF-8")),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Err(error) => panic!("{error}"),
        }
    }

    /// Receives messages until one contains `line`, and returns all of them.
    fn receive_until(&self, line: &str) -> Vec<String> {
        let start = Instant::now();
        let mut received = Vec::new();
        while !received
            .last()
            .is_some_and(|message: &String| message.lines().any(|candidate| candidate == line))
        {
            let left = SOON.saturating_sub(start.elapsed());
            assert!(!left.is_zero(), "no {line} within {SOON:?}, but {received:?}");
            received.push(
                self.receive(left).unwrap_or_else(|| panic!("no {line} within {SOON:?}, but {received:?}")),
            );
        }
        received
    }
}

/// Builds a lab whose only member uses this supervisor. Does not start the member.
fn site(supervisor: &Supervisor) -> Lab {
    let options = phalanx_integration::site(0, &[]);
    let program = Some(supervisor.directory.path().join("phalanx"));
    Lab::new(LabOptions { members: 1, backends: 1, traffic: false, program, ..options }).expect("a site")
}

#[test]
fn ready_is_sent_when_the_member_is_ready() {
    let supervisor = Supervisor::new();
    let mut lab = site(&supervisor);
    let netns = lab.world().members[0].netns.try_clone().expect("a namespace");
    let (received, status) = std::thread::scope(|scope| {
        let listener = scope.spawn(|| {
            let received = supervisor.receive_until("READY=1");
            (received, metrics::get(&netns, "/healthz").map(|(status, _)| status))
        });
        start_members(&mut lab);
        listener.join().expect("a listener")
    });
    assert_eq!(status.expect("an answer"), 200, "{received:?}");
    let joins = |message: &String| message.contains("STATUS=Not ready: this member is joining, not active");
    assert!(received.iter().any(joins), "{received:?}");
}

/// systemd queues reloads and delays the boot until it receives `READY=1`.
#[test]
fn startup_completes_although_the_member_is_not_ready() {
    let supervisor = Supervisor::new();
    let mut site = Site::builder(2).backends(1).program(&supervisor.directory.path().join("phalanx")).build();
    // The other member never starts, so this one keeps trying to join it.
    site.file.cluster_lines = "bootstrap_wait = \"10m\"".to_owned();
    site.configure(1, &site.web());
    site.spawn(1);

    let received = supervisor.receive_until("READY=1");
    assert_eq!(site.get(1, "/healthz").expect("an answer").0, 503, "{received:?}");
    assert!(!received.iter().any(|message| message.contains("STATUS=Ready")), "{received:?}");
    let mut wait = Command::new(program());
    wait.args(["wait", "--timeout", "500ms"]).env_remove("PHALANX_ADMIN");
    let output = output(&site.host(1).netns, &mut wait);
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("joining"), "{output:?}");
}

#[test]
fn watchdog_is_not_fed_while_a_loop_is_stalled() {
    let supervisor = Supervisor::new();
    let mut lab = site(&supervisor);
    start_members(&mut lab);
    let process = std::fs::read_to_string(supervisor.directory.path().join("pid")).expect("a process");
    let process = Path::new("/proc").join(process.trim());
    supervisor.receive_until("READY=1");
    // The control task runs on the main thread, which the kernel names after the program's file.
    let main_thread = std::fs::read_to_string(process.join("comm")).expect("a name");
    let mut loops = vec![(main_thread.trim(), "the control task"), ("membership", "the membership thread")];
    if !forwarder().is_in_kernel() {
        loops.push(("phalanx-rx-0", "the forwarder"));
    }
    for (thread, name) in loops {
        let frozen = Frozen::thread(&process, thread);
        supervisor.receive_until(&format!("STATUS=Stalled: {name}"));
        let received = supervisor.receive(WATCHDOG);
        assert_eq!(received, None, "no keep-alive is expected while {name} is stalled");
        drop(frozen);
        // Control: the keep-alives resume when the thread does.
        supervisor.receive_until("WATCHDOG=1");
    }
}

/// A thread of another process that is stopped until this is dropped. The other threads keep running.
pub(crate) struct Frozen(libc::pid_t);

impl Frozen {
    /// Stops the oldest thread with this name.
    pub(crate) fn thread(process: &Path, name: &str) -> Self {
        let threads = std::fs::read_dir(process.join("task")).expect("threads").flatten();
        // The kernel lists threads in the order of their creation. Their IDs may wrap around.
        let thread = threads
            .filter(|thread| {
                std::fs::read_to_string(thread.path().join("comm")).is_ok_and(|own| own.trim() == name)
            })
            .find_map(|thread| thread.file_name().to_string_lossy().parse().ok());
        let thread: libc::pid_t = thread.unwrap_or_else(|| panic!("there is no thread {name}"));
        // SAFETY: neither call accesses our memory, because the address, data and status arguments are null.
        let stopped = unsafe {
            libc::ptrace(libc::PTRACE_ATTACH, thread, 0, 0) == 0
                && libc::waitpid(thread, std::ptr::null_mut(), libc::__WALL) == thread
        };
        assert!(stopped, "{name}: {}", io::Error::last_os_error());
        Self(thread)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        // SAFETY: `PTRACE_DETACH` accesses none of our memory. It fails harmlessly if the process has exited.
        unsafe { libc::ptrace(libc::PTRACE_DETACH, self.0, 0, 0) };
    }
}
