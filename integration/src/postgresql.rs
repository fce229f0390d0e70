//! A real PostgreSQL server in a network namespace.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use phalanx_lab::netns::Netns;

use crate::{output, stdout_of, until};

/// The server's port.
pub const PORT: u16 = 5432;

/// A server. It stops when dropped.
#[derive(Debug)]
pub struct Server(Child);

impl Server {
    /// Creates a database in `directory`, which the user `postgres` must be able to write to, and starts a server that trusts
    /// all clients.
    ///
    /// # Panics
    /// If PostgreSQL is not installed, or does not start.
    pub fn start(netns: &Netns, directory: &Path) -> Self {
        Self::with_rules(netns, directory, "host all all all trust\n", &[])
    }

    /// Like [`Self::start`], with this `pg_hba.conf` and further arguments. The server logs to `postgres.log` in `directory`.
    pub fn with_rules(netns: &Netns, directory: &Path, rules: &str, arguments: &[&str]) -> Self {
        let command = |program: &str| {
            let mut command = as_postgres(programs().join(program));
            command.arg("-D").arg(directory.join("data")).current_dir(directory);
            command
        };
        stdout_of(netns, command("initdb").args(["--no-sync", "--auth=trust"]));
        std::fs::write(directory.join("data/pg_hba.conf"), rules).expect("the access rules");
        let log = std::fs::File::create(directory.join("postgres.log")).expect("the log");
        let mut postgres = command("postgres");
        postgres.args(["-h", "*", "-k", "", "-c", "fsync=off"]).args(arguments).stderr(log);
        Self(netns.spawn(&mut postgres).expect("PostgreSQL starts"))
    }

    /// Begins a smart shutdown: the server refuses new sessions, and ends after the last open one.
    pub fn begin_shutdown(&self) {
        assert!(Command::new("kill").arg(self.0.id().to_string()).status().expect("kill").success());
    }
}

/// Returns the directory of the newest version's programs.
pub fn programs() -> PathBuf {
    let versions = std::fs::read_dir("/usr/lib/postgresql").expect("PostgreSQL is installed");
    versions.flatten().map(|version| version.path().join("bin")).max().expect("a version")
}

/// Returns a command that runs `program` as the user `postgres`.
pub fn as_postgres(program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--reuid=postgres", "--regid=postgres", "--clear-groups"]).arg(program);
    command
}

impl Drop for Server {
    fn drop(&mut self) {
        // Unlike SIGKILL, SIGQUIT ends the sessions' processes and frees the shared memory.
        let _ = Command::new("kill").args(["-QUIT", &self.0.id().to_string()]).status();
        let _ = self.0.wait();
    }
}

/// Returns a `pgbench` command for the server or VIP at `host`.
pub fn pgbench(host: IpAddr, arguments: &[&str]) -> Command {
    let mut command = Command::new("pgbench");
    // Without keep-alives, a client that awaits a reply would never learn that its connection has broken.
    command.args(arguments).arg(format!("host={host} user=postgres keepalives_idle=2 keepalives_interval=2"));
    command
}

/// Waits for the server at `address`, and fills the tables of `pgbench`.
pub fn create_pgbench_tables(netns: &Netns, address: IpAddr) {
    until("the tables are filled", || {
        output(netns, &mut pgbench(address, &["--initialize"])).status.success()
    });
}
