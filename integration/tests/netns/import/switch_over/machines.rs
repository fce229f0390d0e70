//! Machines that each have a server, HAProxy, keepalived and a member, and that run the manual's commands.
//!
//! The commands differ from the page's only in their directories. The test stands in for `systemctl`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use phalanx_integration::network::{Family, Network};
use phalanx_integration::{
    Daemons, KillOnDrop, SMALL_TABLE, SiteDirectory, forwarder, ip, output, program, text, until,
};
use phalanx_lab::member::HASH_SEED;
use phalanx_lab::metrics;
use phalanx_lab::netns::Netns;

use super::VIP;
use super::clients::{SERVER_PORT, Servers};
use super::manual::{Block, Place, blocks};
use crate::floating_ip::haproxy::keepalived_on;

/// Defines `phalanx`. The import writes the checks' requests beside the key file, whose default is in `/etc`.
const PRELUDE: &str = r#"set -o pipefail
phalanx() {
    if [ "$1" = import ]; then "$PROGRAM" "$@" --key-file "$PWD/cluster.key"; else "$PROGRAM" "$@"; fi
}"#;

pub(super) struct Machines {
    /// The running programs other than the members, by machine and name.
    units: BTreeMap<(u32, String), KillOnDrop>,
    pub(super) servers: Servers,
    pub(super) daemons: Daemons,
    pub(super) network: Network,
    /// The machine with keepalived's highest priority.
    master: u32,
}

impl Machines {
    /// Starts the servers, and writes the files. `lines` begin HAProxy's only section.
    pub(super) fn new(count: u32, master: u32, lines: &str) -> Self {
        let mut network = Network::build(count);
        network.use_one_lan();
        network.use_defaults_of_distributions();
        for host in &network.members {
            host.sysctl(&[("net/ipv4/ip_nonlocal_bind", "1")]).unwrap();
        }
        let daemons =
            Daemons::new(network.members.clone(), &program(), SiteDirectory::temporary().with_pins());
        let servers = Servers::start(&network);
        let machines = Self { units: BTreeMap::new(), servers, daemons, network, master };

        let server = |id| format!(" server db{id} {}:{SERVER_PORT} check\n", Family::V4.member(id));
        let haproxy = format!(
            "global\n maxconn 500\n\
             defaults\n mode tcp\n timeout connect 5s\n timeout client 30m\n timeout server 30m\n\
             listen db\n {lines}\n{}",
            machines.daemons.ids().map(server).collect::<String>()
        );
        std::fs::write(machines.path("haproxy.cfg"), haproxy).unwrap();
        std::fs::write(machines.path("keepalived.conf"), machines.keepalived_file(master)).unwrap();
        machines
    }

    /// Starts HAProxy and keepalived as the page does, and waits for the VIP.
    pub(super) fn start_haproxy(&mut self) {
        let [start, _] = blocks("## Go back");
        self.run(&start);
        until("the master has the VIP", || self.has_vip(self.master));
    }

    /// Stops keepalived on the master, and waits until a standby has the VIP.
    pub(super) fn fail_over(&mut self) {
        self.systemctl(self.master, "disable --now keepalived");
        until("a standby has the VIP", || self.daemons.ids().any(|id| self.has_vip(id)));
    }

    /// Starts members without services.
    pub(super) fn start_members(&mut self) {
        let seeds: Vec<String> = self.daemons.ids().map(|id| Family::V4.member(id).to_string()).collect();
        for id in self.daemons.ids() {
            let text = format!(
                "[member]\nid = {id}\nseeds = {seeds:?}\nanswer_arp = true\n\
                 [cluster]\nname = \"moved\"\nkey_file = \"cluster.key\"\nhash_seed = \"{HASH_SEED}\"\n\
                 [forwarder]\nkind = \"{}\"\n{SMALL_TABLE}\npin_dir = \"{}\"\n\
                 [admin]\nlisten = \"{}\"\n",
                forwarder().as_str(),
                self.daemons.directory.pin_dir(id).display(),
                metrics::ADMIN,
            );
            let member = self.daemons.member(id);
            member.configure(&member.with_state_dir(&member.with_socket(&text))).unwrap();
            self.daemons.spawn(id);
        }
        self.daemons.until_settled();
    }

    /// Runs a block, whose commands must all succeed.
    pub(super) fn run(&mut self, block: &Block) {
        assert!(self.succeeds(block), "a command has failed");
    }

    /// Runs a block until a command fails.
    pub(super) fn succeeds(&mut self, block: &Block) -> bool {
        let mut ids: Vec<u32> = self.daemons.ids().collect();
        match block.place {
            Place::Master => ids.retain(|id| *id == self.master),
            Place::Others => ids.retain(|id| *id != self.master),
            Place::AllMasterFirst => ids.sort_by_key(|id| *id != self.master),
            Place::AllMasterLast => ids.sort_by_key(|id| *id == self.master),
        }
        for id in ids {
            for line in &block.lines {
                println!("db{id}# {line}");
                if let Some(arguments) = line.strip_prefix("systemctl ") {
                    self.systemctl(id, arguments);
                } else if !self.shell(id, line) {
                    return false;
                }
            }
        }
        true
    }

    fn shell(&self, id: u32, line: &str) -> bool {
        let line = line
            .replace("/etc/phalanx/phalanx.toml", self.daemons.config_path(id).to_str().unwrap())
            .replace("/etc/haproxy/", "")
            .replace("/etc/keepalived/", "");
        let mut bash = Command::new("bash");
        bash.arg("-c").arg(format!("{PRELUDE}\n{line}")).current_dir(self.directory());
        bash.env("PROGRAM", program()).env("PHALANX_SOCKET", self.daemons.member(id).socket());
        let output = output(self.host(id), &mut bash);
        print!("{}{}", text(&output.stdout), text(&output.stderr));
        output.status.success()
    }

    fn systemctl(&mut self, id: u32, arguments: &str) {
        match arguments.split(' ').collect::<Vec<_>>()[..] {
            ["enable", "--now", ref names @ ..] => {
                for name in names {
                    let process = self.start_unit(id, name);
                    self.units.insert((id, (*name).to_owned()), process);
                }
            }
            ["disable", "--now", ref names @ ..] => {
                let remove = |name: &&str| self.units.remove(&(id, (*name).to_owned())).expect("it runs");
                terminate(names.iter().map(remove).collect());
            }
            ["disable", "phalanx"] => {
                let exit = self.daemons.member_mut(id).poll_exit().unwrap().expect("the member has exited");
                assert!(exit.contains("exit status 0"), "systemd would restart it: {exit}");
            }
            _ => panic!("unknown command: systemctl {arguments}"),
        }
    }

    fn start_unit(&self, id: u32, name: &str) -> KillOnDrop {
        match name {
            "keepalived" => keepalived_on(self.host(id), self.directory(), id, &self.keepalived_file(id)),
            "haproxy" => {
                let mut haproxy = Command::new("haproxy");
                haproxy.args(["-db", "-q", "-f"]).arg(self.path("haproxy.cfg"));
                KillOnDrop(self.host(id).spawn(&mut haproxy).expect("HAProxy"))
            }
            _ => panic!("unknown unit: {name}"),
        }
    }

    fn keepalived_file(&self, id: u32) -> String {
        let priority = if id == self.master { 150 } else { 100 - 20 * id };
        format!(
            "vrrp_instance db {{\n interface eth0\n virtual_router_id 51\n priority {priority}\n \
             virtual_ipaddress {{\n  {}/24\n }}\n}}\n",
            VIP.ip()
        )
    }

    fn has_vip(&self, id: u32) -> bool {
        ip(self.host(id), "address").contains(&format!("{}/", VIP.ip()))
    }

    fn host(&self, id: u32) -> &Netns {
        &self.network.members[id as usize - 1]
    }

    fn directory(&self) -> &Path {
        self.daemons.directory.path()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory().join(name)
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        // keepalived ends its child process on SIGTERM.
        terminate(std::mem::take(&mut self.units).into_values().collect());
    }
}

/// Sends SIGTERM to all processes and then waits for them, as systemd does for units without an order.
fn terminate(processes: Vec<KillOnDrop>) {
    for process in &processes {
        let _ = Command::new("kill").arg(process.0.id().to_string()).status();
    }
    for mut process in processes {
        let _ = process.0.wait();
    }
}
