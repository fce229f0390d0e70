use super::*;

fn at(at_ms: u64, kind: EventKind, text: &str) -> Event {
    Event { at_ms, ..event(kind, ChangeLevel::Info, text) }
}

fn texts(history: &EventHistory, kind: EventKind) -> Vec<String> {
    let query = EventQuery { kinds: vec![kind], limit: EventQuery::MAX_LIMIT, ..EventQuery::default() };
    history.select(&query, &[]).into_iter().map(|event| event.text).collect()
}

#[test]
fn large_apply_erases_no_earlier_event() {
    let (history, now) = (EventHistory::default(), wall_ms());
    history.record(at(now - 2 * BURST_MS, EventKind::Failover, "failover"));
    history.record(at(now - 2 * BURST_MS, EventKind::Backend, "last night"));
    (0..10_000).for_each(|_| history.record(at(now, EventKind::Backend, "new backend")));
    let backends = texts(&history, EventKind::Backend);
    assert_eq!((&*backends[0], backends.len()), ("last night", MAX_BURST as usize + 2));
    assert!(backends.last().unwrap().starts_with("more events"));
    assert_eq!(history.latest().last().map(|change| change.number), Some(10_002));
    assert_eq!(texts(&history, EventKind::Failover), ["failover"]);
}

#[test]
fn history_is_bounded_in_size_and_age() {
    let (history, now) = (EventHistory::default(), wall_ms());
    history.record(at(now - MAX_AGE_MS - 1, EventKind::Failover, "too old"));
    let count = KEPT_PER_KIND as u64 + 3;
    for number in 1..=count {
        history.record(at(now - (count - number) * BURST_MS, EventKind::Member, &number.to_string()));
    }
    let kept = texts(&history, EventKind::Member);
    assert_eq!((kept.len(), &*kept[0]), (KEPT_PER_KIND, "4"));
    assert_eq!(texts(&history, EventKind::Failover), [""; 0]);
    let changes = history.latest();
    assert_eq!((changes.len(), changes[CHANGES - 1].number), (CHANGES, count + 1));
}

#[test]
fn restored_events_precede_new_ones_and_are_no_changes() {
    let (history, now) = (EventHistory::default(), wall_ms());
    history.record(at(now, EventKind::Member, "new"));
    history.restore(vec![at(now - 2, EventKind::Member, "first"), at(now - 1, EventKind::Member, "second")]);
    assert_eq!(texts(&history, EventKind::Member), ["first", "second", "new"]);
    assert_eq!((history.latest().len(), history.after(Some(0)).1.len()), (1, 1));
    assert_eq!(history.after(Some(1)), (1, Vec::new()));
}

#[test]
fn event_of_several_members_is_listed_once_and_a_repetition_again() {
    let down = |at_ms| at(at_ms, EventKind::Backend, "down");
    let list = merged([(2, vec![down(1000), down(3000)]), (1, vec![down(1100), down(60_000)])], 10);
    let list: Vec<_> = list.iter().map(|event| (event.at_ms, &event.seen_by[..])).collect();
    assert_eq!(list, [(1000, &[1, 2][..]), (3000, &[2]), (60_000, &[1])]);
}

#[test]
fn burst_hides_no_event_of_another_level_or_code() {
    let history = EventHistory::default();
    let problem =
        |level, code: &str| Event { code: Some(code.to_owned()), ..event(EventKind::Problem, level, code) };
    (0..500).for_each(|_| history.record(problem(ChangeLevel::Info, "many")));
    for (level, code) in [(ChangeLevel::Warning, "many"), (ChangeLevel::Info, "other")] {
        history.record(problem(level, code));
        assert_eq!(texts(&history, EventKind::Problem).last().map(String::as_str), Some(code));
    }
}

#[test]
fn separate_faults_of_two_members_are_not_one_outage() {
    let outage = |from, to| {
        vec![
            Event { level: ChangeLevel::Warning, ..at(from, EventKind::Backend, "down") },
            at(to, EventKind::Backend, "up"),
        ]
    };
    let listed = |first, second| -> Vec<String> {
        merged([(901, first), (902, second)], 10)
            .iter()
            .map(|event| format!("{} {:?}", event.text, event.seen_by))
            .collect()
    };
    assert_eq!(listed(outage(0, 3000), outage(1000, 4000)), ["down [901, 902]", "up [901, 902]"]);
    assert_eq!(
        listed(outage(0, 3000), outage(5000, 8000)),
        ["down [901]", "up [901]", "down [902]", "up [902]"]
    );
    let on_both = |kind, text| listed(vec![at(0, kind, text)], vec![at(1, kind, text)]);
    assert_eq!(
        on_both(EventKind::Member, "this member is leaving"),
        ["member 901 is leaving [901]", "member 902 is leaving [902]"]
    );
    assert_eq!(on_both(EventKind::Problem, "eth0 is down"), ["eth0 is down [901]", "eth0 is down [902]"]);
}

#[test]
fn query_selects_a_period_and_the_hosts_of_its_service() {
    let [own, other] = [21, 22].map(|last| IpAddr::from([10, 0, 2, last]));
    let history = EventHistory::default();
    let start_ms = wall_ms();
    for (after_ms, text, subject) in [
        (0, "web", Subject::backend("web", own.into())),
        (1, "api", Subject::backend("api", own.into())),
        (2, "own host", Subject::host(own)),
        (3, "other host", Subject::host(other)),
    ] {
        let event = event(EventKind::Override, ChangeLevel::Info, text);
        history.record(Event { at_ms: start_ms + after_ms, subject, ..event });
    }
    let all = EventQuery { limit: 10, ..EventQuery::default() };
    for (query, expected) in [
        (EventQuery { service: Some("web".to_owned()), ..all.clone() }, &["web", "own host"][..]),
        (EventQuery { until_ms: Some(start_ms + 1), ..all.clone() }, &["web", "api"]),
        (EventQuery { until_ms: Some(start_ms + 2), limit: 1, ..all }, &["own host"]),
    ] {
        let texts: Vec<String> = history.select(&query, &[own]).into_iter().map(|event| event.text).collect();
        assert_eq!(texts, expected, "{query:?}");
    }
    let of_host = history.after(None).1.split_off(3);
    assert_eq!(merged([(1, of_host.clone()), (1, of_host)], 10).len(), 1);
}

#[test]
fn member_that_was_recorded_by_its_number_is_listed_by_its_name() {
    let names = [(2, "lb2"), (Ipv4Addr::new(10, 0, 1, 13).to_bits(), "lb3")].into_iter().collect();
    for (recorded, listed) in [
        ("member 2 (10.0.1.12) is up", "member lb2 (10.0.1.12) is up"),
        ("added by alice on member 10.0.1.13: one backend", "added by alice on member lb3: one backend"),
        ("member 2, member 20 and member 2", "member lb2, member 20 and member lb2"),
        ("no member has it, nor member ", "no member has it, nor member "),
    ] {
        assert_eq!(with_names(recorded, &names), listed);
    }
}
