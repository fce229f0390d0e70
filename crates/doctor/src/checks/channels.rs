//! Judges the three channels to each peer. The daemon has probed them, because it owns their sockets.

use phalanx_admin::{Code, Subject};
use phalanx_membership::GossipPath;
use phalanx_status::named;

use crate::findings::Findings;
use crate::{Facts, HandOffPath, Quic};

/// The problems that mean that gossip fails with a process that is not in the view.
pub(crate) const NOT_JOINED: &[Code] = &[Code::PeerIncompatible, Code::SeedSilent, Code::MemberCannotJoin];

const REPEAT: &str = "run the command again once `phalanx members` shows it as active";

pub(crate) fn gossip(facts: &Facts, findings: &mut Findings) -> anyhow::Result<()> {
    for peer in &facts.peers {
        let name = named(peer.member.id);
        let port = peer.member.address.port();
        let subject = Subject::member(peer.member.id.0);
        match peer.channels.map(|channels| channels.gossip) {
            Some(GossipPath::BothWays) => {
                findings.pass(subject, format!("gossip with member {name} passes in both directions"));
            }
            Some(GossipPath::InboundOnly) => findings.fail(
                subject,
                format!("gossip from member {name} arrives, but this member's gossip to it gets no reply"),
                &format!("let UDP port {port} (cluster.gossip_port) pass from this member to member {name}"),
            ),
            Some(GossipPath::Silent) => findings.fail(
                subject,
                format!("no gossip from member {name} arrives"),
                &format!("check that it runs, and let UDP port {port} (cluster.gossip_port) pass from it to this member"),
            ),
            None => findings.untested(subject, format!("gossip with member {name} was not probed"), REPEAT),
        }
    }
    for (id, _) in &facts.lost {
        let name = named(id);
        let port = facts.config.cluster.gossip_port;
        findings.fail(
            Subject::member(id.0),
            format!("member {name} is down or cut off, so nothing else was tested with it"),
            &format!("start it, or let UDP port {port} (cluster.gossip_port) pass in both directions"),
        );
    }
    facts.problems(NOT_JOINED).for_each(|problem| findings.fail_by(problem));
    Ok(())
}

pub(crate) fn quic(facts: &Facts, findings: &mut Findings) -> anyhow::Result<()> {
    for peer in &facts.peers {
        let name = named(peer.member.id);
        let subject = Subject::member(peer.member.id.0);
        match (&peer.quic, peer.member.metadata.transfer_address) {
            (Quic::Replied { .. } | Quic::Refused, _) => {
                findings.pass(subject, format!("member {name} replies over QUIC"));
            }
            (Quic::Silent, Some(address)) => findings.fail(
                subject,
                format!(
                    "member {name} does not reply over QUIC at {address}, so connections have no backup there"
                ),
                &format!(
                    "check that it runs, and let UDP port {} (cluster.transfer_port) pass in both directions; QUIC also \
                     needs a path MTU of 1228 bytes (with IPv6 1248), and stalls for a while after that has shrunk",
                    address.port()
                ),
            ),
            (Quic::Silent, None) => {
                findings.untested(
                    subject,
                    format!("the QUIC address of member {name} is not known yet"),
                    REPEAT,
                );
            }
        }
    }
    for problem in facts.problems(&[Code::SiteUnreachable]) {
        let Some(site) = &problem.subject.site else { continue };
        findings.fail(
            problem.subject.clone(),
            format!("site {site} is unreachable, so its backends were not tested from here"),
            "restore the link to that site, or its members; `phalanx problems` has the likely cause",
        );
    }
    Ok(())
}

pub(crate) fn hand_offs(facts: &Facts, findings: &mut Findings) -> anyhow::Result<()> {
    let port = facts.config.cluster.handoff_port;
    // Without fragments, clients are asked for packets that fit, and the check `mtu` judges the path.
    let needs_full_size = facts.config.cluster.handoff_fragment != Some(false);
    for peer in &facts.peers {
        let name = named(peer.member.id);
        let subject = Subject::member(peer.member.id.0);
        let HandOffPath { small, full_size } =
            peer.channels.map(|channels| channels.hand_offs).unwrap_or_default();
        match (small, full_size) {
            (Some(true), Some(false)) if needs_full_size => findings.fail(
                subject,
                format!("small hand-offs reach member {name}, but full-size ones do not, so uploads may hang"),
                &format!(
                    "set the MTU between members to 1600; or let IP fragments pass, and UDP port {port} \
                     (cluster.handoff_port) in both hosts' firewalls"
                ),
            ),
            (Some(true), None) if needs_full_size => findings.untested(
                subject,
                format!("small hand-offs reach member {name}, but no full-size probe could be sent"),
                &format!("let this host send to its UDP port {port}"),
            ),
            (Some(true), _) => {
                findings.pass(subject, format!("hand-offs to member {name} and back pass"));
            }
            (Some(false), _) => findings.fail(
                subject,
                format!("hand-offs to member {name} or back are lost"),
                &format!("check that it runs, and let UDP port {port} (cluster.handoff_port) pass in both directions"),
            ),
            (None, _) => {
                findings.untested(subject, format!("hand-offs to member {name} were not probed"), REPEAT);
            }
        }
    }
    Ok(())
}
