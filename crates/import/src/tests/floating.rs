//! Files with only VRRP, and database pairs.

use std::process::Command;
use std::time::Duration;

use phalanx_config::{Active, OnMembers, Priority};

use super::*;

/// An instance with the address 10.0.1.100 on line 3, and these lines, which start on line 5.
fn instance(lines: &str) -> String {
    format!("vrrp_instance web {{\nvirtual_ipaddress {{\n10.0.1.100/24\n}}\n{lines}\n}}\n")
}

/// [`instance`] that tracks a script with these lines, which start on line 8.
fn tracked(lines: &str) -> String {
    instance("track_script { alive }") + &format!("vrrp_script alive {{\n{lines}\n}}\n")
}

fn pair(real_server: &str) -> String {
    instance("nopreempt")
        + &format!(
            "virtual_server 10.0.1.100 3306 {{\nprotocol TCP\nlb_kind DR\nreal_server {real_server} 3306 {{\n\
             notify_down /bin/stop-keepalived\nTCP_CHECK {{\n}}\n}}\n}}\n"
        )
}

fn settings(imported: &Accepted) -> Vec<OnMembers> {
    imported.config.services.iter().map(|service| service.on_members.clone().unwrap()).collect()
}

/// Returns what a command prints, or `None` if it fails.
fn run(command: &[String], reason: &str) -> Option<String> {
    let output =
        Command::new(&command[0]).args(&command[1..]).env("PHALANX_REASON", reason).output().unwrap();
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap().trim().to_owned())
}

#[test]
fn address_becomes_tcp_and_udp_on_one_member_at_a_time() {
    let imported = accepted(instance("priority 150\nnopreempt"));
    assert_eq!(imported.names(), ["tcp-10.0.1.100-all", "udp-10.0.1.100-all"]);
    let takeover_delay = Duration::from_millis(3414);
    let expected = OnMembers {
        active: Active::One,
        priority: Priority::Own(150),
        preempt: false,
        takeover_delay: Some(takeover_delay),
        ..OnMembers::default()
    };
    assert_eq!(settings(&imported), [expected.clone(), expected]);
    assert!(imported.config.services.iter().all(|service| service.resets_on_move()));
    imported.has("answer_arp = true").has("advertise = false").notes(0, "or each takes the VIP");

    let imported = accepted(instance("state MASTER\nnopreempt\npreempt_delay 30"));
    assert!(settings(&imported)[0].preempt);
    imported.notes(6, "ignores it with state MASTER").notes(7, "left out: preempt_delay");
}

#[test]
fn addresses_of_an_instance_and_of_a_sync_group_move_together() {
    let other = |name: &str, addresses: &str| {
        format!("vrrp_instance {name} {{\npriority 90\nvirtual_ipaddress {{\n{addresses}\n}}\n}}\n")
    };
    let text = instance("")
        + &other("inner", "10.0.0.1")
        + &other("alone", "10.0.1.101")
        + &other("two", "2001:db8::2\n2001:db8::1")
        + "vrrp_sync_group both {\ngroup {\nweb\ninner\n}\nnotify /bin/echo\n}\n";
    let imported = accepted(text);
    let groups: Vec<String> =
        settings(&imported).into_iter().step_by(2).map(|one| one.group.unwrap_or_default()).collect();
    assert_eq!(groups, ["with-10.0.0.1", "with-10.0.0.1", "", "with-2001_db8__1", "with-2001_db8__1"]);
    imported.notes(7, "priority and nopreempt of the first").is_silent_on("left out");
    let [hook] = &imported.config.hooks[..] else { panic!("{}", imported.toml) };
    assert_eq!(hook.addresses.len(), 1);
    assert_eq!(run(hook.on_take.as_ref().unwrap(), "").unwrap(), "GROUP both MASTER 0");
}

#[test]
fn tracked_script_becomes_the_check() {
    accepted(tracked("script \"/bin/pidof haproxy\"\ninterval 2\nfall 3")).is_silent_on("weight").has(
        "all_down = \"withdraw\"\n\n[service.health]\nkind = \"script\"\ntarget = \"backend\"\ncommand = [\"/bin/pidof\", \"haproxy\"]\n\
         interval = \"2s\"\ntimeout = \"2s\"\nrise = 1\nfall = 3",
    );

    accepted(instance("track_script { absent }")).lacks("health").notes(5, "no vrrp_script has this name");
}

#[test]
fn script_of_many_addresses_is_one_check() {
    let imported = accepted(tracked("script /bin/true").replace("/24", "\n10.0.1.101"));
    let own = phalanx_config::BackendSpec::of_member(
        imported.config.member.id,
        imported.config.member.address,
        "",
        "",
    );
    let keys: Vec<_> =
        imported.config.services.iter().map(|service| service.check_key(&own).unwrap()).collect();
    assert!(keys.len() == 4 && keys.iter().all(|key| *key == keys[0]));
}

#[test]
fn weight_changes_the_priority_as_in_keepalived() {
    // The changes of the priority when the script passes, and when it fails.
    for (lines, entry, expected) in [
        ("weight -20", "", [0, -20]),
        ("weight 20", "", [20, 0]),
        ("weight 20", "weight -5", [0, -5]),
        ("weight 20 reverse", "", [-20, 0]),
        ("weight -20 reverse", "", [0, 20]),
        ("weight -20 reverse", "weight -20 noreverse", [0, -20]),
    ] {
        let change = |program: &str| {
            let text = tracked(&format!("script {program}\n{lines}"))
                .replace("{ alive }", &format!("{{ alive {entry} }}"));
            let imported = accepted(text);
            let [tracker] = &imported.lacks("health").lacks("all_down").config.trackers[..] else {
                panic!("{lines}")
            };
            tracker.change(run(&tracker.command, "").is_some())
        };
        assert_eq!(["true", "false"].map(change), expected, "{lines} {entry}");
    }
    let weighted = tracked("script /bin/true\nweight -200");
    accepted(&weighted).notes(1, "within 1 to 254");
    accepted(weighted.replace("track_s", "priority 255\ntrack_s")).lacks("tracker").notes(6, "priority 255");
    let group =
        |lines: &str| accepted(format!("{weighted}vrrp_sync_group g {{\ngroup {{\nweb\n}}\n{lines}\n}}"));
    group("").lacks("tracker").notes(5, "sync group");
    group("sync_group_tracking_weight").has("weight = -200");
}

#[test]
fn tracked_process_and_interface_become_scripts() {
    let passes = |list: &str, lines: &str| {
        let imported = accepted(format!("vrrp_track_process p {{\n{lines}\n}}\n{}", instance(list)));
        run(&imported.config.trackers[0].command, "").is_some()
    };
    let time = format!("60.{}", std::process::id());
    let mut child = Command::new("sleep").arg(&time).spawn().unwrap();
    let results = [
        ("process sleep".to_owned(), true),
        ("process slee".to_owned(), false),
        ("process s.eep".to_owned(), false),
        ("process sleep\nquorum_max 0".to_owned(), false),
        (format!("process sleep {time}"), true),
        (format!("process sleep {time}\nquorum 2"), false),
        ("process sleep 60.".to_owned(), false),
        ("process sleep 60.\nparam_match initial".to_owned(), true),
    ]
    .map(|(lines, expected)| (passes("track_process { p weight 5 }", &lines) == expected, lines));
    child.kill().and_then(|()| child.wait()).unwrap();
    assert!(results.iter().all(|(is_right, _)| *is_right), "{results:?}");
    assert!(!passes("track_interface { absent0 weight 5 }", ""));
    accepted(format!(
        "vrrp_track_process p {{\nprocess a\ndelay 1.5\n}}\n{}",
        instance("track_process { p }")
    ))
    .has("all_down = \"withdraw\"")
    .has("rise = 3\nfall = 3");
}

#[test]
fn standby_waits_as_long_as_keepaliveds() {
    for (lines, milliseconds) in [
        ("", 3609),
        ("advert_int 5", 15_609),
        ("advert_int 0.5\nversion 3", 1804),
        ("down_timer_adverts 10", 10_609),
    ] {
        let imported = accepted(instance(lines));
        assert_eq!(
            settings(imported.is_silent_on("advert_int"))[0].takeover_delay.unwrap(),
            Duration::from_millis(milliseconds)
        );
    }
}

#[test]
fn keywords_that_decide_the_active_machine_are_never_harmless() {
    for keyword in
        ["dont_track_primary", "vrrp_strict", "vrrp_startup_delay", "vrrp_notify_fifo", "smtp_alert"]
    {
        accepted(instance(keyword)).notes(5, &format!("left out: {keyword}"));
    }
}

#[test]
fn each_notify_script_keeps_its_user() {
    let text =
        instance("notify_master /bin/promote postgres\nnotify_backup /bin/demote\nnotify /bin/log root");
    let hooks = accepted(text + "global_defs {\nscript_user nobody adm\n}").config.hooks;
    let users: Vec<_> = hooks
        .iter()
        .map(|hook| (hook.user.as_deref(), hook.on_take.is_some(), hook.on_release.is_some()))
        .collect();
    assert_eq!(users, [(Some("postgres"), true, false), (Some("nobody"), false, true), (None, true, true)]);
    assert!(hooks.iter().all(|hook| hook.timeout > Duration::from_secs(3600)));
}

#[test]
fn script_that_keepalived_refuses_to_run_as_root_is_left_out() {
    let secured = |text: String, line: &str| {
        accepted(format!("{text}global_defs {{\nenable_script_security\n{line}\n}}"))
    };
    secured(tracked("script /bin/check"), "").lacks("/bin/check").notes(7, "does not run it either");
    secured(instance("notify /bin/log"), "").lacks("/bin/log").notes(5, "does not run it either");
    secured(tracked("script /bin/check\nuser root"), "").has("kind = \"script\"");
    secured(instance("notify /bin/log"), "script_user root").has("[[hook]]");
}

#[test]
fn differences_of_notify_scripts_are_noted() {
    let plain = accepted(instance("notify /bin/log"));
    plain.notes(5, "first state").notes(0, "gets on_move").is_silent_on("fourth argument");
    let weighted = tracked("script /bin/true\nweight -60").replace("track_s", "notify /bin/log\ntrack_s");
    accepted(weighted).notes(5, "fourth argument").notes(1, "moves the address at once");
}

#[test]
fn several_scripts_must_all_pass() {
    let passes = |second: &str| {
        let text =
            tracked(r#"script "/bin/echo \"it's; \" $HOME""#).replace("{ alive }", "{\nalive\nsecond\n}");
        let toml = accepted(text + &format!("vrrp_script second {{\nscript {second}\n}}")).toml;
        let document: toml::Table = toml.parse().unwrap();
        run(&document["service"][0]["health"]["command"].clone().try_into::<Vec<String>>().unwrap(), "")
    };
    assert_eq!(passes("/bin/true").unwrap(), "it's;  $HOME");
    assert_eq!(passes("/bin/false"), None);
}

#[test]
fn names_in_lists_are_no_misspelled_keywords() {
    let text = tracked("script /bin/true") + "vrrp_sync_group g {\ngroup {\nweb\n}\n}\n";
    accepted(text.replace("web", "VI_1").replace("alive", "chk-HAProxy"))
        .has("kind = \"script\"")
        .is_silent_on("spelling");
}

#[test]
fn notify_scripts_run_for_their_states() {
    let runs = |lines: &str| {
        let hook = accepted(instance(lines)).config.hooks.remove(0);
        let released =
            ["handover", "unhealthy", "leave"].map(|why| run(hook.on_release.as_ref().unwrap(), why));
        let taken = hook.on_take.and_then(|command| run(&command, "start"));
        [taken].into_iter().chain(released).map(Option::unwrap_or_default).collect::<Vec<_>>().join(",")
    };
    let all =
        ["master", "backup", "fault", "stop"].map(|state| format!("notify_{state} \"/bin/echo {state}\""));
    assert_eq!(runs(&all.join("\n")), "master,backup,fault,stop");
    assert_eq!(runs(&all[1]), ",backup,backup,");
    let expected = ["MASTER", "BACKUP", "FAULT", "STOP"].map(|state| format!("INSTANCE web {state} 100"));
    assert_eq!(runs("notify /bin/echo"), expected.join(","));
}

#[test]
fn director_that_lists_only_itself_becomes_a_service_on_the_members() {
    let on_members = Options { on_members: true, ..options() };
    for imported in [accepted(pair("127.0.0.1")), accepted_with(pair("10.0.1.11"), &on_members)] {
        assert_eq!(imported.names(), ["tcp-10.0.1.100-3306", "tcp-10.0.1.100-all", "udp-10.0.1.100-all"]);
        assert!(settings(&imported).iter().all(|one| one.active == Active::One && !one.preempt));
        imported
            .has("all_down = \"refuse\"\n\n[service.health]\nkind = \"tcp\"\nport = 3306")
            .has("on_failure = \"reset\"")
            .notes(11, "the VIP moves by itself");
    }
    let unchanged = accepted(pair("10.0.1.11"));
    assert_eq!(unchanged.notes(7, "--on-members").backends(), ["10.0.1.11"]);
    let refusal = outcome(DIRECT_ROUTING.as_bytes(), &on_members).result.unwrap_err();
    assert!(refusal.message.contains("exactly one real server"), "{refusal}");
}

#[test]
fn unusable_addresses_are_left_out() {
    let imported = accepted(instance("virtual_ipaddress {\n127.0.0.2\n10.0.1.100\n}"));
    assert_eq!(imported.notes(6, "left out: address").notes(7, "an earlier line").names().len(), 2);
    assert!(refusal(instance("").replace("10.0.1.100", "VIP")).contains("no VRRP instance has an address"));
    let many = (0..300).map(|host| format!("2001:db8::{host}")).collect::<Vec<_>>().join("\n");
    assert!(refusal(instance("").replace("10.0.1.100/24", &many)).contains("more than 256"));
}
