use super::*;

/// Each word is a service: `NAME/LAST BYTE OF ITS VIP/LETTERS OF ITS SITES`, and a final `+` changes its backend.
fn document(words: &str) -> String {
    let service = |word: &str| {
        let parts: Vec<&str> = word.trim_end_matches('+').split('/').collect();
        let sites: Vec<String> = parts[2].chars().map(String::from).collect();
        let sites = if sites.is_empty() { String::new() } else { format!("sites = {sites:?}") };
        let weight = if word.ends_with('+') { 5 } else { 100 };
        format!(
            "[[service]]\nname = '{}'\naddress = '192.0.2.{}'\nport = 80\nmethod = 'ipip'\n{sites}\n\
             backend = [{{ address = '10.0.2.21', weight = {weight} }}]\n",
            parts[0], parts[1]
        )
    };
    words.split_whitespace().map(service).collect()
}

fn member() -> Member {
    let mut member = Member::new(1);
    member.commit(apply(&document("shop/11/a blog/12/b both/13/ab all/14/"), true));
    member
}

fn names(edited: &Edited) -> String {
    edited.applied.services.iter().map(|service| service.name.as_str()).collect::<Vec<_>>().join(" ")
}

#[test]
fn edit_for_one_site_touches_no_other_even_with_force() {
    for (words, prune, expected) in [
        ("blog/12/b+", false, Ok("shop blog both all")),
        ("news/15/b", true, Ok("shop both all news")),
        ("", true, Ok("shop both all")),
        ("shop/11/a both/13/ab blog/12/b+", true, Ok("shop blog both all")),
        ("shop/15/b", false, Err("remove service shop, which is for site a")),
        ("news/11/b", false, Err("change service shop, which is for site a")),
        ("shop/11/a+", false, Err("change service shop")),
        ("both/13/b", false, Err("the sites a, b")),
        ("blog/12/ab", false, Err("the sites a, b")),
        ("news/15/", false, Err("add service news, which is for all sites")),
    ] {
        let edit = request(apply(&document(words), prune));
        let result = member().try_request(&EditRequest { site: Some("b".to_owned()), force: true, ..edit });
        match (result, expected) {
            (Ok(edited), Ok(expected)) => assert_eq!(names(&edited), expected, "{words}"),
            (Err(refusal), Err(part)) => assert!(format!("{refusal:?}").contains(part), "{refusal:?}"),
            (result, _) => panic!("{words}: {:?}", result.map(|edited| names(&edited))),
        }
    }
}

#[test]
fn removal_by_another_sites_document_counts_recent_clients() {
    for (words, prune, expected) in [
        ("shop/15/b", false, "shop"),
        ("shop/15/a", false, ""),
        ("shop/15/", false, ""),
        ("both/15/b", false, ""),
        ("blog/12/b", true, "shop"),
        ("blog/12/b news/15/a", true, ""),
        ("both/13/ab", true, ""),
    ] {
        let edited = member().try_edit(apply(&document(words), prune)).unwrap();
        let found = edited.at_risk.iter().filter(|(_, risk)| *risk == Risk::RemovedByOtherSite);
        assert_eq!(found.map(|(service, _)| &*service.name).collect::<String>(), expected, "{words}");
    }
    assert_eq!(member().risks(Edit::RemoveService { service: "shop".to_owned() }), [Risk::Removed]);
}

#[test]
fn edit_during_a_cut_restates_no_service_of_the_unreachable_sites() {
    for (words, site, restated, affected) in [
        ("shop/11/a blog/12/b", None, "blog", Some("b")),
        ("shop/11/a", None, "", Some("")),
        ("shop/11/a+ blog/12/b+", None, "", Some("ab")),
        ("both/13/ab", None, "both", Some("ab")),
        ("all/14/", None, "all", None),
        ("both/13/ab blog/12/b", Some("b"), "blog", Some("b")),
    ] {
        let edit = EditRequest { site: site.map(str::to_owned), ..request(apply(&document(words), false)) };
        let edited = member().try_during_cut(&edit, Some("b")).unwrap();
        assert_eq!(edited.restated.concat(), restated, "{words}");
        assert_eq!(edited.version.is_some(), affected != Some(""), "{words}");
        assert_eq!(edited.affected_sites.map(String::from_iter).as_deref(), affected, "{words}");
    }
}

#[test]
fn document_without_a_service_of_the_site_neither_prunes_it_nor_hides_a_misspelling() {
    for (words, site, prune, force, expected) in [
        ("shop/11/a", "b", true, false, Err("no service of site b")),
        ("both/13/ab", "b", true, false, Err("no service of site b")),
        ("shop/11/a", "b", true, true, Ok("shop both all")),
        ("shop/11/a", "b", false, false, Ok("shop blog both all")),
        ("blog/12/b", "bb", true, false, Err("no member or service has the site bb")),
        ("blog/12/b", "bb", false, false, Err("no member or service has the site bb")),
        ("news/15/c", "c", true, false, Ok("shop blog both all news")),
    ] {
        let edit = request(apply(&document(words), prune));
        let result = member().try_request(&EditRequest { site: Some(site.to_owned()), force, ..edit });
        match (result, expected) {
            (Ok(edited), Ok(expected)) => assert_eq!(names(&edited), expected, "{words}"),
            (Err(refusal), Err(part)) => assert!(format!("{refusal:?}").contains(part), "{refusal:?}"),
            (result, _) => panic!("{words}: {:?}", result.map(|edited| names(&edited))),
        }
    }
}

#[test]
fn rebuilt_site_adds_no_service_of_a_site_that_it_has_never_met() {
    const BACKUP: &str = "shop/11/a blog/12/b both/13/ab all/14/";
    for (met, words, site, force, expected) in [
        (&["b"][..], BACKUP, None, false, Err("has: shop, both, all;")),
        (&["b"], BACKUP, Some("b"), false, Ok("blog")),
        (&["b"], BACKUP, Some("b"), true, Ok("blog")),
        (&["b"], BACKUP, None, true, Ok("blog both all")),
        (&["b"], "shop/11/a", None, true, Err("never met")),
        (&["b", "c"], BACKUP, None, false, Err("has: shop, both;")),
        (&["a", "b"], BACKUP, None, false, Ok("shop blog both all")),
    ] {
        let rebuilt = Member(Applied::new(Catalog::new(ReplicaId(1)), None));
        let edit =
            EditRequest { site: site.map(str::to_owned), force, ..request(apply(&document(words), true)) };
        match (rebuilt.try_with_sites(&edit, Some("b"), met), expected) {
            (Ok(edited), Ok(expected)) => assert_eq!(names(&edited), expected, "{met:?} {site:?} {force}"),
            (Err(refusal), Err(part)) => assert!(format!("{refusal:?}").contains(part), "{refusal:?}"),
            (result, _) => panic!("{met:?} {site:?} {force}: {:?}", result.map(|edited| names(&edited))),
        }
    }
    let after_restart = request(apply(&document("shop/11/a+ news/15/a"), false));
    assert!(member().try_with_sites(&after_restart, Some("b"), &["b"]).is_ok(), "its catalog shows the site");
}

#[test]
fn common_name_addresses_the_service_of_each_site() {
    let mut member = Member::new(1);
    member.commit(apply(&document("shop-a/11/a shop-b/12/b+ shop-c/13/a"), true));
    let backend = |address: &str| ("shop".to_owned(), address.to_owned());
    let (service, added) = backend("10.0.2.22");
    let put = Edit::PutBackend { service, backend: added, document: toml("") };
    let of_site = EditRequest { site: Some("b".to_owned()), ..request(put.clone()) };
    assert_eq!(member.try_request(&of_site).unwrap().stated.len(), 1);
    assert_eq!(member.commit(put).len(), 2);

    member.commit(Edit::RemoveBackend { service: "shop-a".to_owned(), backend: "10.0.2.22".to_owned() });
    let (service, backend) = backend("10.0.2.22");
    let remove = Edit::RemoveBackend { service, backend };
    assert_eq!(member.commit(remove.clone()).len(), 1, "only one site still has it");
    assert!(member.try_edit(remove).is_err());
    assert_eq!(
        names(&member.try_edit(Edit::RemoveService { service: "shop".to_owned() }).unwrap()),
        "shop-c"
    );
}
