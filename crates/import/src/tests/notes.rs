//! The order and the number of notes.

use super::*;
use crate::Importance;

#[test]
fn notes_on_behaviour_come_after_the_summaries() {
    let notes = outcome(DIRECT_ROUTING.as_bytes(), &options()).notes;
    assert!(notes.is_sorted_by_key(|note| !note.is_summary()), "{notes:#?}");
    let shown = |text: &str| notes.iter().map(ToString::to_string).find(|note| note.contains(text)).unwrap();
    assert!(
        shown("no VRRP;")
            .starts_with("k.conf:3: harmless: authentication, router_id, state, virtual_router_id: ")
    );
    assert!(shown("notify_down").starts_with("k.conf:37: left out: "));
    assert!(shown("connections reset").ends_with("(also line 41)."));
}

#[test]
fn losses_come_last_and_changes_of_traffic_before_them() {
    let text = "global_defs {\nlvs_timeouts tcpfin 720\n}\n\
                virtual_server 192.0.2.1 53 {\nlb_kind DR\nreal_server 10.0.1.21 53 {\nPING_CHECK\n}\n}\n\
                virtual_server 192.0.2.2 80 {\nlb_kind FNAT\n}";
    let notes = accepted(text).notes;
    let at = |words: &str| notes.iter().position(|note| note.message.contains(words)).unwrap();
    let order = ["harmless", "tcpfin", "there is no protocol", "PING_CHECK", "full NAT"].map(at);
    assert!(order.is_sorted() && order[3..] == [notes.len() - 2, notes.len() - 1], "{notes:#?}");
}

#[test]
fn notes_that_need_an_action_come_after_those_that_describe() {
    let text = "vrrp_script a {\nscript \"/usr/bin/killall -0 haproxy\"\n}\nvrrp_instance a {\ninterface eth0\n\
                virtual_ipaddress {\n192.0.2.1\n}\ntrack_script {\na\n}\nnotify_master /bin/promote\n}";
    let notes = accepted(text).notes;
    assert!(notes.is_sorted_by_key(|note| note.message.starts_with("review: ")), "{notes:#?}");
    let at = |words: &str| notes.iter().position(|note| note.message.contains(words)).unwrap();
    assert!(["becomes a hook", "primary_only", "sends a signal"].map(at).is_sorted(), "{notes:#?}");
}

#[test]
fn every_lost_service_backend_and_check_is_a_loss() {
    let losses = |text: &str| -> Vec<usize> {
        let notes = outcome(text.as_bytes(), &options()).notes;
        let lost = notes.iter().filter(|note| note.importance == Importance::Loss);
        lost.map(|note| note.locations[0].line).collect()
    };
    let group = "virtual_server_group g {\n192.0.2.1 80\nwww 80\n}\nvirtual_server group g {\n}";
    for (text, line) in [
        (server("") + &server(""), 5),
        (server("").replace("192.0.2.1", "127.0.0.1"), 1),
        (group.to_owned(), 3),
        (server("real_server 10.0.1.21 80\nreal_server www 80"), 4),
        (server("real_server 10.0.1.21 80\nsorry_server 192.0.2.1 80"), 4),
        (server("") + "real_server 10.0.1.21 80", 5),
        (server("TCP_CHECK"), 3),
        (real_server("TCP_CHECK").replace(" 80 ", " 0 "), 5),
        ("-A -t 192.0.2.1:80\n-a -t 192.0.2.1:80 -r www".to_owned(), 2),
    ] {
        assert_eq!(losses(&text), [line], "{text}");
    }
    assert_eq!(losses(&real_server("weight x\nnotify_up /bin/page")), [0; 0]);
}

#[test]
fn lost_real_server_is_a_warning() {
    let warnings = |text: &str| outcome(text.as_bytes(), &options()).result.unwrap().warnings;
    for text in [
        server("real_server 10.0.1.21 80\nreal_server www 80"),
        server("real_server 10.0.1.21 80\nsorry_server 192.0.2.1 80"),
        "-A -t 192.0.2.1:80\n-a -t 192.0.2.1:80 -r www".to_owned(),
    ] {
        assert_eq!(
            warnings(&text),
            ["1 server is left out: see the notes before you switch the traffic"],
            "{text}"
        );
    }
    assert!(warnings(&real_server("")).is_empty());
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
