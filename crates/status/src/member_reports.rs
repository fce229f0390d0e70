//! Asks all members for a report on their connections, so that each connection is in exactly one report.
//!
//! Several members have a connection's record, so only the first of its holders that can be asked reports it. That is
//! the owner, or the backup if the owner is suspected or does not reply.

use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;

use phalanx_admin::Coverage;
use phalanx_flow::MemberId;
use phalanx_flow::member::Liveness;
use phalanx_membership::ClusterView;

use crate::named;
use tokio::task::JoinSet;

/// The owner and the backups of a row, in rank order.
pub type Holders = [Option<MemberId>; 3];

/// The holders that rank before a member in a flow's row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Predecessors([Option<MemberId>; 2]);

/// The members' replies to one request.
#[derive(Clone, Debug)]
pub struct MemberReplies<T> {
    /// The reports that arrived.
    pub received: BTreeMap<MemberId, T>,
    /// The members that sent none.
    pub absent: BTreeSet<MemberId>,
    /// True if all members that have the records of some row of this member's table are absent.
    pub has_hidden_rows: bool,
    /// The sites that have row tables of their own.
    pub other_sites: OtherSites,
}

/// The sites that do not share this member's row table, with `owner_site = "local"`.
#[derive(Clone, Debug, Default)]
pub struct OtherSites {
    /// The site of each of their members.
    pub of_members: BTreeMap<MemberId, String>,
    /// Those whose members are all lost. They may still serve their own clients.
    pub absent: Vec<String>,
    /// Those at which all members that have the records of some row may be absent.
    pub with_hidden_rows: BTreeSet<String>,
}

/// The words with which warnings describe one kind of report.
pub(crate) struct Wording {
    /// What the members are asked for.
    pub(crate) subject: &'static str,
    /// The effect of a member's absence if its backups report in its place.
    pub(crate) covered: &'static str,
    /// The effect of a member's absence if they cannot.
    pub(crate) hidden: &'static str,
    /// The effect of connections that move between members.
    pub(crate) moving: &'static str,
}

impl Predecessors {
    /// Returns the holders before `local`, or `None` if `local` is not a holder.
    pub(crate) fn of(local: MemberId, holders: Holders) -> Option<Self> {
        let rank = holders.iter().position(|holder| *holder == Some(local))?;
        Some(Self([0, 1].map(|other| holders[other].filter(|_| other < rank))))
    }

    /// Returns true if none of them reports, so that the member has to.
    pub(crate) fn are_among(self, absent: &[MemberId]) -> bool {
        self.0.iter().flatten().all(|holder| absent.contains(holder))
    }
}

impl<T: Send + 'static> MemberReplies<T> {
    /// Asks `local` and the live members of `view`. `ask` takes the member to ask and the members that are absent, and
    /// `hides_rows` determines [`Self::has_hidden_rows`].
    pub async fn collect<F>(
        local: MemberId,
        view: &ClusterView,
        ask: impl Fn(MemberId, Vec<MemberId>) -> F,
        hides_rows: impl FnOnce(&[MemberId]) -> bool,
    ) -> Self
    where
        F: Future<Output = Option<T>> + Send + 'static,
    {
        // A member is not in its own view until it has joined.
        let (mut members, mut absent) = (vec![local], BTreeSet::new());
        for member in view.members.iter().filter(|member| member.id != local) {
            members.push(member.id);
            if member.liveness != Liveness::Alive {
                absent.insert(member.id);
            }
        }
        let mut reports = Self::ask_until_stable(&members, absent, ask, hides_rows).await;
        reports.other_sites.of_members =
            view.remote().map(|member| (member.id, member.metadata.site.clone())).collect();
        reports
    }

    /// Asks the other members again whenever one does not answer, so that its backups report its connections.
    async fn ask_until_stable<F>(
        members: &[MemberId],
        mut absent: BTreeSet<MemberId>,
        ask: impl Fn(MemberId, Vec<MemberId>) -> F,
        hides_rows: impl FnOnce(&[MemberId]) -> bool,
    ) -> Self
    where
        F: Future<Output = Option<T>> + Send + 'static,
    {
        loop {
            let known: Vec<MemberId> = absent.iter().copied().collect();
            let (mut requests, mut received) = (JoinSet::new(), BTreeMap::new());
            for &id in members.iter().filter(|id| !known.contains(id)) {
                let reply = ask(id, known.clone());
                requests.spawn(async move { (id, reply.await) });
            }
            while let Some(Ok((id, reply))) = requests.join_next().await {
                match reply {
                    Some(report) => drop(received.insert(id, report)),
                    None => _ = absent.insert(id),
                }
            }
            if absent.len() == known.len() {
                return Self {
                    received,
                    absent,
                    has_hidden_rows: !known.is_empty() && hides_rows(&known),
                    other_sites: OtherSites::default(),
                };
            }
        }
    }
}

impl<T> MemberReplies<T> {
    /// Returns the sites whose connections may be uncounted. `None` stands for those of this member's row table.
    pub(crate) fn incomplete(&self, scan_of: impl Fn(&T) -> (u64, Option<u64>)) -> BTreeSet<Option<String>> {
        let mut sites: BTreeSet<_> =
            self.unsettled(scan_of).into_iter().map(Option::<&String>::cloned).collect();
        sites.extend(self.other_sites.with_hidden_rows.iter().cloned().map(Some));
        if self.has_hidden_rows {
            sites.insert(None);
        }
        sites
    }

    /// Returns the row tables whose members did not scan with the same settled view.
    fn unsettled(&self, scan_of: impl Fn(&T) -> (u64, Option<u64>)) -> BTreeSet<Option<&String>> {
        let mut unsettled = BTreeSet::new();
        if self.received.is_empty() {
            unsettled.insert(None);
        }
        let mut first_views = BTreeMap::new();
        for (member, report) in &self.received {
            let site = self.other_sites.of_members.get(member);
            let (_, view) = scan_of(report);
            if view.is_none() || view != *first_views.entry(site).or_insert(view) {
                unsettled.insert(site);
            }
        }
        unsettled
    }

    /// Describes what the reports lack. `scan_of` returns the age of a report's scan and the view that it had settled on.
    pub(crate) fn coverage(&self, wording: &Wording, scan_of: impl Fn(&T) -> (u64, Option<u64>)) -> Coverage {
        let ages = self.received.values().map(|report| scan_of(report).0);
        let is_settled = self.unsettled(&scan_of).is_empty();
        let has_hidden_rows = self.has_hidden_rows || !self.other_sites.with_hidden_rows.is_empty();
        let Wording { subject, covered, hidden, moving } = wording;
        let effect = if has_hidden_rows { hidden } else { covered };
        let warning =
            |id: &MemberId| format!("member {id} did not report its {subject}; {effect}", id = named(id));
        let mut warnings: Vec<String> = self.absent.iter().map(warning).collect();
        warnings.extend(
            self.other_sites
                .absent
                .iter()
                .map(|site| format!("site {site} is unreachable, so its {subject} are not included")),
        );
        if !is_settled {
            warnings.push(format!("connections are moving between members, so {moving}"));
        }
        Coverage {
            age_ms: ages.max().unwrap_or_default(),
            complete: is_settled && !has_hidden_rows,
            missing: self.absent.iter().map(|id| id.0).collect(),
            warnings,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn others_are_asked_again_after_a_member_does_not_reply() {
        let [one, two, three] = [1, 2, 3].map(MemberId);
        let ask = |id, absent| std::future::ready(if id == two { None } else { Some(absent) });
        let suspected = BTreeSet::from([three]);
        let reports =
            MemberReplies::ask_until_stable(&[one, two, three], suspected, ask, |absent| absent.len() == 2)
                .await;
        assert_eq!(reports.received, BTreeMap::from([(one, vec![two, three])]));
        assert!(reports.has_hidden_rows);
    }
}
