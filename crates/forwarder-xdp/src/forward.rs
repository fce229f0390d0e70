//! The [`Forwarder`] implementation, which the rest of the daemon calls.

use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use phalanx_flow::encap::BareSegment;
use phalanx_flow::syn_flood::SynMeter;
use phalanx_flow::{BackendId, FlowEvent, FlowKey, MemberId, MemberSlot, Record, Requester};
use phalanx_forwarder::engine::FlowSnapshot;
use phalanx_forwarder::firewall::Answers;
use phalanx_forwarder::{
    Bypass, Counters, Draft, Drop as Reason, Forwarder, ForwarderKind, InstallError, InterfaceFault,
    NextHops, Plan, SendError, SlowInterface, Totals, WakeOn, rewrite,
};

use crate::maps::plan::nat_replies;
use crate::maps::syscalls::Map;
use crate::maps::{Kind, now_ms};
use crate::slow_path::event_ring::kind_of;
use crate::{Hook, XdpForwarder, abi, check_limits, lock, read};

impl XdpForwarder {
    /// Queries on which interfaces the program can transmit. Returns true if the answer has changed.
    fn refresh_egresses(&self) -> bool {
        let Some(egresses) = lock(&self.attached).as_mut().map(|attached| attached.interfaces.egresses())
        else {
            return false;
        };
        let mut known = lock(&self.egresses);
        let changed = *known != egresses;
        *known = egresses;
        changed
    }

    /// Rewrites the active forwarding plan with the current next hops and interfaces.
    fn rewrite_plan(&self) {
        if let Err(error) = self.write() {
            tracing::error!(%error, "cannot write next hops to the BPF maps");
        }
    }
}

impl Forwarder for XdpForwarder {
    fn prepare(&self, draft: &Draft) {
        self.prepare_slots(draft);
    }

    fn install(&self, plan: Plan) -> Result<(), InstallError> {
        if plan.members.len() > abi::MAX_MEMBERS as usize {
            return Err(InstallError::Inconsistent(format!("more than {} members", abi::MAX_MEMBERS)));
        }
        check_limits(self.hook, &plan)?;
        if self.adds_pages(&plan) || !self.installed.load(Ordering::Relaxed) {
            self.ensure_slot_room(&plan)?;
        }
        // Hold the lock until the engine has the forwarding plan too, so that no other thread rewrites the previous one.
        let mut writer = lock(&self.writer);
        self.engine.install_with(plan, |plan, next_hops| self.write_plan(&mut writer, plan, next_hops))?;
        self.installed.store(true, Ordering::Relaxed);
        Ok(())
    }

    fn set_next_hops(&self, next_hops: NextHops) {
        let hops = &self.adopted_hops;
        let hops_expired = now_ms() >= hops.until_ms && !hops.abandoned.swap(true, Ordering::Relaxed);
        // The daemon calls this again whenever a link changes.
        let macs_changed = lock(&self.links).refresh();
        let outdated = lock(&self.egresses).are_outdated(&next_hops);
        let egresses_changed = outdated && self.refresh_egresses();
        if !hops_expired && !macs_changed && !egresses_changed && *self.engine.next_hops() == next_hops {
            return;
        }
        self.engine.set_next_hops(next_hops);
        self.rewrite_plan();
    }

    fn follow_interfaces(&self) -> Vec<InterfaceFault> {
        // The program must know a new interface's MAC address before it receives packets there.
        let macs_changed = lock(&self.links).refresh();
        // An adopted forwarding plan stays active until this process installs its first.
        let installed = self.installed.load(Ordering::Relaxed);
        if macs_changed && installed {
            self.rewrite_plan();
        }
        let mut faults = lock(&self.attached).as_mut().map_or_else(Vec::new, |attached| {
            let faults = attached.follow_interfaces();
            attached.renew_pins();
            faults
        });
        if self.refresh_egresses() && installed {
            self.rewrite_plan();
        }
        for overflowing in lock(&self.links).overflowing() {
            if faults.iter().all(|known| known.interface != overflowing.interface) {
                faults.push(overflowing);
            }
        }
        faults
    }

    fn take_unrouted_replies(&self) -> Vec<FlowKey> {
        self.engine.take_unrouted_replies()
    }

    fn collect_unserved_clients(&self, services: &[phalanx_forwarder::ServiceKey]) {
        lock(&self.writer).punts_unserved = services.iter().copied().collect();
        self.engine.collect_unserved_clients(services);
    }

    fn take_unserved_clients(&self) -> Vec<phalanx_forwarder::UnservedClient> {
        self.engine.take_unserved_clients()
    }

    /// A program in front is harmless unless it takes packets, so only [`Self::bypass`] reports one.
    fn repair_ingress_filters(&self) -> Vec<String> {
        if let Some(attached) = lock(&self.attached).as_mut() {
            let is_bypassed = lock(&self.bypass).take_evidence();
            let rivals = attached.stay_in_front(is_bypassed);
            if is_bypassed && !rivals.is_empty() {
                lock(&self.bypass).note(Instant::now(), rivals.join(", "));
            }
        }
        if lock(&self.client_routes).has_bridge_netfilter_changed() {
            self.follow_routes();
        }
        Vec::new()
    }

    fn bypass(&self) -> Option<Bypass> {
        lock(&self.bypass).current(Instant::now())
    }

    fn follow_routes(&self) {
        if let Err(error) = lock(&self.client_routes).update(&self.engine.plan().plan, &self.interfaces) {
            tracing::debug!(%error, "cannot copy the host's routes; the previous ones stay in force");
        }
    }

    fn hooks(&self) -> Vec<(String, ForwarderKind)> {
        lock(&self.egresses).hooks.iter().map(|(name, hook)| (name.clone(), hook.kind())).collect()
    }

    fn link_packets(&self) -> Option<u64> {
        let hooks = self.hooks();
        phalanx_linux::received_packets(|name| hooks.iter().any(|(own, _)| own == name))
    }

    fn slow_interfaces(&self) -> Vec<SlowInterface> {
        let egresses = lock(&self.egresses).clone();
        let next_hops = self.engine.next_hops();
        let has_routes = |interface: &str, version| {
            egresses.hook(interface) == Some(Hook::Tc) && lock(&self.client_routes).are_routed(version)
        };
        let plan = self.engine.plan();
        let mut slow = nat_replies::slow_interfaces(&plan.plan, &next_hops, &lock(&self.links), has_routes);
        if let Some(attached) = lock(&self.attached).as_mut() {
            slow.extend(egresses.slow(&mut attached.interfaces.netlink, &next_hops));
        }
        slow
    }

    /// Only the tc hook looks at a frame's source.
    fn set_peer_macs(&self, peer_macs: &[[u8; 6]], remote_vips: &[IpAddr]) -> bool {
        // A restarted daemon does not know all members' addresses yet.
        let only_add = now_ms() < self.adopted_hops.until_ms;
        if let Err(error) = lock(&self.peer_macs).write(peer_macs, remote_vips, only_add) {
            tracing::debug!(%error, "cannot write the members' MAC addresses");
            return peer_macs.is_empty();
        }
        peer_macs.is_empty() || !lock(&self.egresses).has_xdp()
    }

    fn ask_firewall(&self) -> std::io::Result<Option<OwnedFd>> {
        self.firewall.require_answers(self.engine.plan().plan.handoff.port)?;
        let mut attached = lock(&self.attached);
        let attached = attached.as_mut().ok_or(std::io::ErrorKind::NotConnected)?;
        attached.open_way_to_firewall().map(Some).map_err(|error| std::io::Error::other(error.to_string()))
    }

    fn set_host_addresses(&self, addresses: &[IpAddr]) {
        if let Err(error) = self.firewall.set_host_addresses(addresses) {
            tracing::debug!(%error, "cannot write this host's addresses");
        }
    }

    fn firewall_answers(&self, service: phalanx_forwarder::ServiceKey) -> Answers {
        self.firewall.answers(service)
    }

    fn renew_lease(&self, term: Duration) {
        extend(&self.maps.lease, term);
    }

    fn set_lease_grace(&self, term: Duration) {
        extend(&self.maps.lease_grace, term);
    }

    fn set_syn_flood_rate(&self, per_second: u32) {
        lock(&self.filter_builder).stop();
        if let Err(error) = self.maps.syn_meter.put(&0, &SynMeter::new(per_second)) {
            tracing::error!(%error, "cannot set the SYN flood rate in the BPF program; the previous rate stays in force");
        }
    }

    fn set_replicate_after(&self, age: Duration) {
        if let Err(error) =
            self.maps.replicate_after.put(&0, &u32::try_from(age.as_millis()).unwrap_or(u32::MAX))
        {
            tracing::error!(%error, "cannot set replicate_after in the BPF program; the previous value stays in force");
        }
    }

    fn set_picks(&self, service: u32, picks: &[BackendId]) {
        if let Err(error) = self.write_picks(service, picks) {
            tracing::debug!(%error, "cannot write a service's picks; its new connections are hashed");
        }
    }

    fn picks_left(&self, service: u32) -> Option<usize> {
        self.read_picks(service).map(|picks| picks.len())
    }

    fn save_checkpoint(&self, checkpoint: &[u8]) {
        if let Some(kept) = &self.checkpoint
            && let Err(error) = kept.write(checkpoint)
        {
            tracing::error!(%error, "cannot save checkpoint; a restarted daemon will not resume with these flows");
        }
    }

    fn read(&self, key: &FlowKey) -> FlowSnapshot {
        self.snapshot(key)
    }

    fn poll_events(&self, events: &mut Vec<FlowEvent>, limit: usize) -> bool {
        let before = events.len();
        self.find_expired(events);
        self.scan_sources();
        self.update_room();
        lock(&self.filter_builder).poll(&self.maps, self.cpus);
        let names = read(&self.names);
        let mut reader = lock(&self.events);
        let mut echoes = lock(&self.echoes);
        let now_ms = now_ms();
        while events.len() - before < limit {
            let Some(event) = reader.next(&mut echoes) else { break };
            if let (Some(kind), Some(record)) =
                (kind_of(event.kind), self.record(&names, &event.key, &event.entry, now_ms))
            {
                let requester = Requester { member: MemberId(event.requester), token: event.token };
                let sequence = event.entry.sequence();
                let has_server_fin = event.entry.has_server_fin();
                events.push(FlowEvent {
                    kind,
                    urgent: event.urgent != 0,
                    record,
                    requester,
                    sequence,
                    has_server_fin,
                });
            }
        }
        self.engine.count_choices(&events[before..]);
        events.len() - before >= limit
    }

    fn poll_ready(&self, on: WakeOn, waker: &Waker) -> Poll<()> {
        self.maps.wake_ups.poll(on, waker, || lock(&self.events).has(on, &mut lock(&self.echoes)))
    }

    fn send_echo(&self, to: MemberSlot, token: u64) -> Result<(), SendError> {
        let batch = self.engine.batch();
        let frame = rewrite::echo_frame(&batch, to, token)?;
        if frame.needs_own_source(batch.next_hops()) {
            return Ok(self.frames.send_unbalanced(frame.interface, &frame.bytes)?);
        }
        Ok(self.frames.send(frame.interface, &frame.bytes)?)
    }

    fn poll_echoes(&self, tokens: &mut Vec<u64>) {
        let mut reader = lock(&self.events);
        let mut echoes = lock(&self.echoes);
        reader.find_echoes(&mut echoes);
        tokens.append(&mut echoes);
    }

    fn send_probe(&self, backend: &BackendId, ip_packet: &[u8]) -> Result<(), SendError> {
        let frame = rewrite::probe_frame(&self.engine.batch(), backend, ip_packet)?;
        Ok(self.frames.send(frame.interface, &frame.bytes)?)
    }

    fn send_to_client(&self, segment: &BareSegment) -> std::io::Result<()> {
        lock(&self.to_clients).send(&rewrite::bare_packet(segment))
    }

    fn probe_server(&self, flow: &Record, sequence: u32) -> Result<(), SendError> {
        let frame = rewrite::server_probe_frame(&self.engine.batch(), flow, sequence)?;
        Ok(self.frames.send(frame.interface, &frame.bytes)?)
    }

    fn repeat_syn(&self, key: &FlowKey, sequence: u32) -> bool {
        let Ok(Some(words)) = self.maps.syns.get(key) else { return false };
        rewrite::syn_in_copy(words.map(u64::to_ne_bytes).as_flattened(), sequence)
            .is_some_and(|syn| self.reinjector.as_from_client(&syn, key.family).is_ok())
    }

    /// The daemon builds all RSTs.
    fn lost_flows(&self, within: Duration) -> Vec<FlowKey> {
        self.engine.lost_flows(within)
    }

    /// There is no backlog, because the kernel processes each packet on arrival.
    fn discard_backlog(&self) {}

    /// The program cannot stall, because it runs for each packet. Echoes between members show whether packets arrive.
    fn idle_for(&self) -> Duration {
        Duration::ZERO
    }

    fn traffic(&self) -> Totals {
        lock(&self.maps.stats).forget_removed(&self.engine.plan());
        let names = read(&self.names);
        let mut traffic = match lock(&self.maps.stats).read(names.all()) {
            Ok(totals) => totals.clone(),
            Err(error) => {
                tracing::error!(%error, "cannot read per-backend traffic counters");
                Totals::default()
            }
        };
        // Add the packets that the daemon sent for the program.
        traffic.add_all(&self.engine.traffic());
        traffic
    }

    fn counters(&self) -> Counters {
        let mut counters = self.engine.read_counters();
        let cpus = self.maps.counters.per_cpu(self.cpus).unwrap_or_default();
        self.firewall.count_refusals(&cpus, &mut counters);
        for cpu in cpus {
            for (sum, value) in counters.outcomes.iter_mut().zip(cpu.outcomes) {
                *sum += value;
            }
            for (sum, value) in counters.drops.iter_mut().zip(cpu.drops) {
                *sum += value;
            }
            counters.handoffs_in += cpu.handoffs_in;
            counters.handoffs_cross_site += cpu.outcomes[abi::HANDOFFS_REMOTE];
            counters.table_full += cpu.table_full;
            counters.events_lost += cpu.events_lost;
            counters.fib_lookups += cpu.fib_lookups;
            counters.other_host += cpu.other_host;
            counters.punted += cpu.punted;
            counters.half_open_evicted += cpu.half_open_evicted;
            counters.drops[Reason::RingFull as usize] += cpu.punts_lost;
            counters.drops[Reason::Transmit as usize] += cpu.faults;
        }
        let syns = self.maps.cpu_syns.per_cpu(self.cpus).unwrap_or_default();
        counters.syns_unrecorded += syns.iter().map(|cpu| cpu.unrecorded).sum::<u64>();
        counters.table_full += self.table_full.load(Ordering::Relaxed) + self.refused_syns();
        counters.events_lost += lock(&self.events).lost();
        let half_open_table = self.count(Kind::HalfOpen);
        let [ipv4, ipv6] = self.maps.flow_counts();
        let flows = (ipv4 + ipv6) as u64;
        counters.occupied = ipv4.max(ipv6) as u64;
        counters.dormant = self.dormant().min(flows);
        counters.flows = flows - counters.dormant + half_open_table.young;
        counters.half_open = half_open_table.all - half_open_table.young;
        counters.cached = self.count(Kind::Cached).all;
        counters
    }
}

/// Sets the deadline in `until` to `term` from now. A zero `term` ends it immediately.
fn extend(until: &Map<u32, u64>, term: Duration) {
    let until_ms = if term.is_zero() { 0 } else { now_ms() + term.as_millis() as u64 };
    if let Err(error) = until.put(&0, &until_ms) {
        tracing::error!(%error, "cannot renew the lease in the BPF program");
    }
}
