//! A starting member stays out while its cluster runs without it, and starts alone if it does not.

use std::process::Command;
use std::time::Duration;

use phalanx_integration::{
    PrintLogsOnPanic, SOON, configuration, forwarder, ip, poll_until, program, site, start_members, stdout_of,
};
use phalanx_lab::network::CLIENT_INTERFACE;
use phalanx_lab::{Lab, LabAction, LabOptions, Mistake, Topology, metrics};
use tempfile::TempDir;

/// How long a mistake lasts: three times `cluster.bootstrap_wait`. The lab then checks that the member is not ready.
const UNCORRECTED: Duration = Duration::from_secs(6);

/// The time in which a busy kernel verifies the programs of a starting member with tc or XDP.
const VERIFICATION: Duration = Duration::from_secs(5);

/// One machine of two must be serving this long after a power failure.
const STARTS_ALONE: Duration = Duration::from_secs(10);

/// Two members without clients.
struct Pair {
    lab: Lab,
    _logs: PrintLogsOnPanic,
    directory: TempDir,
}

impl Pair {
    fn start(topology: Topology, ipv6: bool) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let keep = Some(directory.path().to_owned());
        let options = LabOptions { members: 2, topology, ipv6, keep, ..site(0, &[]) };
        let mut lab = Lab::new(options).expect("a site");
        start_members(&mut lab);
        Self { lab, _logs: PrintLogsOnPanic(directory.path().to_owned()), directory }
    }

    /// Waits until member 2 answers `/healthz` with this status, and a body that contains `words`.
    fn await_health(&mut self, within: Duration, status: u16, words: &str) {
        poll_until(&mut self.lab, within, &format!("status {status} with {words:?}"), |lab| {
            let health = metrics::get(&lab.world().members[1].netns, "/healthz");
            health.is_ok_and(|(found, body)| found == status && body.contains(words))
        });
    }

    /// Restarts member 2 with a mistake. It must name the cause, and join once the mistake is corrected.
    fn assert_stays_out(&mut self, mistake: Mistake, cause: &str) {
        self.restart_with(mistake, cause);
        self.assert_joins();
    }

    /// Restarts member 2 with a mistake, and waits until it names the cause. Returns how long the mistake lasts.
    fn restart_with(&mut self, mistake: Mistake, cause: &str) -> Duration {
        let length = if forwarder().is_in_kernel() { UNCORRECTED + VERIFICATION } else { UNCORRECTED };
        self.lab.carry_out(LabAction::RestartWith(mistake, 2, length)).expect("a restart");
        self.await_health(length, 503, cause);
        length
    }

    fn assert_joins(&mut self) {
        self.await_health(SOON, 200, "");
        assert_eq!(self.lab.problems(), [""; 0]);
    }

    /// Kills both members, runs `meanwhile`, and starts member 2, which must become ready.
    fn assert_starts_alone(mut self, meanwhile: impl FnOnce(&Lab)) {
        for id in [1, 2] {
            self.lab.carry_out(LabAction::Kill(id)).expect("a kill");
        }
        poll_until(&mut self.lab, SOON, "the router has removed its route", |lab| {
            let world = lab.world();
            ip(&world.router, &format!("route show exact {}", world.service())).is_empty()
        });
        meanwhile(&self.lab);
        self.lab.carry_out(LabAction::Join(Some(2))).expect("a start");
        self.await_health(STARTS_ALONE, 200, "");
    }
}

#[test]
fn member_with_a_wrong_key_or_behind_a_firewall_stays_out_with_arp_and_static_routes() {
    each_mistake_keeps_the_member_out(Topology::Arp, false);
    each_mistake_keeps_the_member_out(Topology::Routed, true);
}

#[test]
fn member_with_a_wrong_key_or_behind_a_firewall_stays_out_with_ndp_and_bgp() {
    each_mistake_keeps_the_member_out(Topology::Arp, true);
    each_mistake_keeps_the_member_out(Topology::Bgp, false);
}

fn each_mistake_keeps_the_member_out(topology: Topology, ipv6: bool) {
    let mut pair = Pair::start(topology, ipv6);
    pair.assert_stays_out(Mistake::WrongKey, "different cluster key");
    pair.assert_stays_out(Mistake::Firewall, "another member serves the VIP");
}

#[test]
fn member_that_has_the_vip_as_a_backend_stays_out() {
    for (topology, ipv6) in [(Topology::Arp, false), (Topology::Lan, true)] {
        let mut pair = Pair::start(topology, ipv6);
        let host = &pair.lab.world().members[1].netns;
        let vip = pair.lab.world().service();
        host.sysctl(&[("net/ipv4/conf/all/arp_ignore", "1")]).expect("sysctl");
        ip(host, &format!("address add {vip} dev lo"));
        pair.assert_stays_out(Mistake::Firewall, "another member serves the VIP");
    }
}

/// A member that does not advertise pings no VIP, so only the hellos are left.
#[test]
fn hellos_of_a_seed_keep_a_member_out() {
    let mut pair = Pair::start(Topology::Arp, false);
    configuration(pair.directory.path(), 2, "seeds = [\"", "advertise = false\nseeds = [\"1@");
    let length = pair.restart_with(Mistake::Firewall, "member 1 is running on the LAN");
    poll_until(&mut pair.lab, length, "the problem is a warning, since the peer serves", |lab| {
        let problems = phalanx_integration::http::problems(&lab.world().members[1].netns);
        problems.iter().any(|one| one["code"] == "member_cannot_join" && one["severity"] == "warning")
    });
    pair.assert_joins();
}

#[test]
fn member_starts_alone_although_a_kernel_answers_for_the_vip() {
    for ipv6 in [false, true] {
        let pair = Pair::start(Topology::Arp, ipv6);
        let file = pair.directory.path().join("member1.toml");
        pair.assert_starts_alone(|lab| {
            // A BPF program outlives its daemon, and would answer in the kernel's place.
            stdout_of(
                &lab.world().members[0].netns,
                Command::new(program()).args(["detach", "--config"]).arg(file),
            );
            let vip = lab.world().service();
            ip(&lab.world().members[0].netns, &format!("address add {vip} dev {CLIENT_INTERFACE}"));
        });
    }
}

#[test]
fn member_starts_alone_although_the_router_returns_its_pings() {
    Pair::start(Topology::Lan, false).assert_starts_alone(|lab| {
        let world = lab.world();
        ip(&world.router, &format!("route replace {} via {}", world.service(), world.members[1].v4));
    });
}
