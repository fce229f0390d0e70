//! Converts runtime overrides (drains, weights and blocks) to their admin API form.

use std::collections::BTreeSet;
use std::time::Instant;

use phalanx_admin::{BlockStatus, DrainedSite, Override, OverrideStatus};
use phalanx_control::overrides::{OverrideSubject, format_value};
use phalanx_decisions::actions::configured_value::configured_value;
use phalanx_flow::MemberId;

use super::Status;

impl Status {
    /// Lists the active blocks, the latest first.
    pub(super) fn blocks(&self, local: MemberId) -> Vec<BlockStatus> {
        let blocks = self.overrides.blocks(Instant::now()).filter_map(|(block, _)| {
            Some(BlockStatus {
                prefix: block.prefix,
                service: block.service.map(|key| self.overrides.service_name(key).to_owned()),
                overridden: self.overridden(local, &OverrideSubject::Block(block))?,
            })
        });
        let mut blocks: Vec<BlockStatus> = blocks.collect();
        blocks.sort_by_key(|block| std::cmp::Reverse(block.overridden.at_ms));
        blocks
    }

    pub(super) fn drained_sites(&self, local: MemberId) -> Vec<DrainedSite> {
        let describe = |site: &str| {
            let overridden = self.overridden(local, &OverrideSubject::Site(site.to_owned()))?;
            Some(DrainedSite {
                site: site.to_owned(),
                overridden,
                routes_only: self.configured.has_local_sites(),
            })
        };
        self.overrides.drained_sites(Instant::now()).filter_map(describe).collect()
    }

    /// Appends the overrides of the members and backends that are gone to those of the present ones.
    pub(super) fn with_absent_overrides(
        &self,
        local: MemberId,
        mut present: Vec<OverrideStatus>,
    ) -> Vec<OverrideStatus> {
        let members: BTreeSet<u32> = present.iter().filter_map(|one| one.member).collect();
        for (subject, _) in self.overrides.active(Instant::now()) {
            let Some(overridden) = self.overridden(local, subject).filter(|set| set.file.is_none()) else {
                continue;
            };
            let entry =
                OverrideStatus { service: None, backend: None, member: None, absent: true, overridden };
            present.push(match subject {
                OverrideSubject::Member(id) if !members.contains(id) => {
                    OverrideStatus { member: Some(*id), ..entry }
                }
                OverrideSubject::Backend(service, backend) => {
                    let service = Some(self.overrides.service_name(*service).to_owned());
                    OverrideStatus { service, backend: Some(*backend), ..entry }
                }
                _ => continue,
            });
        }
        present
    }

    /// Returns the active override of `subject`.
    pub(super) fn overridden(&self, local: MemberId, subject: &OverrideSubject) -> Option<Override> {
        let now = Instant::now();
        let set = self.overrides.get(now, subject)?;
        let left = |at: Instant| at.saturating_duration_since(now).as_millis() as u64;
        let configured = &self.all_sites.configured;
        Some(Override {
            says: format_value(set.value),
            file: configured_value(&configured.services, local, configured.weight, subject),
            author: set.shown_author().to_owned(),
            member: set.version.member,
            at_ms: set.version.at_ms,
            ends_in_ms: set.ends.map(left),
            resets_in_ms: set.resets.map(left),
        })
    }
}
