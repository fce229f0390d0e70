//! Tests gossip and hand-offs with every peer at once, for `phalanx doctor`. The results never affect the view.

use std::collections::{BTreeMap, HashMap};
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use phalanx_doctor::{CLIENT_MTU, Channels, HandOffPath};
use phalanx_flow::encap::{GENEVE_LENGTH, HandOffFlags, HandOffHeader, hand_off_bytes};
use phalanx_flow::{MemberId, MemberSlot};
use phalanx_forwarder::Forwarder;
use phalanx_membership::{GossipPath, Membership};
use tokio::sync::oneshot;

use super::relay::Relay;

/// A probe is sent this often until it is answered, so that a lossy path does not count as blocked.
const ATTEMPTS: u8 = 5;
const ATTEMPT_INTERVAL: Duration = Duration::from_millis(400);

/// Marks the tokens of the test's echoes. The regular ones count up from 1.
const TEST_TOKEN: u64 = 1 << 63;
/// Marks an echo that has the size of a handed-off full-size packet.
const FULL_SIZE: u64 = 1 << 62;

/// A request for a test.
#[derive(Debug)]
pub struct PathTestRequest {
    /// `cluster.handoff_port`.
    pub handoff_port: u16,
    /// The channel for the results.
    pub reply: oneshot::Sender<BTreeMap<MemberId, Channels>>,
}

/// The means by which the membership thread sends echoes.
pub(super) struct EchoSender<'a> {
    pub(super) forwarder: &'a dyn Forwarder,
    pub(super) slots: &'a HashMap<MemberId, MemberSlot>,
    pub(super) socket: &'a UdpSocket,
    pub(super) cookie: u64,
}

/// A running test.
pub(super) struct PathTest {
    request: PathTestRequest,
    hand_offs: BTreeMap<MemberId, HandOffPath>,
    attempts: u8,
    due: Instant,
}

impl PathTest {
    pub(super) fn begin(request: PathTestRequest, membership: &mut Membership, now: Instant) -> Self {
        membership.begin_path_test();
        let hand_offs = membership.tested_paths().keys().map(|id| (*id, HandOffPath::default())).collect();
        Self { request, hand_offs, attempts: 0, due: now }
    }

    /// Handles the token of any echo reply.
    pub(super) fn handle_echo(&mut self, token: u64) {
        if token & TEST_TOKEN != 0
            && let Some(path) = self.hand_offs.get_mut(&MemberId(token as u32))
        {
            *if token & FULL_SIZE == 0 { &mut path.small } else { &mut path.full_size } = Some(true);
        }
    }

    /// Sends the probes that are due. Returns the test, unless it has ended and sent its results.
    pub(super) fn advance(
        mut self,
        now: Instant,
        membership: &mut Membership,
        echoes: &EchoSender<'_>,
        relay: &Relay,
    ) -> Option<Self> {
        let paths = membership.tested_paths();
        let is_open = |path: &HandOffPath| path.small != Some(true) || path.full_size != Some(true);
        let has_passed =
            !self.hand_offs.values().any(is_open) && paths.values().all(|path| *path == GossipPath::BothWays);
        if has_passed || self.due <= now && self.attempts == ATTEMPTS {
            let results = self.hand_offs.into_iter().map(|(id, hand_offs)| {
                let gossip = paths.get(&id).copied().unwrap_or_default().min(relay.direct_path(id));
                (id, Channels { gossip, hand_offs })
            });
            let _ = self.request.reply.send(results.collect());
            return None;
        }
        if self.due <= now {
            (self.attempts, self.due) = (self.attempts + 1, now + ATTEMPT_INTERVAL);
            membership.probe_paths();
            for (id, path) in self.hand_offs.iter_mut().filter(|(_, path)| is_open(path)) {
                let Some((peer, slot)) = membership.view().get(*id).zip(echoes.slots.get(id)) else {
                    continue;
                };
                let token = TEST_TOKEN | u64::from(id.0);
                // An echo without a next hop counts as lost, because a hand-off would fail too.
                let _ = echoes.forwarder.send_echo(*slot, token);
                path.small.get_or_insert(false);
                let to = SocketAddr::new(peer.address.ip(), self.request.handoff_port);
                if echoes.socket.send_to(&full_size_echo(echoes.cookie, token | FULL_SIZE), to).is_ok() {
                    path.full_size.get_or_insert(false);
                }
            }
        }
        Some(self)
    }
}

/// Builds the UDP payload of a padded echo request. The kernel fragments it wherever a forwarder would fragment a hand-off.
fn full_size_echo(cookie: u64, token: u64) -> Vec<u8> {
    let header =
        HandOffHeader { flags: HandOffFlags(HandOffFlags::ECHO_REQUEST), ..HandOffHeader::new(1, 0, cookie) };
    let mut payload = [&hand_off_bytes(&header, 0)[..], &token.to_be_bytes()].concat();
    payload.resize(GENEVE_LENGTH + usize::from(CLIENT_MTU), 0);
    payload
}
