use std::net::Ipv4Addr;

use super::*;
use crate::{MemberReplies, MemberTotals, WireUsage};

const WEB: ServiceKey =
    ServiceKey { address: IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), port: 80, protocol: 6 };
const PREVIOUS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 1, 5));
const SPEC: TakeoverSpec<'_> =
    TakeoverSpec { name: "web", service: WEB, previous: PREVIOUS, idle_timeout: Duration::from_secs(60) };

/// Two members in virtual time.
struct Cluster {
    now: Instant,
    view: BTreeSet<MemberId>,
    monitors: [TakeoverMonitor; 2],
    samples: [TakeoverSample; 2],
}

impl Cluster {
    /// Returns a cluster whose first member has just forwarded a packet for the VIP.
    fn receiving(is_dry_start: bool) -> Self {
        let sample = TakeoverSample { to_previous: 0, to_vip: 0, is_advertised: !is_dry_start, is_dry_start };
        let view = [1, 2, 3].map(MemberId).into();
        let mut cluster =
            Self { now: Instant::now(), view, monitors: Default::default(), samples: [sample; 2] };
        cluster.run(1);
        cluster.samples[0].to_vip += 1;
        cluster.run(1);
        cluster
    }

    fn run(&mut self, seconds: u64) -> TakeoverState {
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            for (monitor, sample) in self.monitors.iter_mut().zip(self.samples) {
                monitor.update(self.now, self.view.clone(), [((WEB, PREVIOUS), sample)].into_iter());
            }
        }
        self.evaluate(|_| {}).state
    }

    fn evaluate(&self, change: impl FnOnce(&mut MemberReplies<MemberTotals>)) -> Takeover {
        SPEC.evaluate(Some(&self.totals(change)), &[])
    }

    fn totals(&self, change: impl FnOnce(&mut MemberReplies<MemberTotals>)) -> ClusterTotals {
        let report = |monitor: &TakeoverMonitor| MemberTotals {
            settled_view: Some(7),
            takeovers: monitor.observations(),
            ..MemberTotals::default()
        };
        let received = (1..).map(MemberId).zip(self.monitors.iter().map(report)).collect();
        let mut reports = MemberReplies {
            received,
            absent: BTreeSet::new(),
            has_hidden_rows: false,
            other_sites: crate::OtherSites::default(),
        };
        change(&mut reports);
        ClusterTotals::new(self.now, &reports)
    }
}

fn second(reports: &mut MemberReplies<MemberTotals>) -> &mut MemberTotals {
    reports.received.get_mut(&MemberId(2)).unwrap()
}

#[test]
fn safe_after_idle_timeout_without_a_packet_on_any_member() {
    let mut cluster = Cluster::receiving(false);
    assert_eq!(cluster.run(50), TakeoverState::Quiet);
    cluster.samples[1].to_previous += 1;
    assert_eq!(cluster.run(60), TakeoverState::Quiet);
    assert_eq!(
        cluster.evaluate(|_| {}).summary,
        "none seen for 59s; idle connections may remain for another 1s"
    );
    assert_eq!(cluster.run(1), TakeoverState::Safe);
    assert_eq!(cluster.evaluate(|_| {}).summary, "safe: none for 1m, the service's idle_timeout");
}

#[test]
fn time_before_the_switch_and_after_a_switch_back_does_not_count() {
    let mut cluster = Cluster::receiving(true);
    assert_eq!(cluster.run(100), TakeoverState::Waiting);
    for sample in &mut cluster.samples {
        (sample.is_dry_start, sample.is_advertised) = (false, true);
    }
    assert_eq!(cluster.run(100), TakeoverState::Waiting, "no packet has arrived since the switch");
    cluster.samples[0].to_vip += 1;
    assert_eq!((cluster.run(60), cluster.run(1)), (TakeoverState::Quiet, TakeoverState::Safe));
    for sample in &mut cluster.samples {
        sample.is_advertised = false;
    }
    assert_eq!(cluster.run(100), TakeoverState::Waiting);
}

#[test]
fn departure_or_restart_of_a_member_restarts_the_quiet_time() {
    let mut cluster = Cluster::receiving(false);
    assert_eq!(cluster.run(60), TakeoverState::Safe);
    cluster.view.remove(&MemberId(3));
    assert_eq!((cluster.run(60), cluster.run(1)), (TakeoverState::Quiet, TakeoverState::Safe));
    cluster.monitors[1] = TakeoverMonitor::default();
    assert_eq!((cluster.run(60), cluster.run(1)), (TakeoverState::Quiet, TakeoverState::Safe));
}

#[test]
fn never_safe_with_a_connection_or_without_every_members_report() {
    let mut cluster = Cluster::receiving(false);
    assert_eq!(cluster.run(60), TakeoverState::Safe);
    let mut counts = WireUsage::default();
    counts.active = 2;
    let active =
        cluster.evaluate(|reports| second(reports).backends = [((WEB, PREVIOUS.into()), counts)].into());
    assert_eq!((active.state, &*active.summary), (TakeoverState::Active, "2 connections still go to it"));
    for (takeover, expected) in [
        (cluster.evaluate(|reports| reports.absent = [MemberId(3)].into()), "no report from member 3"),
        (cluster.evaluate(|reports| second(reports).takeovers.clear()), "no report from member 2"),
        (
            cluster.evaluate(|reports| second(reports).settled_view = None),
            "connections are moving between members",
        ),
        (SPEC.evaluate(Some(&cluster.totals(|_| {})), &[4, 5].map(MemberId)), "no report from members 4, 5"),
        (SPEC.evaluate(None, &[]), "the members have not reported yet"),
    ] {
        assert_eq!(
            (takeover.state, takeover.summary),
            (TakeoverState::Unknown, format!("unknown: {expected}"))
        );
    }
}
