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
