//! Converts between the catalog's records and services. A record's value is the JSON form of its definition.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashSet};
use std::hash::Hasher as _;
use std::sync::Arc;
use std::time::Instant;

use phalanx_catalog::{Catalog, Definition, Service};
use phalanx_config::DocumentFormat::Json;
use phalanx_config::{BackendSpec, ConfigError, ServiceSpec, Validator};
use siphasher::sip::SipHasher13;

use crate::history;

/// The part of a name that [`distinct_name`] keeps, so that the result is within the limit of 64 bytes.
const KEPT_NAME_BYTES: usize = 55;

/// The field of a backend's record that has its position among [`ServiceSpec::ordered_spares`]. Records have no order of
/// their own. It is stored, so its name must not change.
pub(crate) const SPARE_ORDER: &str = "spare_order";

/// A catalog, with its services parsed.
#[derive(Clone, Debug)]
pub(crate) struct Applied {
    pub(crate) catalog: Catalog,
    /// The valid services, sorted by identity and with unique names.
    pub(crate) services: Arc<Vec<ServiceSpec>>,
    /// One sentence for each record that is not in `services` as written, and for each open conflict.
    pub(crate) problems: Vec<String>,
    pub(crate) parsed_at: Instant,
    parsed: BTreeMap<String, Arc<Parsed>>,
}

#[derive(Debug)]
struct Parsed {
    records: Arc<Service>,
    spec: Option<ServiceSpec>,
    problems: Vec<String>,
}

impl Applied {
    /// Parses a catalog. Services that have not changed since `previous` are not parsed again.
    pub(crate) fn new(catalog: Catalog, previous: Option<&Self>) -> Self {
        let parse_changed = |(identity, records): (&str, &Arc<Service>)| {
            let known = previous.and_then(|previous| previous.parsed.get(identity));
            let known = known.filter(|known| Arc::ptr_eq(&known.records, records)).cloned();
            let parse_anew = || {
                let (spec, problems) = parse(identity, &records.definition().unwrap_or_default());
                Arc::new(Parsed { records: Arc::clone(records), spec, problems })
            };
            (identity.to_owned(), known.unwrap_or_else(parse_anew))
        };
        let parsed: BTreeMap<String, Arc<Parsed>> = catalog.services().map(parse_changed).collect();
        let mut problems: Vec<String> = parsed.values().flat_map(|one| one.problems.clone()).collect();
        problems.extend(phalanx_config::first(
            catalog.conflicts().map(|conflict| history::describe(&catalog, &conflict)),
        ));
        let mut services = Vec::with_capacity(parsed.len());
        services.extend(parsed.values().filter_map(|one| one.spec.clone()));
        problems.extend(make_names_unique(&mut services));
        Self { catalog, services: Arc::new(services), problems, parsed_at: Instant::now(), parsed }
    }

    /// Finds a service by the name under which it was applied or is shown.
    pub(crate) fn find(&self, name: &str) -> Option<&ServiceSpec> {
        let exact = self.services.iter().find(|service| service.name == name);
        exact.or_else(|| self.services.iter().find(|service| distinct_name(service) == name))
    }

    /// Returns the valid service with this identity, under the name with which it was applied.
    pub(crate) fn service(&self, identity: &str) -> Option<&ServiceSpec> {
        self.parsed.get(identity)?.spec.as_ref()
    }

    /// The entity tag of the whole catalog.
    pub(crate) fn etag(&self) -> String {
        format!("{:016x}", self.catalog.content_digest())
    }

    /// The entity tag of a service, unless it was removed.
    pub(crate) fn etag_of(&self, identity: &str) -> Option<String> {
        self.parsed.get(identity).map(|parsed| format!("{:016x}", parsed.records.digest()))
    }
}

/// A service's key in the catalog, such as `tcp 192.0.2.1:80`. It has the first port of a range, and 0 for all ports.
/// It is stored, so its form must not change.
pub(crate) fn identity(service: &ServiceSpec) -> String {
    format!("{} {}", service.protocol.as_str(), service.socket())
}

/// Names a service's protocol, VIP and ports for messages.
pub(crate) fn describe(service: &ServiceSpec) -> String {
    format!("{} {}", service.protocol.as_str(), service.socket_text())
}

/// A backend's key within its service: its address, and with NAT its port. It is stored, so its form must not change.
pub(crate) fn backend_identity(backend: &BackendSpec) -> String {
    backend.key().to_string()
}

/// Returns the records' values for a service. The general defaults are omitted, so equal services have equal values.
pub(crate) fn definition(service: &ServiceSpec) -> Definition {
    let mut settings = service.stored_definition();
    let backends = std::mem::take(&mut settings.backend);
    let backends = service.backends.iter().zip(&backends);
    let mut backends: BTreeMap<String, String> =
        backends.map(|(spec, backend)| (backend_identity(spec), json(backend))).collect();
    for (position, spare) in (1_u64..).zip(service.ordered_spares()) {
        if let Some(record) = backends.get_mut(&backend_identity(spare)) {
            let mut fields: Fields = serde_json::from_str(record).unwrap_or_default();
            fields.insert(SPARE_ORDER.to_owned(), position.into());
            *record = json(&fields);
        }
    }
    Definition { settings: json(&settings), backends }
}

type Fields = serde_json::Map<String, serde_json::Value>;

/// Splits a backend's record into its definition and its [`SPARE_ORDER`].
fn split_spare_order(record: &str) -> (Cow<'_, str>, Option<u64>) {
    // Few records have the field, so the others are parsed only once.
    if record.contains(SPARE_ORDER)
        && let Ok(mut fields) = serde_json::from_str::<Fields>(record)
        && let Some(position) = fields.remove(SPARE_ORDER)
    {
        return (json(&fields).into(), position.as_u64());
    }
    (record.into(), None)
}

/// Encodes a record's value. This fails only for maps whose keys are no strings, whatever the values are.
fn json(definition: &impl serde::Serialize) -> String {
    serde_json::to_string(definition).expect("a definition has no maps")
}

/// The name in a service's record.
pub(crate) fn name_in(settings: &str) -> String {
    let settings: serde_json::Value = serde_json::from_str(settings).unwrap_or_default();
    settings["name"].as_str().unwrap_or_default().to_owned()
}

/// Gives a distinct name to each service whose name an earlier one has, and returns a sentence for each. Both sides of
/// a partition can use one name, and so can a file and the catalog.
pub(crate) fn make_names_unique(services: &mut [ServiceSpec]) -> Vec<String> {
    let (mut taken, mut renamed) = (HashSet::with_capacity(services.len()), Vec::new());
    for service in services {
        if !taken.insert(service.name.clone()) {
            let shown = distinct_name(service);
            renamed.push(format!(
                "two services are named {}, so the one on {} is shown as {shown}: rename or remove one",
                service.name,
                describe(service)
            ));
            service.name = shown;
        }
    }
    renamed
}

fn distinct_name(service: &ServiceSpec) -> String {
    let mut hasher = SipHasher13::new();
    hasher.write(identity(service).as_bytes());
    format!("{:.KEPT_NAME_BYTES$}-{:08x}", service.name, hasher.finish() as u32)
}

/// Parses a service. Each write was valid, but concurrent ones of version 0.3 may not fit together, such as a change to method `l2`
/// and a backend of the other address family. Then only that backend is left out.
pub(crate) fn parse(
    identity: &str,
    Definition { settings, backends }: &Definition,
) -> (Option<ServiceSpec>, Vec<String>) {
    let validator = Validator::default();
    let (name, mut problems) = (name_in(settings), Vec::new());
    let mut note = |what: String, reason: String| problems.push(format!("{what} is not in force: {reason}"));
    let reason = |errors: Vec<ConfigError>| {
        errors.first().map(|error| format!("{}: {}", error.field, error.message)).unwrap_or_default()
    };
    let service = validator.service(&name, settings, Json);
    let mut spec = service
        .map_err(|errors| note(format!("service {name} ({identity})"), reason(errors)))
        .ok()
        .map(|valid| valid.value);
    if let Some(spec) = &mut spec {
        let mut positions = BTreeMap::new();
        for (key, record) in backends {
            let (backend, position) = split_spare_order(record);
            let what = || format!("backend {key} of service {name}");
            match validator.backend(spec, key, &backend, Json).map(|valid| valid.value) {
                Ok(backend) if backend_identity(&backend) == *key => {
                    positions.extend(position.map(|position| (backend.key(), position)));
                    spec.backends.push(backend);
                }
                // The default port would be a guess, and could duplicate another record.
                Ok(_) => note(
                    what(),
                    "it has no port, because it was added for another method: add it again".to_owned(),
                ),
                Err(errors) => note(what(), reason(errors)),
            }
        }
        spec.backends.sort_by_key(|backend| (positions.get(&backend.key()).copied(), backend.key()));
        spec.apply_writer_defaults();
    }
    (spec, problems)
}
