//! Behind each kind of firewall, a VIP's clients get what those of a plain server on the same host get.

use std::path::Path;
use std::process::{Command, Stdio};

use phalanx_integration::KillOnDrop;
use phalanx_integration::stdout_of;

use super::*;

/// Starts a lone member, lets `raise` set up a firewall that admits only the known client, and compares. The host's own
/// programs must reach the VIPs of `own_families`.
fn compare_with_a_plain_server<T>(own_families: &[Family], raise: impl FnOnce(&Netns, &Path) -> T) {
    let mut site = Site::new(1);
    // A lone member's own programs need this with DSR.
    site.host(1).sysctl(&[("net/ipv4/conf/all/rp_filter", "2")]).unwrap();
    site.start();
    assert_eq!(site.answers(Client::Stranger, Family::vip), [Answer::Served; 4], "negative control");
    let directory = tempfile::tempdir().unwrap();
    let _firewall = raise(site.host(1), directory.path());
    let of_server = |client| site.answers(client, |family| family.member(1));
    until("the firewall is up", || {
        of_server(Client::Known) == [Answer::Served; 4]
            && !of_server(Client::Stranger).contains(&Answer::Served)
    });
    site.until_shut_out(Client::Stranger);
    site.until_served(Client::Known);
    assert_eq!(site.answers(Client::Stranger, Family::vip), of_server(Client::Stranger));
    for vip in FAMILIES.map(Family::vip) {
        assert_eq!(site.try_address(Client::Known, Request::Fragments, vip), Answer::Served, "{vip}");
        assert_ne!(site.try_address(Client::Stranger, Request::Fragments, vip), Answer::Served, "{vip}");
    }
    assert!(site.metric(1, "phalanx_drops_total", "firewall") >= 4.0);
    // The firewall has no rule for the host's own programs, which need none.
    for family in own_families {
        let own = || try_once(family.member(1), Request::Connection, (family.vip(), PORT).into());
        until("the host's own program is served", || site.host(1).enter(own).unwrap() == Answer::Served);
    }
}

#[test]
fn nftables_that_drops() {
    compare_with_a_plain_server(&FAMILIES, |host, _| {
        set_rules(
            host,
            &format!("{BASICS}; {}", rules_for(Client::Known, "iifname eth0 ct state new accept")),
        );
    });
}

#[test]
fn nftables_that_rejects_without_connection_tracking() {
    compare_with_a_plain_server(&FAMILIES, |host, _| {
        let [resets, errors] =
            ["meta l4proto tcp reject with tcp reset", "reject with icmpx admin-prohibited"];
        set_rules(host, &[resets, errors].map(|verdict| rules_for(Client::Stranger, verdict)).join("; "));
    });
}

#[test]
fn legacy_iptables() {
    compare_with_a_plain_server(&FAMILIES, |host, directory| {
        for (tool, family) in ["iptables-legacy", "ip6tables-legacy"].into_iter().zip(FAMILIES) {
            let rule = format!("-A INPUT -s {} -j REJECT", Client::Stranger.address(family));
            stdout_of(
                host,
                Command::new(tool).args(rule.split(' ')).env("XTABLES_LOCKFILE", directory.join("lock")),
            );
        }
    });
}

#[test]
fn ufw() {
    compare_with_a_plain_server(&FAMILIES, |host, directory| {
        let [v4, v6] = FAMILIES.map(Family::client);
        // ufw writes to these directories, so it gets copies.
        let script = format!(
            "cp -a /etc/ufw /etc/default \"$0\" && mount --bind \"$0/ufw\" /etc/ufw && mount --bind \"$0/default\" /etc/default \
             && mount -t tmpfs tmpfs /run && ufw allow from {v4} to any port {PORT} && ufw allow from {v6} to any port {PORT} \
             && ufw allow 6081/udp && ufw --force enable"
        );
        stdout_of(host, Command::new("unshare").args(["--mount", "sh", "-c", &script]).arg(directory));
    });
}

#[test]
fn firewalld() {
    // Its `IPv6_rpfilter` drops the DSR replies to a lone member's own programs.
    compare_with_a_plain_server(&[Family::V4], |host, directory| start_firewalld(host, directory, "yes"));
}

#[test]
fn firewalld_without_its_reverse_path_filter() {
    compare_with_a_plain_server(&FAMILIES, |host, directory| start_firewalld(host, directory, "no"));
}

/// Starts firewalld and its bus. `rpfilter` is the value of `IPv6_rpfilter`, whose default is `yes`.
fn start_firewalld(host: &Netns, directory: &Path, rpfilter: &str) -> [KillOnDrop; 2] {
    let root = std::env::var("PHALANX_FIREWALLD")
        .expect("the directory into which firewalld's packages are unpacked");
    let [v4, v6] = FAMILIES.map(Family::client);
    let zone = format!(
        "<zone><source address=\"{v4}\"/><source address=\"{v6}\"/><port port=\"{PORT}\" protocol=\"tcp\"/>\
             <port port=\"{PORT}\" protocol=\"udp\"/></zone>"
    );
    std::fs::create_dir(directory.join("zones")).unwrap();
    std::fs::write(directory.join("zones/clients.xml"), zone).unwrap();
    let defaults = std::fs::read_to_string(format!("{root}/etc/firewalld/firewalld.conf")).unwrap();
    let settings = defaults.replace("IPv6_rpfilter=yes", &format!("IPv6_rpfilter={rpfilter}"));
    std::fs::write(directory.join("firewalld.conf"), settings).unwrap();
    let spawn = |command: &mut Command| KillOnDrop(host.spawn(command.stdout(Stdio::null())).unwrap());
    let address = format!("unix:path={}", directory.join("bus").display());
    let bus = spawn(Command::new("dbus-daemon").args(["--session", "--address", &address]));
    until("the bus runs", || directory.join("bus").exists());
    let libraries = format!("{root}/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    let mut daemon = Command::new("unshare");
    daemon
        .args(["--mount", "sh", "-c", "mount -t tmpfs tmpfs /run && exec /usr/bin/python3 \"$@\"", "sh"])
        .arg(format!("{root}/usr/sbin/firewalld"))
        .args(["--nofork", "--nopid", "--log-target", "console", "--default-config"])
        .arg(format!("{root}/usr/lib/firewalld"))
        .arg("--system-config")
        .arg(directory)
        .env("DBUS_SYSTEM_BUS_ADDRESS", &address)
        .env("PYTHONPATH", format!("{root}/usr/lib/python3/dist-packages"))
        .env("GI_TYPELIB_PATH", format!("{libraries}/girepository-1.0"))
        .env("LD_LIBRARY_PATH", libraries);
    [spawn(&mut daemon), bus]
}
