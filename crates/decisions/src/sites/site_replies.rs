//! The replies to questions that only another site can answer, because with `owner_site = "local"` each site forwards
//! on its own. These types are sent as JSON.

use std::net::IpAddr;

use phalanx_admin::{Done, Explain, Members, ServiceStatus};
use serde::{Deserialize, Serialize};

/// The reply to a request to a site.
#[derive(Debug, Serialize, Deserialize)]
pub enum SiteReply {
    /// The site's members and services.
    Described(Description),
    /// The site's explanation of a flow.
    Explained(Box<Explain>),
    /// The result of an action.
    Done(Box<Done>),
    /// The reason why the site refuses an action.
    Refused(String),
    /// The site accepts the action only with `force`.
    NeedsForce {
        /// The code of the reason.
        reason: String,
        /// The sentence for the operator.
        message: String,
    },
    /// The results of probing new addresses.
    Addresses {
        /// The findings that refuse the change.
        conflicts: Vec<String>,
        /// The other findings.
        warnings: Vec<String>,
    },
}

/// What only a site's own members know about it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Description {
    /// Its members.
    pub members: Vec<MemberShare>,
    /// The requested services.
    pub services: Vec<ServiceStatus>,
}

/// What a member does for its site.
#[derive(Debug, Serialize, Deserialize)]
pub struct MemberShare {
    /// The member's ID.
    pub id: u32,
    /// The rows that it owns.
    pub rows_owned: u32,
    /// The rows that it backs up.
    pub rows_backed_up: u32,
    /// The addresses for which it answers ARP or NDP.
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
