//! What surrounds the members' catalogs: disks, wall clocks and the operator.

use std::time::Duration;

use phalanx_catalog::{Author, Catalog, Delta, Stamp, Statement};
use rand::rngs::StdRng;

use super::World;
use super::catalog_history::{Accepted, EditId, History, Seen};
use super::node::WALL_MS;
use crate::catalog_schedule::{CatalogChange, Edit};
use crate::faults::Fault;
use crate::settings::{Settings, stream};

/// The catalog's state outside the daemons.
pub(crate) struct CatalogHosts {
    pub(crate) history: History,
    pub(super) hosts: Vec<Host>,
    pub(super) rng: StdRng,
    /// The time that has passed on the wall clocks in addition to virtual time.
    skipped_ms: i64,
}

/// One member's disk and wall clock.
#[derive(Clone, Default)]
pub(super) struct Host {
    /// Increases when the disk is replaced.
    pub(super) disk: u32,
    pub(super) stored: Option<Stored>,
    /// Under [`Fault::StoreNotFlushed`], the last write. It reaches the disk with the next one.
    unflushed: Option<Stored>,
    full_until: Duration,
    clock_error_ms: i64,
}

/// The contents of a disk.
#[derive(Clone)]
pub(super) struct Stored {
    pub(super) snapshot: Delta,
    pub(super) seen: Seen,
}

impl CatalogHosts {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            history: History::default(),
            hosts: vec![Host::default(); settings.members + settings.spares],
            rng: stream(settings.seed, 31),
            skipped_ms: 0,
        }
    }

    /// Notes that the operator was told that `node` has stored an edit on this disk.
    pub(super) fn acknowledge(&mut self, edit: EditId, node: usize, disk: u32) {
        self.history.edits[edit].awaited.remove(&node);
        if self.hosts[node].disk == disk {
            self.history.edits[edit].acknowledged_by.insert(node);
        }
    }
}

impl World {
    /// Returns the catalog of a running daemon.
    pub(crate) fn catalog_of(&self, node: usize) -> Option<Catalog> {
        Some(self.nodes[node].process.as_ref()?.catalog.as_ref()?.mailbox.borrow().published.clone())
    }

    pub(super) fn change_catalog(&mut self, change: &CatalogChange) {
        match *change {
            CatalogChange::Edit { node, service, ref edit } => self.request_edit(node, service, edit.clone()),
            CatalogChange::LoseDisk(node) if self.nodes[node].process.is_none() => {
                let host = &mut self.catalog.hosts[node];
                (host.disk, host.stored, host.unflushed) = (host.disk + 1, None, None);
                for edit in &mut self.catalog.history.edits {
                    edit.acknowledged_by.remove(&node);
                }
            }
            CatalogChange::LoseDisk(_) => {}
            CatalogChange::FillDisk(node, length) => self.catalog.hosts[node].full_until = self.now + length,
            CatalogChange::SetClock(node, error_ms) => self.catalog.hosts[node].clock_error_ms = error_ms,
            CatalogChange::TimePasses(ms) => self.catalog.skipped_ms += ms,
        }
    }

    /// Returns the reason why the members' catalogs have not converged yet.
    pub(super) fn catalog_disagreement(&self) -> Option<String> {
        let mut first = None;
        for node in &self.nodes {
            let Some(driver) = node.process.as_ref().and_then(|process| process.catalog.as_ref()) else {
                continue;
            };
            let mailbox = driver.mailbox.borrow();
            if !mailbox.is_idle || driver.is_store_failing {
                return Some(format!("m{} is still pulling or storing its catalog", node.id));
            }
            let catalog = &mailbox.published;
            let services: Vec<_> =
                catalog.services().map(|(name, service)| (name.to_owned(), service.definition())).collect();
            let own = (catalog.digest(), services);
            let (id, other) = first.get_or_insert_with(|| (node.id, own.clone()));
            if *other != own {
                return Some(format!("m{id} has catalog {other:?}, but m{} has {own:?}", node.id));
            }
        }
        None
    }

    /// Makes an edit to a draft, which has merged the edits `seen`.
    pub(super) fn write_edit(
        &mut self,
        at: usize,
        (draft, seen): (&mut Catalog, Seen),
        service: usize,
        edit: Edit,
        is_ordered: bool,
    ) -> EditId {
        let (id, service) = (self.catalog.history.edits.len(), format!("s{service}"));
        let result = edit.applied_to(draft.service(&service).and_then(|service| service.definition()), id);
        let statement = Statement {
            services: [(service.clone(), result.clone())].into(),
            restates: false,
            acknowledges: false,
            author: Author { name: "operator".to_owned(), member: self.nodes[at].id.0 },
            stamp: Stamp::default(),
        };
        let wall_ms = self.read_wall_clock(at);
        let used_ms = if self.settings.fault == Some(Fault::WallClockIgnored) { WALL_MS } else { wall_ms };
        let version = draft.state(used_ms, statement);
        let version =
            version.filter(|_| draft.service(&service).and_then(|service| service.version()) == version);
        draft.expire(wall_ms);
        self.log(|| format!("m{} makes edit {id}, {version:?}: {service} is {result:?}", at + 1));
        let (awaited, acknowledged_by) = ([at].into(), Seen::new());
        self.catalog.history.edits.push(Accepted {
            service,
            edit,
            result,
            version,
            wall_ms,
            seen,
            is_ordered,
            awaited,
            acknowledged_by,
        });
        id
    }

    /// Writes a member's published catalog to its disk, unless that is full.
    pub(super) fn write_disk(&mut self, at: usize) {
        let (is_full, fault) = (self.now < self.catalog.hosts[at].full_until, self.settings.fault);
        let Some(driver) = self.driver(at) else { return };
        driver.is_store_failing = is_full && fault != Some(Fault::FullDiskIgnored);
        let stored =
            Stored { snapshot: driver.mailbox.borrow().published.snapshot(), seen: driver.seen.clone() };
        let host = &mut self.catalog.hosts[at];
        if !is_full {
            host.stored = if fault == Some(Fault::StoreNotFlushed) {
                host.unflushed.replace(stored)
            } else {
                Some(stored)
            };
        }
    }

    pub(super) fn read_wall_clock(&mut self, at: usize) -> u64 {
        let off_ms = self.nodes[at].skew_ms + self.catalog.skipped_ms + self.catalog.hosts[at].clock_error_ms;
        let wall_ms = (WALL_MS + self.now.as_millis() as u64).saturating_add_signed(off_ms);
        self.catalog.history.latest_wall_ms = self.catalog.history.latest_wall_ms.max(wall_ms);
        wall_ms
    }
}
