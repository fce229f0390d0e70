//! The names and tail call indexes of the programs in the object.

/// Indexes into the tail call table.
pub mod stage {
    /// The first half of the decision: looks up the flow's records and holders (owner and backups).
    pub const GATHER: u32 = 0;
    /// Encapsulates towards a backend.
    pub const FORWARD: u32 = 1;
    /// Hands off to a member.
    pub const HAND_OFF: u32 = 2;
    /// Decapsulates a hand-off.
    pub const OPEN: u32 = 3;
    /// Answers pings, and echoes of other members.
    pub const REPLY: u32 = 4;
    /// Punts the packet to user space.
    pub const PUNT: u32 = 5;
    /// The second half of the decision: chooses the next hop and applies a rule.
    pub const RESOLVE: u32 = 6;
    /// Parses packets that the fast path cannot parse.
    pub const PARSE: u32 = 7;
    /// The IPv6 fast path.
    pub const V6: u32 = 8;
    /// The fast path for new IPv4 connections.
    pub const SYN4: u32 = 9;
    /// The fast path for new IPv6 connections.
    pub const SYN6: u32 = 10;
    /// Writes the decision to the flow tables.
    pub const RECORD: u32 = 11;
    /// Translates and routes a NAT reply that the fast path could not.
    pub const NAT_REPLY: u32 = 12;
    /// Claims the source of a record with source NAT.
    pub const CLAIM: u32 = 13;
    /// The first half of the decision on a reply to a source address.
    pub const GATHER_REPLY: u32 = 14;
    /// The second half of that decision.
    pub const RESOLVE_REPLY: u32 = 15;
    /// Translates such a reply, and routes it to its client.
    pub const TO_CLIENT: u32 = 16;
    /// Passes a first packet to the host's firewall.
    pub const ASK: u32 = 17;
    /// The fast path for open IPv4 connections with source NAT.
    pub const SNAT4: u32 = 18;
    /// The fast path for open IPv6 connections with source NAT.
    pub const SNAT6: u32 = 19;
    /// The number of stages.
    pub const COUNT: u32 = 20;
}

/// The names of the XDP programs, indexed by stage. The attached program, [`ENTRY`], is not a stage. The names of the tc
/// programs begin with `phalanx_tc` instead of `phalanx`.
#[cfg(not(target_arch = "bpf"))]
pub const STAGES: [&str; stage::COUNT as usize] = [
    "phalanx_gather",
    "phalanx_forward",
    "phalanx_hand_off",
    "phalanx_open",
    "phalanx_reply",
    "phalanx_punt",
    "phalanx_resolve",
    "phalanx_parse",
    "phalanx_v6",
    "phalanx_syn4",
    "phalanx_syn6",
    "phalanx_record",
    "phalanx_nat",
    "phalanx_claim",
    "phalanx_reply_gather",
    "phalanx_reply_resolve",
    "phalanx_to_client",
    "phalanx_ask",
    "phalanx_snat4",
    "phalanx_snat6",
];
/// The program that is attached to the interfaces.
#[cfg(not(target_arch = "bpf"))]
pub const ENTRY: &str = "phalanx";
/// The program that changes flows for the daemon, which runs it through `BPF_PROG_TEST_RUN`.
#[cfg(not(target_arch = "bpf"))]
pub const APPLY: &str = "phalanx_apply";
/// The program that leaves a packet to the host's firewall. It has a tail call table of its own.
#[cfg(not(target_arch = "bpf"))]
pub const PASS: &str = "phalanx_pass";
/// The tc program that takes the packets back that the firewall has admitted.
#[cfg(not(target_arch = "bpf"))]
pub const ADMITTED: &str = "phalanx_admitted";
