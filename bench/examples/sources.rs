//! `cargo xtask bench sources`: the share of SYNs that find no free source, with one and with ten backends.
//!
//! One forwarder engine gets as many connections for each backend as the manual allows. The oldest connection then ends for each
//! new one. All forwarders choose sources by the same function, and the result does not depend on the machine.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use phalanx_flow::encap::BareSegment;
use phalanx_flow::key::TCP;
use phalanx_flow::packet::{Link, tcp_flags};
use phalanx_flow::{BackendId, BackendIndex, BackendList, FlowKey, Method, RankedBackend};
use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::plan::{Plan, PlanBackend, Slots};
use phalanx_forwarder::rewrite::bare_packet;
use phalanx_forwarder::{Drop, FlowTable as _, Forwarder as _, source_capacity};
use phalanx_testkit::conformance::world::World;
use phalanx_testkit::in_memory::MemoryForwarder;

/// The new connections that are counted, once the backends are at their capacity.
const SYNS: u32 = 1_000_000;

fn main() -> Result<()> {
    println!("| prefix | backends | open connections | SYNs dropped in a million |\n|---|---|---|---|");
    for prefix in ["10.0.3.16/29", "10.0.3.16/28"] {
        for backends in [1, 10] {
            let plan = plan(prefix, backends)?;
            let open = u32::from(backends) * source_capacity(prefix.parse()?) as u32;
            let size = plan.services[0].source_pool().size;
            println!("| {size} addresses | {backends} | {open} | {} |", dropped_syns(plan, open)?);
        }
    }
    Ok(())
}

/// The plan of a lone member with one service.
fn plan(prefix: &str, backends: u8) -> Result<Plan> {
    let ids: Vec<BackendId> =
        (1..=backends).map(|host| BackendId::new([10, 0, 1, host].into(), Method::Snat, 80)).collect();
    let ranked: Vec<RankedBackend> = ids.iter().map(|id| RankedBackend { id: *id, weight: 1 }).collect();
    let index_of =
        |id: &BackendId| BackendIndex(ids.iter().position(|one| one == id).unwrap_or_default() as u32);
    let mut plan = World { row: vec![1], ..World::default() }.plan();
    plan.services.truncate(1);
    plan.services[0].settings.source = Some(prefix.parse()?);
    plan.services[0].slots = Arc::new(Slots::new(BackendList::new([1, 2], &ranked), index_of));
    plan.backends = ids.iter().map(|id| PlanBackend { id: *id, source: [10, 0, 0, 1].into() }).collect();
    Ok(plan)
}

fn dropped_syns(plan: Plan, open: u32) -> Result<u64> {
    let vip = plan.services[0].address;
    let key = |number: u32| {
        let client = IpAddr::V4(Ipv4Addr::from_bits(0x6440_0000 + number / 10_000));
        FlowKey::new(TCP, (client, 32_768 + (number % 10_000) as u16), (vip, 80)).context("a flow")
    };
    // A half-open record holds its source as an established one does.
    let limits = TableLimits { half_open: 2 * (open + SYNS) as usize, ..TableLimits::default() };
    let forwarder = MemoryForwarder::new(plan, limits)?;
    forwarder.renew_lease(Duration::from_secs(3_600));
    let mut dropped_before = 0;
    for number in 0..open + SYNS {
        if number == open {
            dropped_before = forwarder.counters().dropped(Drop::NoBackend);
        }
        if let Some(oldest) = number.checked_sub(open)
            && let Some(record) = forwarder.get(&key(oldest)?)
        {
            forwarder.remove(&record.key, record.created_at, Duration::ZERO);
        }
        let syn = BareSegment { key: key(number)?, sequence: 1, acknowledgment: 0, flags: tcp_flags::SYN };
        forwarder.inject(&bare_packet(&syn), Link::Ip, 1);
    }
    let counters = forwarder.counters();
    anyhow::ensure!(counters.half_open >= u64::from(open) / 10, "the SYNs were not recorded: {counters:?}");
    Ok(counters.dropped(Drop::NoBackend) - dropped_before)
}
