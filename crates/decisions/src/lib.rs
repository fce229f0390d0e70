//! What a member decides about anything but a packet or a flow record, sans-io: nothing here reads a clock, sends or waits.
//!
//! | module | decides |
//! |---|---|
//! | [`backends`] | which backends take new connections, lose their open ones, or stay drained |
//! | [`handshakes`] | which services and backends fail their clients, and which are ejected |
//! | [`member`] | whether this member steps aside, advertises a service, or may leave |
//! | [`sites`] | which sites this member reaches, and when its own site serves |
//! | [`actions`] | whether an operator's request is safe, and which overrides it sets |
//! | [`problems`] | what operators are told is wrong |
//!
//! The daemon and the simulator only pass inputs and outputs.

pub mod actions;
pub mod backends;
pub mod handshakes;
pub mod member;
pub mod problems;
pub mod sites;

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "an Instant has no other constructor")]
fn test_epoch() -> std::time::Instant {
    std::time::Instant::now()
}
