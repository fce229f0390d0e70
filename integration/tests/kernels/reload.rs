//! A reload that is refused changes nothing: neither the forwarding nor what the API reports.

use std::io::ErrorKind;

use phalanx_lab::metrics;

use crate::network_fixture::{
    Daemon, GuestSite, Host, MEMBER, NEIGHBOUR4, NEIGHBOUR6, unchecked_service, within,
};

const OLD_VIP: &str = "198.18.0.1";
const NEW_VIP: &str = "2001:db8::2";

#[test]
fn reload_that_the_kernel_refuses_changes_nothing() {
    let (site, member, head) = start("rawsock", str::to_owned);
    let optmem = Optmem::set(&site.member, 512);
    assert_refused(&site, &member, &(head.clone() + &new_service()), "optmem_max");
    drop(optmem);
    assert_accepted(&site, &member, &head);
}

#[test]
fn reload_beyond_a_limit_of_xdp_changes_nothing() {
    let without_pins = |head: &str| {
        let line = |line: &str| {
            if line.starts_with("pin_dir") { "pin_dir = \"\"\n".to_owned() } else { format!("{line}\n") }
        };
        head.lines().map(line).collect()
    };
    let (site, member, head) = start("xdp", without_pins);

    // Without pins the slot table cannot grow. This is found before anything is written.
    let services: String = (250..1_900)
        .map(|vip| unchecked_service(&format!("198.18.{}.{}", vip / 250, vip % 250 + 1), &[NEIGHBOUR4]))
        .collect();
    assert_refused(&site, &member, &(head.clone() + &new_service() + &services), "forwarder.pin_dir");

    let service = |number: u32| {
        let backends: Vec<String> =
            (0..1000).map(|host| format!("10.{}.{}.{}", 100 + number, host / 250, host % 250 + 1)).collect();
        unchecked_service(
            &format!("198.18.1.{number}"),
            &backends.iter().map(String::as_str).collect::<Vec<_>>(),
        )
    };
    let services: String = (1..=33).map(service).collect();
    assert_refused(&site, &member, &(head.clone() + &new_service() + &services), "limit of 32767");

    assert_accepted(&site, &member, &head);
}

/// Starts a member that serves [`OLD_VIP`]. Also returns its configuration without services, which `edit` may change.
fn start(forwarder: &str, edit: impl Fn(&str) -> String) -> (GuestSite, Daemon, String) {
    let site = GuestSite::with_veth();
    route_test_prefixes(&site);
    let head = edit(&site.config(MEMBER, forwarder, &["eth0"], ""));
    let member = site.start(&site.member, &(head.clone() + &unchecked_service(OLD_VIP, &[NEIGHBOUR4])));
    assert_served(&site, OLD_VIP);
    (site, member, head)
}

/// A service that replaces the old one, and has a backend that the member does not know yet.
fn new_service() -> String {
    unchecked_service(NEW_VIP, &[NEIGHBOUR6])
}

fn assert_refused(site: &GuestSite, member: &Daemon, config: &str, cause: &str) {
    assert!(!reload(member, config), "the reload is accepted");
    assert!(member.log().lines().any(|line| line.contains("reload refused") && line.contains(cause)));
    assert_in_force(site, member, OLD_VIP, NEW_VIP);
}

/// The control: without the obstacle the same change takes effect, and the refusals have left nothing in its way.
fn assert_accepted(site: &GuestSite, member: &Daemon, head: &str) {
    assert!(reload(member, &(head.to_owned() + &new_service())), "the reload is refused");
    assert_in_force(site, member, NEW_VIP, OLD_VIP);
}

fn assert_in_force(site: &GuestSite, member: &Daemon, served: &str, absent: &str) {
    let (_, services) = member.get("/v1/services").expect("the API replies");
    assert!(services.contains(served) && !services.contains(absent), "{services}");
    assert_served(site, served);
    assert_kernel_receives(site, absent);
    assert!(member.is_ready());
    assert!(!member.log().contains("cannot update forwarding tables"));
}

/// Reloads the member with `config`, waits for the result, and returns whether it was accepted.
pub(crate) fn reload(member: &Daemon, config: &str) -> bool {
    let counters = || {
        let (_, text) = member.get("/metrics")?;
        let count = |result| {
            let is_wanted = |name: &str| {
                name.starts_with("phalanx_reloads_total") && metrics::label(name, "result") == Some(result)
            };
            metrics::samples(&text).find(|(name, _)| is_wanted(name)).map(|(_, value)| value as u64)
        };
        count("done").zip(count("refused"))
    };
    let results = || {
        let log = member.log();
        log.matches("configuration reloaded").count() + log.matches("reload refused").count()
    };
    let (logged, mut before, mut after) = (results(), None, None);
    within(60, "the metrics can be read", || {
        before = counters();
        before.is_some()
    });
    member.process.configure(config).expect("write the configuration");
    member.process.reload().expect("send SIGHUP");
    // The log is much cheaper to poll than the metrics of many services.
    within(120, "the reload is logged", || results() > logged);
    within(60, "the reload is counted", || {
        after = counters();
        after.is_some() && after != before
    });
    before.zip(after).is_some_and(|((done_before, _), (done, _))| done > done_before)
}

/// Routes 198.18.0.0/15 and 2001:db8::/32 to the member. The backend accepts all of these addresses. So does the member's kernel, which
/// therefore resets every connection whose packets reach it.
pub(crate) fn route_test_prefixes(site: &GuestSite) {
    site.router.ip("route add 198.18.0.0/15 via 10.9.1.11\nroute add 2001:db8::/32 via fd09:1::11");
    for host in [&site.member, &site.neighbour] {
        host.ip("route add local 198.18.0.0/15 dev lo\nroute add local 2001:db8::/32 dev lo");
    }
}

/// Asserts that `vip` is served. Requires [`route_test_prefixes`].
pub(crate) fn assert_served(site: &GuestSite, vip: &str) {
    site.client.upload(vip, 100, 20).unwrap_or_else(|error| panic!("upload to {vip}: {error}"));
}

/// Asserts that the member's kernel receives packets for `address`. Requires [`route_test_prefixes`].
pub(crate) fn assert_kernel_receives(site: &GuestSite, address: &str) {
    let result = site.client.upload(address, 100, 20).map_err(|error| error.kind());
    assert_eq!(result, Err(ErrorKind::ConnectionRefused), "connection to {address}");
}

/// A value of `net.core.optmem_max` on a host. Dropping it restores the previous one.
pub(crate) struct Optmem<'a> {
    host: &'a Host,
    previous: String,
}

impl<'a> Optmem<'a> {
    const PATH: &'static str = "/proc/sys/net/core/optmem_max";

    pub(crate) fn set(host: &'a Host, bytes: u32) -> Self {
        let previous = std::fs::read_to_string(Self::PATH).expect("read optmem_max");
        let optmem = Self { host, previous };
        optmem.write(&bytes.to_string()).expect("write optmem_max");
        optmem
    }

    fn write(&self, value: &str) -> std::io::Result<()> {
        // Before Linux 6.8 the setting is global, and only the initial namespace has the file.
        self.host
            .netns
            .sysctl(&[("net/core/optmem_max", value)])
            .or_else(|_| std::fs::write(Self::PATH, value))
    }
}

impl Drop for Optmem<'_> {
    fn drop(&mut self) {
        let _ = self.write(&self.previous);
    }
}
