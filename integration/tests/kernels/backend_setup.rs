//! `phalanx backend-setup` and its script, with the kernel's own tunnel devices.

use std::process::{Command, Output};

use phalanx_integration::program;
use phalanx_integration::veth_fixture::ip;
use phalanx_linux::{NextHop, Route};

use crate::network_fixture::{Daemon, GuestSite, Host, PORT, VIP4, VIP6};

const UPLOAD_BYTES: usize = 100_000;

/// Method, VIP and backend address of the eight tunnel combinations, and of `l2` in both families.
pub(crate) const COMBINATIONS: [(&str, &str, &str); 10] = [
    ("ipip", "192.0.2.11", "10.9.2.21"),
    ("ipip", "192.0.2.12", "fd09:2::21"),
    ("ipip", "2001:db8::11", "10.9.2.21"),
    ("ipip", "2001:db8::12", "fd09:2::21"),
    ("gue", "192.0.2.13", "10.9.2.21"),
    ("gue", "192.0.2.14", "fd09:2::21"),
    ("gue", "2001:db8::13", "10.9.2.21"),
    ("gue", "2001:db8::14", "fd09:2::21"),
    ("l2", "192.0.2.15", "10.9.1.22"),
    ("l2", "2001:db8::15", "fd09:1::22"),
];

/// Runs `phalanx backend-setup` on a host. Its journal goes to the guest's `/run`.
fn run(host: &Host, arguments: &str) -> Output {
    host.output(Command::new(program()).arg("backend-setup").args(arguments.split(' ')), "")
}

/// Runs `phalanx backend-setup`, expects an exit status, and returns everything it printed.
pub(crate) fn backend_setup(host: &Host, arguments: &str, status: i32) -> String {
    let output = run(host, arguments);
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert_eq!(output.status.code(), Some(status), "backend-setup {arguments}:\n{text}");
    text
}

/// Routes a VIP to the member at `10.9.1.NUMBER`.
pub(crate) fn route_vip(site: &GuestSite, vip: &str, number: u8) {
    let (via, prefix) =
        if ip(vip).is_ipv4() { (format!("10.9.1.{number}"), 32) } else { (format!("fd09:1::{number}"), 128) };
    let route = Route::new(ip(vip), prefix, vec![NextHop::via(site.router.index("br0"), ip(&via))]);
    site.router.netlink().replace_route(&route).expect("route a VIP");
}

/// Adds a host at `10.9.1.NUMBER` to the members' segment.
pub(crate) fn add_host(site: &GuestSite, name: &str, number: u8) -> Host {
    let host = Host::new(name);
    site.plug(&host, "eth0", name);
    host.address("eth0", 1, number);
    host
}

/// Applies the strictest settings that distributions have: every interface filters, and new devices have no IPv6.
pub(crate) fn harden(host: &Host) {
    host.sysctl(&[
        ("net/ipv4/conf/all/rp_filter", "1"),
        ("net/ipv4/conf/default/rp_filter", "1"),
        ("net/ipv6/conf/default/disable_ipv6", "1"),
    ]);
}

fn shell(host: &Host, script: &str) -> String {
    let output = host.output(&mut Command::new("sh"), script);
    assert!(output.status.success(), "{script}\n{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Everything that `backend-setup` can change. The modules must be loaded.
///
/// `tunl0` has no IPv6 settings until it is first set up, so only those of `sit0` and `ip6tnl0` are compared.
fn settings(host: &Host) -> String {
    shell(
        host,
        "set -e; ip -brief address; ip -6 tunnel show; ip fou show; cd /proc/sys/net
         grep . ipv4/conf/*/rp_filter ipv4/conf/*/arp_* ipv4/conf/*/accept_local ipv6/conf/[si]*/disable_ipv6",
    )
}

/// Starts two separate members with every combination: raw sockets at `10.9.1.11`, and XDP at `fd09:1::12`.
fn start_members(site: &GuestSite, second: &Host) -> [Daemon; 2] {
    let service = |(number, (method, vip, backend)): (usize, &(&str, &str, &str))| {
        format!(
            "[[service]]\nname = \"s{number}\"\naddress = \"{vip}\"\nport = {PORT}\nmethod = \"{method}\"\n\
             [[service.backend]]\naddress = \"{backend}\"\n"
        )
    };
    let services: String = COMBINATIONS.iter().enumerate().map(service).collect();
    [(&site.member, "10.9.1.11", "rawsock"), (second, "fd09:1::12", "xdp")].map(|(host, address, kind)| {
        site.start(
            host,
            &site.config(&format!("id = 1\naddress = \"{address}\""), kind, &["eth0"], &services),
        )
    })
}

fn assert_carries(site: &GuestSite, vip: &str, when: &str) {
    for (number, kind) in [(11, "rawsock"), (12, "xdp")] {
        route_vip(site, vip, number);
        if let Err(error) = site.client.upload(vip, UPLOAD_BYTES, 20) {
            panic!("{vip} through {kind} {when}: {error}");
        }
    }
}

fn assert_fails(site: &GuestSite, vip: &str, when: &str) {
    route_vip(site, vip, 11);
    assert!(site.client.upload(vip, 1, 1).is_err(), "{vip} carries an upload {when}");
}

#[test]
fn every_combination_works_after_the_command_and_after_its_script() {
    let site = GuestSite::with_veth();
    let (second, adjacent) = (add_host(&site, "second", 12), add_host(&site, "adjacent", 22));
    let _server = adjacent.serve();
    let _members = start_members(&site, &second);
    let host_for = |method: &str| if method == "l2" { &adjacent } else { &site.backend };
    // Earlier tests may have loaded the modules.
    let unload_modules = || shell(&site.backend, "modprobe -r fou ipip sit ip6_tunnel");
    harden(&site.backend);
    harden(&adjacent);
    unload_modules();

    // One at a time and with the narrowest options, so that no combination profits from the steps of another.
    for (method, vip, backend) in COMBINATIONS {
        let outer = match (method, ip(backend).is_ipv4()) {
            ("l2", _) => "",
            (_, true) => " --outer ipv4",
            (_, false) => " --outer ipv6",
        };
        let (host, arguments) = (host_for(method), format!("--vip {vip} --method {method}{outer}"));
        let check = |status| backend_setup(host, &format!("{arguments} --check"), status);
        check(1);
        assert_fails(&site, vip, "before the setup");
        backend_setup(host, &arguments, 0);
        check(0);
        assert_carries(&site, vip, "after the setup");
        backend_setup(host, &format!("{arguments} --undo"), 0);
        check(1);
        assert_fails(&site, vip, "after --undo");
    }

    unload_modules();
    for method in ["ipip", "gue", "l2"] {
        let vips: Vec<&str> = COMBINATIONS.iter().filter(|one| one.0 == method).map(|one| one.1).collect();
        let (host, arguments) = (host_for(method), format!("--vip {} --method {method}", vips.join(",")));
        let script = backend_setup(host, &format!("{arguments} --print"), 0);
        // The second run shows that the script is idempotent.
        shell(host, &script.repeat(2));
        backend_setup(host, &format!("{arguments} --check"), 0);
        for vip in &vips {
            assert_carries(&site, vip, "after the script");
        }
        backend_setup(host, &format!("{arguments} --undo"), 0);
        backend_setup(host, &format!("{arguments} --check"), 1);
        assert_fails(&site, vips[0], "after the script and --undo");
    }
}

#[test]
fn undo_keeps_what_other_vips_need_and_restores_the_rest() {
    let host = Host::new("backend");
    harden(&host);
    shell(
        &host,
        "set -e; modprobe -a ipip sit ip6_tunnel fou; ip link set tunl0 up; ip fou add port 7000 gue",
    );
    let before = settings(&host);
    let first = format!("--vip {VIP4},{VIP6} --method gue --gue-port 7000 --member");
    let second = "--vip 192.0.2.2 --method ipip";

    backend_setup(&host, &first, 0);
    backend_setup(&host, second, 0);
    let during = settings(&host);
    for unchanged in ["all/rp_filter:1", "default/rp_filter:1"] {
        assert!(during.contains(unchanged), "{during}");
    }
    assert!(backend_setup(&host, &first, 0).starts_with("OK: this server was already"));

    backend_setup(&host, &format!("{first} --undo"), 0);
    backend_setup(&host, &format!("{second} --check"), 0);
    backend_setup(&host, &format!("{second} --undo"), 0);
    assert_eq!(settings(&host), before);
}

#[test]
fn failed_step_reverts_the_earlier_ones() {
    let host = Host::new("backend");
    shell(&host, "modprobe -a ipip sit ip6_tunnel fou");
    let before = settings(&host);
    let _taken =
        host.netns.enter(|| std::net::UdpSocket::bind("0.0.0.0:6080")).expect("enter").expect("bind");
    let error = backend_setup(&host, &format!("--vip {VIP4} --method gue"), 2);
    for part in ["ip link set tunl0 up", "`ip fou add port 6080 gue` failed", "were reverted"] {
        assert!(error.contains(part), "{error}");
    }
    assert_eq!(settings(&host), before);
}

#[test]
fn missing_module_is_named_and_check_loads_none() {
    let host = Host::new("backend");
    shell(&host, "modprobe -r fou ipip");
    let arguments = format!("--vip {VIP4} --method gue --outer ipv4");
    let missing = backend_setup(&host, &format!("{arguments} --check"), 1);
    assert!(missing.contains("modprobe ipip") && missing.contains("modprobe fou"), "{missing}");
    shell(&host, "test ! -e /sys/module/fou && test ! -e /sys/module/ipip");

    // The override lets modprobe fail as it does on a kernel without the module.
    shell(&host, "mkdir -p /run/modprobe.d; echo 'install fou false' >/run/modprobe.d/phalanx-test.conf");
    let output = run(&host, &arguments);
    shell(&host, "rm /run/modprobe.d/phalanx-test.conf");
    let error = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{error}");
    assert!(error.contains("kernel module fou") && error.contains("no setting was changed"), "{error}");
    assert!(!host.ip("address show").contains(VIP4));
}
