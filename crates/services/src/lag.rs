//! Finds and describes the members whose catalog is not current.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use phalanx_admin::{EditResult, LaggingMember};
use phalanx_control::peer_replies::NoReply;
use phalanx_flow::MemberId;
use phalanx_membership::{CatalogSummary, ClusterView, MemberState, MemberView};
use phalanx_status::named;

use crate::protocol::{LeftOut, Progress};

/// The time that gossip may need to show that a member has a change, which that member may already have confirmed.
const GOSSIP_DELAY: Duration = Duration::from_secs(2);

/// Names a member for messages.
pub(crate) fn describe(member: &MemberView) -> String {
    format!("member {} ({})", named(member.id), member.address.ip())
}

/// Lists the active members that lag, by what they gossip. `own` is this member's summary, which may be more recent
/// than the view, and `age` is the time since its catalog changed.
pub(crate) fn lagging(
    view: &ClusterView,
    local: MemberId,
    own: CatalogSummary,
    age: Duration,
) -> Vec<LaggingMember> {
    let summary = |member: &MemberView| if member.id == local { Some(own) } else { member.metadata.catalog };
    let active = || view.members.iter().filter(|member| member.known && member.state == MemberState::Active);
    let latest = active().filter_map(summary).fold(own, |a, b| if b.latest_ms > a.latest_ms { b } else { a });
    if latest.latest_ms == 0 {
        return Vec::new();
    }
    let lag = |member: &MemberView| {
        let lack = match summary(member) {
            None => format!("runs version {}, which has no catalog", member.metadata.version),
            Some(its) if its.digest != latest.digest && age < GOSSIP_DELAY && !member.suspected => {
                return None;
            }
            Some(its) if its.digest != latest.digest => "has not received the latest changes".to_owned(),
            Some(its) if !its.is_in_force => "cannot put the catalog in force; see its log".to_owned(),
            Some(its) if its.is_store_failing => "cannot store the catalog; see its log".to_owned(),
            Some(_) => return None,
        };
        Some(LaggingMember { member: member.id.0, reason: format!("{} {lack}", describe(member)) })
    };
    active().filter_map(lag).collect()
}

/// A member's answer to the request to pull an edit.
pub(crate) struct Confirmation {
    pub(crate) id: MemberId,
    pub(crate) name: String,
    pub(crate) answer: Result<(Progress, LeftOut), NoReply>,
}

/// What an edit expects of the members.
pub(crate) struct Expected {
    /// The identities of the services that it wants in force.
    pub(crate) stated: BTreeSet<String>,
    /// The members of the other sites that have none of its services, each with its site. Their silence is no lag.
    pub(crate) unaffected: BTreeMap<MemberId, String>,
}

/// Adds each member's answer to the result of an edit. The members in `silent` did not answer before the edit.
pub(crate) fn report(
    result: &mut EditResult,
    Expected { stated, unaffected }: &Expected,
    silent: &[(u32, String)],
    mut answers: Vec<Confirmation>,
) {
    let unconfirmed = answers.iter().filter(|one| one.answer.is_err()).map(|one| one.id);
    let unanswered = silent.iter().map(|(id, _)| MemberId(*id));
    let unanswered = unanswered.filter(|id| answers.iter().all(|one| one.id != *id));
    let excused: BTreeSet<&String> =
        unconfirmed.chain(unanswered).filter_map(|id| unaffected.get(&id)).collect();
    for site in excused {
        result.notes.push(format!(
            "site {site} did not confirm the change, but has none of its services; it gets the change later"
        ));
    }
    answers.retain(|one| one.answer.is_ok() || !unaffected.contains_key(&one.id));
    let silent: Vec<_> = silent.iter().filter(|(id, _)| !unaffected.contains_key(&MemberId(*id))).collect();
    let (mut unstored, members) = (Vec::new(), answers.len());
    // The wait for a silent member often ends only when the cluster removes it.
    for (member, why) in silent.iter().filter(|(member, _)| !answers.iter().any(|one| one.id.0 == *member)) {
        let reason = format!(
            "member {member} did not confirm the change ({why}); it gets it when it is reachable",
            member = named(member)
        );
        result.lagging.push(LaggingMember { member: *member, reason });
    }
    for Confirmation { id, name, answer } in answers {
        let reason = match answer {
            Err(error) => {
                format!("{name} did not confirm the change ({error}); it gets it when it is reachable")
            }
            Ok((Progress { not_in_force: Some(why), .. }, _)) => {
                format!("{name} does not have the change in force: {why}")
            }
            Ok((_, ref left_out))
                if let Some((_, why)) = left_out.iter().find(|(service, _)| stated.contains(service)) =>
            {
                format!("{name} does not have the change in force: {why}")
            }
            Ok((Progress { not_stored: Some(why), .. }, _)) => {
                format!("{name} has the change in force, but not on disk: {why}")
            }
            Ok(_) if let Some((_, why)) = silent.iter().find(|(member, _)| *member == id.0) => {
                format!(
                    "{name} did not answer before the change ({why}), so it may have accepted a conflicting one"
                )
            }
            Ok((Progress { has_state_directory, .. }, _)) => {
                unstored.extend((!has_state_directory).then_some(name));
                continue;
            }
        };
        result.lagging.push(LaggingMember { member: id.0, reason });
    }
    if unstored.len() == members {
        let warning = "nothing is stored, because no member has a member.state_dir: applied services are lost when all \
                       members stop";
        result.warn(warning.to_owned());
    } else if !unstored.is_empty() {
        let names = unstored.join(", ");
        result.warn(format!("nothing is stored on {names}, because member.state_dir is not set there"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_member_lags_unless_its_site_is_unaffected() {
        // Member 2 is silent throughout, and member 3 has left the view since it was asked.
        for (unaffected, lagging) in [(&[][..], &[3, 2][..]), (&[2], &[3]), (&[2, 3], &[])] {
            let expected = Expected {
                stated: BTreeSet::new(),
                unaffected: unaffected.iter().map(|id| (MemberId(*id), "b".to_owned())).collect(),
            };
            let stored = Progress { has_state_directory: true, ..Progress::default() };
            let answers = [(1, Ok((stored, LeftOut::default()))), (2, Err(NoReply::Silent(String::new())))]
                .map(|(id, answer)| Confirmation { id: MemberId(id), name: String::new(), answer });
            let mut result = EditResult::default();
            report(&mut result, &expected, &[(2, String::new()), (3, String::new())], answers.into());
            assert_eq!(result.lagging.iter().map(|one| one.member).collect::<Vec<_>>(), lagging);
            assert_eq!(result.notes.len(), usize::from(!unaffected.is_empty()));
        }
    }
}
