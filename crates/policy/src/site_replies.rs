//! What a member of another site replies, with `owner_site = "local"`. These types are sent as JSON.

use std::net::IpAddr;

use phalanx_admin::{Done, Explain, Members, ServiceStatus};
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub enum SiteReply {
    Described(Description),
    Explained(Box<Explain>),
    Done(Box<Done>),
    Refused(String),
    NeedsForce { reason: String, message: String },
    Addresses { conflicts: Vec<String>, warnings: Vec<String> },
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Description {
    pub members: Vec<MemberShare>,
    pub services: Vec<ServiceStatus>,
}

/// What a member does for its site.
#[derive(Debug, Serialize, Deserialize)]
pub struct MemberShare {
    pub id: u32,
    pub rows_owned: u32,
    pub rows_backed_up: u32,
    pub answers_for: Vec<IpAddr>,
}

impl Description {
    /// Gives the members of other sites their rows and VIPs.
    pub fn complete(&self, mut list: Members) -> Members {
        for member in &mut list.members {
            if let Some(share) = self.members.iter().find(|share| share.id == member.id) {
                member.rows_owned = share.rows_owned;
                member.rows_backed_up = share.rows_backed_up;
                member.answers_for.clone_from(&share.answers_for);
            }
        }
        list
    }
}
