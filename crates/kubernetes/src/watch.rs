//! Lists and watches the objects of one kind.
//!
//! `kube`'s watcher pages through lists, follows bookmarks and resumes a watch that ends or falls silent. This module
//! adds the backoff, and collects each list so that it replaces the previous one at once.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::pin::pin;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;
use tokio::time::{sleep, timeout};

use crate::Error;
use crate::client::{REQUEST_TIMEOUT, WATCH_SECONDS, backoff};
use crate::cluster::Update;
use crate::objects::Key;

/// The objects in one page of a list. Only one page is in memory with all its fields.
const PAGE_SIZE: u32 = 200;
/// The watcher does not report that it has resumed. It has, if it reports no error for longer than a connection attempt.
const RECOVERY: Duration = REQUEST_TIMEOUT.saturating_add(Duration::from_secs(1));

/// A kind of object that can be watched.
pub(crate) trait Kind:
    Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static
{
}

impl<K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + 'static> Kind for K {}

/// Passes every change to `update`, for ever. `read` reduces an object, and `report` receives the present error.
pub(crate) async fn follow<K: Kind, T>(
    api: Api<K>,
    selection: watcher::Config,
    read: impl Fn(K) -> Option<T>,
    update: impl Fn(Update<T>),
    report: impl Fn(Option<Error>),
) {
    let start = || watcher::watcher(api.clone(), config(selection.clone())).boxed();
    let (mut events, mut list, mut failures) = (start(), BTreeMap::new(), 0);
    loop {
        match timeout(RECOVERY, events.next()).await {
            Ok(Some(Ok(Event::Init))) => {
                // This event precedes the request, so it is no sign of recovery.
                list.clear();
                continue;
            }
            Ok(Some(Ok(Event::InitApply(object)))) => {
                let key = Key::of(object.meta());
                list.extend(read(object).map(|object| (key, object)));
                continue;
            }
            Ok(Some(Ok(Event::InitDone))) => {
                update(Update::List(std::mem::take(&mut list)));
                report(None);
                // If only the watch is refused, the backoff must keep growing.
                continue;
            }
            Ok(Some(Ok(Event::Apply(object)))) => {
                update(Update::Object(Key::of(object.meta()), read(object)))
            }
            Ok(Some(Ok(Event::Delete(object)))) => update(Update::Object(Key::of(object.meta()), None)),
            Ok(Some(Err(error))) => {
                let error = convert(error);
                tracing::debug!(kind = %K::kind(&()), %error, "Kubernetes watch failed");
                let must_list = is_unresumable(&error);
                if must_list {
                    events = start();
                }
                failures += 1;
                // An expired version is routine. So is one failure, for example when an API server restarts.
                if failures > 1 && !matches!(error, Error::Refused { code: 410, .. }) {
                    report(Some(error));
                }
                // An expired version after an outage shows that the API server is back.
                sleep(backoff(if must_list { failures.min(3) } else { failures })).await;
                continue;
            }
            Ok(None) => events = start(),
            Err(_) => {}
        }
        failures = 0;
        report(None);
    }
}

/// Returns all objects, as of the time of the call or later.
pub(crate) async fn list<K: Kind, T>(api: Api<K>, read: impl Fn(K) -> T) -> Result<BTreeMap<Key, T>, Error> {
    let (mut events, mut list) =
        (pin!(watcher::watcher(api, config(watcher::Config::default()))), BTreeMap::new());
    loop {
        match events.try_next().await.map_err(convert)? {
            Some(Event::InitApply(object)) => drop(list.insert(Key::of(object.meta()), read(object))),
            Some(Event::InitDone) | None => return Ok(list),
            Some(_) => {}
        }
    }
}

/// The default list semantic is a consistent read, so a new list is never older than what this member has seen.
fn config(selection: watcher::Config) -> watcher::Config {
    selection.timeout(WATCH_SECONDS).page_size(PAGE_SIZE)
}

/// Returns true if the watch's resource version is too old (410), or is too new because etcd was restored (504). The
/// watcher itself lists again only for a 410 within the stream.
fn is_unresumable(error: &Error) -> bool {
    matches!(error, Error::Refused { code: 410 | 504, .. })
}

fn convert(error: watcher::Error) -> Error {
    match error {
        watcher::Error::InitialListFailed(error)
        | watcher::Error::WatchStartFailed(error)
        | watcher::Error::WatchFailed(error) => error.into(),
        watcher::Error::WatchError(status) => kube::Error::Api(status).into(),
        error @ watcher::Error::NoResourceVersion => Error::Unreachable(error.to_string()),
    }
}
