//! What the asking does to the host, and what it leaves behind.

use std::net::Ipv6Addr;
use std::process::Command;

use phalanx_integration::KillOnDrop;
use phalanx_integration::stdout_of;

use super::*;

/// The parts of a host's setup that the asking changes.
fn setup_of(host: &Netns) -> String {
    let filters = stdout_of(host, Command::new("tc").args("filter show dev lo egress".split(' ')));
    let links = ip(host, "-brief link show");
    let devices = links.lines().filter(|line| line.starts_with("phx-fw")).count();
    let tables = nft(host, "list tables").matches("phalanx-firewall").count();
    format!("{}{}{filters}{devices} devices, {tables} tables", ip(host, "-4 rule"), ip(host, "-6 rule"))
}

#[test]
fn host_gets_nothing_without_a_filter_and_keeps_nothing_afterwards() {
    let mut site = Site::new(1);
    // A rule that shares the priority of the local table's must stay behind it.
    ip(site.host(1), "rule add priority 0 to 192.0.2.0/24 lookup 7");
    let untouched = setup_of(site.host(1));
    // Neither an empty chain nor one for other packets is a filter.
    set_rules(site.host(1), "policy accept");
    nft(site.host(1), "add chain inet wall forward { type filter hook forward priority 0; policy drop; }");
    site.start();
    assert_eq!(setup_of(site.host(1)), untouched);

    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    site.until_shut_out(Client::Stranger);
    let rules = ip(site.host(1), "-4 rule");
    assert!(rules.lines().next().is_some_and(|first| first.contains("suppress_ifgroup")), "{rules}");
    site.stop(1);
    assert_eq!(setup_of(site.host(1)), untouched);

    site.start();
    site.kill(1);
    assert_ne!(setup_of(site.host(1)), untouched, "negative control");
    assert_eq!(site.answers(Client::Stranger, Family::vip), [Answer::Silence; 4]);
    assert_eq!(site.answers(Client::Known, |family| family.member(1)), [Answer::Served; 4]);
    site.detach(1);
    assert_eq!(setup_of(site.host(1)), untouched);
}

#[test]
fn hosts_own_ports_stay_closed_at_the_vip() {
    const SSH: u16 = 22;
    let mut site = Site::new(1);
    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    let _server = Server::start(site.host(1), (Ipv6Addr::UNSPECIFIED, SSH).into(), echo);
    site.start();
    for family in FAMILIES {
        let reach = |address| {
            site.network
                .client
                .enter(|| try_once(family.client(), Request::Connection, (address, SSH).into()))
        };
        assert_eq!(reach(family.member(1)).unwrap(), Answer::Served, "negative control");
        assert_eq!(reach(family.vip()).unwrap(), Answer::Silence);
        assert!(!ip(site.host(1), &format!("route get {}", family.vip())).starts_with("local"));
    }
}

#[test]
fn removed_parts_are_repaired_and_let_nobody_in() {
    let mut site = Site::new(1);
    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    site.host(1).sysctl(&[("net/ipv4/ip_forward", "1"), ("net/ipv6/conf/all/forwarding", "1")]).unwrap();
    site.start();
    for damage in [
        "ip -4 rule del fwmark 0x2000/0x2000",
        "ip -6 rule del fwmark 0x2000/0x2000",
        "ip route flush table local dev phx-fw0",
        "ip link set phx-fw0 down",
        "ip link del phx-fw0",
        "tc qdisc del dev lo clsact",
    ] {
        stdout_of(site.host(1), Command::new("sh").args(["-c", damage]));
        assert_eq!(site.answers(Client::Stranger, Family::vip), [Answer::Silence; 4], "{damage}");
        site.until_served(Client::Known);
    }
}

#[test]
fn restarts_of_systemd_networkd_remove_nothing() {
    let mut site = Site::new(1);
    set_rules(site.host(1), &rules_for(Client::Stranger, "drop"));
    site.start();
    let directory = tempfile::tempdir().unwrap();
    let etc = directory.path();
    std::fs::create_dir_all(etc.join("systemd/network")).unwrap();
    let mut file = "[Match]\nName=eth0\n[Network]\nIPv6AcceptRA=no\n".to_owned();
    for (family, prefix) in FAMILIES.into_iter().zip([24, 64]) {
        file += &format!("Address={}/{prefix}\nGateway={}\n", family.member(1), family.router());
    }
    std::fs::write(etc.join("systemd/network/eth0.network"), file).unwrap();
    // The daemon gets a bus, /etc and /run of its own. A read-only /sys tells it not to wait for udev.
    let script = "cp /etc/passwd /etc/group /etc/nsswitch.conf /etc/machine-id \"$0\" && chmod 755 \"$0\" && \
                  mount --bind \"$0\" /etc && mount -t tmpfs tmpfs /run && mount -t sysfs sysfs /sys && \
                  mount -o remount,bind,ro /sys && mkdir /run/dbus /run/systemd && dbus-daemon --system --nopidfile && \
                  { /lib/systemd/systemd-networkd & \
                  while sleep 0.5; ip rule | grep -q 'lookup 7'; do networkctl reconfigure eth0; done; wait; }";
    // The member must not repair what this test looks for.
    site.member_mut(1).pause().unwrap();
    let rules = || ip(site.host(1), "-4 rule") + &ip(site.host(1), "-6 rule");
    let before = rules();
    ip(site.host(1), "address flush dev eth0 scope global");
    for _ in 0..2 {
        ip(site.host(1), "rule add priority 100 to 192.0.2.0/24 lookup 7");
        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "--pid", "--kill-child", "sh", "-c", script]).arg(etc);
        let _networkd = KillOnDrop(site.host(1).spawn(&mut command).unwrap());
        until("systemd-networkd has removed the foreign rule", || !rules().contains("lookup 7"));
        until("the host is reachable", || {
            site.answers(Client::Known, |family| family.member(1)) == [Answer::Served; 4]
        });
        assert_eq!(rules(), before);
        assert!(ip(site.host(1), "route show table local").contains("dev phx-fw0"));
    }
    site.member_mut(1).resume().unwrap();
    site.until_served(Client::Known);
    site.until_shut_out(Client::Stranger);
}
