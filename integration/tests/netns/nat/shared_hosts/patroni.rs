//! The manual's recipe for Patroni on three machines, with real etcd, Patroni and PostgreSQL.
//!
//! The commands and files are those of the page. Only directories, the watchdog, the members' names and their forwarder differ.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::Duration;

use phalanx_integration::network::Family;
use phalanx_integration::postgresql::{as_postgres, programs};
use phalanx_integration::{
    KillOnDrop, SOON, forwarder, open_directory, output, program, stdout_of, text, within,
};

use super::{Machines, PAGE, block};

const POLL: Duration = Duration::from_millis(500);
/// Patroni promotes a replica after its `ttl` of 30 s.
const PATIENCE: Duration = Duration::from_secs(120);
const CLIENTS: usize = 8;
/// A watchdog would reset the machine that runs the test.
const NO_WATCHDOG: &str = "watchdog: { mode: \"off\" }\n";
/// The time for which pgbench runs before each fault.
const WARM_UP: Duration = Duration::from_secs(3);

/// Returns the arguments of the page's command that begins with `start`.
fn arguments(start: &str, adapt: impl Fn(&str) -> String) -> Vec<String> {
    let lines = adapt(block(PAGE, start)).replace("\\\n", "");
    let line = lines.lines().find(|line| line.starts_with(start)).expect("the command");
    line.split_whitespace().skip(1).map(str::to_owned).collect()
}

/// Adapts text for db1 to another machine. Lists of all machines stay.
fn for_machine(text: &str, id: u32, directory: &Path) -> String {
    let own = |line: &str| {
        if line.contains("10.0.1.12") {
            return format!("{line}\n");
        }
        line.replace("10.0.1.11", &Family::V4.member(id).to_string()).replace("db1", &format!("db{id}"))
            + "\n"
    };
    let text: String = text.lines().map(own).collect();
    text.replace("/var/lib/", &format!("{}/{id}-", directory.display()))
        .replace("/usr/lib/postgresql/15/bin", programs().to_str().unwrap())
}

fn patroni_log(directory: &Path, id: u32) -> PathBuf {
    directory.join(format!("patroni{id}.log"))
}

/// etcd, Patroni and its server on one machine. All end when this is dropped.
struct Database {
    _etcd: KillOnDrop,
    patroni: KillOnDrop,
    data: PathBuf,
}

impl Database {
    fn start(site: &Machines, id: u32, directory: &Path) -> Self {
        let adapt = |text: &str| for_machine(text, id, directory);
        let home = directory.join(format!("{id}-postgresql"));
        stdout_of(site.host(id), as_postgres("mkdir").arg("-p").arg(&home));
        let file = directory.join(format!("patroni{id}.yml"));
        std::fs::write(&file, adapt(block(PAGE, "restapi:")) + NO_WATCHDOG).unwrap();
        let mut etcd = Command::new("etcd");
        etcd.args(arguments("etcd ", adapt)).stderr(Stdio::null());
        let mut patroni = as_postgres("/usr/bin/patroni");
        patroni.arg(&file).current_dir(directory).env("PATRONI_LOG_LEVEL", "WARNING");
        patroni.stderr(std::fs::File::create(patroni_log(directory, id)).unwrap());
        Self {
            _etcd: KillOnDrop(site.host(id).spawn(&mut etcd).expect("etcd starts")),
            patroni: KillOnDrop(site.host(id).spawn(&mut patroni).expect("Patroni starts")),
            data: home.join("patroni"),
        }
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // Patroni would start the server again.
        let _ = self.patroni.0.kill();
        let _ = self.patroni.0.wait();
        let mut stop = as_postgres(programs().join("pg_ctl"));
        let _ = stop
            .args(["stop", "--silent", "--mode=immediate", "-D"])
            .arg(&self.data)
            .current_dir("/")
            .status();
    }
}

fn start_members(site: &mut Machines) {
    let directory = site.daemons.directory.path().join("etc");
    let file = directory.join("phalanx.toml");
    std::fs::create_dir(&directory).unwrap();
    let init = arguments("phalanx init", str::to_owned);
    stdout_of(site.host(1), Command::new(program()).args(init).arg("--config").arg(&file));
    for id in site.daemons.ids() {
        let mut settings: toml::Table = std::fs::read_to_string(&file).unwrap().parse().unwrap();
        let member = site.daemons.member(id);
        for (section, field, value) in [
            ("member", "name", format!("db{id}")),
            ("member", "state_dir", member.state_dir().display().to_string()),
            ("cluster", "key_file", directory.join("cluster.key").display().to_string()),
            ("forwarder", "kind", forwarder().as_str().to_owned()),
            ("forwarder", "pin_dir", site.daemons.directory.pin_dir(id).display().to_string()),
            ("admin", "socket", member.socket().display().to_string()),
        ] {
            let section = settings.entry(section).or_insert_with(|| toml::Table::new().into());
            section.as_table_mut().unwrap().insert(field.to_owned(), value.into());
        }
        member.configure(&settings.to_string()).unwrap();
        site.daemons.spawn(id);
    }
    site.daemons.until_settled();
}

/// Returns a command of PostgreSQL's, with the page's connection settings.
fn client(program: &str, port: u16) -> Command {
    let mut command = Command::new(program);
    command.env("PGHOST", Family::V4.vip().to_string()).env("PGPORT", port.to_string());
    command.env("PGUSER", "postgres").env("PGPASSWORD", "CHANGE-ME").env("PGCONNECT_TIMEOUT", "3");
    command
}

/// Returns the machine that a new connection to this port reaches, and whether its server is a replica.
fn reached(site: &Machines, port: u16) -> Option<(u32, bool)> {
    let query = "SELECT inet_server_addr(), pg_is_in_recovery()";
    let row = text(&output(&site.network.client, client("psql", port).args(["-Atc", query])).stdout);
    let (address, is_replica) = row.trim().split_once('|')?;
    let id = site.daemons.ids().find(|id| Family::V4.member(*id).to_string() == address)?;
    Some((id, is_replica == "t"))
}

/// Waits until port 5000 leads to a primary other than `former` through every member, and returns its machine.
fn primary(site: &Machines, former: Option<u32>) -> u32 {
    let mut found = None;
    within(PATIENCE, POLL, "the VIP leads to a primary", || {
        found = reached(site, 5000).filter(|(id, is_replica)| !is_replica && Some(*id) != former);
        found.is_some()
    });
    let primary = found.unwrap().0;
    // Each member learns of the primary by its own next check, and refuses the connections that it owns until then.
    for member in site.daemons.ids().filter(|id| site.daemons.member(*id).is_running()) {
        within(PATIENCE, POLL, "each member finds only the primary healthy", || {
            let is_healthy =
                |id: &u32| site.daemons.backend_status(member, 0, *id as usize - 1)["health"] == "healthy";
            site.daemons.ids().filter(is_healthy).eq([primary])
        });
    }
    primary
}

/// Waits until port 5001 leads to both replicas, and port 5000 only to `primary`.
fn until_complete(site: &Machines, primary: u32) {
    for id in site.daemons.ids().filter(|id| *id != primary) {
        within(PATIENCE, POLL, "the VIP leads to each replica", || reached(site, 5001) == Some((id, true)));
    }
    assert!((0..10).all(|_| reached(site, 5000) == Some((primary, false))));
}

/// A run of pgbench against the primary's port, without TCP keep-alives: only a FIN or a RST ends its clients.
struct Load(KillOnDrop, PathBuf);

impl Load {
    fn start(site: &Machines, seconds: u32) -> Self {
        let path = site.daemons.directory.path().join("pgbench.log");
        let mut command = client("pgbench", 5000);
        command.args([
            "--no-vacuum",
            "--rate=50",
            &format!("--client={CLIENTS}"),
            &format!("--time={seconds}"),
        ]);
        command.stdout(Stdio::null()).stderr(std::fs::File::create(&path).unwrap());
        let child: Child = site.network.client.spawn(&mut command).expect("pgbench starts");
        sleep(WARM_UP);
        Self(KillOnDrop(child), path)
    }

    /// Waits for the end, and returns the number of clients that have aborted.
    fn aborted(mut self) -> usize {
        let mut status = None;
        within(2 * SOON, POLL, "pgbench ends", || {
            status = self.0.0.try_wait().unwrap();
            status.is_some()
        });
        let log = std::fs::read_to_string(&self.1).unwrap();
        let aborted =
            log.lines().filter(|line| line.contains("error: client") && line.contains("aborted")).count();
        assert_eq!(status.unwrap().success(), aborted == 0, "{log}");
        aborted
    }
}

#[test]
fn recipe_survives_a_switchover_and_power_losses() {
    let mut site = Machines::new(3);
    let directory = open_directory();
    start_members(&mut site);
    let mut databases = [1, 2, 3].map(|id| Some(Database::start(&site, id, directory.path())));
    let services = directory.path().join("db.toml");
    std::fs::write(&services, block(PAGE, "primary_only")).unwrap();
    site.daemons.run_ok(1, &["apply", services.to_str().unwrap()]);
    let first = primary(&site, None);
    until_complete(&site, first);
    stdout_of(&site.network.client, client("pgbench", 5000).arg("--initialize"));
    within(PATIENCE, POLL, "there is no problem", || site.daemons.phalanx(1, &["problems"]).status.success());
    site.daemons.run_ok(1, &["doctor"]);
    site.daemons.run_ok(1, &["services"]);

    for id in site.daemons.ids() {
        let log = std::fs::read_to_string(patroni_log(directory.path(), id)).unwrap();
        assert!(!log.contains("during processing of request"), "a health check has broken off: {log}");
    }

    println!("a switchover to a machine without the VIP");
    let services = site.daemons.ask(1, "/v1/services");
    let address: std::net::Ipv4Addr =
        u32::try_from(services["services"][0]["answered_by"].as_u64().unwrap()).unwrap().into();
    let holder = site.daemons.ids().find(|id| Family::V4.member(*id) == address).unwrap();
    let second = site.daemons.ids().find(|id| ![first, holder].contains(id)).unwrap();
    let load = Load::start(&site, 300);
    let mut switchover = Command::new("patronictl");
    switchover.arg("-c").arg(directory.path().join("patroni1.yml"));
    stdout_of(
        site.host(1),
        switchover.args(["switchover", "--force", "--candidate", &format!("db{second}")]),
    );
    assert_eq!(load.aborted(), CLIENTS);
    assert_eq!(primary(&site, Some(first)), second);
    until_complete(&site, second);

    println!("the replica's machine that has the VIP loses power");
    let load = Load::start(&site, 15);
    site.cut_power(holder);
    databases[holder as usize - 1] = None;
    assert_eq!(load.aborted(), 0);
    site.plug_in(holder);
    databases[holder as usize - 1] = Some(Database::start(&site, holder, directory.path()));
    site.daemons.spawn(holder);
    site.daemons.until_settled();
    until_complete(&site, second);

    println!("the primary's machine loses power");
    let load = Load::start(&site, 300);
    site.cut_power(second);
    databases[second as usize - 1] = None;
    assert_eq!(load.aborted(), CLIENTS);
    primary(&site, Some(second));
    assert_eq!(Load::start(&site, 4).aborted(), 0);
}
