//! The programs of the object, by name and place.

/// Where programs stand in the table of tail calls.
pub mod stage {
    /// The first half of the decision: looks up the flow's records and holders.
    pub const GATHER: u32 = 0;
    /// Encapsulates towards a backend.
    pub const FORWARD: u32 = 1;
    /// Hands off to a member.
    pub const HAND_OFF: u32 = 2;
    /// Opens a hand-off.
    pub const OPEN: u32 = 3;
    /// Answers pings, and echoes of other members.
    pub const REPLY: u32 = 4;
    /// Gives the packet to user space.
    pub const PUNT: u32 = 5;
    /// The second half of the decision: chooses the next hop and applies a rule.
    pub const RESOLVE: u32 = 6;
    /// Reads packets that are not plain.
    pub const PARSE: u32 = 7;
    /// Reads plain packets of IPv6.
    pub const V6: u32 = 8;
    /// The whole way of new connections of IPv4.
    pub const SYN4: u32 = 9;
    /// The same of IPv6.
    pub const SYN6: u32 = 10;
    /// Records.
    pub const RECORD: u32 = 11;
    /// How many there are.
    pub const COUNT: u32 = 12;
}

/// Programs by their stage; the entry, which is attached, is [`ENTRY`].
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
];
/// The program that is attached.
#[cfg(not(target_arch = "bpf"))]
pub const ENTRY: &str = "phalanx";
/// The program that changes flows for the daemon; run by `BPF_PROG_TEST_RUN`.
#[cfg(not(target_arch = "bpf"))]
pub const APPLY: &str = "phalanx_apply";
