//! Builds the admin API's list of members.

use std::collections::HashMap;
use std::net::IpAddr;

use phalanx_admin::{LostMember, MemberStatus, Members};
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::{MemberState, MemberView};

use super::{Source, liveness_name};
use phalanx_control::overrides::OverrideSubject;
use phalanx_status::state_name;

/// Describes the planned change that a member has requested, or the merge that it waits for.
fn waits(member: &MemberView) -> Option<String> {
    match (member.change_request, member.state) {
        (Some(change_request), _) if !change_request.active => Some("to leave".to_owned()),
        (Some(_), MemberState::Joining) => Some("to join".to_owned()),
        (Some(change_request), _) => Some(format!("weight {}", change_request.weight)),
        (None, _) => (!member.admitted).then(|| "to merge".to_owned()),
    }
}

/// Returns the weight that a member has requested, unless its change is a join or a leave.
fn pending_weight(member: &MemberView) -> Option<u32> {
    let request = member.change_request?;
    (request.active && member.state != MemberState::Joining).then_some(request.weight)
}

impl Source {
    pub(super) fn show_members(&self) -> Members {
        let status = self.member.shared.status.load();
        let rows = status.rows();
        let mut answers: HashMap<MemberId, Vec<IpAddr>> = HashMap::new();
        let advertisements = self.member.shared.advertiser.current();
        for address in advertisements.vips().filter(|vip| !advertisements.is_by_hook(*vip)) {
            if let Some(elected) = advertisements.elected(address) {
                answers.entry(elected).or_default().push(address);
            }
        }
        let members = status
            .cluster
            .members
            .iter()
            .map(|member| {
                let of_member = rows.get(&member.id).copied().unwrap_or_default();
                // The gossiped count may be a second old, so use the current one for this member.
                let is_local = member.id == self.member.local;
                let unprotected_flows =
                    if is_local { status.unprotected } else { member.metadata.unprotected };
                MemberStatus {
                    id: member.id.0,
                    name: member.metadata.name.clone(),
                    address: member.address.ip(),
                    site: member.metadata.site.clone(),
                    weight: member.metadata.weight,
                    state: state_name(member.state).to_owned(),
                    liveness: liveness_name(member.liveness).to_owned(),
                    boot: member.boot,
                    generation: member.generation,
                    cache: member.metadata.cache,
                    version: member.metadata.version.clone(),
                    admin_address: member.metadata.admin_address,
                    view_digest: if member.known {
                        format!("{:016x}", member.view_digest.0)
                    } else {
                        String::new()
                    },
                    waits: waits(member),
                    pending_weight: pending_weight(member),
                    ready: match status.view.pending.filter(|_| !status.cluster.is_remote(member.id)) {
                        Some(name) => member.is_ready_for(name),
                        None => member.state == MemberState::Active && member.liveness == Liveness::Alive,
                    },
                    flows: member.metadata.flows,
                    unprotected_flows,
                    rows_owned: of_member.owned,
                    rows_backed_up: of_member.backed_up,
                    answers_for: answers.remove(&member.id).unwrap_or_default(),
                    overridden: status.overridden(self.member.local, &OverrideSubject::Member(member.id.0)),
                }
            })
            .collect();
        Members {
            cluster: self.cluster.clone(),
            local: self.member.local.0,
            view_digest: format!("{:016x}", status.view.digest.0),
            pending_view: status.view.pending.map(|name| format!("{:016x}", name.0)),
            warnings: self.queries.problems.warnings(),
            members,
            sites: self.queries.sites.list(&status, &rows),
            lost: status
                .lost
                .iter()
                .map(|(id, address, at)| LostMember {
                    id: id.0,
                    name: phalanx_status::names::all().get(id.0).unwrap_or_default().to_owned(),
                    address: *address,
                    site: self.queries.sites.site_of(*id),
                    lost_ms: at.elapsed().as_millis() as u64,
                })
                .collect(),
        }
    }
}
