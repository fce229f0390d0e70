//! A real PostgreSQL server in a network namespace.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use phalanx::lab::netns::Netns;

use crate::{output, stdout_of, until};

/// The server's port.
pub const PORT: u16 = 5432;

/// A server that trusts all clients. It stops when dropped.
#[derive(Debug)]
pub struct Server(Child);

impl Server {
    /// Creates a database in `directory`, which the user `postgres` must be able to write to, and starts its server.
    ///
    /// # Panics
    /// If PostgreSQL is not installed, or does not start.
    pub fn start(netns: &Netns, directory: &Path) -> Self {
        let versions = std::fs::read_dir("/usr/lib/postgresql").expect("PostgreSQL is installed");
        let programs: PathBuf =
            versions.flatten().map(|version| version.path().join("bin")).max().expect("a version");
        let as_postgres = |program: &str| {
            let mut command = Command::new("setpriv");
            command
                .args(["--reuid=postgres", "--regid=postgres", "--clear-groups"])
                .arg(programs.join(program));
            command.arg("-D").arg(directory.join("data")).current_dir(directory);
            command
        };
        stdout_of(netns, as_postgres("initdb").args(["--no-sync", "--auth=trust"]));
        std::fs::write(directory.join("data/pg_hba.conf"), "host all all all trust\n")
            .expect("the access rules");
        let mut postgres = as_postgres("postgres");
        postgres.args(["-h", "*", "-k", "", "-c", "fsync=off"]).stderr(Stdio::null());
        Self(netns.spawn(&mut postgres).expect("PostgreSQL starts"))
    }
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
