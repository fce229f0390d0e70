//! Source NAT: the check of sequence numbers in replies and in a client's RST.

use std::net::SocketAddr;
use std::sync::Arc;

use phalanx_flow::packet::{Link, Packet, parse};
use phalanx_flow::position::UNKNOWN_BLOCK;
use phalanx_flow::source_nat::{probe_acknowledgment, secret_hash};
use phalanx_flow::{BackendId, FlowEventKind, FlowKey, FlowState, Method, Record};
use phalanx_forwarder::{Drop, Plan};

use super::{begin_with, take_events};
use crate::conformance::frames::{COOKIE, frame};
use crate::conformance::world::{FAMILIES, Family, HANDOFF_PORT, NAT_PORT, World, key};
use crate::conformance::{Emitted, Harness, Start};

const BLOCK: u32 = 1 << 16;
/// The first sequence numbers after the handshake, and one that is unrelated to both.
const CLIENT: u32 = 100 * BLOCK + 7;
const SERVER: u32 = 9_000 * BLOCK + 8;
const FOREIGN: u32 = 40_000 * BLOCK + 9;

/// The plan of a member whose TCP services have source NAT, and whose flows have these holders.
fn plan(row: &[u32]) -> (World, Plan) {
    let world = World { nat: true, row: row.to_vec(), ..World::default() };
    let mut plan = Plan { nat_replies: Arc::default(), gateways: Vec::new(), ..world.plan() };
    for backend in plan.backends.iter_mut().filter(|backend| backend.id.uses(Method::Nat)) {
        backend.id = BackendId::new(backend.id.ip(), Method::Snat, NAT_PORT);
    }
    plan.services.retain(|service| service.port == 80);
    for service in &mut plan.services {
        let prefix = if service.address.is_ipv4() { "192.0.2.16/29" } else { "2001:db8::10/125" };
        service.settings.source = prefix.parse().ok();
    }
    (world, plan)
}

/// An open connection through the member under test.
struct Connection<'a> {
    harness: &'a mut dyn Harness,
    family: Family,
    key: FlowKey,
    source: SocketAddr,
}

impl<'a> Connection<'a> {
    fn open(harness: &'a mut dyn Harness, family: Family) -> Self {
        let key = key(&format!("tcp {} 40000 {} 80", family.client, family.vip));
        let mut connection = Self { harness, family, key, source: ([0; 4], 0).into() };
        let syn = connection.request(&format!("S seq={}", CLIENT - 1)).key;
        connection.source = SocketAddr::new(syn.source_address(), u16::from_be_bytes(syn.source_port));
        connection.assert_passes(&format!("SA seq={} ack={CLIENT}", SERVER - 1));
        connection.request(&format!("A seq={CLIENT} ack={SERVER}"));
        take_events(connection.harness.forwarder());
        connection
    }

    fn send(&mut self, template: &str, expected: usize) -> Vec<Packet> {
        let emitted = self.harness.exchange(&[frame(&self.family.line(template))], expected);
        assert_eq!(emitted.len(), expected, "{template}");
        let parsed = emitted.iter().map(|emitted| match emitted {
            Emitted::Frame(bytes) => parse(&bytes[..], Link::Ethernet),
            Emitted::ToClient(bytes) => parse(&bytes[..], Link::Ip),
        });
        parsed.map(|packet| packet.expect("a packet")).collect()
    }

    fn request(&mut self, segment: &str) -> Packet {
        self.send(&format!("CLIENT>VIP tcp 40000>80 {segment}"), 1)[0]
    }

    fn reply(&mut self, segment: &str, expected: usize) -> Vec<Packet> {
        let template =
            format!("BACKEND>{} tcp {NAT_PORT}>{} {segment}", self.source.ip(), self.source.port());
        self.send(&template, expected)
    }

    #[track_caller]
    fn assert_passes(&mut self, segment: &str) {
        assert_eq!(self.reply(segment, 1)[0].key, self.key.reversed(), "{segment}");
    }

    #[track_caller]
    fn assert_dropped(&mut self, segment: &str) {
        let before = self.harness.forwarder().counters().dropped(Drop::ForeignReply);
        self.reply(segment, 0);
        assert_eq!(self.harness.forwarder().counters().dropped(Drop::ForeignReply), before + 1, "{segment}");
        assert_eq!(self.events(), [FlowEventKind::Misfit], "{segment}");
    }

    fn record(&self) -> Record {
        self.harness.forwarder().get(&self.key).expect("a record")
    }

    fn events(&self) -> Vec<FlowEventKind> {
        take_events(self.harness.forwarder()).iter().map(|event| event.kind).collect()
    }
}

fn for_each_family(start: &mut Start<'_>, test: impl Fn(&mut Connection<'_>)) {
    for family in FAMILIES {
        let (world, plan) = plan(&[1]);
        test(&mut Connection::open(&mut *begin_with(start, &world, plan), family));
    }
}

pub(super) fn replies(start: &mut Start<'_>) {
    for_each_family(start, |connection| {
        let foreign = format!("PA seq={FOREIGN} ack={FOREIGN} len=20");
        connection.assert_dropped(&foreign);
        assert_eq!(connection.record().block, 100);
        // Each of these fits by one number only.
        connection.assert_passes(&format!("PA seq={SERVER} ack={CLIENT} len=20"));
        connection.assert_passes(&format!("A seq={} ack={}", SERVER + 20, CLIENT + 500 * BLOCK));
        assert_eq!(connection.record().block, 600);
        assert_eq!(connection.events(), [FlowEventKind::StepSkipped], "no other holder has seen the reply");
        let sent = CLIENT + 1_000 * BLOCK + 300;
        let answer = format!("A seq={} ack={sent}", SERVER + 1_000 * BLOCK + 1);
        connection.assert_dropped(&answer);
        connection.request(&format!("PA seq={} ack={} len=30", sent - 30, SERVER + 20));
        connection.assert_passes(&answer);
        assert_eq!(connection.events(), [FlowEventKind::StepSkipped]);
        connection.assert_dropped(&foreign);

        // Negative control.
        let unchecked = Plan { checks_replies: false, ..plan(&[1]).1 };
        connection.harness.forwarder().install(unchecked).expect("a plan");
        connection.assert_passes(&foreign);
        assert_eq!(connection.record().block, 1_100);
    });
}

pub(super) fn steps(start: &mut Start<'_>) {
    for_each_family(start, |connection| {
        connection.harness.forwarder().install(plan(&[1, 2]).1).expect("a plan");
        connection.assert_passes(&format!("A seq={SERVER} ack={}", CLIENT + 1_000));
        let step = connection.reply(&format!("A seq={SERVER} ack={}", CLIENT + BLOCK), 1)[0];
        assert_eq!(step.key.destination_port, HANDOFF_PORT.to_be_bytes());
        assert_eq!(connection.record().block, 101);
    });
}

pub(super) fn peers_blocks(start: &mut Start<'_>) {
    for_each_family(start, |connection| {
        let record = connection.record();
        let block_after = |received: Record| {
            connection.harness.forwarder().upsert(&[received]);
            connection.record().block
        };
        assert_eq!(block_after(Record { block: 300, ..record }), 300);
        assert_eq!(block_after(Record { block: 200, ..record }), 300);
        assert_eq!(block_after(Record { block: 200, update: record.update + 1, ..record }), 300);
        assert_eq!(block_after(Record { block: 400, update: record.update + 2, ..record }), 400);
        assert_eq!(
            block_after(Record { block: 50, created_at: record.created_at + (1 << 32), ..record }),
            50
        );
        // The end of the replies has outlasted those records.
        connection.assert_passes(&format!("A seq={SERVER} ack={}", CLIENT + 900 * BLOCK + 1));

        connection.harness.forwarder().forget_blocks(&[connection.key]);
        assert_eq!(connection.record().block, UNKNOWN_BLOCK);
        connection.request(&format!("A seq={CLIENT} ack={SERVER}"));
        assert_eq!(connection.record().block, UNKNOWN_BLOCK, "a client's segment sets no block");
        connection.assert_passes(&format!("A seq={FOREIGN} ack={FOREIGN}"));
        assert_eq!(connection.record().block, 40_000);
    });
}

pub(super) fn resets(start: &mut Start<'_>) {
    for answers_probe in [false, true] {
        for_each_family(start, |connection| {
            // A forged ACK does not make the RST after it credible.
            connection.request(&format!("A seq={FOREIGN} ack={SERVER}"));
            for sequence in [FOREIGN, 0] {
                connection.request(&format!("R seq={sequence}"));
                assert_eq!(connection.events(), [FlowEventKind::StrayReset]);
                assert_eq!(connection.record().state, FlowState::Established);
            }
            let hash =
                secret_hash(plan(&[1]).1.seed, COOKIE, &connection.key, connection.record().created_at);
            let sequence = if answers_probe { probe_acknowledgment(hash) } else { CLIENT + 5 };
            connection.request(&format!("R seq={sequence}"));
            assert_eq!(connection.record().state, FlowState::Reset);
        });
    }
}
