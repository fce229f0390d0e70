//! The trials of the rules by which source NAT follows its servers. Each has a negative control.

use std::time::Duration;

use phalanx_sim::aimed_trials::Trial;
use phalanx_sim::faults::Fault;
use phalanx_sim::runner::{self, Options};
use phalanx_sim::world::Report;

/// Just after the trials' checkpoint, in seconds.
const CHECKPOINT: Option<f64> = Some(112.0);

fn run(name: &str, fault: Option<Fault>, until: Option<f64>) -> Report {
    let trial = Trial::named(name);
    assert!(trial.is_some(), "{name}");
    runner::run(0, Options { trial, fault, until, snat: true, ..Options::default() })
}

fn broken(name: &str, fault: Option<Fault>) -> u64 {
    run(name, fault, None).broken_since(Duration::ZERO)
}

#[test]
fn no_client_sees_a_refusal_or_waits_and_the_copy_only_saves_time() {
    let outcome = |fault| {
        let report = run("backends-refuse", fault, CHECKPOINT);
        assert_eq!((report.broken_at.len(), report.foreign_segments), (0, 0));
        (report.sources.refused > 0, report.sources.late > 0)
    };
    assert_eq!(outcome(None), (false, false));
    assert_eq!(outcome(Some(Fault::SynCopyLost)), (false, true));
    assert!(outcome(Some(Fault::OlderMember)).0);
    assert_eq!(broken("backend-refuses+crash", None), 0);
}

#[test]
fn closed_and_reset_connections_free_their_sources() {
    let counts = run("servers-reset", None, CHECKPOINT).sources;
    assert!(counts.closed > 300 && counts.lingering == 0, "{counts:?}");
    let counts = run("servers-reset", Some(Fault::OlderMember), CHECKPOINT).sources;
    assert!(counts.lingering > counts.closed / 2, "{counts:?}");
}

#[test]
fn forged_segments_end_no_connection_that_older_members_keep() {
    assert_eq!(broken("forged-replies", None), 0);
    for fault in [Fault::ResetBelieved, Fault::FinNotCompared] {
        assert!(broken("forged-replies", Some(fault)) > 0, "{}", fault.name());
    }
    // A RST in the client's name ends an idle record in every release.
    assert!(broken("forged-both-ways", None) <= broken("forged-both-ways", Some(Fault::OlderMember)));
}

#[test]
fn lost_connections_are_reset_promptly_but_not_while_their_holders_are_suspected() {
    assert_eq!(run("crash+crash", None, CHECKPOINT).sources.hanging, 0);
    assert!(run("crash+crash", Some(Fault::OlderMember), CHECKPOINT).sources.hanging > 0);
    assert_eq!(broken("crash,stall+stall", None), 0);
    assert!(broken("crash,stall+stall", Some(Fault::SettledAtOnce)) > 0);
}
