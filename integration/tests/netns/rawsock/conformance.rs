//! Runs the forwarder conformance suite and the packet fixtures over a packet socket and a veth pair.

use std::sync::Arc;

use phalanx_forwarder::engine::TableLimits;
use phalanx_forwarder::{Forwarder, Plan};
use phalanx_forwarder_rawsock::{Config, RawsockForwarder};
use phalanx_integration::veth_fixture::{INTERFACE, Wire, ip, seen};
use phalanx_testkit::conformance::{self, Emitted, Harness, fixtures};

const RING_BYTES: usize = 1 << 20;

struct Rawsock {
    forwarder: RawsockForwarder,
    wire: Arc<Wire>,
}

impl Harness for Rawsock {
    fn forwarder(&self) -> &dyn Forwarder {
        &self.forwarder
    }

    fn interface(&self) -> u32 {
        self.wire.index()
    }

    fn exchange(&mut self, frames: &[Vec<u8>], expected: usize) -> Vec<Emitted> {
        self.wire.exchange(frames, expected, &|| seen(&self.forwarder.counters()))
    }
}

/// Starts a forwarder. The calling thread must be in the wire's host namespace.
fn start(wire: &Arc<Wire>, ring_bytes: usize, plan: Plan, limits: TableLimits) -> Box<dyn Harness> {
    let config = Config { limits, ring_bytes, ..Config::new(vec![INTERFACE.to_owned()], ip("10.0.0.1")) };
    let forwarder = RawsockForwarder::start(&config, plan).expect("the forwarder starts");
    Box::new(Rawsock { forwarder, wire: Arc::clone(wire) })
}

/// Creates a `Wire`, and runs `body` on a thread in its host namespace.
fn on_host(body: impl FnOnce(&Arc<Wire>) + Send + 'static) {
    let wire = Arc::new(Wire::new());
    let thread = {
        let wire = Arc::clone(&wire);
        wire.clone().host().spawn_thread(move || body(&wire)).expect("a thread")
    };
    match thread.join() {
        Ok(entered) => entered.expect("the namespace is entered"),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

#[test]
fn rawsock_forwarder_conforms() {
    on_host(|wire| {
        conformance::run(&mut |plan, limits| start(wire, RING_BYTES, plan, limits));
        assert_eq!(wire.by_kernel(), 0, "the kernel forwarded what is ours");
    });
}

/// Fixtures that are shorter than an Ethernet header, which no interface delivers.
const TOO_SHORT: &[&str] = &["a frame that ends in the Ethernet header is passed to the kernel"];

#[test]
fn every_fixture_matches_on_a_real_interface() {
    play_fixtures(RING_BYTES);
}

/// A socket receives in this way after its ring has stalled.
#[test]
fn every_fixture_matches_without_a_ring() {
    play_fixtures(0);
}

fn play_fixtures(ring_bytes: usize) {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../crates/flow/fixtures/packets.txt");
    let text = std::fs::read_to_string(path).expect("the table");
    let (_, cases) = fixtures::read(&text);
    assert!(cases.len() >= 100, "{} cases", cases.len());
    on_host(move |wire| {
        let mut failures = Vec::new();
        let (mut handled_by_kernel, mut too_short) = (0, Vec::new());
        for case in &cases {
            if case.input.iter().any(|frame| frame.len() < 14) {
                too_short.push(case.name.as_str());
                continue;
            }
            let mut expected = case.clone();
            let kernels = case.verdict == "passed";
            let before = wire.by_kernel();
            let mut played = fixtures::play(case, &mut |plan, limits| start(wire, ring_bytes, plan, limits));
            let by_kernel = wire.by_kernel() - before;
            if kernels {
                // The socket filter hides most passed frames from the forwarder, and the kernel replies to some of
                // them.
                expected.verdict.clone_from(&played.verdict);
                assert!(
                    ["", "passed"].contains(&played.verdict.as_str()),
                    "{}: {}",
                    case.name,
                    played.verdict
                );
                let sent = played.output.len();
                played.output.retain(|output| !output.starts_with("client "));
                handled_by_kernel += u64::from(by_kernel > 0 || played.output.len() < sent);
            } else if by_kernel != 0 {
                failures.push(format!("# {}\n  the kernel forwarded it too\n", case.name));
            }
            if played != expected {
                failures.push(fixtures::difference(&expected, &played));
            }
        }
        assert!(failures.is_empty(), "{} of {}\n{}", failures.len(), cases.len(), failures.concat());
        assert_eq!(too_short, TOO_SHORT);
        // Control: the kernel does handle other traffic, so a duplicate of ours would have been seen.
        assert!(handled_by_kernel >= 4, "{handled_by_kernel} frames were handled by the kernel");
    });
}
