//! Real systemd-networkd and NetworkManager configure a member's interface, and remove nothing that the asking needs.

use std::path::Path;
use std::process::Command;

use phalanx_integration::KillOnDrop;

use super::*;

/// Gives a daemon a bus, /etc, /run and /var/lib of its own. A read-only /sys tells it not to wait for udev.
const ISOLATE: &str = "cp -r /etc/passwd /etc/group /etc/nsswitch.conf /etc/machine-id /etc/alternatives \"$0\" && chmod 755 \"$0\" && \
                       mount --bind \"$0\" /etc && mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs /var/lib && \
                       mount -t sysfs sysfs /sys && mount -o remount,bind,ro /sys && mkdir /run/dbus /run/systemd && \
                       dbus-daemon --system --nopidfile";

#[test]
fn restarts_of_systemd_networkd_remove_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let mut file = "[Match]\nName=eth0\n[Network]\nIPv6AcceptRA=no\n".to_owned();
    for (family, prefix) in FAMILIES.into_iter().zip([24, 64]) {
        file += &format!("Address={}/{prefix}\nGateway={}\n", family.member(1), family.router());
    }
    write(directory.path(), "systemd/network/eth0.network", &file);
    // It removes other programs' rules, such as this one.
    let script = "ip rule add priority 100 to 192.0.2.0/24 lookup 7; /lib/systemd/systemd-networkd & \
                  while sleep 0.5; ip rule | grep -q 'lookup 7'; do networkctl reconfigure eth0; done";
    check_restarts(directory.path(), script);
}

#[test]
fn restarts_of_network_manager_remove_nothing() {
    let root =
        std::env::var("PHALANX_NETWORK_MANAGER").expect("the directory into which its package is unpacked");
    let directory = tempfile::tempdir().unwrap();
    let settings =
        "[main]\nplugins=keyfile\ndns=none\nauth-polkit=false\nhostname-mode=none\nno-auto-default=*\n";
    write(directory.path(), "NetworkManager/NetworkManager.conf", settings);
    // With a table and a rule of its own, it synchronizes all tables and the rules.
    let mut profile = "[connection]\nid=lan\ntype=ethernet\ninterface-name=eth0\n".to_owned();
    for (family, (section, prefix)) in FAMILIES.into_iter().zip([("ipv4", 24), ("ipv6", 64)]) {
        profile += &format!(
            "[{section}]\nmethod=manual\naddress1={}/{prefix},{}\nroute-table=254\nrouting-rule1=priority 100 to {} table 7\n",
            family.member(1),
            family.router(),
            family.subnet(9)
        );
    }
    write(directory.path(), "NetworkManager/system-connections/lan", &profile);
    let policy = std::fs::read_to_string(format!(
        "{root}/usr/share/dbus-1/system.d/org.freedesktop.NetworkManager.conf"
    ));
    write(directory.path(), "dbus-1/system.d/network-manager.conf", &policy.unwrap());
    let script = format!(
        "chmod 600 /etc/NetworkManager/system-connections/lan; {root}/usr/sbin/NetworkManager --no-daemon & \
         until {root}/usr/bin/nmcli connection up lan && {root}/usr/bin/nmcli device reapply eth0 && \
         ip rule | grep -q 'lookup 7'; do sleep 0.5; done"
    );
    check_restarts(directory.path(), &script);
}

/// Runs `script` with the directory `etc` several times. It starts a daemon, and ends once that has changed the routing rules.
fn check_restarts(etc: &Path, script: &str) {
    let mut site = Site::new(1);
    set_rules(site.host(1), &rules_for(Client::Stranger, "reject"));
    site.start();
    let done = etc.join("done");
    let start = |site: &Site| {
        let _ = std::fs::remove_file(&done);
        let script = format!("{ISOLATE} && {{ {script}; touch /etc/done; wait; }}");
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "--uts", "--pid", "--kill-child", "--mount-proc", "sh", "-c", &script])
            .arg(etc);
        KillOnDrop(site.host(1).spawn(&mut command).unwrap())
    };
    let rules = |site: &Site| {
        let all = ip(site.host(1), "-4 rule") + &ip(site.host(1), "-6 rule");
        all.lines().filter(|rule| !rule.contains("lookup 7")).collect::<Vec<_>>().join("\n")
    };
    let before = rules(&site);

    // The member must not repair what this test looks for.
    site.member_mut(1).pause().unwrap();
    ip(site.host(1), "address flush dev eth0 scope global");
    for _ in 0..2 {
        let _daemon = start(&site);
        until("the daemon has changed the rules", || done.exists());
        until("the host is reachable", || {
            site.answers(Client::Known, |family| family.member(1)) == [Answer::Served; 4]
        });
        assert_eq!(rules(&site), before);
        for family in ["-4", "-6"] {
            assert!(
                ip(site.host(1), &format!("{family} route show table all type local"))
                    .contains("dev phx-fw0")
            );
        }
    }
    site.member_mut(1).resume().unwrap();
    site.until_served(Client::Known);

    // Under traffic, the daemon removes the host's addresses for a moment, in which the known client may fail too.
    let _daemon = start(&site);
    until("the daemon has changed the rules", || {
        assert!(!site.answers(Client::Stranger, Family::vip).contains(&Answer::Served));
        site.answers(Client::Known, Family::vip) == [Answer::Served; 4] && done.exists()
    });
    assert_eq!(rules(&site), before);
}

fn write(directory: &Path, name: &str, text: &str) {
    let path = directory.join(name);
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(path, text).unwrap();
}
