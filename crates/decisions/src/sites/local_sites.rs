//! Decides whether a running member may change to `owner_site = "local"`, with which each site forwards on its own.

use phalanx_config::{Config, ServiceSpec};
use phalanx_membership::View;

use crate::problems::named;

/// Returns what the operator has to do first. `file` has the settings that would be in force after the reload.
pub fn obstacle(file: &Config, applied: &[ServiceSpec], view: &View) -> Option<String> {
    if let Some((setting, _)) = file.conflict_with_owner_site() {
        return Some(format!("first change {setting} alone, and restart the members one at a time"));
    }
    let site = &file.member.site;
    for member in &view.members {
        let name = named(member.id);
        if member.metadata.site != *site {
            return Some(format!(
                "member {name} is not at site {site}: first restart it with that member.site"
            ));
        }
    }
    file.site_rules().conflict(file.services.iter().chain(applied)).map(|(_, why)| why)
}
