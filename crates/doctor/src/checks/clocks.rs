//! Compares this member's clock with each peer's, which the peer read at some time during one round trip.

use std::time::Duration;

use phalanx_admin::{Code, Subject};
use phalanx_status::named;

use crate::findings::Findings;
use crate::{Facts, Quic};

/// Clocks order concurrent changes and the event history. NTP keeps them far closer than this.
const TOLERANCE_MS: u64 = 1000;

pub(crate) fn check(facts: &Facts, findings: &mut Findings) -> anyhow::Result<()> {
    for peer in &facts.peers {
        let name = named(peer.member.id);
        let subject = Subject::member(peer.member.id.0);
        let Quic::Replied { host, sent_ms, round_trip } = &peer.quic else {
            let detail = format!("member {name} did not send its time");
            findings.untested(subject, detail, "let QUIC pass to that member");
            continue;
        };
        let (least, most) = offset_ms(*sent_ms, *round_trip, host.wall_ms);
        if most <= TOLERANCE_MS {
            findings.pass(subject, format!("the clock of member {name} agrees with this member's"));
        } else if least > TOLERANCE_MS {
            let side = if host.wall_ms > *sent_ms { "ahead of" } else { "behind" };
            let seconds = least.midpoint(most) as f64 / 1000.0;
            let detail = format!("the clock of member {name} is {seconds:.1} s {side} this member's");
            findings.fail(subject, detail, "synchronize the clocks, for example with NTP");
        } else {
            let detail = format!("member {name} replied too slowly to compare the clocks");
            findings.untested(subject, detail, "run the command again");
        }
    }
    let own = facts.problems(&[Code::ClockWrong]).filter(|problem| problem.subject.member.is_none());
    own.for_each(|problem| findings.fail_by(problem));
    Ok(())
}

/// Returns the least and the most by which the clocks can differ.
fn offset_ms(sent_ms: u64, round_trip: Duration, remote_ms: u64) -> (u64, u64) {
    let error = round_trip.as_millis().div_ceil(2) as u64;
    let offset = remote_ms.abs_diff(sent_ms + error);
    (offset.saturating_sub(error), offset.saturating_add(error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_reply_is_not_taken_for_an_offset() {
        assert_eq!(offset_ms(10_000, Duration::from_millis(1800), 11_800), (0, 1800));
        assert_eq!(offset_ms(10_000, Duration::from_millis(2), 5001), (4999, 5001));
    }
}
