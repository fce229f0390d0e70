//! Classic BPF opcodes (include/uapi/linux/bpf_common.h). `A` is the accumulator, which loads write, `X` is the index
//! register, and `k` is the operand.

use libc::{
    BPF_ABS, BPF_B, BPF_H, BPF_IMM, BPF_IND, BPF_JA, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP, BPF_JSET, BPF_K,
    BPF_LD, BPF_LDX, BPF_MEM, BPF_MSH, BPF_RET, BPF_ST, BPF_W,
};

/// Loads the 32-bit word at offset `k`.
pub const LD_W_ABS: u16 = (BPF_LD | BPF_W | BPF_ABS) as u16;
/// Loads the 16-bit word at offset `k`.
pub const LD_H_ABS: u16 = (BPF_LD | BPF_H | BPF_ABS) as u16;
/// Loads the byte at offset `k`.
pub const LD_B_ABS: u16 = (BPF_LD | BPF_B | BPF_ABS) as u16;
/// Loads the 32-bit word at offset `X + k`.
pub const LD_W_IND: u16 = (BPF_LD | BPF_W | BPF_IND) as u16;
/// Loads the 16-bit word at offset `X + k`.
pub const LD_H_IND: u16 = (BPF_LD | BPF_H | BPF_IND) as u16;
/// Loads the byte at offset `X + k`.
pub const LD_B_IND: u16 = (BPF_LD | BPF_B | BPF_IND) as u16;
/// Loads scratch word `k`.
pub const LD_MEM: u16 = (BPF_LD | BPF_MEM) as u16;
/// Stores `A` in scratch word `k`.
pub const ST_MEM: u16 = BPF_ST as u16;
/// Sets `X` to `k`.
pub const LDX_IMM: u16 = (BPF_LDX | BPF_IMM) as u16;
/// Sets `X` to the length of the IPv4 header at offset `k`.
pub const LDX_MSH: u16 = (BPF_LDX | BPF_B | BPF_MSH) as u16;
/// Skips `k` instructions.
pub const JUMP: u16 = (BPF_JMP | BPF_JA) as u16;
/// Branches on `A == k`.
pub const JEQ: u16 = (BPF_JMP | BPF_JEQ | BPF_K) as u16;
/// Branches on `A > k`.
pub const JGT: u16 = (BPF_JMP | BPF_JGT | BPF_K) as u16;
/// Branches on `A >= k`.
pub const JGE: u16 = (BPF_JMP | BPF_JGE | BPF_K) as u16;
/// Branches on `A & k != 0`.
pub const JSET: u16 = (BPF_JMP | BPF_JSET | BPF_K) as u16;
/// Returns `k`.
pub const RET: u16 = (BPF_RET | BPF_K) as u16;

/// The offset at which [`LD_W_ABS`] loads the packet's mark (include/uapi/linux/filter.h).
pub const MARK: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_MARK).cast_unsigned();
/// The offset at which [`LD_W_ABS`] loads the packet's type, such as `PACKET_OUTGOING`.
pub const PACKET_TYPE: u32 = (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE).cast_unsigned();

/// One instruction of classic BPF: `struct sock_filter`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BpfInstruction {
    /// The opcode.
    pub code: u16,
    /// The number of instructions to skip if the comparison is true.
    pub jt: u8,
    /// The number of instructions to skip if the comparison is false.
    pub jf: u8,
    /// The operand.
    pub k: u32,
}

/// Builds an instruction from its fields, in their order.
pub const fn instruction(code: u16, jt: u8, jf: u8, k: u32) -> BpfInstruction {
    BpfInstruction { code, jt, jf, k }
}
