//! The slow part of installing services: computing their hash slots, enlarging the slot table and filling its blocks.
//!
//! All of it runs without the writer's lock, which is taken only for bookkeeping. Forwarding plans can therefore be
//! installed meanwhile.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};

use phalanx_forwarder::plan::BackendRanking;
use phalanx_forwarder::{Draft, InstallError, Plan, PlanService};

use crate::load::running::Attached;
use crate::maps::grace_period::wait_for_packets;
use crate::maps::plan::slot_table;
use crate::maps::plan::slot_table::{Wanted, block};
use crate::{XdpForwarder, check_limits, lock, read};

/// The most threads that compute hash slots. One CPU is always left to packets and the control task.
const MAX_THREADS: usize = 4;

impl XdpForwarder {
    /// The number of slot table blocks that forwarding plans had to write because they were not
    /// [prepared](phalanx_forwarder::Forwarder::prepare).
    pub fn unprepared_blocks(&self) -> u64 {
        lock(&self.writer).slots().written()
    }

    /// Fills the blocks that the draft will need. Whatever fails here is tried again, and reported, when it is installed.
    pub(crate) fn prepare_slots(&self, Draft { plan, standby }: &Draft) {
        // If other backends are added before the draft is installed, it gets other indexes and writes its blocks itself.
        let names = read(&self.names).clone();
        let Some(numbers) = names.predict(plan).filter(|_| check_limits(self.hook, plan).is_ok()) else {
            return;
        };
        if self.adds_pages(plan)
            && self.grow_slot_table(plan).is_err()
            && slot_table::pages_of(plan) > lock(&self.writer).slots().pages()
        {
            return;
        }
        compute(rankings(plan).chain(standby.iter().map(|ranking| &**ranking)));
        // The blocks without remapped slots are needed ten seconds later, so they get the room that is left.
        let now = |service| wanted(service, true, &numbers);
        let later = |service| wanted(service, false, &numbers);
        let since = lock(&self.writer).slots().tick();
        for wanted in plan.services.iter().map(now).chain(plan.services.iter().map(later)) {
            if self.stop.load(Ordering::Relaxed) || self.stage(wanted, since).is_none() {
                return;
            }
        }
    }

    /// Makes a block hold `wanted`. Returns `None` if that fails, or if all blocks are read or were wanted since `since`.
    fn stage(&self, wanted: Wanted<'_>, since: u64) -> Option<()> {
        if lock(&self.writer).slots().find(&wanted).is_some() {
            return Some(());
        }
        let encoded = wanted.encode();
        let reserved = loop {
            let mut writer = lock(&self.writer);
            let is_grace_over = writer.is_grace_over();
            match writer.slots().reserve(encoded.pages(), since, is_grace_over) {
                Some(reserved) => break reserved,
                None if is_grace_over => return None,
                None => drop(writer),
            }
            wait_for_packets();
        };
        let written = encoded.write(&reserved.map, &reserved.pages).ok();
        lock(&self.writer).slots().release(&reserved, written.map(|()| wanted));
        written
    }

    /// Whether the plan's services need more of the slot table than those in force.
    pub(crate) fn adds_pages(&self, plan: &Plan) -> bool {
        slot_table::pages_of(plan) > slot_table::pages_of(&self.engine.plan().plan)
    }

    /// Makes room for the plan's services. If the slot table cannot be enlarged, they are accepted as long as each can
    /// have one block.
    pub(crate) fn ensure_slot_room(&self, plan: &Plan) -> Result<(), InstallError> {
        let Err(error) = self.grow_slot_table(plan) else { return Ok(()) };
        let services = plan.services.len();
        if slot_table::pages_of(plan) > lock(&self.writer).slots().pages() {
            return Err(InstallError::Limit(format!(
                "{services} services exceed the slot table, and it cannot be enlarged: {error}"
            )));
        }
        tracing::warn!(services, %error, "cannot enlarge the slot table");
        Ok(())
    }

    /// Moves the slot table to a larger map, unless it has room for the plan's services.
    fn grow_slot_table(&self, plan: &Plan) -> io::Result<()> {
        let needed = slot_table::pages_of(plan);
        let has_room = || lock(&self.writer).slots().has_room_for(needed);
        if has_room() {
            return Ok(());
        }
        let _one_at_a_time = lock(&self.replacing_slot_table);
        if has_room() {
            return Ok(());
        }
        if !lock(&self.attached).as_ref().is_some_and(Attached::is_pinned) {
            return Err(io::Error::other(
                "enlarging it needs a pin directory (forwarder.pin_dir) or a restart",
            ));
        }
        let pages = slot_table::size_for(needed);
        let table = slot_table::create(pages)?;
        let inventory = lock(&self.writer).slots().inventory();
        inventory.pages.iter().try_for_each(|page| block::copy(&inventory.map, &table, *page))?;
        let (loader, readers) =
            lock(&self.attached).as_ref().ok_or(io::ErrorKind::NotConnected)?.stage_loader()?;
        let stages = loader.load(&table, &readers)?;
        lock(&self.writer).replace_slots(table, pages, &inventory, || {
            lock(&self.attached).as_mut().ok_or(io::ErrorKind::NotConnected)?.switch_slot_table(stages)
        })?;
        tracing::info!(services = plan.services.len(), blocks = pages, "slot table enlarged");
        Ok(())
    }
}

fn wanted<'a>(service: &'a PlanService, with_remapped: bool, numbers: &'a [u32]) -> Wanted<'a> {
    Wanted::new(&service.slots, service.remapped.as_deref().filter(|_| with_remapped), numbers)
}

/// The rankings of a forwarding plan's services.
pub(crate) fn rankings(plan: &Plan) -> impl Iterator<Item = &BackendRanking> {
    plan.services.iter().map(|service| &**service.slots.ranking())
}

/// Computes the whole tables of those rankings that lack theirs, on several CPUs.
pub(crate) fn compute<'a>(rankings: impl Iterator<Item = &'a BackendRanking>) {
    let pending: Vec<&BackendRanking> = rankings.filter(|ranking| ranking.is_pending()).collect();
    if pending.is_empty() {
        return;
    }
    let next = AtomicUsize::new(0);
    let work = || {
        while let Some(ranking) = pending.get(next.fetch_add(1, Ordering::Relaxed)) {
            ranking.compute();
        }
    };
    let spare_cpus = std::thread::available_parallelism().map_or(1, usize::from) - 1;
    std::thread::scope(|scope| {
        for _ in 0..spare_cpus.clamp(1, MAX_THREADS).min(pending.len()) {
            if std::thread::Builder::new().name("phalanx-slots".to_owned()).spawn_scoped(scope, work).is_err()
            {
                work();
            }
        }
    });
}
