//! The order and the number of notes.

use super::*;

#[test]
fn notes_on_behaviour_come_before_the_summaries() {
    let notes = outcome(DIRECT_ROUTING.as_bytes(), &options()).notes;
    assert!(notes.is_sorted_by_key(|note| note.is_harmless), "{notes:#?}");
    let shown = |text: &str| notes.iter().map(ToString::to_string).find(|note| note.contains(text)).unwrap();
    assert!(
        shown("no VRRP;")
            .starts_with("k.conf:3: harmless: authentication, router_id, state, virtual_router_id: ")
    );
    assert!(shown("notify_down").starts_with("k.conf:37: left out: "));
    assert!(shown("connections reset").ends_with("(also line 41)."));
}

#[test]
fn hooks_of_a_sync_group_are_not_harmless() {
    let group = "vrrp_sync_group g {\ngroup {\na\n}\nnotify_master /bin/promote\n}\n".to_owned();
    accepted(group + &real_server("")).notes(1, "harmless").notes(5, "left out: notify_master");
}

#[test]
fn spellings_that_keepalived_misreads_are_noted() {
    for lines in [
        "tcp_check",
        "Weight 2",
        "TCP_CHECK { delay_loop 4s }",
        "TCP_CHECK { delay_loop 4; }",
        "HTTP_GET { url { path '/a' } }",
        "HTTP_GET { url { path /a\\!b } }",
    ] {
        accepted(real_server(lines)).notes(5, "misread this spelling");
    }
    accepted(real_server("HTTP_GET{ url { path \"/a!b\" } }"))
        .has("path = \"/a!b\"")
        .is_silent_on("spelling");
    for text in [DIRECT_ROUTING, NAT] {
        accepted(text).is_silent_on("spelling");
    }
}
