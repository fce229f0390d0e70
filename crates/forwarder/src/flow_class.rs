//! Classifies a flow record, and decides which classes each count of connections includes.

use std::time::Duration;

use phalanx_flow::{FlowFlags, FlowState, Record};

/// What a record says about its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlowClass {
    /// The handshake has not completed, or a UDP flow has had one datagram.
    Opening,
    /// The connection is established.
    Active,
    /// The client has sent nothing since the backend's last recovery. The backend may have restarted, and with DSR no
    /// member sees the RSTs with which it ends such connections.
    Unconfirmed,
    /// The connection has been idle for longer than its service's idle timeout.
    Dormant,
    /// The connection was closed or reset, and its record lingers.
    Ended,
}

impl FlowClass {
    /// Classifies a record. `since_recovery` is the time since its backend's last recovery, if the caller knows of one.
    pub fn of(record: &Record, since_recovery: Option<Duration>) -> Self {
        match record.state {
            _ if record.is_dormant() => Self::Dormant,
            FlowState::Closing | FlowState::Reset => Self::Ended,
            _ if since_recovery.is_some_and(|since| Duration::from_millis(record.idle_ms.into()) > since) => {
                Self::Unconfirmed
            }
            FlowState::HalfOpen => Self::Opening,
            FlowState::Established => Self::Active,
        }
    }
}

/// A purpose for which connections are counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Counted {
    /// The connections that the status shows as active, and that a drain waits for.
    Open,
    /// The connections that keep a VIP advertised, and that a leave or a failover reports.
    Established,
    /// The load by which least connections picks a backend.
    Load,
    /// The connections that `phalanx rebalance` counts and may evict.
    Movable,
}

impl Counted {
    /// Returns true if the count includes the record. `since_recovery` is as for [`FlowClass::of`].
    pub fn includes(self, record: &Record, since_recovery: Option<Duration>) -> bool {
        use FlowClass::{Active, Opening, Unconfirmed};
        let class = FlowClass::of(record, since_recovery);
        let is_evicted = record.flags.has(FlowFlags::EVICTED);
        match self {
            Self::Open => matches!(class, Opening | Active | Unconfirmed),
            Self::Established => matches!(class, Active | Unconfirmed),
            Self::Load => matches!(class, Opening | Active) && !is_evicted,
            Self::Movable => class == Active && !is_evicted,
        }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_flow::{BackendId, FlowKey, Method};

    use super::*;

    #[test]
    fn each_record_has_one_class_and_each_count_its_classes() {
        use FlowClass::{Active, Dormant, Ended, Opening, Unconfirmed};
        use FlowState::{Closing, Established, HalfOpen, Reset};
        // The records have been idle for 100 ms. The letters are the counts Open, Established, Load and Movable.
        for (state, flags, since_recovery_ms, class, counts) in [
            (HalfOpen, 0, None, Opening, "o.l."),
            (Established, 0, None, Active, "oelm"),
            (Established, 0, Some(100), Active, "oelm"),
            (Established, 0, Some(99), Unconfirmed, "oe.."),
            (Established, FlowFlags::EVICTED, None, Active, "oe.."),
            (Established, FlowFlags::DORMANT, Some(99), Dormant, "...."),
            (Closing, 0, Some(99), Ended, "...."),
            (Reset, 0, None, Ended, "...."),
        ] {
            let record = Record {
                key: FlowKey::NONE,
                backend: BackendId::new([10, 0, 0, 1].into(), Method::L2, 0),
                created_at: 100,
                update: 1,
                state,
                flags: FlowFlags(flags),
                idle_ms: 100,
                block: 0,
            };
            let since_recovery = since_recovery_ms.map(Duration::from_millis);
            assert_eq!(FlowClass::of(&record, since_recovery), class, "{record:?}");
            let all = [Counted::Open, Counted::Established, Counted::Load, Counted::Movable];
            let included = all.map(|count| count.includes(&record, since_recovery));
            let expected: Vec<bool> = counts.chars().map(|letter| letter != '.').collect();
            assert_eq!(included[..], expected, "{record:?}");
        }
    }
}
