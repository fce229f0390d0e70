//! Measures the XDP program against reference programs in the same run (`cargo xtask bench xdp`).
//!
//! ```text
//!  test runs    BPF_PROG_TEST_RUN ─► harness ─► tail call ─► one program              ns/packet
//!  live frames  generate ─► near0 ══ far0: reflect, minimal or phalanx ─► XDP_TX ─► near0: sink   packets/s
//! ```
//! Each object runs in its own network namespace, which ends with the process. See docs/contributing/benchmarks.md.
//! `--only NAME --object ONE --object OTHER` compares builds of the program in one run.

mod contender;
mod report;
mod testbed;

use std::error::Error;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use aya::programs::{ProgramError, TestRun, TestRunAttrs, TestRunOptions, Xdp};
use phalanx_testkit::conformance::frames::frame;
use phalanx_testkit::cpu::Pinned;

use crate::abi::{Config, DIRECT, HANDED_OFF};
use crate::report::Report;
use crate::testbed::{Subject, Testbed};

#[path = "../../../crates/forwarder-xdp/bench/abi.rs"]
mod abi;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// The default number of rounds. Each round measures every case once, in rotating order.
const ROUNDS: usize = 60;
/// All programs are reloaded after this many rounds, because the ratios depend on where the kernel places them in
/// memory.
const ROUNDS_PER_LOAD: usize = 12;
/// The number of packets in one measurement. Each call also has a fixed cost of about 25 ms.
const PACKETS: u32 = 60_000;
/// The number of packets in a measurement of new flows. The event ring has room for one event each, in case an object
/// sends them.
const NEW_FLOWS: u32 = 40_000;
/// The number of attempts at a measurement. On a busy machine the kernel may defer received frames to a thread, which
/// this process starves until the veth's receive ring is full. Frames are then missing at the sink, and the measurement
/// is invalid.
const TRIES: u32 = 5;
/// Longer than the lifetime of a microflow cache entry.
const IDLE_TIME: Duration = Duration::from_millis(1_100);
/// Far longer than the forwarder needs to build its tuple filter.
const FILTER_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of live frames that the kernel sends per batch.
const BATCH: u32 = 64;

/// The test frames have 64 bytes without the FCS, about Ethernet's minimum.
const ACK: &str = "ip4 10.128.0.0>192.0.2.1 tcp 16384>80 A len=10";
const SYN: &str = "ip4 10.128.0.0>192.0.2.1 tcp 16384>80 S len=10";
/// The reply of the NAT backend.
const REPLY: &str = "ip4 10.0.2.21>10.128.0.0 tcp 8080>16384 A len=10";
/// Its reply with source NAT.
const SOURCE_REPLY: &str = "ip4 10.0.2.21>10.0.3.1 tcp 8080>16384 A len=10";
/// The ACK inside a hand-off from another member.
const HANDED: &str = "ip4 10.0.0.2>10.0.0.1 handoff 6081 {ip4 10.128.0.0>192.0.2.1 tcp 16384>80 A len=10}";
const HANDED_SYN: &str =
    "ip4 10.0.0.2>10.0.0.1 handoff 6081 {ip4 10.128.0.0>192.0.2.1 tcp 16384>80 S len=10}";

/// The numbers of flows in a case, as exponents of two.
const ONE: u32 = 0;
const K4: u32 = 12;
const K64: u32 = 16;
/// The most flows for which one CPU can send a packet each within a second.
const K512: u32 = 19;
const M1: u32 = 20;
/// Enough flows that hardly any repeats while it is in the half-open table.
const M16: u32 = 24;

/// The most that a NAT packet should cost, relative to a tunnelled one.
const NAT_TARGET: Option<f64> = Some(1.3);

/// A benchmark case.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Case {
    /// The name in the report.
    pub(crate) name: &'static str,
    /// The program under test.
    pub(crate) subject: Subject,
    /// The frame, in the notation of [`frame`].
    line: &'static str,
    /// The number of flows, as an exponent of two.
    pub(crate) flows: u32,
    /// True if the case uses live frames.
    pub(crate) live: bool,
    /// The number of flows that have sent a packet within the last second, as an exponent of two. The others are idle.
    in_use: Option<u32>,
    /// True if another CPU concurrently receives hand-offs for the same flows, which evicts them from the microflow
    /// cache.
    contested: bool,
    /// True if the SYNs exceed the rate of the SYN flood guard.
    flood: bool,
    /// The name and flow count of the reference case, and the target ratio: a maximum, or with live frames a minimum.
    pub(crate) reference: Option<(&'static str, u32, Option<f64>)>,
}

const fn run(name: &'static str, subject: Subject, line: &'static str, flows: u32) -> Case {
    Case {
        name,
        subject,
        line,
        flows,
        live: false,
        in_use: None,
        contested: false,
        flood: false,
        reference: None,
    }
}

impl Case {
    const fn beside(self, name: &'static str, flows: u32, target: Option<f64>) -> Self {
        Self { reference: Some((name, flows, target)), ..self }
    }

    const fn in_use(self, flows: u32) -> Self {
        Self { in_use: Some(flows), ..self }
    }

    const fn contested(self) -> Self {
        Self { contested: true, ..self }
    }

    const fn flood(self) -> Self {
        Self { flood: true, ..self }
    }

    const fn live(self) -> Self {
        Self { live: true, ..self }
    }

    /// Whether the frame is one that another member handed off.
    pub(crate) fn handed_off(&self) -> bool {
        self.line == HANDED || self.line == HANDED_SYN
    }

    fn is_syn(&self) -> bool {
        self.line == SYN || self.line == HANDED_SYN
    }
}

/// All cases. References come before the cases that are compared with them.
const CASES: &[Case] = &[
    run("harness alone", Subject::Finish, ACK, ONE),
    run("harness alone, handed off", Subject::Finish, HANDED, ONE),
    run("reflect", Subject::Reflect, ACK, ONE).beside("minimal", ONE, None),
    run("minimal", Subject::Minimal, ACK, ONE),
    run("minimal", Subject::Minimal, ACK, K64),
    run("minimal", Subject::Minimal, ACK, M1),
    run("hit", Subject::Owner, ACK, ONE).beside("minimal", ONE, None),
    run("hit", Subject::Owner, ACK, K4).in_use(K4),
    run("hit", Subject::Owner, ACK, K64).in_use(K64).beside("minimal", K64, None),
    run("hit", Subject::Owner, ACK, K512).in_use(K512).beside("minimal", M1, None),
    run("hit, half after idling", Subject::Owner, ACK, M1).in_use(K512).beside("minimal", M1, None),
    run("hit after idling", Subject::Owner, ACK, M1).in_use(ONE).beside("minimal", M1, None),
    run("hit, a second CPU writes", Subject::Owner, ACK, K64)
        .in_use(K64)
        .contested()
        .beside("minimal", K64, None),
    run("new flow, 1,024 half-open", Subject::Small, SYN, K64).beside("minimal", ONE, None),
    run("new flow, 65,536 half-open", Subject::Owner, SYN, M16).beside("minimal", M1, None),
    run("new flow, handed off", Subject::Owner, HANDED_SYN, M16).beside("minimal", M1, None),
    run("SYN flood", Subject::Owner, SYN, M16).flood().beside("new flow, 65,536 half-open", M16, Some(0.45)),
    run("SYN flood, handed off", Subject::Owner, HANDED_SYN, M16).flood().beside(
        "new flow, handed off",
        M16,
        None,
    ),
    run("NAT request", Subject::Nat, ACK, ONE).beside("hit", ONE, NAT_TARGET),
    run("NAT request", Subject::Nat, ACK, K64).in_use(K64).beside("hit", K64, NAT_TARGET),
    run("NAT request, new flow", Subject::Nat, SYN, M16).beside(
        "new flow, 65,536 half-open",
        M16,
        NAT_TARGET,
    ),
    run("NAT reply", Subject::Nat, REPLY, ONE).beside("hit", ONE, NAT_TARGET),
    run("NAT reply", Subject::Nat, REPLY, K4).in_use(K4).beside("hit", K4, NAT_TARGET),
    run("NAT reply", Subject::Nat, REPLY, K64).in_use(K64).beside("hit", K64, NAT_TARGET),
    run("NAT reply", Subject::Nat, REPLY, K512).in_use(K512).beside("hit", K512, NAT_TARGET),
    run("NAT reply after idling", Subject::Nat, REPLY, M1).in_use(ONE).beside(
        "hit after idling",
        M1,
        NAT_TARGET,
    ),
    run("source NAT request", Subject::Snat, ACK, ONE).beside("hit", ONE, None),
    run("source NAT request", Subject::Snat, ACK, K64).beside("hit", K64, None),
    run("source NAT reply", Subject::Snat, SOURCE_REPLY, ONE).beside("hit", ONE, None),
    run("source NAT reply", Subject::Snat, SOURCE_REPLY, K64).in_use(K64).beside("hit", K64, None),
    run("NAT and ranges in other services", Subject::Mixed, ACK, ONE).beside("hit", ONE, None),
    run("hit, port range", Subject::Range, ACK, ONE).beside("hit", ONE, None),
    run("hand-off out", Subject::Out, ACK, ONE).beside("minimal", ONE, None),
    run("hand-off out", Subject::Out, ACK, K64).beside("minimal", K64, None),
    run("hand-off out", Subject::Out, ACK, M1).beside("minimal", M1, None),
    run("hand-off in", Subject::Owner, HANDED, ONE).beside("minimal", ONE, None),
    run("hand-off in", Subject::Owner, HANDED, K64).beside("minimal", K64, None),
    run("hand-off in", Subject::Owner, HANDED, M1).beside("minimal", M1, None),
    run("hit, 3 members", Subject::Members3, ACK, K64),
    run("hit, 64 members", Subject::Members64, ACK, K64).beside("hit, 3 members", K64, None),
    run("hand-off, 3 members", Subject::Members3, SYN, M1),
    run("hand-off, 64 members", Subject::Members64, SYN, M1).beside("hand-off, 3 members", M1, None),
    run("reflect", Subject::Reflect, ACK, ONE).live(),
    run("minimal", Subject::Minimal, ACK, ONE).live().beside("reflect", ONE, None),
    run("minimal", Subject::Minimal, ACK, K64).live().beside("reflect", ONE, None),
    run("minimal", Subject::Minimal, ACK, M1).live().beside("reflect", ONE, None),
    run("hit", Subject::Owner, ACK, ONE).live().beside("reflect", ONE, None),
    run("hit", Subject::Owner, ACK, K64).live().beside("reflect", ONE, None),
    run("hit", Subject::Owner, ACK, M1).live().beside("reflect", ONE, None),
    run("new flow, 65,536 half-open", Subject::Owner, SYN, M16).live().beside("reflect", ONE, None),
    run("hand-off out", Subject::Out, ACK, K64).live().beside("reflect", ONE, None),
    run("hand-off in", Subject::Owner, HANDED, K64).live().beside("reflect", ONE, None),
];

fn main() -> Result<()> {
    let (mut rounds, mut json, mut objects, mut cases) = (ROUNDS, false, Vec::new(), CASES.to_vec());
    let mut arguments = std::env::args().skip(1);
    while let Some(argument) = arguments.next() {
        match argument.as_str() {
            "--json" => json = true,
            "--only" => cases = only(&arguments.next().ok_or("--only needs the name of a case")?),
            "--object" => objects.push(Some(arguments.next().ok_or("--object needs a path")?.into())),
            number => {
                rounds = number.parse().map_err(|_| {
                    format!("expected a number of rounds, --json, --only NAME or --object PATH, not {number}")
                })?
            }
        }
    }
    // SAFETY: `geteuid` takes no arguments and cannot fail.
    if unsafe { libc::geteuid() } != 0 {
        return Err(
            "this benchmark needs root: it loads programs into the kernel and creates a network namespace"
                .into(),
        );
    }
    // Use the last CPU, because the first one handles most interrupts.
    let _pinned = Pinned::to(std::thread::available_parallelism()?.get() - 1);
    if objects.is_empty() {
        objects.push(None);
    }
    let mut testbeds = load(&objects)?;
    if !json {
        println!(
            "The kernel's maps take {} bytes for each flow of a full table.\n",
            testbeds[0].bytes_per_flow()?
        );
    }
    let live = cases.iter().find(|case| case.live).copied();
    if live.is_some_and(|case| measure(&mut testbeds[0], &case).is_err_and(|error| not_permitted(&*error))) {
        eprintln!("this kernel does not permit test runs with live frames; skipping them");
        cases.retain(|case| !case.live);
    }
    let mut reports: Vec<Report> = testbeds.iter().map(|_| Report::new(cases.clone())).collect();
    for round in 0..rounds {
        if round > 0 && round % ROUNDS_PER_LOAD == 0 {
            testbeds = load(&objects)?;
        }
        for (testbed, report) in testbeds.iter_mut().zip(&mut reports) {
            report.add(&measure_round(testbed, &cases, round)?);
        }
    }
    for (object, report) in objects.iter().zip(reports) {
        if json {
            report.print_json()?;
            continue;
        }
        if let Some(path) = object {
            println!("{}", path.display());
        }
        report.print();
    }
    Ok(())
}

/// Builds a testbed for each object, where `None` is the built-in one. They take turns in each round, so that noise
/// affects all alike.
fn load(objects: &[Option<PathBuf>]) -> Result<Vec<Testbed>> {
    objects.iter().cloned().map(Testbed::build).collect()
}

fn measure_round(testbed: &mut Testbed, cases: &[Case], round: usize) -> Result<Vec<Measured>> {
    let mut measured = vec![Measured::default(); cases.len()];
    for turn in 0..cases.len() {
        // Rotate the order, so that no case consistently benefits from what its predecessor left in the CPU caches.
        let index = (turn + round * 7) % cases.len();
        measured[index] = measure_with_retries(testbed, &cases[index])?;
    }
    Ok(measured)
}

/// Returns true if the kernel denied the operation, even to root.
fn not_permitted(error: &(dyn Error + 'static)) -> bool {
    matches!(error.downcast_ref(), Some(ProgramError::SyscallError(call)) if call.io_error.kind() == ErrorKind::PermissionDenied)
}

/// Returns the test run cases whose name contains `name`, and their references.
fn only(name: &str) -> Vec<Case> {
    let test_runs = || CASES.iter().copied().filter(|case| !case.live);
    let mut needed = vec![("harness alone", ONE), ("harness alone, handed off", ONE)];
    // A reference may have a reference of its own, which comes earlier in the list.
    for case in test_runs().rev() {
        if case.name.contains(name) || needed.contains(&(case.name, case.flows)) {
            needed.push((case.name, case.flows));
            needed.extend(case.reference.map(|(reference, flows, _)| (reference, flows)));
        }
    }
    test_runs().filter(|case| needed.contains(&(case.name, case.flows))).collect()
}

/// The result of one case in one round, in nanoseconds per packet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Measured {
    /// The time per packet. With live frames it is the interval between arrivals at the sink.
    pub(crate) packet: f64,
    /// The time including the fixed cost of the `BPF_PROG_TEST_RUN` call, which is about 25 ms.
    pub(crate) call: f64,
}

/// Calls [`measure`], and retries if the measurement was disturbed.
fn measure_with_retries(testbed: &mut Testbed, case: &Case) -> Result<Measured> {
    let mut tries = 0;
    loop {
        tries += 1;
        match measure(testbed, case) {
            Err(error) if tries < TRIES => eprintln!("{}: {error}; retrying", case.name),
            result => return result,
        }
    }
}

/// The input of a test run.
pub(crate) struct TestInput {
    bytes: Vec<u8>,
    config: Config,
    /// `struct xdp_md`.
    context: Vec<u8>,
}

impl TestInput {
    /// Returns the options for a test run of `packets` packets, without live frames.
    fn options(&self, packets: u32) -> TestRunOptions<'_> {
        let mut options = TestRunOptions::new();
        options.data_in = Some(&self.bytes);
        options.ctx_in = Some(&self.context);
        options.repeat = packets;
        options
    }
}

fn test_input(testbed: &Testbed, case: &Case) -> Result<TestInput> {
    let bytes = frame(case.line);
    let new = case.is_syn();
    let (source, port_bits) = match case.line {
        // SYNs come from addresses that have no recorded flows.
        _ if new => (testbed::NEW_CLIENTS, 8_u32),
        // The cost of a reply depends on the number of clients, so each flow has its own.
        REPLY => (testbed::CLIENTS, 0),
        SOURCE_REPLY => (testbed::SOURCES + 1, testbed::SOURCE_PORT_BITS),
        _ if case.subject == Subject::Snat => (testbed::SNAT_CLIENTS, 8),
        _ => (testbed::CLIENTS, 8),
    };
    let mut config = Config {
        mask: (1 << case.flows) - 1,
        length: u32::try_from(bytes.len())?,
        source,
        port_bits: port_bits.into(),
        target: case.subject as u32,
        interface: testbed.near(case.subject),
        ..Config::default()
    };
    let headers = if case.handed_off() { HANDED_OFF } else { DIRECT };
    for (index, word) in bytes[..headers].chunks(8).enumerate() {
        let mut whole = [0; 8];
        whole[..word.len()].copy_from_slice(word);
        config.head[index] = u64::from_ne_bytes(whole);
    }
    // The program must see its own interface as the ingress, so that it uses `XDP_TX` instead of a redirect.
    let context = [0, config.length, 0, testbed.far(case.subject), 0, 0].map(u32::to_ne_bytes).concat();
    Ok(TestInput { bytes, config, context })
}

fn wait_until(what: &str, is_done: impl Fn() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    while !is_done()? {
        if started.elapsed() > FILTER_TIMEOUT {
            return Err(format!("timed out before {what}").into());
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}

fn measure(testbed: &mut Testbed, case: &Case) -> Result<Measured> {
    let packets = if case.is_syn() { NEW_FLOWS } else { PACKETS };
    let input = test_input(testbed, case)?;
    let config = input.config;
    testbed.enter()?;
    testbed.configure(config)?;
    testbed.drain_events();
    // The guard measures the rate in every case, as it does by default.
    testbed.set_syn_flood_rate(if case.flood { 1 } else { u32::MAX });
    let name = match (case.live, case.handed_off()) {
        (false, false) if [REPLY, SOURCE_REPLY].contains(&case.line) => "harness_reply",
        (false, false) => "harness",
        (false, true) => "harness_in",
        (true, false) => "generate",
        (true, true) => "generate_in",
    };
    // Setting the rate ends the tuple filter of an earlier case. A flood is measured once it has its own.
    wait_until("the tuple filter is off", || Ok(!testbed.has_tuple_filter(Subject::Owner)))?;
    if case.flood {
        wait_until("the tuple filter is on", || {
            testbed.program(name)?.test_run(input.options(packets))?;
            testbed.drain_events();
            Ok(testbed.has_tuple_filter(case.subject))
        })?;
    }
    let unrecorded_before = case.flood.then(|| testbed.syns_unrecorded(case.subject));
    testbed.empty_sinks()?;
    if let Some(in_use) = case.in_use {
        // Let the microflow cache entries of the previous case expire, or they would do so during this one.
        std::thread::sleep(IDLE_TIME);
        testbed.configure(Config { mask: (1 << in_use) - 1, in_order: 1, ..config })?;
        testbed.program(name)?.test_run(input.options(1 << in_use))?;
        testbed.configure(config)?;
    }
    let program: &Xdp = testbed.program(name)?;
    let mut options = input.options(packets);
    if case.live {
        options.attrs = TestRunAttrs::new().xdp_live_frames(BATCH);
        options.ctx_in = None;
    }
    let started = Instant::now();
    let result = if case.contested {
        testbed
            .contender
            .beside(&test_input(testbed, &Case { line: HANDED, ..*case })?, || program.test_run(options))??
    } else {
        program.test_run(options)?
    };
    let call = started.elapsed().as_nanos() as f64 / f64::from(packets);
    let nanoseconds = result.duration.as_nanos() as f64;
    if !case.live {
        // Any result but XDP_TX means that the program did not take the path to be measured.
        if result.return_value != 3 {
            return Err(format!("{} returned {}", case.name, result.return_value).into());
        }
        if let Some(before) = unrecorded_before
            && (testbed.syns_unrecorded(case.subject) - before) * 10 < u64::from(packets) * 9
        {
            return Err(format!("{}: the guard was not active", case.name).into());
        }
        if testbed.has_tuple_filter(Subject::Owner) != case.flood {
            return Err(format!("{}: the tuple filter changed its state", case.name).into());
        }
        return Ok(Measured { packet: nanoseconds, call });
    }
    // The last frames may still be in flight.
    std::thread::sleep(Duration::from_millis(1));
    let (arrived, apart) = testbed.sink_stats()?;
    if arrived * 10 < u64::from(packets) * 9 {
        return Err(format!("only {arrived} of {packets} frames arrived in case {}", case.name).into());
    }
    Ok(Measured { packet: apart, call })
}
