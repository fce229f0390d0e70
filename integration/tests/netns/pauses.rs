//! Members that get no CPU time name the pause, and blame nothing else. Needs root.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, UNIX_EPOCH};

use phalanx_integration::{Site, until};
use serde_json::{Value, json};

fn pair() -> Site {
    let mut site = Site::builder(2).on_link().build();
    site.file.member_lines = "answer_arp = true".to_owned();
    site.start(&site.web());
    site
}

/// Stops the members `times` times for `off_ms`, and lets them run for 0.1 s after each.
fn starve(site: &mut Site, ids: &[u32], off_ms: u64, times: u32) {
    for _ in 0..times {
        ids.iter().for_each(|id| site.member_mut(*id).pause().expect("SIGSTOP"));
        sleep(Duration::from_millis(off_ms));
        ids.iter().for_each(|id| site.member_mut(*id).resume().expect("SIGCONT"));
        sleep(Duration::from_millis(100));
    }
}

fn events(site: &Site) -> Vec<Value> {
    site.ask(1, "/v1/events?limit=1000")["events"].as_array().cloned().expect("a list")
}

#[test]
fn single_pause_is_reported_with_its_length_by_both_members() {
    let mut site = pair();
    starve(&mut site, &[2], 3400, 1);
    until("the pause is the only problem", || {
        let list = site.ask(1, "/v1/problems?wait=true");
        let [problem] = &list["problems"].as_array().expect("a list")[..] else { return false };
        let detail = problem["detail"].as_str().expect("a detail");
        json!([problem["code"], problem["subject"]["member"], problem["seen_by"]])
            == json!(["member_paused", 2, [1, 2]])
            && detail.contains("for up to 3.")
            && detail.contains("snapshot")
    });
    let blames_network = |event: &Value| {
        event["text"].as_str().is_some_and(|text| text.contains("may be partitioned"))
            && event["seen_by"].as_array().is_some_and(|members| members.contains(&json!(2)))
    };
    assert_eq!(events(&site).into_iter().find(blames_network), None);
}

#[test]
fn starved_members_blame_neither_links_nor_firewalls() {
    let mut site = pair();
    // On a busy machine, a member may have reported its slow join.
    let started_ms = UNIX_EPOCH.elapsed().expect("a time after 1970").as_millis() as u64;
    starve(&mut site, &[2], 900, 20);
    starve(&mut site, &[1, 2], 2000, 7);
    site.until_settled();
    let mut codes: BTreeSet<String> = events(&site)
        .iter()
        .filter(|event| event["at_ms"].as_u64().expect("a time") >= started_ms)
        .filter_map(|event| Some(event["code"].as_str()?.to_owned()))
        .collect();
    // A peer cannot know of a pause until it has ended.
    codes.remove("member_down");
    assert_eq!(codes, ["member_paused".to_owned()].into());
    assert!(!site.log(2).contains("forwarder stalled"), "{}", site.log(2));
}
