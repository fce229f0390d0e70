//! Installs plans in the kernel. A new plan is written beside the active one, and then activated by writing one word.
//!
//! Unchanged backends, services and blocks of rows and slots are not written again. The
//! kernel has its own backend indexes, which are stable for the lifetime of the maps, so that the flows of an earlier
//! process keep their backends.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::thread::JoinHandle;

use phalanx_flow::hash::RowFunction;
use phalanx_flow::key::octets;
use phalanx_flow::member::Liveness;
use phalanx_flow::source_nat::SourcePool;
use phalanx_flow::{BackendId, BackendIndex, Row};
use phalanx_forwarder::engine::{CompiledPlan, wall_ms};
use phalanx_forwarder::{InstallError, NextHop, NextHops, Plan, PlanService, source_addresses};

use crate::abi::{
    ASKS_FIREWALL, BY_DAEMON, Backend, BackendName, CACHE_FILL, CHECKS_REPLIES, CRC8_ROWS, FRONT, FailedKey,
    FrontService, HAS_BLOCKS, HAS_NAT_REPLIES, HAS_PICKS, HAS_PORT_RANGES, HAS_SOURCE, HAS_SOURCE_POOLS,
    Header, HeaderExtension, MAX_BACKENDS, MAX_MACS, MAX_MEMBERS, MemberEntry, MemberKey, NEW_SUSPECT,
    NO_BLOCK, NamedKey, REMAPPED, REPLICATES_SYN, ROW_BLOCKS, ROWS, ResolvedHop, SETTLED, SITE_MASK_SHIFT,
    SITE_SHIFT, SOURCE_ADDRESSES, ServiceMapKey, ServiceValue, backend_key, ecmp_key, first_of_eight,
    front_index, picks_key,
};
use crate::attach::egresses::Egresses;
use crate::lock;
use crate::maps::grace_period::wait_for_packets;
use crate::maps::mirror::{ArrayMirror, HashMirror, TrieMirror};
use crate::maps::plan::nat_replies::NatReplies;
use crate::maps::plan::slot_table::{Inventory, SlotMap, SlotTable, Wanted, replicates_every_syn};
use crate::maps::plan::source_filter::SourceFilter;
use crate::maps::plan::{failed_backends, pick_lists, port_ranges, slot_preparation, source_filter};
use crate::maps::prefixes::words;
use crate::maps::traffic_stats::ServiceId;
use crate::maps::{Maps, now_ms};

/// The mapping between backends and their indexes in the kernel's `BACKENDS` map.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    by_number: Vec<BackendId>,
    by_name: foldhash::HashMap<BackendId, u32>,
}

impl Names {
    pub(crate) fn name(&self, index: BackendIndex) -> Option<BackendId> {
        self.by_number.get(index.0 as usize).copied()
    }

    pub(crate) fn number(&self, name: &BackendId) -> Option<BackendIndex> {
        self.by_name.get(name).copied().map(BackendIndex)
    }

    /// Returns all backends, in index order.
    pub(crate) fn all(&self) -> &[BackendId] {
        &self.by_number
    }

    /// Returns the index that each backend of the forwarding plan would get if the plan were written next, or `None` if
    /// the plan has too many backends. A backend that has to reuse an index gets none.
    pub(crate) fn predict(mut self, plan: &Plan) -> Option<Vec<u32>> {
        let count = plan.backends.iter().filter(|backend| !backend.is_vacant()).count();
        let numbers = plan.backends.iter().map(|backend| {
            if backend.is_vacant() { !REMAPPED } else { self.add(backend.id).unwrap_or(!REMAPPED) }
        });
        (count <= MAX_BACKENDS as usize).then(|| numbers.collect())
    }

    /// Reassigns an unused backend index to another backend.
    fn rename(&mut self, number: u32, name: BackendId) {
        if let Some(known) = self.by_number.get_mut(number as usize) {
            self.by_name.remove(known);
            *known = name;
            self.by_name.insert(name, number);
        }
    }

    /// Returns the backend indexes that neither the forwarding plan nor any flow refers to.
    fn unused(&self, maps: &Maps, plan: &Plan) -> io::Result<Vec<u32>> {
        let mut used: HashSet<u32> =
            plan.backends.iter().filter_map(|backend| self.by_name.get(&backend.id).copied()).collect();
        for (_, table) in maps.tables() {
            table.each(&mut |_, entry| used.extend([entry.backend.0]))?;
        }
        Ok((0..self.by_number.len() as u32).filter(|number| !used.contains(number)).collect())
    }

    fn add(&mut self, name: BackendId) -> Option<u32> {
        if let Some(number) = self.by_name.get(&name) {
            return Some(*number);
        }
        let number = u32::try_from(self.by_number.len()).ok().filter(|number| *number < MAX_BACKENDS)?;
        self.by_number.push(name);
        self.by_name.insert(name, number);
        Some(number)
    }
}

/// The contents of a block of `ROW_TABLE`.
#[derive(Debug)]
enum Block<T> {
    Free,
    /// Written by an earlier process.
    Unknown,
    Holds(T),
}

/// The state of the host that is written together with a forwarding plan.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HostState<'a> {
    /// The local MAC addresses.
    pub(crate) macs: [u64; MAX_MACS],
    /// The indexes of the receiving interfaces, padded with zeros.
    pub(crate) interfaces: [u32; MAX_MACS],
    /// The flow cache may have entries.
    pub(crate) caching: bool,
    /// Unresolved next hops keep their previous values.
    pub(crate) keep_hops: bool,
    /// The interfaces on which the program can transmit.
    pub(crate) egresses: &'a Egresses,
}

/// Writes forwarding plans, and tracks the contents of the maps.
#[derive(Debug)]
pub(crate) struct Writer {
    /// The number of forwarding plans activated so far. Its lowest bit selects the active plan.
    plans: u32,
    rows: Vec<Block<Arc<[Row]>>>,
    slots: SlotTable,
    /// The blocks of `ROW_TABLE` that the active forwarding plan reads.
    active_rows: Vec<u32>,
    /// The thread that waits until no packet is reading the previous forwarding plan. `None` if that is already certain.
    grace: Option<JoinHandle<()>>,
    /// The amount by which creation timestamps are ahead of the wall clock.
    ahead_ms: u64,
    /// The services whose packets reach the daemon if they find no backend, even if their clients are not refused.
    pub(crate) punts_unserved: HashSet<phalanx_forwarder::ServiceKey>,
    /// What each of the two forwarding plans has in the maps.
    backends: [ArrayMirror<Backend>; 2],
    backend_names: [ArrayMirror<BackendName>; 2],
    by_short_name: [HashMirror<NamedKey, u32>; 2],
    services: [HashMirror<ServiceMapKey, ServiceValue>; 2],
    port_ranges: TrieMirror<ServiceValue>,
    source_filter: SourceFilter,
    nat_replies: NatReplies,
    failed: [HashMirror<FailedKey, u32>; 2],
    source_pools: [ArrayMirror<SourcePool>; 2],
    members: [Vec<MemberKey>; 2],
    /// The backends whose short names each forwarding plan has, in index order.
    named: [Vec<BackendId>; 2],
}

fn refused(table: &'static str) -> impl FnOnce(io::Error) -> InstallError {
    move |source| InstallError::Kernel { table, source }
}

impl Writer {
    /// Creates a writer for empty maps.
    pub(crate) fn new(slots: SlotTable) -> Self {
        Self {
            plans: 0,
            rows: (0..ROW_BLOCKS).map(|_| Block::Free).collect(),
            slots,
            active_rows: Vec::new(),
            grace: None,
            ahead_ms: 0,
            punts_unserved: HashSet::new(),
            backends: Default::default(),
            backend_names: Default::default(),
            by_short_name: Default::default(),
            services: Default::default(),
            port_ranges: TrieMirror::default(),
            source_filter: SourceFilter::default(),
            nat_replies: NatReplies::default(),
            failed: Default::default(),
            source_pools: Default::default(),
            members: [Vec::new(), Vec::new()],
            named: [Vec::new(), Vec::new()],
        }
    }

    /// Creates a writer for the maps of an earlier process, whose forwarding plan stays active until the first write.
    pub(crate) fn adopt(maps: &Maps, slots: SlotTable) -> io::Result<(Self, Names, Header)> {
        let mut writer = Self::new(slots);
        // The earlier process may have switched forwarding plans a moment ago.
        wait_for_packets();
        writer.plans = maps.active.get(&0)?.unwrap_or(0);
        let header = maps.headers.get(&writer.active())?.ok_or(io::ErrorKind::NotFound)?;
        writer.active_rows =
            [header.rows, header.previous].into_iter().filter(|block| *block < ROW_BLOCKS).collect();
        let mut blocks = Vec::new();
        maps.services.each(&mut |key, value| {
            writer.services[usize::from(key.plan & 1)].adopt(*key, *value);
            if u32::from(key.plan) == writer.active() && value.block != NO_BLOCK {
                blocks.extend([value.block, value.earlier]);
            }
        })?;
        blocks.into_iter().try_for_each(|block| writer.slots.adopt(block))?;
        writer.port_ranges = TrieMirror::adopt(&maps.port_ranges)?;
        writer.source_filter = SourceFilter::adopt(maps)?;
        writer.nat_replies = NatReplies::adopt(maps)?;
        maps.failed.each(&mut |key, value| writer.failed[(key.plan & 1) as usize].adopt(*key, *value))?;
        maps.member_slots.each(&mut |key, _| writer.members[(key.plan & 1) as usize].push(*key))?;
        for block in &writer.active_rows {
            writer.rows[*block as usize] = Block::Unknown;
        }
        let mut names = Names::default();
        for index in 0..MAX_BACKENDS {
            let Some(backend) = maps.backends.get(&backend_key(writer.active(), index))? else { break };
            if backend.family == 0 {
                break;
            }
            names.add(name_of(&backend));
            writer.backends[writer.active() as usize].0.push(backend);
        }
        writer.write_names(maps, &names, writer.active())?;
        let services: Vec<ServiceId> =
            writer.services[writer.active() as usize].keys().filter_map(ServiceId::of_key).collect();
        lock(&maps.stats).write(writer.active(), &services, names.by_number.len())?;
        maps.headers.put(
            &writer.active(),
            &Header { wall_ms: wall_at_zero_ms(), microflow_bits: maps.microflow_bits, ..header },
        )?;
        Ok((writer, names, header))
    }

    /// Returns the active forwarding plan: 0 or 1.
    pub(crate) const fn active(&self) -> u32 {
        self.plans & 1
    }

    /// Makes the creation timestamps of new connections run `ahead_ms` ahead of the wall clock.
    pub(crate) fn set_ahead(&mut self, maps: &Maps, ahead_ms: u64) -> io::Result<()> {
        self.ahead_ms = ahead_ms;
        let header = maps.headers.get(&self.active())?.ok_or(io::ErrorKind::NotFound)?;
        maps.headers.put(&self.active(), &Header { wall_ms: wall_at_zero_ms() + ahead_ms, ..header })
    }

    pub(crate) const fn slots(&mut self) -> &mut SlotTable {
        &mut self.slots
    }

    /// Moves the slot table (hash slot to backend) to a new map. See [`SlotTable::replace`].
    pub(crate) fn replace_slots(
        &mut self,
        new: SlotMap,
        pages: u32,
        copied: &Inventory,
        switch: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        self.slots.replace(new, pages, copied, switch)?;
        // The next forwarding plan is written to the new table only, so no packet may still read the old one by then.
        self.begin_grace();
        Ok(())
    }

    /// Writes a forwarding plan and activates it. On an error, the active plan and `names` are unchanged.
    pub(crate) fn write(
        &mut self,
        maps: &Maps,
        names: &mut Names,
        compiled: &CompiledPlan,
        next_hops: &NextHops,
        host: HostState<'_>,
    ) -> Result<(), InstallError> {
        let mut next_names = names.clone();
        self.write_and_switch(maps, &mut next_names, compiled, next_hops, host)
            .inspect_err(|_| self.slots.abort())?;
        self.slots.commit();
        *names = next_names;
        Ok(())
    }

    fn write_and_switch(
        &mut self,
        maps: &Maps,
        names: &mut Names,
        compiled: &CompiledPlan,
        next_hops: &NextHops,
        host: HostState<'_>,
    ) -> Result<(), InstallError> {
        let HostState { macs, caching, .. } = host;
        let plan = &compiled.plan;
        let next = self.active() ^ 1;
        // Wait until no packet is reading the forwarding plan that is about to be overwritten.
        self.end_grace();
        // Read the counters first, because their values belong to the old assignment of backend indexes.
        let mut stats = lock(&maps.stats);
        let read = stats.read_all(&names.by_number);
        let rows = self.rows_block(maps, &plan.rows, &[])?;
        let previous = match &plan.previous {
            Some(previous) => self.rows_block(maps, previous, &[rows])?,
            None => NO_BLOCK,
        };
        write_groups(maps, next_hops, next, host.egresses).map_err(refused("ECMP_GROUPS"))?;
        let numbers = self.write_backends(maps, names, plan, next_hops, next, host)?;
        self.write_names(maps, names, next).map_err(refused("BACKEND_NAMES"))?;
        self.write_members(maps, plan, next_hops, next, host)?;
        self.write_services(maps, compiled, &numbers, next)?;
        pick_lists::discard(maps, next).map_err(refused("PICKS"))?;
        self.source_filter.write(maps, plan, next).map_err(refused("SOURCES"))?;
        self.nat_replies
            .write(maps, plan, next_hops, next, host.keep_hops)
            .map_err(refused("NAT_REPLIES"))?;
        let extension = HeaderExtension {
            range_vips: port_ranges::vip_filter(&plan.services),
            egresses: host
                .interfaces
                .map(|index| if host.egresses.takes_interface(index) { index } else { 0 }),
        };
        maps.extensions.put(&next, &extension).map_err(refused("EXTENSIONS"))?;
        let services: Vec<ServiceId> = plan.services.iter().map(ServiceId::from).collect();
        // A failure of the statistics must not stop forwarding.
        if let Err(error) = read.and_then(|()| stats.write(next, &services, names.by_number.len())) {
            tracing::error!(%error, "cannot update per-backend traffic counters; they may be inaccurate");
        }
        stats.retain_pairs(&services, &numbers);
        drop(stats);

        let (local_address, local_family) = compiled.local_address();
        let header = Header {
            seed: plan.seed.0,
            wall_ms: wall_at_zero_ms() + self.ahead_ms,
            cookies: [plan.handoff.cookie, plan.handoff.old_cookie.unwrap_or(plan.handoff.cookie)],
            local_address,
            rows,
            previous,
            row_mask: match plan.row_function {
                RowFunction::Rendezvous { mask, sites } => {
                    mask | sites << SITE_MASK_SHIFT | u32::from(plan.site) << SITE_SHIFT
                }
                RowFunction::Crc8 => CRC8_ROWS,
            },
            local_slot: plan.local.0,
            handoff_port_be: plan.handoff.port.to_be_bytes(),
            local_family,
            caching: u8::from(caching || plan.handoff.uses_cache_fill),
            flags: if plan.handoff.uses_cache_fill { CACHE_FILL } else { 0 }
                | if plan.has_new_suspect { NEW_SUSPECT } else { 0 }
                | if plan.is_settled { SETTLED } else { 0 }
                | if plan.checks_replies { CHECKS_REPLIES } else { 0 }
                | if extension.range_vips == 0 { 0 } else { HAS_PORT_RANGES }
                | if plan.blocked(None).next().is_none() { 0 } else { HAS_BLOCKS }
                | if compiled.has_sources() { HAS_SOURCE_POOLS } else { 0 }
                | if plan.nat_replies.is_empty() { 0 } else { HAS_NAT_REPLIES },
            microflow_bits: maps.microflow_bits,
            half_open_sets: maps.half_open.table.sets(),
            macs,
        };
        maps.headers.put(&next, &header).map_err(refused("HEADERS"))?;
        let plans = self.plans.wrapping_add(1);
        maps.active.put(&0, &plans).map_err(refused("ACTIVE"))?;
        self.plans = plans;
        self.begin_grace();
        self.active_rows = [rows, previous].into_iter().filter(|block| *block != NO_BLOCK).collect();
        Ok(())
    }

    /// Starts to wait for an RCU grace period in the background, after which no packet is reading the previous
    /// forwarding plan. It has usually ended before the next plan overwrites that one. The wait can take seconds while
    /// the kernel verifies other programs.
    fn begin_grace(&mut self) {
        let thread = std::thread::Builder::new().name("phalanx-grace".to_owned()).spawn(wait_for_packets);
        self.grace = match thread {
            Ok(thread) => Some(thread),
            Err(_) => {
                wait_for_packets();
                None
            }
        };
    }

    /// Whether no packet is reading the previous forwarding plan any more.
    pub(crate) fn is_grace_over(&self) -> bool {
        self.grace.as_ref().is_none_or(JoinHandle::is_finished)
    }

    fn end_grace(&mut self) {
        if let Some(thread) = self.grace.take() {
            // The thread cannot panic.
            let _ = thread.join();
        }
    }

    /// Returns the block that holds these rows, and writes them to a free block if none does.
    fn rows_block(&mut self, maps: &Maps, rows: &Arc<[Row]>, taken: &[u32]) -> Result<u32, InstallError> {
        let held = |block: &Block<Arc<[Row]>>| matches!(block, Block::Holds(held) if Arc::ptr_eq(held, rows));
        if let Some(at) = self.rows.iter().position(held) {
            return Ok(at as u32);
        }
        let free = (0..ROW_BLOCKS).find(|at| !self.active_rows.contains(at) && !taken.contains(at));
        // Of the four blocks, at most two are active and one is taken, so one is always free.
        let at = free.unwrap_or(ROW_BLOCKS - 1);
        let keys: Vec<u32> = (at * ROWS..).take(rows.len()).collect();
        self.rows[at as usize] = Block::Free;
        maps.rows.put_all(&keys, rows).map_err(refused("ROW_TABLE"))?;
        self.rows[at as usize] = Block::Holds(Arc::clone(rows));
        Ok(at)
    }

    /// Writes the backends, and returns the kernel's index for each backend of the forwarding plan.
    fn write_backends(
        &mut self,
        maps: &Maps,
        names: &mut Names,
        plan: &Plan,
        next_hops: &NextHops,
        next: u32,
        host: HostState<'_>,
    ) -> Result<Vec<u32>, InstallError> {
        // Backends that the forwarding plan lacks keep their entries, because flows may still use them.
        let mut table = self.backends[self.active() as usize].0.clone();
        table.truncate(names.by_number.len());
        // The groups are numbered for each forwarding plan.
        table.iter_mut().for_each(|backend| backend.hop.group = 0);
        let mut numbers = Vec::with_capacity(plan.backends.len());
        // Unused backend indexes are searched for only when no new ones are left.
        let mut unused = None;
        for (index, backend) in plan.backends.iter().enumerate() {
            if backend.is_vacant() {
                numbers.push(!REMAPPED);
                continue;
            }
            let number = match names.add(backend.id) {
                Some(number) => number,
                None => {
                    let unused = match &mut unused {
                        Some(unused) => unused,
                        none => none.insert(names.unused(maps, plan).map_err(refused("FLOWS"))?),
                    };
                    let Some(number) = unused.pop() else {
                        return Err(InstallError::Limit(format!(
                            "services and existing flows refer to more than {MAX_BACKENDS} backends"
                        )));
                    };
                    names.rename(number, backend.id);
                    number
                }
            };
            let mut hop = hop(next_hops.backends.get(index).copied().flatten(), host.egresses);
            let outer_source = next_hops.with_source(index, backend).source;
            let mut source = octets(outer_source).0;
            if hop.interface == 0 {
                match table.get(number as usize) {
                    Some(old) if host.keep_hops && old.hop.interface != 0 => {
                        (hop, source) = (old.hop, old.source)
                    }
                    // Otherwise the program would look up a route itself, and send from the unspecified address.
                    _ if outer_source.is_unspecified() => hop.interface = BY_DAEMON,
                    _ => {}
                }
            }
            let written = Backend {
                address: backend.id.address,
                source,
                hop,
                port_be: backend.id.port,
                method: backend.id.method,
                family: backend.id.family,
            };
            if table.len() <= number as usize {
                table.resize(number as usize + 1, Backend::default());
            }
            table[number as usize] = written;
            numbers.push(number);
        }
        self.backends[next as usize]
            .write(&maps.backends, |index| backend_key(next, index), table)
            .map_err(refused("BACKENDS"))?;
        Ok(numbers)
    }

    /// Writes each backend's short name for hand-offs, and its rank in the order that all members share.
    fn write_names(&mut self, maps: &Maps, names: &Names, plan: u32) -> io::Result<()> {
        let plan_index = plan as usize;
        if self.named[plan_index] == names.by_number {
            return Ok(());
        }
        self.named[plan_index].clear();
        let mut written: Vec<BackendName> =
            names.by_number.iter().map(|id| BackendName { name: id.short_name(), rank: 0 }).collect();
        let mut by_short_name = HashMap::with_capacity(written.len());
        let mut colliding = Vec::new();
        for (number, BackendName { name, .. }) in (0_u32..).zip(&written) {
            let key = NamedKey { name: *name, plan };
            colliding.extend(by_short_name.insert(key, number).map(|other| (key, [number, other])));
        }
        // Backends whose short names collide get none.
        for (key, numbers) in colliding {
            by_short_name.remove(&key);
            for number in numbers {
                written[number as usize].name = 0;
            }
        }
        self.by_short_name[plan_index].write(&maps.named, &by_short_name)?;
        let mut order: Vec<usize> = (0..names.by_number.len()).collect();
        order.sort_unstable_by_key(|number| names.by_number[*number]);
        for (rank, number) in (0..).zip(order) {
            written[number].rank = rank;
        }
        self.backend_names[plan_index].write(
            &maps.backend_names,
            |index| backend_key(plan, index),
            written,
        )?;
        self.named[plan_index].clone_from(&names.by_number);
        Ok(())
    }

    fn write_members(
        &mut self,
        maps: &Maps,
        plan: &Plan,
        next_hops: &NextHops,
        next: u32,
        host: HostState<'_>,
    ) -> Result<(), InstallError> {
        if plan.members.len() > MAX_MEMBERS as usize {
            return Err(InstallError::Inconsistent(format!("more than {MAX_MEMBERS} members")));
        }
        for key in std::mem::take(&mut self.members[next as usize]) {
            maps.member_slots.delete(&key).map_err(refused("MEMBER_SLOTS"))?;
        }
        let mut table = Vec::with_capacity(plan.members.len() + 1);
        for (slot, member) in plan.members.iter().enumerate() {
            let (address, family) = octets(member.address);
            let mut hop = hop(next_hops.members.get(slot).copied().flatten(), host.egresses);
            if hop.interface == 0 && host.keep_hops {
                hop = self.old_hop(maps, member.id.0, &address).map_err(refused("MEMBERS"))?;
            }
            table.push(MemberEntry {
                address,
                id: member.id.0,
                hop,
                liveness: member.liveness as u8,
                family,
                remote: member.is_remote.into(),
                reserved: 0,
            });
            let key = MemberKey { id: member.id.0, plan: next };
            maps.member_slots.put(&key, &(slot as u32)).map_err(refused("MEMBER_SLOTS"))?;
            self.members[next as usize].push(key);
        }
        // No row refers to a member slot after the last member. As a precaution, the next slot is marked as down.
        if table.len() < MAX_MEMBERS as usize {
            table.push(MemberEntry { liveness: Liveness::Down as u8, ..MemberEntry::default() });
        }
        let keys: Vec<u32> = (next * MAX_MEMBERS..).take(table.len()).collect();
        maps.members.put_all(&keys, &table).map_err(refused("MEMBERS"))
    }

    /// Returns a member's next hop in the active forwarding plan.
    fn old_hop(&self, maps: &Maps, id: u32, address: &[u8; 16]) -> io::Result<ResolvedHop> {
        let Some(slot) = maps.member_slots.get(&MemberKey { id, plan: self.active() })? else {
            return Ok(ResolvedHop::default());
        };
        let old = maps.members.get(&(self.active() * MAX_MEMBERS + slot))?;
        Ok(old
            .filter(|old| old.address == *address)
            .map(|old| ResolvedHop { group: 0, ..old.hop })
            .unwrap_or_default())
    }

    /// Writes the services, and those of their slot blocks that are new.
    fn write_services(
        &mut self,
        maps: &Maps,
        compiled: &CompiledPlan,
        numbers: &[u32],
        next: u32,
    ) -> Result<(), InstallError> {
        let plan = &compiled.plan;
        slot_preparation::compute(slot_preparation::rankings(plan));
        let mut place = |wanted| {
            self.slots.place(wanted).map_err(refused("SLOT_BLOCKS"))?.ok_or_else(|| {
                InstallError::Limit("the slot table is full; restart the member to enlarge it".to_owned())
            })
        };
        let mut blocks = Vec::with_capacity(plan.services.len());
        for service in &plan.services {
            blocks.push(place(Wanted::new(&service.slots, service.remapped.as_deref(), numbers))?);
            if let Some(previous) = service.earlier.as_ref().filter(|_| may_be_takeover(service)) {
                place(Wanted::new(previous, None, numbers))?;
            }
        }
        let mut services = HashMap::new();
        let mut values = Vec::with_capacity(plan.services.len());
        let mut front = sources_in_front(compiled);
        for (index, service) in (0_u32..).zip(&plan.services) {
            let block = blocks[index as usize];
            let earlier = match &service.earlier {
                // If there is no room for the service's earlier slot table, unknown flows use the current one.
                Some(slots) => self
                    .slots
                    .place(Wanted::new(slots, None, numbers))
                    .map_err(refused("SLOT_BLOCKS"))?
                    .unwrap_or(block),
                None => block,
            };
            let (address, _) = octets(service.address);
            let key = ServiceMapKey {
                address,
                port_be: service.port.to_be_bytes(),
                protocol: service.protocol,
                plan: next as u8,
            };
            let value = ServiceValue {
                block,
                earlier,
                idle_ms: u32::try_from(service.idle.as_millis()).unwrap_or(u32::MAX),
                linger_ms: u32::try_from(service.linger.as_millis()).unwrap_or(u32::MAX),
                index,
                syn_flags: if replicates_every_syn(service) { REPLICATES_SYN } else { 0 }
                    | if service.has_picks { HAS_PICKS } else { 0 }
                    | if service.source.is_some() { HAS_SOURCE } else { 0 }
                    | if service.asks_firewall { ASKS_FIREWALL } else { 0 },
                affinity: service.slot_affinity().0,
                filters_sources: source_filter::has_own_list(plan, service).into(),
                // The program only punts the packet. The daemon's own plan decides whether the client is refused.
                refuses: (service.refuses || self.punts_unserved.contains(&service.key())).into(),
                resets: (!service.evicted.is_empty()).into(),
                is_stateless: service.is_stateless.into(),
                port_be: key.port_be,
            };
            values.push(value);
            let [first, second] = words(service.address);
            let entry = &mut front[front_index(first, second, u16::from_ne_bytes(key.port_be)) as usize];
            if *entry == FrontService::EMPTY {
                let [port0, port1] = key.port_be;
                *entry = FrontService { address, rest: [port0, port1, key.protocol, key.plan], value };
            }
            services.insert(key, value);
        }
        services.extend(plan.addresses().map(|address| {
            let key =
                ServiceMapKey { address: octets(address).0, port_be: [0; 2], protocol: 0, plan: next as u8 };
            (
                key,
                ServiceValue {
                    index: compiled.pool_size(&key.address).into(),
                    syn_flags: if compiled.asks_firewall_at(&key.address) { ASKS_FIREWALL } else { 0 },
                    ..ServiceValue::ADDRESS_ONLY
                },
            )
        }));
        let pools = plan.services.iter().map(|service| service.source_pool()).collect();
        self.source_pools[next as usize]
            .write(&maps.source_pools, |index| picks_key(next, index), pools)
            .map_err(refused("SOURCE_POOLS"))?;
        let ranges = port_ranges::entries(&plan.services, &values, next);
        self.port_ranges.0[next as usize]
            .write(&maps.port_ranges, &ranges)
            .map_err(refused("PORT_RANGES"))?;
        let failed = failed_backends::entries(&plan.services, numbers, next);
        self.failed[next as usize].write(&maps.failed, &failed).map_err(refused("FAILED"))?;
        self.services[next as usize].write(&maps.services, &services).map_err(refused("SERVICES"))?;
        let keys: Vec<u32> = (next * FRONT..).take(front.len()).collect();
        maps.front_services.put_all(&keys, &front).map_err(refused("FRONT_SERVICES"))
    }
}

/// Returns `FRONT_SERVICES` with only the source addresses. They come before the services, which the program also finds by a
/// flow's record or in the microflow cache.
fn sources_in_front(compiled: &CompiledPlan) -> Vec<FrontService> {
    let services = &compiled.plan.services;
    let vips: HashSet<[u64; 2]> =
        services.iter().map(|service| first_of_eight(words(service.address))).collect();
    let mut front = vec![FrontService::EMPTY; FRONT as usize];
    for source in services.iter().flat_map(|service| source_addresses(service.source).step_by(8)) {
        let (address, _) = octets(source);
        let [first, second] = words(source);
        // The program looks for no service at these addresses.
        if !vips.contains(&[first, second]) {
            let value =
                ServiceValue { index: compiled.pool_size(&address).into(), ..ServiceValue::ADDRESS_ONLY };
            front[front_index(first, second, 0) as usize] =
                FrontService { address, rest: SOURCE_ADDRESSES, value };
        }
    }
    front
}

/// Returns true if the service looks as it does during a takeover, when its earlier slots name the previous load balancer.
/// They must then be in the slot table, or that machine's connections would break.
fn may_be_takeover(service: &PlanService) -> bool {
    service.replicate_syn && service.earlier.as_ref().is_some_and(|slots| slots.uniform().is_some())
}

/// Returns the wall-clock time at which the program's clock was 0.
fn wall_at_zero_ms() -> u64 {
    wall_ms().saturating_sub(now_ms())
}

fn name_of(backend: &Backend) -> BackendId {
    BackendId {
        address: backend.address,
        port: backend.port_be,
        method: backend.method,
        family: backend.family,
    }
}

/// Writes the ECMP groups. The program gives the flows of a bucket that it cannot send to their destination's own next hop.
fn write_groups(maps: &Maps, next_hops: &NextHops, plan: u32, egresses: &Egresses) -> io::Result<()> {
    const _: () = assert!(ecmp_key(0, NextHops::MAX_GROUPS as u8 + 1) <= crate::abi::ECMP_ENTRIES);
    let buckets = next_hops.groups.as_flattened().iter();
    let buckets: Vec<ResolvedHop> = buckets.map(|next_hop| hop(Some(*next_hop), egresses)).collect();
    let keys: Vec<u32> = (ecmp_key(plan, 1)..).take(buckets.len()).collect();
    maps.ecmp_groups.put_all(&keys, &buckets)
}

fn hop(next_hop: Option<NextHop>, egresses: &Egresses) -> ResolvedHop {
    next_hop.map_or_else(ResolvedHop::default, |next_hop| ResolvedHop {
        interface: next_hop.interface | if egresses.takes(&next_hop) { 0 } else { BY_DAEMON },
        mtu: next_hop.mtu,
        source_mac: next_hop.source_mac,
        destination_mac: next_hop.destination_mac,
        group: next_hop.group,
        reserved: 0,
    })
}
