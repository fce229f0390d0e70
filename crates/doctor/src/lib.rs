//! The tests of `phalanx doctor` (docs/contributing/design/doctor.md).
//!
//! Each member runs [`examine`] on the [`Facts`] that its daemon has collected, and the member that was asked [`merge`]s
//! the results. Each check is a file in `checks/`.
//!
//! Invariants: probes go only to the cluster's members, backends and VIPs. No result changes the view, a backend's health
//! or a client's flow record. A test without a clear result is untested, never passed.

mod checks;
mod facts;
mod findings;
mod packets;
mod rounds;
mod routes;
mod tap;
mod witness;

use phalanx_admin::DoctorCheck;
use phalanx_config::ServiceSpec;
use phalanx_forwarder::Forwarder;

pub use checks::source_prefix::{UnansweredSource, silent_prefixes, unanswered_sources};
pub use facts::{Channels, Facts, FirewallDisagreement, HandOffPath, HostInfo, Peer, Quic};
pub use findings::merge;
pub use phalanx_host::path_mtu::black_holes::CLIENT_MTU;
pub use witness::{ProbeKind, Watch, Witness};

use findings::Findings;

/// Runs this member's checks in parallel. It blocks for up to 5 s.
pub fn examine(facts: &Facts, forwarder: &dyn Forwarder, witness: &dyn Witness) -> Vec<DoctorCheck> {
    use checks::{
        backends, bgp, channels, clients, clocks, firewall, host, mtu, source_filter, source_prefix,
        stateful_filter, vips,
    };
    type Check<'a> = &'a (dyn Fn(&Facts, &mut Findings) -> anyhow::Result<()> + Sync);

    let all: [(&str, &str, Check<'_>); _] = [
        ("gossip", "gossip between each pair of members, in both directions", &channels::gossip),
        ("quic", "replication between each pair of members, in both directions", &channels::quic),
        ("handoffs", "small and full-size hand-offs between each pair of members", &channels::hand_offs),
        ("mtu", "the path MTU from each member to each member and backend", &mtu::check),
        ("source_filter", "members may send with a client's source address", &|facts, findings| {
            source_filter::check(facts, witness, findings)
        }),
        (
            stateful_filter::NAME,
            "no filter between the members tracks TCP connections",
            &|facts, findings| stateful_filter::check(facts, witness, findings),
        ),
        ("backends", "each backend receives each member's packets, and replies", &|facts, findings| {
            backends::check(facts, forwarder, findings)
        }),
        (
            source_prefix::NAME,
            "each backend with source NAT can reply to its source prefix",
            &|facts, findings| source_prefix::check(facts, forwarder, findings),
        ),
        ("vips", "members, and no other hosts, answer for each VIP", &vips::check),
        (clients::NAME, "each member that sends replies has a route to the clients", &clients::check),
        (bgp::NAME, "each member's BGP and BFD sessions", &|facts, findings| {
            bgp::check(facts, findings);
            Ok(())
        }),
        ("clocks", "the members' clocks agree within a second", &clocks::check),
        ("firewall", "each member's firewall passes the cluster's traffic", &firewall::check),
        ("host", "each member's sysctls and interfaces", &host::check),
    ];
    let has_source_nat =
        facts.config.services.iter().any(|service| service.method == phalanx_flow::Method::Snat);
    let mut checks: Vec<DoctorCheck> = std::thread::scope(|scope| {
        let threads = all.map(|(name, description, check)| {
            let run = move || {
                let mut findings = Findings::new(facts.config.member.id, name, description);
                if let Err(error) = check(facts, &mut findings) {
                    findings.not_run(&error);
                }
                findings
            };
            (name, description, std::thread::Builder::new().spawn_scoped(scope, run))
        });
        let join =
            |(name, description, thread): (_, _, std::io::Result<std::thread::ScopedJoinHandle<'_, _>>)| {
                let findings = thread.ok().and_then(|thread| thread.join().ok()).unwrap_or_else(|| {
                    let mut findings = Findings::new(facts.config.member.id, name, description);
                    findings.not_run(&anyhow::anyhow!("its thread did not start or finish"));
                    findings
                });
                findings.into_check()
            };
        threads
            .into_iter()
            .map(join)
            .filter(|check| check.name != bgp::NAME || facts.peerings.is_some())
            .filter(|check| check.name != source_prefix::NAME || has_source_nat)
            .filter(|check| {
                check.name != clients::NAME
                    || facts.config.services.iter().any(ServiceSpec::replies_through_members)
            })
            .collect()
    });
    // Such a filter also drops the backends' answers to the probes of the source prefix.
    if checks.iter().any(|check| check.name == stateful_filter::NAME && check.failed > 0)
        && let Some(check) = checks.iter_mut().find(|check| check.name == source_prefix::NAME)
    {
        findings::void_failures(
            check,
            "remove the filter that the check stateful_filter has found, and test again",
        );
    }
    checks
}
