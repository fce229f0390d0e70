//! Runs the packet decision on a synthetic packet of a flow, and describes the result for `phalanx explain`.

use std::net::SocketAddr;

use phalanx_flow::decide::{Began, DropReason, Outcome, Tables as _};
use phalanx_flow::entry::site_of;
use phalanx_flow::key::TCP;
use phalanx_flow::member::Liveness;
use phalanx_flow::packet::{Packet, PacketKind, tcp_flags};
use phalanx_flow::rules::{HopReason, PacketContext};
use phalanx_flow::{
    Arrival, BackendId, BackendIndex, Decision, FlowKey, MemberId, MemberSlot, Verdict, decide_into,
};
use phalanx_forwarder::BackendKey;
use phalanx_forwarder::engine::FlowSnapshot;
use phalanx_status::named;

/// Decides on the flow's next packet, or on its first one, as if it came from a router. The context records the reasons.
fn decision(reading: &FlowSnapshot, key: &FlowKey, first: bool) -> (Decision, PacketContext) {
    let kind = match (key.protocol, first) {
        (TCP, true) => PacketKind::TcpSyn,
        (TCP, false) => PacketKind::Tcp { flags: tcp_flags::ACK },
        _ => PacketKind::Datagram,
    };
    let packet = Packet::bare(*key, kind);
    let (mut context, mut decision) = (PacketContext::NEW, Decision::PASS);
    decide_into(&mut context, &mut decision, &packet, &Arrival::WIRE, reading);
    (decision, context)
}

/// Returns the acting owner of the flow's row. If this member has the flow's record, the row is that of its entry site.
pub(super) fn acting_owner(reading: &FlowSnapshot, key: &FlowKey) -> Option<MemberId> {
    let (_, context) = decision(reading, key, false);
    reading.plan.member(context.acting_owner()).map(|member| member.id)
}

/// Returns true if the flow's service does not accept packets from its client.
pub(super) fn is_refused(reading: &FlowSnapshot, key: &FlowKey) -> bool {
    decision(reading, key, false).0.verdict == Verdict::Drop(DropReason::SourceNotAllowed)
}

/// Describes what happens to the flow's next packet, and why. If no member has a record (`known` is false), it
/// describes the first packet. `previous` is the service's previous load balancer.
pub(super) fn describe(
    reading: &FlowSnapshot,
    key: &FlowKey,
    known: bool,
    previous: Option<BackendId>,
) -> String {
    let describe = |(decision, context): &(Decision, PacketContext)| {
        let (action, rule) =
            (describe_action(reading, decision, context.hop_reason(), previous), context.rule());
        if rule == 0 { action } else { format!("{action} (rule {rule})") }
    };
    let next = decision(reading, key, false);
    if let Some(reply) = describe_nat_reply(reading, key).filter(|_| next.0.verdict == Verdict::Pass) {
        return reply;
    }
    if [key.source, key.destination].iter().any(|address| reading.plan.pool_size(address) != 0) {
        return "no connection has this source on this backend: the other address must be the backend's, and a record ends \
                soon after its connection"
            .to_owned();
    }
    let is_stateless = reading.plan.service_of(key).is_some_and(|service| service.is_stateless);
    if is_stateless
        && let Verdict::Forward(to) = next.0.verdict
        && let Some(backend) = reading.plan.backend(to)
    {
        return format!(
            "the service is stateless, so the flow has no owner: any member sends its datagrams to {}",
            BackendKey::of(&backend.id)
        );
    }
    if known {
        return describe(&next);
    }
    let first = decision(reading, key, true);
    let action = describe(&first);
    let is_taken_over = previous.is_some() && next.0.outcome == Outcome::Recovered;
    let older = if is_taken_over || next.0.outcome == Outcome::Asked && key.protocol == TCP {
        format!("; for a packet of an existing connection, {}", describe(&next))
    } else {
        String::new()
    };
    match first.0.verdict {
        Verdict::Forward(_) | Verdict::HandOff(_) => {
            format!("no member has a record of this flow: {action}{older}")
        }
        _ if is_taken_over => action + &older,
        _ => action,
    }
}

/// Describes the translation of a packet from a NAT backend, or returns `None` if the packet is not a reply.
fn describe_nat_reply(reading: &FlowSnapshot, key: &FlowKey) -> Option<String> {
    let service = reading.plan.nat_service_of(key)?;
    Some(format!(
        "this is a NAT backend's reply: unless it is addressed to a member, any member translates its source to {} and \
         routes it to the client, without a record",
        SocketAddr::new(service.address, service.port)
    ))
}

/// Describes the next hop's role for the flow.
const fn role(reason: HopReason) -> &'static str {
    match reason {
        HopReason::Holder => "a holder of the flow's row",
        HopReason::PreviousHolder => "a holder of the flow's row in the previous table",
        HopReason::SecondBackup => "the flow's second backup",
        HopReason::SuspectedHolder => "a suspected holder",
        HopReason::EntrySiteHolder => "a holder at this site",
        HopReason::SiteStandby => "the standby of the flow's suspected owner",
        HopReason::RemoteOwner => "the flow's owner at another site",
        HopReason::SuspectedGlobalOwner => "the flow's suspected global owner",
        HopReason::ReturnToEntrySite => "the flow's owner at the entry site",
        HopReason::LastCopy => "the flow's acting owner, which lacks the record",
    }
}

fn describe_action(
    reading: &FlowSnapshot,
    decision: &Decision,
    hop_reason: Option<HopReason>,
    previous: Option<BackendId>,
) -> String {
    let id = |index: BackendIndex| reading.plan.backend(index).map(|backend| backend.id);
    let backend = |index| {
        id(index).map_or_else(|| "an unknown backend".to_owned(), |id| BackendKey::of(&id).to_string())
    };
    let member = |slot: MemberSlot| named(reading.plan.member(slot).map_or(MemberId(0), |member| member.id));
    let has_backend =
        || reading.hashed_choice(decision.service, decision.slot, Began::Now).backend != BackendIndex::NONE;
    match (decision.verdict, decision.outcome) {
        (Verdict::Forward(to), Outcome::Hit) => {
            format!("this member has the flow's record and forwards its packets to {}", backend(to))
        }
        (Verdict::Forward(to), Outcome::CacheHit) => {
            format!("this member has the flow in its cache and forwards its packets to {}", backend(to))
        }
        (Verdict::Forward(to), Outcome::New) => {
            format!("this member is the owner and would send a new connection to {}", backend(to))
        }
        (Verdict::Forward(to), _) if previous.is_some() && id(to) == previous => {
            format!("this member would send its packets to {}, the previous load balancer", backend(to))
        }
        (Verdict::Forward(to), _) => format!(
            "this member would send its packets to {}, the flow's hashed backend",
            backend(to)
        ),
        (Verdict::HandOff(hand_off), Outcome::New) => format!(
            "this member is the owner and would send a new connection to {}, through member {}, which stores its record too",
            backend(decision.entry.backend),
            member(hand_off.to)
        ),
        (Verdict::HandOff(hand_off), Outcome::Asked) => {
            let role = hop_reason.map_or("which may have the flow's record", role);
            format!("this member hands off to member {}, {role}", member(hand_off.to))
        }
        (Verdict::HandOff(hand_off), _) => {
            let owner = reading.row(reading.row_of(&decision.key, decision.hash, site_of(hand_off.meta))).owner();
            let instead = if owner == reading.plan.plan.local && !reading.leased {
                ", because this member has no lease".to_owned()
            } else if owner != hand_off.to && reading.liveness(owner) != Liveness::Alive {
                format!(", because member {} is not responding", member(owner))
            } else {
                String::new()
            };
            format!("this member hands its packets off to member {}{instead}", member(hand_off.to))
        }
        (Verdict::Drop(reason), _) => match reason {
            DropReason::NoService => "no service on this VIP uses this port: packets are dropped",
            DropReason::NoBackend if has_backend() => {
                "this member has no record, and a suspected member may have chosen the backend: packets are dropped"
            }
            DropReason::NoBackend => "the service has no usable backend: packets are dropped or refused",
            DropReason::Protocol => "no service on this VIP uses this protocol: packets are dropped",
            DropReason::NoRoom => "a flow table has no room for a new connection: the SYN is dropped, and the client retransmits it",
            DropReason::FragmentedReply => "the reply is fragmented: it is dropped",
            DropReason::ForeignReply => "the reply belongs to another connection: it is dropped",
            DropReason::SourceNotAllowed => "the client is not in the service's allowed_sources: packets are dropped",
            DropReason::NotJoined => {
                "this member has no lease or has not joined, and has no other member to hand off to: packets are dropped, \
                 and clients retransmit them"
            }
        }
        .to_owned(),
        (Verdict::Reset(BackendIndex::NONE), _) => {
            "with source NAT, a connection without a record cannot go on: this member sends the client a TCP reset".to_owned()
        }
        (Verdict::Reset(_), _) => {
            "the flow's backend has failed or reached its drain deadline, or a rebalance has evicted the flow: this member \
             sends both ends a TCP reset"
                .to_owned()
        }
        (Verdict::Pass, _) => "the destination is not a VIP: packets are passed to the kernel".to_owned(),
        // These verdicts cannot occur, because the synthetic packet is never a ping, a fragment or a reply.
        (Verdict::EchoReply | Verdict::Hold | Verdict::ToClient | Verdict::Withhold, _) => "this member handles the packet itself".to_owned(),
    }
}

/// Returns a remark if the holders' idle times differ so much that the longer one would mislead.
pub(super) fn idle_remark(idle_ms: impl Iterator<Item = u32> + Clone) -> Option<String> {
    const MISLEADING_MS: u32 = 5_000;
    let (least, most) = (idle_ms.clone().min()?, idle_ms.max()?);
    (most - least > MISLEADING_MS).then(|| {
        let idle = phalanx_admin::rough_duration(least.into());
        format!("; the flow has been idle for at most {idle}, because each holder counts only the packets that it sees")
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use phalanx_flow::{FlowEntry, FlowFlags, Row, RowFunction};
    use phalanx_forwarder::engine::CompiledPlan;
    use phalanx_forwarder::{NatReply, ServiceKey, Slots};
    use phalanx_testkit::conformance::world::{World, backends, key};

    use super::*;

    const FLOW: &str = "tcp 10.9.0.1 40000 192.0.2.1 80";

    fn reading(world: &World) -> FlowSnapshot {
        let plan = CompiledPlan::new(world.plan()).expect("a plan");
        FlowSnapshot {
            pick: BackendIndex::NONE,
            plan: Arc::new(plan),
            leased: true,
            in_lease_grace: false,
            now_ms: 10_000,
            flow: None,
            cached: None,
        }
    }

    fn entry(flags: u8) -> FlowEntry {
        FlowEntry {
            backend: BackendIndex(1),
            state: phalanx_flow::FlowState::Established as u8,
            last_seen_ms: 9_999,
            flags: FlowFlags(flags),
            ..Decision::PASS.entry
        }
    }

    #[test]
    fn description_matches_the_decision() {
        let owner = World::default();
        let backup = World { row: vec![2, 1, 3], ..World::default() };
        let suspected =
            World { liveness: vec![(2, Liveness::Suspect)], row: vec![2, 3, 1], ..World::default() };
        let cases = [
            (
                &owner,
                FLOW,
                None,
                "no member has a record of this flow: this member is the owner and would send a new connection to 10.0.1.1 (rule 5); \
                 for a packet of an existing connection, this member hands off to member 2, a holder of the flow's row (rule 2)",
            ),
            (
                &owner,
                FLOW,
                Some(0),
                "this member has the flow's record and forwards its packets to 10.0.1.2 (rule 1)",
            ),
            // A stale record is not trusted.
            (
                &owner,
                FLOW,
                Some(FlowFlags::STALE),
                "this member hands off to member 2, a holder of the flow's row (rule 2)",
            ),
            (
                &backup,
                FLOW,
                None,
                "no member has a record of this flow: this member hands its packets off to member 2 (rule 2)",
            ),
            (
                &suspected,
                FLOW,
                None,
                "no member has a record of this flow: this member hands its packets off to member 3, because member 2 is not responding (rule 2)",
            ),
            (
                &owner,
                "udp 10.9.0.1 40000 192.0.2.1 53",
                None,
                "no member has a record of this flow: this member is the owner and would send a new connection to 10.0.1.1 (rule 4)",
            ),
            (
                &owner,
                "tcp 10.9.0.1 40000 192.0.2.1 81",
                None,
                "the service has no usable backend: packets are dropped or refused (rule 5)",
            ),
            (
                &owner,
                "tcp 10.9.0.1 40000 192.0.2.1 82",
                None,
                "no service on this VIP uses this port: packets are dropped",
            ),
            (
                &owner,
                "tcp 10.9.0.1 40000 203.0.113.1 80",
                None,
                "the destination is not a VIP: packets are passed to the kernel",
            ),
        ];
        for (world, line, flags, expected) in cases {
            let reading = FlowSnapshot { flow: flags.map(entry), ..reading(world) };
            assert_eq!(describe(&reading, &key(line), flags.is_some(), None), expected, "{line} {flags:?}");
        }
        let acting = |world: &World, line: &str| acting_owner(&reading(world), &key(line)).map(|id| id.0);
        assert_eq!(
            [&owner, &backup, &suspected].map(|world| acting(world, FLOW)),
            [Some(1), Some(2), Some(3)]
        );
        assert_eq!(acting(&owner, "tcp 10.9.0.1 40000 203.0.113.1 80"), None);
    }

    #[test]
    fn acting_owner_is_at_the_entry_site() {
        let mut plan = World::default().plan();
        (plan.site, plan.row_function) = (1, RowFunction::Rendezvous { mask: 0xffff, sites: 15 });
        let of_site = |(row, number): (&Row, u32)| {
            let [ours, theirs, third] = row.ranks;
            if number & 15 == 2 { Row { ranks: [theirs, ours, third], ..*row } } else { *row }
        };
        plan.rows = plan.rows.iter().zip(0..).map(of_site).collect();
        let plan = Arc::new(CompiledPlan::new(plan).expect("a plan"));
        let acting = |flow| {
            acting_owner(
                &FlowSnapshot { plan: Arc::clone(&plan), flow, ..reading(&World::default()) },
                &key(FLOW),
            )
        };
        assert_eq!(acting(Some(FlowEntry { created_at: 2, ..entry(0) })), Some(MemberId(2)));
        assert_eq!(acting(None), Some(MemberId(1)), "a new flow would enter at this site");
    }

    #[test]
    fn member_without_lease_hands_off_and_explains_why() {
        let leased = reading(&World::default());
        assert!(
            describe(&leased, &key(FLOW), false, None).contains("this member is the owner and would send")
        );
        let without = FlowSnapshot { leased: false, ..leased };
        assert!(
            describe(&without, &key(FLOW), false, None)
                .ends_with("off to member 2, because this member has no lease (rule 2)")
        );
    }

    #[test]
    fn segment_without_a_record_goes_to_the_previous_load_balancer() {
        let alone = reading(&World { row: vec![1], earlier: Some(5), ..World::default() });
        let expected = "to 10.0.1.1 (rule 5); for a packet of an existing connection, this member would send its packets \
                        to 10.0.1.6, the previous load balancer (rule 4)";
        let text = describe(&alone, &key(FLOW), false, Some(backends()[5]));
        assert!(text.ends_with(expected), "{text}");
        assert!(!describe(&alone, &key(FLOW), false, None).contains("previous"));
    }

    #[test]
    fn drop_during_a_suspicion_is_not_blamed_on_the_backends() {
        let alone = World { row: vec![1], ..World::default() };
        let mut plan = alone.plan();
        for service in &mut plan.services {
            service.earlier = Some(Arc::new(Slots::all(BackendIndex::NONE)));
        }
        let plan = Arc::new(CompiledPlan::new(plan).expect("a plan"));
        let text = describe(&FlowSnapshot { plan, ..reading(&alone) }, &key(FLOW), true, None);
        assert!(text.contains("a suspected member may have chosen the backend"), "{text}");
    }

    #[test]
    fn refused_source_and_nat_reply_are_named() {
        let mut plan = World::default().plan();
        plan.services[0].allowed_sources = ["10.9.0.1/32".parse().expect("a prefix")].into();
        let service = ServiceKey { address: [192, 0, 2, 1].into(), port: 443, protocol: TCP };
        plan.nat_replies = [NatReply { backend: ([10, 0, 1, 9], 8443).into(), service }].into();
        let plan = Arc::new(CompiledPlan::new(plan).expect("a plan"));
        let reading = FlowSnapshot { plan, ..reading(&World::default()) };
        let text = |line| describe(&reading, &key(line), false, None);
        let refused = "tcp 10.9.0.2 40000 192.0.2.1 80";
        assert!(is_refused(&reading, &key(refused)) && !is_refused(&reading, &key(FLOW)));
        assert!(text(refused).starts_with("the client is not in the service's allowed_sources"));
        assert!(text("tcp 10.0.1.9 8443 10.9.0.1 40000").contains("its source to 192.0.2.1:443"));
        assert!(text("tcp 10.0.1.9 8444 10.9.0.1 40000").ends_with("passed to the kernel"));
    }

    #[test]
    fn idle_time_is_the_least_of_the_holders() {
        let remark = |idle_ms: &[u32]| idle_remark(idle_ms.iter().copied());
        assert!(remark(&[213_000, 2_000]).is_some_and(|text| text.contains("at most 2s")));
        assert_eq!([remark(&[]), remark(&[213_000]), remark(&[3_000, 2_000])], [None, None, None]);
    }
}
