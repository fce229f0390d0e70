//! Members for the views of table tests.

use std::sync::Arc;

use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::{Digest, MemberState, MemberView, Metadata};

/// Returns an active member that is alive (`.`), suspected (`?`) or a director (`0`).
pub fn member((id, state): (u32, char)) -> MemberView {
    MemberView {
        is_lossy: false,
        id: MemberId(id),
        address: ([10, 0, 1, id as u8], 7946).into(),
        boot: 1,
        generation: 0,
        state: MemberState::Active,
        metadata: Arc::new(Metadata { weight: if state == '0' { 0 } else { 100 }, ..Metadata::default() }),
        known: true,
        serial: 1,
        change_request: None,
        admitted: true,
        done: Digest(0),
        view_digest: Digest(0),
        liveness: if state == '?' { Liveness::Suspect } else { Liveness::Alive },
        suspected: state == '?',
        echo_failing: false,
    }
}
