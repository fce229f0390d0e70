//! One `keepalived.conf` for each machine, run by keepalived as the control, and by Phalanx after an import.

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use phalanx_integration::{KillOnDrop, stdout_of};

use super::haproxy::start_keepalived;
use super::*;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Daemon {
    Keepalived,
    Phalanx,
}

/// Runs a scenario with keepalived, and with Phalanx in each address family.
macro_rules! scenarios {
    ($($name:ident),+) => {$(
        mod $name {
            use super::*;

            #[test]
            fn with_keepalived() {
                $name(Machines::new(Daemon::Keepalived, Family::V4));
            }

            #[test]
            fn over_ipv4() {
                $name(Machines::new(Daemon::Phalanx, Family::V4));
            }

            #[test]
            fn over_ipv6() {
                $name(Machines::new(Daemon::Phalanx, Family::V6));
            }
        }
    )+};
}

scenarios!(
    only_a_long_silence_promotes_the_standby,
    flap_of_the_holders_link_moves_the_vip_at_most_once,
    weight_moves_the_vip_only_if_it_outweighs_the_priorities,
    no_server_is_reached_while_the_script_fails_everywhere,
    vip_outside_the_subnet_works,
    open_connection_to_a_dead_machine_is_reset,
    move_ends_the_former_servers_connections
);

struct Machines {
    keepalived: Vec<KillOnDrop>,
    _servers: [Option<Server>; 2],
    pair: Pair,
    daemon: Daemon,
    family: Family,
    vip: SocketAddr,
}

impl Machines {
    fn new(daemon: Daemon, family: Family) -> Self {
        let pair = Pair::new();
        let vip = SocketAddr::new(family.vip(), PORT);
        Self { keepalived: Vec::new(), _servers: pair.servers(), pair, daemon, family, vip }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.pair.directory.path().join(name)
    }

    /// Starts both machines, with the priorities 150 and 100. `@` stands for the directory and `%` for the machine's ID.
    fn start(&mut self, blocks: &str, lines: &str) {
        for id in MEMBERS {
            let text = format!(
                "global_defs {{\nscript_user root\n}}\n{blocks}\nvrrp_instance a {{\ninterface eth0\nvirtual_router_id 51\n\
                 priority {}\nvirtual_ipaddress {{\n{}\n}}\n{lines}\n}}\n",
                200 - 50 * id,
                self.vip.ip()
            );
            let text = text.replace('@', &self.path("").display().to_string()).replace('%', &id.to_string());
            if self.daemon == Daemon::Keepalived {
                self.keepalived.push(start_keepalived(&self.pair, id, &text));
            } else {
                let file = self.path("keepalived.conf");
                std::fs::write(&file, text).unwrap();
                let mut import = Command::new(program());
                let sections =
                    stdout_of(self.pair.host(id), import.arg("import").arg(file).arg("--services-only"));
                self.pair.configure(id, &sections);
                self.pair.spawn(id);
            }
            self.until_reaches(1);
        }
        if self.daemon != Daemon::Keepalived {
            self.pair.run_ok(2, &["wait", "--replicated"]);
        }
    }

    fn until_reaches(&self, id: u32) {
        until_reaches(&self.pair.network.client, self.vip, &[id]);
    }

    /// Returns the machines that new connections reach during `time`, with an entry for each change.
    fn reached_during(&self, time: Duration) -> Vec<u32> {
        let end = Instant::now() + time;
        let mut reached = Vec::new();
        while Instant::now() < end {
            let attempt = || served_by(&connect(self.vip, Duration::from_millis(200))?);
            reached.extend(self.pair.network.client.enter(attempt).unwrap().ok());
            std::thread::sleep(Duration::from_millis(20));
        }
        reached.dedup();
        reached
    }

    /// Opens a connection to machine 1, whose replies it awaits for 25 s.
    fn open(&self) -> TcpStream {
        let stream = self.pair.network.client.enter(|| connect(self.vip, 25 * SECOND)).unwrap().unwrap();
        assert_eq!(served_by(&stream).unwrap(), 1);
        stream
    }

    fn set_port(&self, id: u32, setting: &str) {
        ip(&self.pair.network.switch, &format!("link set port1-1{id} {setting}"));
    }

    fn set_flag(&self, name: &str, is_set: bool) {
        if is_set { std::fs::write(self.path(name), "") } else { std::fs::remove_file(self.path(name)) }
            .unwrap();
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        // keepalived ends its child process on SIGTERM.
        for daemon in &mut self.keepalived {
            let _ = Command::new("kill").arg(daemon.0.id().to_string()).status();
            let _ = daemon.0.wait();
        }
    }
}

const SECOND: Duration = Duration::from_secs(1);

fn only_a_long_silence_promotes_the_standby(mut machines: Machines) {
    machines.start("", "advert_int 2\nnopreempt\nnotify_master \"/bin/touch @promoted%\"");
    std::thread::sleep(2 * SECOND);
    // The active machine is silent for a while, and then the standby's cable is out for longer than the delay.
    for (id, out, back, time) in [(1, "nomaster", "master subnet1", 2), (2, "down", "up", 8)] {
        machines.set_port(id, out);
        assert!(!machines.reached_during(time * SECOND).contains(&2));
        machines.set_port(id, back);
        assert_eq!(machines.reached_during(8 * SECOND), [1]);
    }
    assert!(!machines.path("promoted2").exists());
    machines.set_port(1, "nomaster");
    machines.until_reaches(2);
    until("the standby is promoted", || machines.path("promoted2").exists());
}

fn flap_of_the_holders_link_moves_the_vip_at_most_once(mut machines: Machines) {
    machines.start("", "nopreempt\nnotify_master \"/bin/touch @promoted%\"");
    std::thread::sleep(2 * SECOND);
    let mut holder = 1;
    for milliseconds in [1100, 2000, 400, 1400] {
        let standby = 3 - holder;
        let promoted = machines.path(&format!("promoted{standby}"));
        let _ = std::fs::remove_file(&promoted);
        machines.set_port(holder, "down");
        std::thread::sleep(Duration::from_millis(milliseconds));
        machines.set_port(holder, "up");
        let reached = machines.reached_during(7 * SECOND);
        let has_moved = promoted.exists();
        let allowed =
            if has_moved { [vec![holder, standby], vec![standby]] } else { [vec![holder], vec![holder]] };
        assert!(
            allowed.contains(&reached),
            "{milliseconds} ms on {holder}: {reached:?}, promoted: {has_moved}"
        );
        if has_moved {
            holder = standby;
        }
    }
}

fn weight_moves_the_vip_only_if_it_outweighs_the_priorities(mut machines: Machines) {
    let script =
        |name| format!("vrrp_script {name} {{\nscript \"/usr/bin/test ! -e @{name}%\"\nweight -30\n}}\n");
    machines.start(&["one", "two"].map(script).concat(), "track_script {\none\ntwo\n}");
    machines.set_flag("one1", true);
    assert_eq!(machines.reached_during(6 * SECOND), [1]);
    machines.set_flag("two1", true);
    machines.until_reaches(2);
    machines.set_flag("one1", false);
    machines.until_reaches(1);
}

fn no_server_is_reached_while_the_script_fails_everywhere(mut machines: Machines) {
    let script = machines.path("is-primary");
    std::fs::write(&script, "#!/bin/sh\necho >> $1.runs\ntest -e $1\n").unwrap();
    std::fs::set_permissions(&script, std::fs::Permissions::from_mode(0o755)).unwrap();
    machines.set_flag("primary1", true);
    let more = [101, 102].map(|host| machines.family.address(1, host).to_string()).join("\n");
    machines.start(
        "vrrp_script primary {\nscript \"@is-primary @primary%\"\ntimeout 5\n}",
        &format!("track_script {{\nprimary\n}}\nvirtual_ipaddress_excluded {{\n{more}\n}}"),
    );
    machines.set_flag("primary1", false);
    std::thread::sleep(3 * SECOND);
    let runs = || std::fs::read(machines.path("primary1.runs")).unwrap().len();
    let before = runs();
    assert_eq!(machines.reached_during(3 * SECOND), [0; 0]);
    assert!(runs() - before <= 5, "the script runs once for all addresses");
    machines.set_flag("primary2", true);
    machines.until_reaches(2);
}

fn vip_outside_the_subnet_works(mut machines: Machines) {
    let prefix = if machines.family == Family::V4 { "24" } else { "64" };
    ip(
        &machines.pair.network.router,
        &format!("address add {}/{prefix} dev eth0", machines.family.address(9, 1)),
    );
    machines.vip.set_ip(machines.family.address(9, 100));
    machines.start("", "");
    machines.set_port(1, "down");
    machines.until_reaches(2);
}

fn open_connection_to_a_dead_machine_is_reset(mut machines: Machines) {
    machines.start("", "");
    let stream = machines.open();
    machines.set_port(1, "nomaster");
    assert_eq!(served_by(&stream).map_err(|error| error.kind()), Err(io::ErrorKind::ConnectionReset));
}

fn move_ends_the_former_servers_connections(mut machines: Machines) {
    machines.start(
        "vrrp_script a {\nscript \"/usr/bin/test ! -e @worse%\"\nweight -60\n}",
        "track_script {\na\n}",
    );
    let stream = machines.open();
    machines.set_flag("worse1", true);
    machines.until_reaches(2);
    until("the connection has ended", || {
        served_by(&stream).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionReset)
    });
}
