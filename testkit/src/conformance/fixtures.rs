//! The packet table: test cases in text form, with their input and output frames. Every forwarder runs them, including
//! the XDP program.
//!
//! ```text
//! # the name of the case
//! with: row=2,1,3 flow=established@1         differences from the default `World`; optional
//! frame: ip4 10.9.0.1>192.0.2.1 tcp 40000>80 S        in the syntax of frames::frame; one or more
//! in: 0200…                                  that frame in hexadecimal
//! verdict: handed_off                        outcomes, drops, other counters, events and the flow's final entry
//! out: 0200…                                 a frame, or "client " and an IP packet; zero or more
//! ```
//! `frame` and `with` are the source. `UPDATE_EXPECT=1` generates the other lines.

use std::fmt::Write as _;
use std::time::Duration;

use phalanx_flow::decide::Admission;
use phalanx_flow::encap::parse_hand_off;
use phalanx_flow::member::Liveness;
use phalanx_flow::packet::{Link, PacketKind, parse};
use phalanx_flow::{FlowFlags, FlowKey, FlowState, Record};
use phalanx_forwarder::counters::{Counters, Drop, OUTCOME_NAMES};
use phalanx_forwarder::engine::TableLimits;

use super::frames::{COOKIE, frame, hex, unhex};
use super::world::{HANDOFF_PORT, World, backends, ip};
use super::{Emitted, Harness, Start};

/// One test case of the packet table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Case {
    /// The behaviour that the case checks.
    pub name: String,
    /// The differences from the default [`World`].
    pub with: String,
    /// The input frames, in the syntax of [`frame`].
    pub frames: Vec<String>,
    /// The input frames as bytes.
    pub input: Vec<Vec<u8>>,
    /// The expected counters, events and flow entry.
    pub verdict: String,
    /// The expected output packets, in hexadecimal.
    pub output: Vec<String>,
}

/// Parses a packet table. Returns the lines before the first case as its preface.
///
/// # Panics
/// If the text is malformed.
pub fn read(text: &str) -> (String, Vec<Case>) {
    let mut preface = String::new();
    let mut cases: Vec<Case> = Vec::new();
    for line in text.lines() {
        if let Some(name) = line.strip_prefix("# ") {
            cases.push(Case { name: name.to_owned(), ..Case::default() });
            continue;
        }
        let Some(case) = cases.last_mut() else {
            let _ = writeln!(preface, "{line}");
            continue;
        };
        match line.split_once(": ") {
            Some(("with", value)) => value.clone_into(&mut case.with),
            Some(("frame", value)) => case.frames.push(value.to_owned()),
            Some(("in", value)) => case.input.push(unhex(value)),
            Some(("verdict", value)) => value.clone_into(&mut case.verdict),
            Some(("out", value)) => case.output.push(value.to_owned()),
            _ => assert!(line.is_empty(), "invalid line in a test case: {line:?}"),
        }
    }
    (preface, cases)
}

/// Formats a packet table.
pub fn write(preface: &str, cases: &[Case]) -> String {
    let mut text = preface.to_owned();
    for case in cases {
        let _ = writeln!(text, "# {}", case.name);
        if !case.with.is_empty() {
            let _ = writeln!(text, "with: {}", case.with);
        }
        for (line, bytes) in case.frames.iter().zip(&case.input) {
            let _ = writeln!(text, "frame: {line}\nin: {}", hex(bytes));
        }
        let _ = writeln!(text, "verdict: {}", case.verdict);
        for output in &case.output {
            let _ = writeln!(text, "out: {output}");
        }
        text.push('\n');
    }
    while text.ends_with("\n\n") {
        text.pop();
    }
    text
}

/// Enough flows to fill every shard of a flow table whose limit is one flow, however many shards it has.
const FILL: u16 = 4096;

fn other_flow(port: u16) -> FlowKey {
    FlowKey::new(6, (ip("10.9.0.77"), port), (ip("192.0.2.1"), 80)).expect("same address family")
}

/// Runs a case on a forwarder, and returns a copy with the actual results in place of the expected ones.
///
/// # Panics
/// If the case is malformed.
pub fn play(case: &Case, start: &mut Start<'_>) -> Case {
    let mut world = World::default();
    let mut records = Vec::new();
    let mut cached = Vec::new();
    let mut stale = Vec::new();
    let (mut leased, mut in_lease_grace) = (true, false);
    let mut limits = TableLimits { flows: 4096, half_open: 4096, cached: 4096 };
    let input: Vec<Vec<u8>> = case.frames.iter().map(|line| frame(line)).collect();
    let subject = input.iter().find_map(|bytes| flow_of(bytes));
    for word in case.with.split(' ').filter(|word| !word.is_empty()) {
        let (name, value) = word.split_once('=').unwrap_or((word, ""));
        let ids = || -> Vec<u32> {
            let ids = value.split(',').filter(|id| !id.is_empty());
            ids.map(|id| id.parse().expect("a member id")).collect()
        };
        match name {
            "row" => world.row = ids(),
            "previous" => world.previous = Some(ids()),
            "suspect" => world.liveness.extend(ids().into_iter().map(|id| (id, Liveness::Suspect))),
            "down" => world.liveness.extend(ids().into_iter().map(|id| (id, Liveness::Down))),
            "backend" => world.backend = value.parse().expect("a backend"),
            "earlier" => world.earlier = Some(value.parse().expect("a backend")),
            "failed" => world.failed = Some(value.parse().expect("a backend")),
            "unhealthy" => world.closed = Some((value.parse().expect("a backend"), Admission::Failed)),
            "draining" => world.closed = Some((value.parse().expect("a backend"), Admission::Draining)),
            "mtu" => world.mtu = value.parse().expect("an MTU"),
            "remapped" => world.remapped = true,
            "replicate-syn" => world.replicate_syn = true,
            "fragment-hand-offs" => world.fragment_hand_offs = true,
            "unresolved" => world.resolved = false,
            "no-lease" => leased = false,
            // The daemon has not renewed the lease in time.
            "late" => (leased, in_lease_grace) = (false, true),
            "full" => {
                limits.flows = 1;
                records.extend((1..=FILL).map(|port| record(other_flow(port), "established@0")));
            }
            // The daemon marks a record as stale when no row table assigns its row to the member.
            "stale" => stale.extend(subject),
            "flow" => records.push(record(subject.expect("a flow"), value)),
            "cache" => cached.push(record(subject.expect("a flow"), value)),
            other => panic!("unknown condition {other:?}"),
        }
    }
    let mut harness = start(world.plan(), limits);
    harness.forwarder().set_next_hops(world.next_hops(harness.interface()));
    harness.forwarder().renew_lease(Duration::from_secs(if leased { 60 } else { 0 }));
    harness.forwarder().set_lease_grace(Duration::from_secs(if in_lease_grace { 60 } else { 0 }));
    harness.forwarder().upsert(&records);
    harness.forwarder().set_stale(&stale, true);
    harness.forwarder().upsert_cache(&cached);
    let before = harness.forwarder().counters();
    let mut emitted = harness.exchange(&input, case.output.len());
    // Packets for the kernel to route take another socket than frames, so their order is not defined.
    emitted.sort_by_key(|emitted| matches!(emitted, Emitted::Frame(_)));
    let verdict = verdict(&*harness, &before, subject.as_ref());
    let output = emitted
        .into_iter()
        .map(|emitted| match emitted {
            Emitted::Frame(bytes) => hex(&without_times(bytes)),
            Emitted::ToClient(packet) => format!("client {}", hex(&without_identification(packet))),
        })
        .collect();
    Case { input, verdict, output, ..case.clone() }
}

/// Masks the times in a hand-off, which vary between runs: the creation time of a new connection, and a record's idle
/// time. Of the idle time it keeps only whether it exceeds two seconds.
fn without_times(mut frame: Vec<u8>) -> Vec<u8> {
    const NEW_CONNECTION: u64 = 1 << 17;
    const NOT_FRESH: u8 = 15;
    if let Ok(packet) = parse(&frame[..], Link::Ethernet)
        && packet.kind == PacketKind::Datagram
        && packet.key.destination_port == HANDOFF_PORT.to_be_bytes()
        && let Ok((header, inner)) =
            parse_hand_off(&frame[..], usize::from(packet.payload_offset()), [COOKIE; 2])
        && header.meta != 0
    {
        // The offsets count back from the end of the Geneve option, over the cookie, the backend's short name, the
        // metadata and the ports.
        if header.meta & NEW_CONNECTION != 0 {
            frame[inner - 24..inner - 20].fill(0);
        }
        if frame[inner - 14] >> 4 != NOT_FRESH {
            frame[inner - 14] &= 0x0f;
        }
    }
    frame
}

/// Clears the identification and header checksum of an IPv4 packet, because the kernel fills in an identification of
/// zero.
fn without_identification(mut packet: Vec<u8>) -> Vec<u8> {
    if packet[0] >> 4 == 4 {
        packet[4..6].fill(0);
        packet[10..12].fill(0);
    }
    packet
}

/// The key of a frame's flow. For a hand-off, the key of the inner packet.
fn flow_of(bytes: &[u8]) -> Option<FlowKey> {
    let packet = parse(bytes, Link::Ethernet).ok()?;
    if packet.kind == PacketKind::Datagram && packet.key.destination_port == HANDOFF_PORT.to_be_bytes() {
        let (_, inner) =
            parse_hand_off(bytes, usize::from(packet.payload_offset()), [COOKIE, COOKIE + 1]).ok()?;
        return Some(parse(&bytes[inner..], Link::Ip).ok()?.key);
    }
    Some(packet.key)
}

/// Parses `STATE@BACKEND[,AGE_MS][,recovered][,dormant]`.
fn record(key: FlowKey, text: &str) -> Record {
    let (state, rest) = text.split_once('@').expect("STATE@BACKEND");
    let mut words = rest.split(',');
    let backend: usize = words.next().and_then(|word| word.parse().ok()).expect("a backend");
    let mut record = Record {
        key,
        backend: backends()[backend],
        created_at: 100,
        update: 0,
        state: match state {
            "half-open" => FlowState::HalfOpen,
            "established" => FlowState::Established,
            "closing" => FlowState::Closing,
            "reset" => FlowState::Reset,
            other => panic!("unknown state {other:?}"),
        },
        flags: FlowFlags(0),
        idle_ms: 0,
        block: 0,
    };
    for word in words {
        match word {
            "recovered" => record.flags = record.flags.with(FlowFlags::RECOVERED, true),
            "dormant" => record.flags = record.flags.with(FlowFlags::DORMANT, true),
            age => record.idle_ms = age.parse().expect("an age"),
        }
    }
    record
}

/// Describes the counter changes since `before`, the pending events and the flow's current entry.
fn verdict(harness: &dyn Harness, before: &Counters, subject: Option<&FlowKey>) -> String {
    let after = harness.forwarder().counters();
    let mut parts = Vec::new();
    let mut count = |name: &str, before: u64, after: u64| match after.saturating_sub(before) {
        0 => {}
        1 => parts.push(name.to_owned()),
        n => parts.push(format!("{name}x{n}")),
    };
    for (place, name) in OUTCOME_NAMES.iter().enumerate() {
        count(name, before.outcomes[place], after.outcomes[place]);
    }
    for reason in Drop::ALL {
        count(&format!("drop:{}", reason.name()), before.dropped(reason), after.dropped(reason));
    }
    count("handoff_in", before.handoffs_in, after.handoffs_in);
    count("table_full", before.table_full, after.table_full);
    count("segmented", before.segmented, after.segmented);
    count("fragmented", before.fragmented, after.fragmented);
    count("cached", before.cached, after.cached);
    count("uncached", after.cached, before.cached);
    let mut events = Vec::new();
    while harness.forwarder().poll_events(&mut events, 1024) {}
    for event in events {
        let urgent = if event.urgent { ",urgent" } else { "" };
        parts.push(format!("event:{:?}({}{urgent})", event.kind, describe(&event.record)));
    }
    if let Some(record) = subject.and_then(|key| harness.forwarder().get(key)) {
        parts.push(format!("entry({})", describe(&record)));
    }
    parts.join(" ")
}

fn describe(record: &Record) -> String {
    let backend = backends().iter().position(|id| *id == record.backend);
    let backend = backend.map_or("?".to_owned(), |backend| backend.to_string());
    let mut text = format!("{:?}@{backend}", record.state);
    if record.flags.has(FlowFlags::RECOVERED) {
        text += ",recovered";
    }
    text
}

/// Runs every case of a packet table. Returns a description of each failure, and the table with the actual results.
pub fn run(text: &str, start: &mut Start<'_>) -> (Vec<String>, String) {
    let (preface, cases) = read(text);
    let played: Vec<Case> = cases.iter().map(|case| play(case, start)).collect();
    let failures = cases.iter().zip(&played).filter(|(expected, played)| expected != played);
    let failures = failures.map(|(expected, played)| difference(expected, played)).collect();
    (failures, write(&preface, &played))
}

/// Describes how the actual results of a case differ from the expected ones.
pub fn difference(expected: &Case, played: &Case) -> String {
    let mut text = format!("# {}\n", expected.name);
    if expected.input != played.input {
        text.push_str("  the `in` line does not match the `frame` line\n");
    }
    if expected.verdict != played.verdict {
        let _ = writeln!(text, "  expected: {}\n  got:      {}", expected.verdict, played.verdict);
    }
    if expected.output != played.output {
        let _ =
            writeln!(text, "  expected out: {:#?}\n  got out:      {:#?}", expected.output, played.output);
    }
    text
}
