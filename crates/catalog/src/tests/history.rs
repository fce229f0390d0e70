use super::*;

#[test]
fn any_revision_restores_the_services_that_changed_since() {
    let [mut catalog] = replicas();
    let [one, two] = [definition("v1", &["x"]), definition("v2", &["y"])];
    let first = set(&mut catalog, 10, "web", Some(&one)).unwrap();
    let second = set(&mut catalog, 20, "mail", Some(&one)).unwrap();
    set(&mut catalog, 30, "web", Some(&two));
    set(&mut catalog, 40, "web", None);
    let at = |revision| catalog.services_at(revision).into_values().collect::<Vec<_>>();
    assert_eq!(at(first), [None, Some(one.clone())]);
    assert_eq!(at(second), [Some(one.clone()), Some(one)]);
}

#[test]
fn state_that_an_earlier_release_left_can_be_restored() {
    let [mut catalog] = replicas();
    let settings =
        Update { key: Key { service: "web".to_owned(), backend: None }, value: Some("v1".to_owned()) };
    catalog.write(10, &Author { name: String::new(), member: 3 }, vec![settings]);
    set(&mut catalog, 20, "web", None);
    let oldest = catalog.revisions().next().unwrap().version();
    assert_eq!(catalog.services_at(oldest)["web"], Some(definition("v1", &[])));
}

#[test]
fn all_members_keep_the_latest_revisions_and_no_note_is_a_service() {
    let [mut a, mut b] = replicas();
    for number in 1..=MAX_REVISIONS as u64 + 5 {
        set(&mut a, number, "web", Some(&definition(&number.to_string(), &[])));
        pull(&mut b, &a);
    }
    b.expire(2 * LIFETIME_MS);
    for catalog in [&a, &b] {
        let times: Vec<u64> = catalog.revisions().map(|revision| revision.version().at_ms).collect();
        assert_eq!((times.len(), times[0], catalog.services().count()), (MAX_REVISIONS, 6, 1));
    }
}

#[test]
fn changes_by_an_earlier_release_are_undone_if_a_revision_has_the_service_and_named_otherwise() {
    let [mut catalog] = replicas();
    let one = definition("v1", &["x"]);
    set(&mut catalog, 10, "web", Some(&one));
    let revision = set(&mut catalog, 20, "mail", Some(&one)).unwrap();
    let settings = |service: &str| Update {
        key: Key { service: service.to_owned(), backend: None },
        value: Some("v2".to_owned()),
    };
    catalog.write(30, &Author { name: String::new(), member: 3 }, vec![settings("web"), settings("new")]);
    assert_eq!(catalog.services_at(revision).get("web"), Some(&Some(one)));
    assert_eq!(catalog.unrecorded_since(revision).collect::<Vec<_>>(), ["new", "web"]);
}

#[test]
fn edit_that_changes_only_the_other_side_of_a_partition_gets_a_revision() {
    let [mut a, mut b] = replicas();
    let one = definition("v1", &["x"]);
    set(&mut a, 10, "web", Some(&one));
    pull(&mut b, &a);
    set(&mut a, 20, "web", None);
    let restatement = Statement {
        services: [("web".to_owned(), Some(one.clone()))].into(),
        restates: true,
        acknowledges: false,
        author: Author { name: "job".to_owned(), member: 2 },
        stamp: Stamp::default(),
    };
    b.state(30, restatement);
    let merged = a.merge(b.answer(&a.pull()));
    a.record_conflicts(&merged.conflicts);
    let newest = a.revisions().next_back().unwrap();
    assert_eq!(newest.author().name, "job");
    assert_eq!(
        newest.transitions(),
        [Transition { service: "web".to_owned(), before: None, after: Some(one) }]
    );
}
