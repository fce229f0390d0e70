//! What a member tells its supervisor, by the protocol of systemd. Needs root.

use std::io;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::time::{Duration, Instant};

use phalanx::lab::{Lab, LabOptions, metrics};
use phalanx_integration::program;

/// On a busy machine things take their time.
const SOON: Duration = Duration::from_secs(20);
/// So long a supervisor waits for signs of life; they come four times as often.
const WATCHDOG: Duration = Duration::from_secs(1);

/// A supervisor that listens, and the program as it would start it.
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

    /// The next message, if one comes `within`.
    fn hear(&self, within: Duration) -> Option<String> {
        self.socket.set_read_timeout(Some(within.max(Duration::from_millis(1)))).expect("a time");
        let mut buffer = [0; 4096];
        match self.socket.recv(&mut buffer) {
            Ok(length) => Some(String::from_utf8(buffer[..length].to_vec()).expect("UTF-8")),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            Err(error) => panic!("{error}"),
        }
    }

    /// Listens until a message has the line, and returns all that came, it included.
    fn hear_until(&self, line: &str) -> Vec<String> {
        let start = Instant::now();
        let mut heard = Vec::new();
        while !heard.last().is_some_and(|message: &String| message.lines().any(|said| said == line)) {
            let left = SOON.saturating_sub(start.elapsed());
            heard.push(self.hear(left).unwrap_or_else(|| panic!("no {line} within {SOON:?}, but {heard:?}")));
        }
        heard
    }
}

/// A site whose only member has this supervisor, and does not run yet.
fn site(supervisor: &Supervisor) -> Lab {
    let options = phalanx_integration::site(0, &[]);
    let program = Some(supervisor.directory.path().join("phalanx"));
    Lab::new(LabOptions { members: 1, backends: 1, traffic: false, program, ..options }).expect("a site")
}

#[test]
fn a_member_says_ready_when_it_is_and_not_before() {
    let supervisor = Supervisor::new();
    let mut lab = site(&supervisor);
    let netns = lab.world().members[0].netns.try_clone().expect("a namespace");
    let (heard, status) = std::thread::scope(|scope| {
        let listener = scope.spawn(|| {
            let heard = supervisor.hear_until("READY=1");
            (heard, metrics::get(&netns, "/healthz").map(|(status, _)| status))
        });
        lab.start_members().expect("start");
        listener.join().expect("a listener")
    });
    assert_eq!(status.expect("an answer"), 200, "{heard:?}");
    let joins = |message: &String| message.contains("STATUS=Not ready: this member is joining, not active");
    assert!(heard.iter().any(joins), "{heard:?}");
}

#[test]
fn a_member_gives_no_sign_of_life_while_one_of_its_loops_stands_still() {
    let supervisor = Supervisor::new();
    let mut lab = site(&supervisor);
    lab.start_members().expect("start");
    let process = std::fs::read_to_string(supervisor.directory.path().join("pid")).expect("a process");
    let process = Path::new("/proc").join(process.trim());
    supervisor.hear_until("READY=1");
    for (thread, name) in
        [("phalanx", "the control task"), ("membership", "the membership"), ("phalanx-rx-0", "the forwarder")]
    {
        let frozen = Frozen::thread(&process, thread);
        supervisor.hear_until(&format!("STATUS=Stands still: {name}"));
        let heard = supervisor.hear(WATCHDOG);
        assert_eq!(heard, None, "{name} stands still");
        drop(frozen);
        // The twin: it goes on, and so does the sign.
        supervisor.hear_until("WATCHDOG=1");
    }
}

/// A thread of another process that is stopped until this is dropped, while the process's others go on.
struct Frozen(libc::pid_t);

impl Frozen {
    /// Stops the thread of this name; of several the oldest, which runs the control task if they have the program's.
    fn thread(process: &Path, name: &str) -> Self {
        let threads = std::fs::read_dir(process.join("task")).expect("threads").flatten();
        let thread = threads
            .filter(|thread| {
                std::fs::read_to_string(thread.path().join("comm")).is_ok_and(|own| own.trim() == name)
            })
            .filter_map(|thread| thread.file_name().to_string_lossy().parse().ok())
            .min();
        let thread: libc::pid_t = thread.unwrap_or_else(|| panic!("there is no thread {name}"));
        // SAFETY: neither call has us give or take memory; the status is not asked for.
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
        // SAFETY: as above. If the process is gone there is nothing to let go.
        unsafe { libc::ptrace(libc::PTRACE_DETACH, self.0, 0, 0) };
    }
}
