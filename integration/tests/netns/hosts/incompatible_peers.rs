//! Tests members with incompatible keys, IDs or services.

use std::time::Duration;

use phalanx_integration::{at, configuration, poll_until, site, start_members};
use phalanx_lab::{Lab, LabAction, LabOptions, metrics};
use serde_json::Value;

/// A generous timeout, because the machine may be busy.
const SOON: Duration = Duration::from_secs(40);

/// Starts a cluster of `members` members, with one spare host.
fn cluster(members: u32) -> (Lab, tempfile::TempDir) {
    let keep = tempfile::tempdir().expect("a directory");
    let options = LabOptions {
        members,
        traffic: false,
        connections: 0,
        keep: Some(keep.path().to_owned()),
        // This event never fires. It makes the lab create a spare member host.
        ..site(0, &[at(3600.0, LabAction::Join(None))])
    };
    let mut lab = Lab::new(options).expect("a site");
    start_members(&mut lab);
    poll_until(&mut lab, SOON, "active members", |lab| active(lab, 1) == members as usize);
    (lab, keep)
}

fn ask(lab: &Lab, number: u32, path: &str) -> Option<(u16, Value)> {
    let (status, body) = metrics::get(&lab.world().members[number as usize - 1].netns, path).ok()?;
    Some((status, serde_json::from_str(&body).expect("JSON")))
}

fn active(lab: &Lab, number: u32) -> usize {
    let response = ask(lab, number, "/v1/members").map(|(_, response)| response);
    let members = response.and_then(|response| response["members"].as_array().cloned()).unwrap_or_default();
    members.iter().filter(|member| member["state"] == "active").count()
}

/// Returns true if member `number` has a warning that contains all of `words`.
fn warns(lab: &Lab, number: u32, words: &[&str]) -> bool {
    let response = ask(lab, number, "/v1/members").map(|(_, response)| response);
    let warnings = response.and_then(|response| response["warnings"].as_array().cloned()).unwrap_or_default();
    warnings.iter().any(|warning| words.iter().all(|word| warning.to_string().contains(word)))
}

fn address(lab: &Lab, number: u32) -> String {
    lab.world().members[number as usize - 1].v4.to_string()
}

#[test]
fn members_with_different_keys_name_each_other_in_a_warning() {
    let (mut lab, keep) = cluster(1);
    phalanx_config::keys::generate(&keep.path().join("other.key")).expect("a key");
    configuration(keep.path(), 2, "cluster.key", "other.key");
    lab.carry_out(LabAction::Join(Some(2))).expect("start");
    let (first, second) = (address(&lab, 1), address(&lab, 2));
    poll_until(&mut lab, SOON, "a warning on both sides", |lab| {
        warns(lab, 1, &[&second, "different cluster key"])
            && warns(lab, 2, &[&first, "different cluster key"])
    });
    assert_eq!(lab.problems(), [""; 0]);
}

/// A duplicate member ID is refused even when there is no third member that could report the conflict.
#[test]
fn duplicate_id_is_refused_by_the_member_that_has_it() {
    let (mut lab, keep) = cluster(1);
    configuration(keep.path(), 2, "id = 2", "id = 1");
    lab.carry_out(LabAction::Join(Some(2))).expect("start");
    poll_until(&mut lab, SOON, "a refusal", |lab| !lab.problems().is_empty());
    let response = lab.problems()[0].clone();
    assert!(
        response.contains("exit status 2") && response.contains("member.id") && response.contains("in use"),
        "{response}"
    );
    poll_until(&mut lab, SOON, "the first goes on", |lab| active(lab, 1) == 1);
}

#[test]
fn member_with_different_services_joins_and_both_sides_warn() {
    let (mut lab, keep) = cluster(2);
    configuration(keep.path(), 3, "port = 80", "port = 8080");
    lab.carry_out(LabAction::Join(Some(3))).expect("start");
    poll_until(&mut lab, SOON, "three members", |lab| (1..=3).all(|number| active(lab, number) == 3));
    poll_until(&mut lab, SOON, "a warning on both sides", |lab| {
        warns(lab, 1, &["services of member 3 on VIP", "drops"]) && warns(lab, 3, &["services of member 1"])
    });
    for number in 1..=2 {
        configuration(keep.path(), number, "port = 80", "port = 8080");
        lab.carry_out(LabAction::Reload(Some(number))).expect("SIGHUP");
    }
    poll_until(&mut lab, SOON, "no warning", |lab| {
        (1..=3).all(|number| !warns(lab, number, &["services of"]))
    });
    assert_eq!(lab.problems(), [""; 0]);
}
