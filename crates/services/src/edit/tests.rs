use phalanx_admin::ChangeKind;
use phalanx_catalog::{Catalog, ReplicaId};
use phalanx_testkit::config::small;

use super::*;
use crate::difference;

mod sites;

const MAIL: &str = r#"[[service]]
name = "mail"
address = "192.0.2.2"
port = 25
method = "ipip"
[[service.backend]]
address = "10.0.2.21"
"#;

/// A member whose file has service `web`, and whose catalog has [`MAIL`].
struct Member(Applied);

impl Member {
    fn new(replica: u64) -> Self {
        let mut member = Self(Applied::new(Catalog::new(ReplicaId(replica)), None));
        member.commit(apply(MAIL, false));
        member
    }

    fn try_request(&self, request: &EditRequest) -> Result<Edited, EditRefusal> {
        self.try_during_cut(request, None)
    }

    /// With `reachable`, a member is absent, and only that site answers.
    fn try_during_cut(&self, request: &EditRequest, reachable: Option<&str>) -> Result<Edited, EditRefusal> {
        self.try_with_sites(request, reachable, &[])
    }

    /// `met` has the sites whose members this one has seen, if each forwards on its own.
    fn try_with_sites(
        &self,
        request: &EditRequest,
        reachable: Option<&str>,
        met: &[&str],
    ) -> Result<Edited, EditRefusal> {
        let file = small("").services;
        Editor {
            applied: &self.0,
            file: &file,
            kubernetes: &[ServiceSpec {
                name: "default.web.8443".to_owned(),
                ..file[0].clone().with_port(8443)
            }],
            validator: Validator::default(),
            forwarder: ForwarderKind::Xdp,
            member: 1,
            wall_ms: 1,
            stamp: Stamp::default(),
            has_absent_member: reachable.is_some(),
            reachable_sites: reachable.into_iter().map(str::to_owned).collect(),
            local_sites: met.iter().map(|site| (*site).to_owned()).collect(),
            has_remote_seeds: !met.is_empty(),
        }
        .edit(request)
    }

    fn try_edit(&self, edit: Edit) -> Result<Edited, EditRefusal> {
        self.try_request(&request(edit))
    }

    /// Makes an edit, and returns a line for each changed service.
    fn commit(&mut self, edit: Edit) -> Vec<String> {
        let applied = self.try_edit(edit).unwrap().applied;
        let changes = difference::between(&self.0.catalog, &applied.catalog);
        self.0 = applied;
        let line = |(change, _): &(phalanx_admin::ServiceChange, _)| {
            let detail =
                if change.kind == ChangeKind::Updated { difference::summary(change) } else { String::new() };
            format!("{} {} {detail}", change.service, difference::verb(change.kind)).trim().to_owned()
        };
        changes.iter().map(line).collect()
    }

    fn risks(&self, edit: Edit) -> Vec<Risk> {
        self.try_edit(edit).unwrap().at_risk.into_iter().map(|(_, risk)| risk).collect()
    }

    fn invalid_field(&self, edit: Edit) -> String {
        let Err(EditRefusal::Invalid(errors)) = self.try_edit(edit) else { panic!("not refused as invalid") };
        errors[0].field.clone()
    }
}

fn request(edit: Edit) -> EditRequest {
    EditRequest {
        edit,
        dry_run: false,
        force: false,
        take_addresses: false,
        site: None,
        author: "alice".to_owned(),
        if_match: None,
        if_none_match: None,
    }
}

fn toml(text: &str) -> Document {
    Document { text: text.to_owned(), format: DocumentFormat::Toml }
}

fn apply(text: &str, prune: bool) -> Edit {
    Edit::Apply { document: toml(text), prune }
}

fn put_backend(service: &str, backend: &str, text: &str) -> Edit {
    Edit::PutBackend { service: service.to_owned(), backend: backend.to_owned(), document: toml(text) }
}

fn remove_backend(backend: &str) -> Edit {
    Edit::RemoveBackend { service: "mail".to_owned(), backend: backend.to_owned() }
}

#[test]
fn spares_keep_their_order_if_only_the_first_is_used() {
    let with_spares = |setting: &str, hosts: [u8; 2]| {
        let spares =
            hosts.map(|host| format!("[[service.backend]]\naddress = \"10.0.2.{host}\"\nspare = true\n"));
        apply(
            &(MAIL.replace("port = 25", &format!("port = 25\nspares = \"{setting}\"")) + &spares.concat()),
            false,
        )
    };
    let order = |member: &Member| -> Vec<String> {
        member.0.find("mail").unwrap().backends.iter().map(|backend| backend.key().to_string()).collect()
    };
    let mut member = Member::new(1);
    member.commit(with_spares("all", [9, 8]));
    assert_eq!(order(&member), ["10.0.2.8", "10.0.2.9", "10.0.2.21"]);
    member.commit(with_spares("first", [8, 9]));
    assert_eq!(member.commit(with_spares("first", [9, 8])).len(), 1, "another order is a change");
    member.commit(put_backend("mail", "10.0.2.7", "spare = true"));
    member.commit(put_backend("mail", "10.0.2.9", "spare = true\nweight = 5"));
    assert_eq!(order(&member), ["10.0.2.21", "10.0.2.9", "10.0.2.8", "10.0.2.7"]);
    assert_eq!(member.0.problems, [""; 0]);
}

#[test]
fn equal_definition_in_another_spelling_changes_nothing() {
    let mut member = Member::new(1);
    let digest = member.0.catalog.digest();
    let explicit = MAIL.replace("port = 25", "port = 25\nlinger = \"60s\"") + "weight = 100";
    assert_eq!(member.commit(apply(&explicit, true)), [""; 0]);
    assert_eq!(member.commit(put_backend("mail", "10.0.2.21", "")), [""; 0]);
    assert_eq!(member.0.catalog.digest(), digest);
}

#[test]
fn edits_report_their_difference() {
    let mut member = Member::new(1);
    assert_eq!(
        member.commit(put_backend("mail", "2001:DB8:0::1", "")),
        ["mail updated backend 2001:db8::1 added"]
    );
    assert_eq!(
        member.commit(put_backend("mail", "10.0.2.21", "weight = 5")),
        ["mail updated backend 10.0.2.21 weight = 5"]
    );
    assert_eq!(
        member.commit(remove_backend("2001:db8:0:0::1")),
        ["mail updated backend 2001:db8::1 removed"]
    );
    assert_eq!(
        member.commit(apply(&MAIL.replace("mail", "smtp"), false)),
        ["smtp updated name = \"smtp\", backend 10.0.2.21 weight = default"]
    );
    let other = MAIL.replace("25", "587");
    assert_eq!(member.commit(apply(&other, false)), ["mail added"]);
    assert_eq!(member.commit(apply(&other, true)), ["smtp removed"]);
}

#[test]
fn removal_new_port_and_last_backend_are_risks_unless_the_file_serves() {
    let mut member = Member::new(1);
    let remove = |service: &str| Edit::RemoveService { service: service.to_owned() };
    assert_eq!(member.risks(remove("mail")), [Risk::Removed]);
    assert_eq!(member.risks(apply(&MAIL.replace("25", "587"), false)), [Risk::Removed]);
    assert_eq!(member.risks(remove_backend("10.0.2.21")), [Risk::Emptied]);
    assert_eq!(member.risks(apply(&MAIL.replace("mail", "smtp"), true)), []);
    member.commit(apply(&MAIL.replace("mail", "web").replace("2.2\"", "2.1\"").replace("25", "80"), false));
    assert_eq!(member.risks(remove("web")), []);
}

#[test]
fn refusals_name_the_field() {
    let member = Member::new(1);
    assert_eq!(
        member.invalid_field(put_backend("mail", "10.0.2.22", "weight = -1")),
        "service.backend.weight"
    );
    assert_eq!(member.invalid_field(put_backend("mail", "10.0.2.21", "weight = 0")), "service.backend");
    assert_eq!(member.invalid_field(apply(&MAIL.replace("mail", "web"), false)), "service.name");
    let document = toml("address = \"192.0.2.2\"\nport = 25\nmethod = \"l2\"");
    assert_eq!(
        member.invalid_field(Edit::PutService { service: "smtp".to_owned(), document }),
        "service.address"
    );
    let other = |edit| match member.try_edit(edit) {
        Err(EditRefusal::Other(refusal)) => refusal,
        result => panic!("{result:?}"),
    };
    assert!(matches!(other(put_backend("web", "10.0.2.22", "")), Refusal::Conflict(_)));
    assert!(matches!(other(put_backend("mial", "10.0.2.22", "")), Refusal::Unknown("service", _)));
    assert!(matches!(other(remove_backend("10.0.2.22")), Refusal::Unknown("backend", _)));
}

#[test]
fn precondition_fails_only_after_a_change_of_its_resource() {
    let mut member = Member::new(1);
    let tagged = |edit, etag| EditRequest { if_match: Some(Tags::OneOf(vec![etag])), ..request(edit) };
    let of_service =
        tagged(put_backend("mail", "10.0.2.22", ""), member.0.etag_of("tcp 192.0.2.2:25").unwrap());
    let of_catalog = tagged(apply(MAIL, false), member.0.etag());
    let holds = |member: &Member| {
        [&of_service, &of_catalog]
            .map(|request| !matches!(member.try_request(request), Err(EditRefusal::Precondition(_))))
    };
    assert_eq!(holds(&member), [true, true]);
    member.commit(apply(&MAIL.replace("mail", "other").replace("25", "587"), false));
    assert_eq!(holds(&member), [true, false]);
    member.commit(remove_backend("10.0.2.21"));
    assert_eq!(holds(&member), [false, false]);
}

#[test]
fn concurrent_writes_that_do_not_fit_together_lose_as_little_as_possible() {
    let (mut a, mut b) = (Member::new(1), Member::new(2));
    a.commit(put_backend("mail", "2001:db8::1", ""));
    a.commit(apply(&MAIL.replace("mail", "twin").replace("25", "1"), false));
    b.commit(apply(&MAIL.replace("ipip", "l2"), false));
    b.commit(apply(&MAIL.replace("mail", "twin").replace("25", "2"), false));
    let mut catalog = a.0.catalog.clone();
    catalog.merge(b.0.catalog.snapshot());
    let merged = Applied::new(catalog, Some(&a.0));
    assert_eq!(merged.problems.len(), 1, "{:?}", merged.problems);
    assert_eq!(merged.find("mail").unwrap().backends.len(), 1);
    let names: HashSet<&str> = merged.services.iter().map(|service| service.name.as_str()).collect();
    assert_eq!(names.len(), 3);
    assert!(names.iter().all(|name| merged.find(name).is_some()));
}

/// Returns [`MAIL`] with method nat, and with these lines after its backend's address.
fn nat(lines: &str) -> String {
    MAIL.replace("ipip", "nat") + lines
}

#[test]
fn records_of_a_dsr_service_keep_their_stored_form() {
    let Member(applied) = Member::new(1);
    let stored = applied.catalog.service("tcp 192.0.2.2:25").unwrap().definition().unwrap();
    assert_eq!(stored.settings, r#"{"name":"mail","address":"192.0.2.2","port":25,"method":"ipip"}"#);
    assert_eq!(stored.backends, [("10.0.2.21".to_owned(), r#"{"address":"10.0.2.21"}"#.to_owned())].into());
}

#[test]
fn nat_backends_are_edited_by_address_and_port() {
    let mut member = Member::new(1);
    assert_eq!(member.risks(apply(&nat(""), false)), []);
    for (edit, summary) in [
        (apply(&nat(""), false), "method = \"nat\", backend 10.0.2.21 removed, backend 10.0.2.21:25 added"),
        (put_backend("mail", "10.0.2.21:2525", ""), "backend 10.0.2.21:2525 added"),
        (put_backend("mail", "10.0.2.21", "port = 2525\nweight = 5"), "backend 10.0.2.21:2525 weight = 5"),
    ] {
        assert_eq!(member.commit(edit), [format!("mail updated {summary}")]);
    }
    let refusal = |backend| match member.try_edit(remove_backend(backend)) {
        Err(EditRefusal::Other(refusal)) => refusal,
        result => panic!("{result:?}"),
    };
    assert!(
        matches!(refusal("10.0.2.21"), Refusal::Conflict(text) if text.ends_with("10.0.2.21:25, 10.0.2.21:2525"))
    );
    assert!(matches!(refusal("10.0.2.21:26"), Refusal::Unknown("backend", _)));
    assert_eq!(member.commit(remove_backend("10.0.2.21:25")), ["mail updated backend 10.0.2.21:25 removed"]);
    assert_eq!(member.commit(remove_backend("10.0.2.21")), ["mail updated backend 10.0.2.21:2525 removed"]);
}

#[test]
fn nat_backend_of_another_service_is_refused_and_moving_it_is_a_risk() {
    let mut member = Member::new(1);
    member.commit(apply(&nat(""), false));
    let other = nat("port = 25\n").replace("mail", "other").replace("2.2\"", "2.3\"");
    assert_eq!(member.invalid_field(apply(&other, false)), "service.backend");
    let moved = nat("port = 26\n") + &other;
    assert_eq!(member.risks(apply(&moved, false)), [Risk::BackendMoved("10.0.2.21:25".parse().unwrap())]);
    assert_eq!(member.risks(apply(&nat("port = 26"), false)), []);
    assert_eq!(member.risks(apply(&nat("port = 25").replacen("25", "587", 1), false)), [Risk::Removed]);
}

#[test]
fn new_source_prefix_is_a_risk_and_a_new_method_is_not() {
    let mut member = Member::new(1);
    let snat = MAIL.replace("\"ipip\"", "\"snat\"\nsource = \"10.0.2.224/28\"");
    assert_eq!(member.risks(apply(&snat, false)), []);
    member.commit(apply(&snat, false));
    assert_eq!(member.risks(apply(&snat.replace("snat", "ipip"), false)), []);
    for changed in [&*snat.replace("/28", "/29"), MAIL] {
        assert_eq!(member.risks(apply(changed, false)), [Risk::SourceChanged]);
    }
}

#[test]
fn range_keeps_its_identity_and_must_not_overlap_either_source() {
    let mut member = Member::new(1);
    let range = |ports: &str| MAIL.replace("25", &format!("\"{ports}\""));
    assert_eq!(member.risks(apply(&range("25-30"), false)), []);
    assert_eq!(member.commit(apply(&range("25-30"), false)), ["mail updated port = \"25-30\""]);
    assert_eq!(member.risks(apply(&range("25-29"), false)), [Risk::Narrowed]);
    assert_eq!(member.invalid_field(apply(&range("30-31").replace("mail", "other"), false)), "service.port");
    assert_eq!(member.invalid_field(apply(&range("70-90").replace("2.2\"", "2.1\""), false)), "service.port");
    assert_eq!(member.commit(apply(&range("all").replace("mail", "rest"), false)), ["rest added"]);
}

/// Concurrent writes of version 0.3 can leave such a backend.
#[test]
fn backend_written_for_another_method_is_left_out() {
    let mut member = Member::new(1);
    member.commit(apply(&nat(""), false));
    let mut mixed = definition(&member.0.services[0]);
    mixed.backends.insert("10.0.2.22".to_owned(), r#"{"address":"10.0.2.22"}"#.to_owned());
    let (service, problems) = parse("", &mixed);
    assert_eq!(service.as_ref(), member.0.services.first());
    let [problem] = &problems[..] else { panic!("{problems:?}") };
    assert!(
        problem.starts_with("backend 10.0.2.22 of service mail is not in force: it has no port"),
        "{problem}"
    );
}

#[test]
fn rollback_is_a_new_revision_and_is_guarded_like_any_edit() {
    let mut member = Member::new(1);
    let first = member.0.services.clone();
    member.commit(put_backend("mail", "10.0.2.22", ""));
    member.commit(apply(&MAIL.replace("mail", "other").replace("25", "26"), false));
    let oldest = history::latest(&member.0.catalog, 9).revisions.pop().unwrap().id;
    let rollback = || Edit::Rollback { revision: oldest.clone() };
    assert_eq!(member.risks(rollback()), [Risk::Removed]);
    assert_eq!(member.commit(rollback()), ["mail updated backend 10.0.2.22 removed", "other removed"]);
    assert_eq!((&member.0.services, history::latest(&member.0.catalog, 9).revisions.len()), (&first, 4));
    let unknown = member.try_edit(Edit::Rollback { revision: "0".to_owned() });
    assert!(matches!(unknown, Err(EditRefusal::Other(Refusal::Unknown("revision", _)))));
}

#[test]
fn pruning_to_no_services_needs_force() {
    let member = Member::new(1);
    let json = |text: &str| Document { text: text.to_owned(), format: DocumentFormat::Json };
    let documents =
        ["{}", "[]", r#"{"service":null}"#].map(|text| Edit::Apply { document: json(text), prune: true });
    for edit in documents.into_iter().chain([apply("# generated", true)]) {
        assert!(matches!(
            member.try_edit(edit.clone()),
            Err(EditRefusal::Other(Refusal::Invalid("prune", _)))
        ));
        assert_eq!(
            *member.try_request(&EditRequest { force: true, ..request(edit) }).unwrap().applied.services,
            []
        );
    }
}

#[test]
fn script_check_in_a_record_is_not_in_force() {
    let Member(applied) = Member::new(1);
    let (mut mail, mut catalog) = (applied.services[0].clone(), applied.catalog.clone());
    let mut script = phalanx_testkit::config::checked().services.remove(0).health.unwrap();
    script.kind = phalanx_config::HealthKind::Script { command: vec!["/bin/true".to_owned()], run_as: None };
    // These writes bypass the validation of edits, as a peer's records do.
    let mut write = |service: &ServiceSpec| {
        let services = [(identity(service), Some(definition(service)))].into();
        let author = Author { name: "peer".to_owned(), member: 2 };
        catalog.state(
            2,
            Statement { services, restates: false, acknowledges: false, author, stamp: Stamp::default() },
        );
        let applied = Applied::new(catalog.clone(), None);
        assert!(applied.problems[0].contains("only the configuration file"), "{:?}", applied.problems);
        applied.services
    };
    mail.backends[0].health = Some(Box::new(script.clone()));
    assert_eq!(write(&mail)[0].backends, []);
    mail.health = Some(script);
    assert_eq!(*write(&mail), []);
}

#[test]
fn kubernetes_service_cannot_be_edited_and_its_displacement_is_reported() {
    let member = Member::new(1);
    let refusal =
        member.try_edit(Edit::RemoveService { service: "default.web.8443".to_owned() }).unwrap_err();
    assert!(
        matches!(&refusal, EditRefusal::Other(Refusal::Conflict(text)) if text.contains("kubectl")),
        "{refusal:?}"
    );
    assert_eq!(member.invalid_field(apply(&MAIL.replace("mail", "default.web.8443"), false)), "service.name");
    let warnings = |port: &str| {
        let text = MAIL.replace("192.0.2.2", "192.0.2.1").replace("25", port);
        member
            .try_edit(apply(&text, false))
            .unwrap()
            .warnings
            .into_iter()
            .map(|warning| warning.message)
            .collect::<String>()
    };
    assert!(warnings("\"8000-9000\"").contains("from Kubernetes service default.web.8443"));
    assert_eq!(warnings("8444"), "");
}

#[test]
fn service_that_gains_a_spare_stores_the_defaults_for_one_writer() {
    let mut member = Member::new(1);
    let document = Document { text: "spare = true".to_owned(), format: DocumentFormat::Toml };
    member.commit(Edit::PutBackend { service: "mail".to_owned(), backend: "10.0.2.22".to_owned(), document });
    let service = member.0.find("mail").unwrap();
    let records = definition(service);
    for setting in [r#""all_down":"refuse""#, r#""spares":"first""#, r#""on_move":"reset""#] {
        assert!(records.settings.contains(setting), "{}", records.settings);
    }
    assert!(service.as_in_previous_release().unwrap().resets_on_move());

    // Version 0.9 has written the same service without them.
    let settings = r#"{"name":"mail","address":"192.0.2.2","port":25,"method":"ipip"}"#.to_owned();
    let older = parse("", &phalanx_catalog::Definition { settings, ..records }).0.unwrap();
    assert!(older.resets_on_move() && !older.as_in_previous_release().unwrap().resets_on_move());
}
