//! The wire format of the messages that are not foca's.

use std::net::{IpAddr, SocketAddr};

use phalanx_flow::MemberId;
use serde::{Deserialize, Serialize};

use crate::{
    config::{SharedField, SharedSettings},
    digest::Digest,
    identity::{Identity, member_id},
    item::MemberState,
};

/// The maximum size of a gossip datagram. With IPv6 and UDP headers it fits common path MTUs.
pub const MAX_DATAGRAM_BYTES: usize = 1400;

/// The maximum size of a push-pull message, enough for about 8,000 members.
pub const MAX_PUSH_PULL_BYTES: usize = 4 << 20;

/// The maximum number of members in a push-pull message.
pub(crate) const MAX_PUSH_PULL_MEMBERS: usize = 8192;

/// The first plaintext byte of a foca message. The digest of the shared settings follows, then the message.
pub(crate) const KIND_FOCA: u8 = 0;
/// The first plaintext byte of a [`Contact`] message.
pub(crate) const KIND_CONTACT: u8 = 1;
/// The size of the kind byte and the digest.
pub(crate) const PREFIX_BYTES: usize = 9;

/// The receiver's identity, as the sender knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KnownAs {
    pub(crate) boot: u64,
    pub(crate) generation: u32,
    pub(crate) down: bool,
}

/// The body of a hello or welcome: the sender's identity and settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Greeting {
    /// Chosen for each hello and echoed in the reply, so that replayed replies are rejected.
    pub(crate) nonce: u64,
    pub(crate) identity: Identity,
    pub(crate) state: MemberState,
    pub(crate) shared: SharedSettings,
    /// Unused, and sent as 0. Version 0.9 decodes it, and ignores it with `admits_other_services`.
    pub(crate) services: Digest,
    pub(crate) timing: Digest,
    /// The receiver's identity, if the sender knows one.
    pub(crate) you: Option<KnownAs>,
    /// Always sent as true. It is false or absent if the sender must be refused: see [`SharedField::Release`].
    #[serde(deserialize_with = "false_if_absent")]
    pub(crate) admits_other_services: bool,
}

fn false_if_absent<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    Ok(bool::deserialize(deserializer).unwrap_or(false))
}

/// Messages that can be exchanged with a process that is not a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Contact {
    /// Sent to seeds, frequently while the sender is alone and occasionally afterwards.
    Hello(Greeting),
    /// The reply to a hello, which invites the receiver to announce itself.
    Welcome(Greeting),
    /// The reply to a hello from a process that cannot join.
    Refused {
        nonce: u64,
        #[serde(with = "member_id")]
        by: MemberId,
        reason: JoinRefusal,
    },
    /// As many known items as fit, sent to a joiner.
    State(Vec<Vec<u8>>),
    /// The receiver's datagrams are older than ones that it sent before.
    Stale { newest: u64 },
    /// The receiver is reachable but suspected. It passes this update to foca, which refutes it at once.
    Suspected(foca::Member<Identity>),
    /// The receiver's hello has arrived from this address instead of its own.
    Translated { nonce: u64, source: IpAddr },
}

/// The reason why a member cannot join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinRefusal {
    /// It differs in a setting that must be equal on all members.
    Differs(SharedField),
    /// A live member at another address has the same ID.
    IdInUse(SocketAddr),
}

impl JoinRefusal {
    /// Returns a message for the refused member's operator, with the cause and the remedy.
    pub fn message(self, by: impl std::fmt::Display) -> String {
        match self {
            Self::Differs(field) => format!(
                "{} differs from that of member {by}; make it the same on every member. This member cannot join until then",
                field.name()
            ),
            Self::IdInUse(address) => format!(
                "member.id is already in use by a live member at {address} (reported by member {by}); give this member a unique id"
            ),
        }
    }
}

/// A member's full state, exchanged in both directions over an authenticated stream.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct PushPull {
    pub(crate) shared: Digest,
    pub(crate) from: Identity,
    pub(crate) members: Vec<foca::Member<Identity>>,
    pub(crate) items: Vec<Vec<u8>>,
}

/// A push-pull message was rejected. None of its members was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PushPullError {
    /// The message is longer than [`MAX_PUSH_PULL_BYTES`].
    #[error("a push-pull message of {0} bytes is too long")]
    TooLong(usize),
    /// The message could not be decoded. The peer runs another version or another program.
    #[error("cannot decode a push-pull message")]
    Malformed,
    /// The peer is not a member, and differs in a setting that must be equal.
    #[error(
        "rejected a push-pull message from member {0}, which differs in a setting that must be equal on all members"
    )]
    Refused(MemberId),
    /// The peer runs a release before 0.9.
    #[error("rejected a push-pull message from member {0}, which runs a version before 0.9")]
    OldRelease(MemberId),
}

impl PushPull {
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, PushPullError> {
        if bytes.len() > MAX_PUSH_PULL_BYTES {
            return Err(PushPullError::TooLong(bytes.len()));
        }
        let message: Self = postcard::from_bytes(bytes).map_err(|_| PushPullError::Malformed)?;
        if message.members.len() > MAX_PUSH_PULL_MEMBERS || message.items.len() > MAX_PUSH_PULL_MEMBERS {
            return Err(PushPullError::Malformed);
        }
        Ok(message)
    }
}

/// Encodes a message or a field. This fails only for sequences of unknown length, whatever the values are.
pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("postcard supports every type of this crate")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn greeting_of_version_0_2_is_read_so_that_it_can_be_refused() {
        let address = ([10, 0, 0, 1], 7946).into();
        let greeting = Greeting {
            nonce: 1,
            identity: Identity { id: MemberId(1), address, boot: 2, generation: 3 },
            state: MemberState::Active,
            shared: SharedSettings::default(),
            services: Digest(5),
            timing: Digest(4),
            you: None,
            admits_other_services: true,
        };
        let bytes = postcard::to_stdvec(&greeting).unwrap();
        assert_eq!(postcard::from_bytes::<Greeting>(&bytes).unwrap(), greeting);
        // Decode and encode the way version 0.2 does.
        let old: (u64, Identity, MemberState, SharedSettings, Digest, Digest, Option<KnownAs>) =
            postcard::from_bytes(&bytes).unwrap();
        let decoded: Greeting = postcard::from_bytes(&postcard::to_stdvec(&old).unwrap()).unwrap();
        assert_eq!(decoded, Greeting { admits_other_services: false, ..greeting });
    }
}
