//! The rules and warnings of `cluster.owner_site`.

use std::collections::BTreeSet;

use crate::fixtures::{SMALL, parse};
use crate::{
    BackendSites, DocumentFormat, OwnerSite, ServiceDefinitions, ServiceSpec, Validator, services_named,
};

const LOCAL: &str = "owner_site = 'local'";
const ENTRY: &str = "owner_site = 'entry'\nsites = ['a', 'b']";
const BOTH: &str = "backend = [{ address = '10.1.0.21', site = 'a' }, { address = '10.2.0.21', site = 'b' }]";
const SOURCES: &str = "site_sources = { a = '10.1.0.224/29', b = '10.2.0.224/29' }";
const GATEWAYS: &str = "site_gateways = { a = '10.1.0.9', b = '10.2.0.9' }";

/// Returns the file of a member at site a. The service has a backend at each site, unless `lines` has others.
fn file(cluster: &str, method: &str, lines: &str) -> String {
    let head = SMALL[..SMALL.find("[[service]]").unwrap()]
        .replace("[cluster]", &format!("site = 'a'\n[cluster]\n{cluster}"));
    let backends = if lines.contains("backend") { "" } else { BOTH };
    format!(
        "{head}[[service]]\nname = 'web'\naddress = '192.0.2.1'\nport = 80\nmethod = '{method}'\n{backends}\n{lines}\n"
    )
}

#[test]
fn what_belongs_to_one_site_must_name_it() {
    for (cluster, method, lines, error) in [
        (LOCAL, "snat", SOURCES, ""),
        (LOCAL, "nat", GATEWAYS, ""),
        (LOCAL, "gue", "balance = 'least_connections'", ""),
        (LOCAL, "snat", "source = '10.1.0.224/29'\nsites = ['a']", ""),
        (LOCAL, "snat", "source = '10.1.0.224/29'", "one source prefix"),
        (LOCAL, "nat", "gateway = '10.1.0.9'\nsites = ['a', 'b']", "one gateway"),
        (LOCAL, "snat", "site_sources = { a = '10.1.0.224/29', b = '10.1.0.224/29' }", "site a has it too"),
        (LOCAL, "snat", "site_sources = { a = '10.1.0.224/28', b = '10.1.0.232/29' }", "overlaps"),
        (LOCAL, "snat", "site_sources = { a = '10.1.0.224/29', b = '10.2.0.16/29' }", "which is a backend"),
        (LOCAL, "snat", "site_sources = { a = '10.1.0.224/29', b = '10.2.0.0/24' }", "for site b: expected"),
        (LOCAL, "snat", "site_sources = { a = '10.1.0.224/29' }\nsites = ['a', 'b']", "name the same"),
        (LOCAL, "snat", "site_sources = {}", "expected a table"),
        (LOCAL, "snat", "source = { a = '10.1.0.224/29' }", "write site_sources"),
        (LOCAL, "snat", "source = '10.1.0.224/29'\nsite_sources = { a = '10.1.0.224/29' }", "remove one"),
        (LOCAL, "nat", "site_gateways = { a = '10.1.0.9', b = '10.2.0.21' }", "is the gateway"),
        (LOCAL, "l2", "backend = [{ address = '10.1.0.21' }]", "give each backend its site"),
        (LOCAL, "l2", "backends = 'members'", "only one site"),
        (LOCAL, "l2", "backends = 'members'\nsites = ['b']", ""),
        ("", "l2", "backends = 'members'\nsites = ['a']", ""),
        (ENTRY, "l2", "backends = 'members'\nsites = ['a']", "needs cluster.owner_site"),
        ("", "snat", SOURCES, "needs cluster.owner_site"),
        (ENTRY, "snat", "source = '10.1.0.224/29'", "or use owner_site = \"local\""),
        ("owner_site = 'local'\nbackup_site = 'other'", "gue", "", "keeps the backup"),
    ] {
        let errors = parse(&file(cluster, method, lines)).err().unwrap_or_default();
        let text: String = errors.iter().map(ToString::to_string).collect();
        assert!(text.contains(error) && text.is_empty() == error.is_empty(), "{cluster} {lines}: {text}");
    }
}

#[test]
fn local_sites_need_a_name_and_remote_seeds_need_local_sites() {
    for (cluster, member, field) in
        [(LOCAL, "", "member.site"), ("", "remote_seeds = ['10.2.0.11']", "member.remote_seeds")]
    {
        let errors = parse(&file(cluster, "gue", "").replacen("site = 'a'", member, 1)).unwrap_err();
        assert!(errors[0].to_string().contains(field), "{errors:?}");
    }
}

#[test]
fn site_gets_its_own_addresses_and_the_backends_that_it_can_use() {
    for (method, lines, address, backends) in
        [("snat", SOURCES, "10.2.0.224", 2), ("nat", GATEWAYS, "10.2.0.9", 1)]
    {
        let service = &parse(&file(LOCAL, method, lines)).unwrap().services[0];
        let exported = ServiceDefinitions { service: vec![service.definition()] }.to_toml();
        let applied = Validator::default().services(&exported, DocumentFormat::Toml).unwrap().value;
        let share = service.share_of("b").unwrap();
        assert_eq!(applied[0].share_of("b").as_ref(), Some(&share));
        assert_eq!(share.claimed_addresses().nth(1).unwrap().0.to_string(), address);
        assert_eq!(share.backends.len(), backends);
        assert_eq!(service.share_of("c"), None);
    }
}

#[test]
fn warnings_name_what_would_cross_the_wan() {
    const AT_A: &str = "backend = [{ address = '10.1.0.21', site = 'a' }]";
    let spare = BOTH.replace("'b'", "'b', spare = true");
    let misspelt = BOTH.replace("}]", "}, { address = '10.2.0.22', site = 'bb' }]");
    for (cluster, lines, expected) in [
        (LOCAL, "", ""),
        (ENTRY, "", ""),
        ("", AT_A, ""),
        ("profile = 'wan'", AT_A, "\"local\" keeps them within the site"),
        (ENTRY, AT_A, "\"local\" keeps them within the site"),
        (LOCAL, AT_A, "no backend has site = \"b\""),
        (LOCAL, &misspelt, "no known member is at site bb"),
        (LOCAL, "backend = [{ address = '10.1.0.21' }]", "a backend has no site"),
        (LOCAL, "sites = ['a']\nbackend = [{ address = '10.1.0.21' }]", ""),
        (
            LOCAL,
            "sites = ['a']\nbackend = [{ address = '10.1.0.21' }, { address = '10.2.0.21', site = 'b' }]",
            "a backend has no site",
        ),
        (LOCAL, &spare, "one site may use a spare"),
        (LOCAL, &format!("sites = ['a']\n{spare}"), ""),
    ] {
        let config = parse(&file(cluster, "gue", lines)).unwrap();
        let warnings = config.site_rules().warnings(&config.services[0], Some(&BTreeSet::from(["a", "b"])));
        assert_eq!(warnings.len(), usize::from(!expected.is_empty()), "{cluster} {lines}: {warnings:?}");
        assert!(warnings.concat().contains(expected), "{warnings:?}");
    }
}

#[test]
fn reload_changes_owner_site_only_from_any_to_local() {
    for (from, to, expected, restarts) in [
        ("", LOCAL, OwnerSite::Local, false),
        (LOCAL, "", OwnerSite::Local, true),
        (ENTRY, LOCAL, OwnerSite::Entry, true),
    ] {
        let [old, new] = [from, to].map(|cluster| parse(&file(cluster, "gue", "")).unwrap());
        assert_eq!(old.settings_that_need_restart(&new).contains(&"cluster.owner_site".to_owned()), restarts);
        assert_eq!(old.reloaded(new).cluster.owner_site, expected);
    }
}

const ADDRESSES: &str = "site_addresses = { a = '10.1.0.100', b = '10.2.0.100' }";

/// Like [`file`], with a VIP for each site.
fn shorthand(cluster: &str, method: &str, lines: &str) -> String {
    file(cluster, method, lines).replace("address = '192.0.2.1'", ADDRESSES)
}

fn expanded(method: &str, lines: &str) -> Vec<ServiceSpec> {
    parse(&shorthand(LOCAL, method, lines)).unwrap().services
}

#[test]
fn site_addresses_stands_for_the_services_that_one_would_write() {
    let services = expanded("snat", SOURCES);
    for (service, (site, number)) in services.iter().zip([("a", 1), ("b", 2)]) {
        let lines = format!("sites = ['{site}']\nsource = '10.{number}.0.224/29'");
        let written = file(LOCAL, "snat", &lines)
            .replace("'web'", &format!("'web-{site}'"))
            .replace("192.0.2.1", &format!("10.{number}.0.100"));
        assert_eq!(*service, parse(&written).unwrap().services[0]);
    }
    let names =
        |name| services_named(&services, name).iter().map(|one| &*one.name).collect::<Vec<_>>().join(" ");
    assert_eq!(["web", "web-b", "we"].map(names), ["web-a web-b", "web-b", ""]);

    for (method, lines) in [("l2", ""), ("nat", GATEWAYS)] {
        let services = expanded(method, lines);
        let sites: Vec<&str> = services.iter().flat_map(|one| &one.backends).map(|one| &*one.site).collect();
        assert_eq!(sites, ["a", "b"], "{method}");
    }
    let text = shorthand(LOCAL, "gue", "");
    let of_site =
        Validator::default().services_of_site(&text, DocumentFormat::Toml, Some("b")).unwrap().value;
    assert_eq!(of_site, expanded("gue", "")[1..]);
}

#[test]
fn site_addresses_reports_each_mistake_once() {
    let spare = format!("health = {{ kind = 'tcp' }}\n{}", BOTH.replace("'b'", "'b', spare = true"));
    for (cluster, method, lines, error) in [
        ("", "gue", "", "needs cluster.owner_site"),
        (LOCAL, "gue", "address = '192.0.2.7'", "site_addresses is set too"),
        (LOCAL, "gue", "sites = ['a']", "site_addresses is set too"),
        (LOCAL, "gue", "linger = 'long'", "service.linger"),
        (LOCAL, "snat", "source = '10.1.0.224/29'", "write site_sources"),
        (LOCAL, "snat", "site_sources = { a = '10.1.0.224/29' }", "name the same"),
        (LOCAL, "l2", "backend = [{ address = '10.1.0.21' }]", "serves only its own site"),
        (LOCAL, "gue", &spare, "each site would choose its own"),
        (LOCAL, "l2", "backends = 'members'\nactive = 'one'", "each site would choose its own"),
        (LOCAL, "gue", &format!("primary_only = true\n{spare}"), ""),
    ] {
        let errors = parse(&shorthand(cluster, method, lines)).err().unwrap_or_default();
        assert_eq!(errors.len(), usize::from(!error.is_empty()), "{lines}: {errors:?}");
        assert!(errors.iter().all(|one| one.to_string().contains(error)), "{lines}: {errors:?}");
    }
}

#[test]
fn export_folds_only_what_the_reader_would_restore() {
    type Change = fn(&mut [ServiceSpec]);
    let cases: [(Change, bool); 4] = [
        (|_| {}, true),
        (|services| services[1].backends[0].weight = 5, false),
        (|services| services[1].name = "shop-b".to_owned(), false),
        (
            |services| {
                for service in services {
                    service.backends[1].spare = true;
                    service.apply_writer_defaults();
                }
            },
            false,
        ),
    ];
    for (change, is_folded) in cases {
        let mut services = expanded("snat", SOURCES);
        change(&mut services);
        services.extend(
            parse(&file(LOCAL, "gue", ""))
                .unwrap()
                .services
                .into_iter()
                .map(|other| ServiceSpec { name: "zone".to_owned(), ..other }),
        );
        let text = ServiceDefinitions { service: services.iter().map(ServiceSpec::definition).collect() };
        let text = text.to_folded_toml();
        assert_eq!(text.contains("site_addresses"), is_folded, "{text}");
        assert_eq!(Validator::default().services(&text, DocumentFormat::Toml).unwrap().value, services);
    }
}

#[test]
fn backend_without_a_site_is_at_the_one_whose_lan_it_is_in() {
    let backends = "backend = [{ address = '10.1.0.21' }, { address = '10.2.0.21' }, { address = '10.2.1.21' }, \
                    { address = '10.1.0.22', site = 'c' }]";
    let mut services = expanded("gue", backends);
    let sites_in = |services: &[ServiceSpec]| -> String {
        let sites = BackendSites::new(services);
        services[0].backends.iter().map(|backend| sites.of(backend).unwrap_or("?")).collect()
    };
    assert_eq!(sites_in(&services), "ab?c");
    services[1].address = [10, 1, 0, 101].into();
    assert_eq!(sites_in(&services), "???c");
}
