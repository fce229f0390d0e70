//! `phalanx backend-setup` with method `l2`, which needs no kernel module. The guest tests cover tunnels.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use phalanx_integration::{NOBODY, hosts, open_directory, program, until};
use phalanx_lab::network::{Host, World};
use phalanx_linux::Reachability;
use tempfile::TempDir;

const VIP: &str = "10.0.1.100";
const ARP_IGNORE: &str = "net/ipv4/conf/all/arp_ignore";
const ARP_ANNOUNCE: &str = "net/ipv4/conf/all/arp_announce";

/// A server to set up, a neighbour on its segment, and a state directory.
struct Fixture {
    world: World,
    state: TempDir,
}

impl Fixture {
    fn new() -> Self {
        let fixture = Self { world: World::build(hosts(2, 0)).expect("a world"), state: open_directory() };
        // A new network namespace inherits these sysctls from the machine.
        fixture.set(ARP_IGNORE, "0");
        fixture.set(ARP_ANNOUNCE, "0");
        fixture
    }

    fn server(&self) -> &Host {
        &self.world.members[0]
    }

    /// Runs a command on the server, expects an exit status, and returns everything it printed.
    fn run(&self, command: &mut Command, status: i32) -> String {
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        // The child inherits the namespace of the thread that starts it, also when it drops its privileges.
        let output = self.server().netns.enter(|| command.output()).expect("enter").expect("run");
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert_eq!(output.status.code(), Some(status), "{command:?}:\n{text}");
        text
    }

    fn setup(&self, arguments: &str, status: i32) -> String {
        let mut command = Command::new(program());
        command.args(["backend-setup", "--method", "l2", "--state-dir"]).arg(self.state.path());
        self.run(command.args(arguments.split(' ')), status)
    }

    fn ip(&self, arguments: &str) -> String {
        self.run(Command::new("ip").args(arguments.split(' ')), 0)
    }

    fn has(&self, address: &str) -> bool {
        self.ip("address show dev lo").contains(&format!(" {address}/"))
    }

    fn set(&self, name: &str, value: &str) {
        self.server().netns.sysctl(&[(name, value)]).expect("write a sysctl");
    }

    fn get(&self, name: &str) -> String {
        let read = || std::fs::read_to_string(format!("/proc/sys/{name}"));
        self.server().netns.enter(read).expect("enter").expect("read a sysctl").trim().to_owned()
    }

    /// Whether the neighbour gets a reply to ARP requests for the VIP.
    fn answers_arp(&self) -> bool {
        let neighbour = &self.world.members[1].netns;
        neighbour.sysctl(&[("net/ipv4/neigh/eth0/retrans_time_ms", "300")]).expect("write a sysctl");
        let mut netlink = neighbour.netlink().expect("netlink");
        let (index, vip) = (netlink.link("eth0").expect("eth0").index, VIP.parse().expect("an address"));
        netlink.resolve_neighbour(index, vip).expect("send ARP requests");
        let mut answered = false;
        until("ARP succeeds or fails", || {
            let entry = netlink.neighbour(index, vip).expect("read the neighbour").expect("an entry");
            answered = entry.usable_mac().is_some();
            answered || entry.state == Reachability::Failed
        });
        answered
    }
}

#[test]
fn vip_does_not_answer_arp_and_check_notices_if_it_does() {
    let fixture = Fixture::new();
    fixture.setup(&format!("--vip {VIP}"), 0);
    fixture.setup(&format!("--vip {VIP} --check"), 0);
    assert!(fixture.has(VIP) && !fixture.answers_arp());

    fixture.set(ARP_IGNORE, "0");
    assert!(fixture.answers_arp());
    let missing = fixture.setup(&format!("--vip {VIP} --check"), 1);
    assert_eq!(missing, "missing: sysctl -w net.ipv4.conf.all.arp_ignore=1 (now 0)\n");
    assert_eq!(fixture.get(ARP_IGNORE), "0", "--check changed the setting");
}

#[test]
fn undo_keeps_what_it_did_not_change() {
    let fixture = Fixture::new();
    fixture.ip(&format!("address add {VIP}/32 dev lo"));
    fixture.set(ARP_IGNORE, "2");
    let vips = format!("--vip {VIP} --vip 192.0.2.7,2001:db8::7");
    fixture.setup(&vips, 0);
    assert_eq!([fixture.get(ARP_IGNORE), fixture.get(ARP_ANNOUNCE)], ["2", "2"]);
    assert!(fixture.has("192.0.2.7") && fixture.has("2001:db8::7"));

    fixture.set(ARP_ANNOUNCE, "1");
    for _ in 0..2 {
        fixture.setup(&format!("{vips} --undo"), 0);
        assert!(fixture.has(VIP) && !fixture.has("192.0.2.7") && !fixture.has("2001:db8::7"));
        assert_eq!([fixture.get(ARP_IGNORE), fixture.get(ARP_ANNOUNCE)], ["2", "1"]);
    }
    assert_eq!(fixture.state.path().read_dir().expect("list").count(), 0, "a journal is left");
}

#[test]
fn undo_keeps_shared_settings_while_another_vip_may_need_them() {
    let fixture = Fixture::new();
    fixture.setup(&format!("--vip {VIP}"), 0);
    fixture.setup("--vip 192.0.2.7", 0);
    fixture.setup(&format!("--vip {VIP} --undo"), 0);
    fixture.setup("--vip 192.0.2.7 --check", 0);

    fixture.ip("address add 192.0.2.8/32 dev lo");
    assert!(fixture.setup("--vip 192.0.2.7 --undo", 0).contains("192.0.2.8 was added to lo by other means"));
    assert!(!fixture.has("192.0.2.7") && fixture.get(ARP_IGNORE) == "1");

    fixture.ip("address del 192.0.2.8/32 dev lo");
    fixture.setup("--vip 192.0.2.7 --undo", 0);
    assert_eq!([fixture.get(ARP_IGNORE), fixture.get(ARP_ANNOUNCE)], ["0", "0"]);
}

#[test]
fn address_of_an_ethernet_interface_is_refused_as_vip() {
    let fixture = Fixture::new();
    let own = fixture.server().v4;
    assert!(fixture.setup(&format!("--vip {own}"), 2).contains("is an address of eth0"));
    assert!(fixture.setup(&format!("--vip {own} --check"), 1).contains("is an address of eth0"));
    assert_eq!(fixture.get(ARP_IGNORE), "0");
}

#[test]
fn only_print_and_check_work_without_root() {
    let fixture = Fixture::new();
    // The build directory may be unreadable for other users.
    let copy = fixture.state.path().join("phalanx");
    std::fs::copy(program(), &copy).expect("copy the program");
    let as_nobody = |mode: Option<&str>, status| {
        let mut command = Command::new(&copy);
        command.args(["backend-setup", "--vip", VIP, "--method", "l2"]).args(mode);
        fixture.run(command.uid(NOBODY).gid(NOBODY), status)
    };
    assert!(as_nobody(Some("--print"), 0).starts_with("#!/bin/sh"));
    assert!(as_nobody(Some("--check"), 1).contains("missing: ip address"));
    for mode in [None, Some("--undo")] {
        assert!(as_nobody(mode, 2).contains("run as root"));
    }
}
