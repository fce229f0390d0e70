//! Translates a classic BPF filter to eBPF, which tcx requires.
//!
//! The kernel has its own translator (`bpf_convert_filter`), but only for the hooks that accept classic programs.

use crate::classic_bpf::BpfInstruction;
use crate::classic_bpf::{
    JEQ, JGE, JGT, JSET, JUMP, LD_B_ABS, LD_B_IND, LD_H_ABS, LD_H_IND, LD_MEM, LD_W_ABS, LD_W_IND, LDX_IMM,
    LDX_MSH, MARK, RET, ST_MEM,
};

/// `struct bpf_insn`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Instruction {
    code: u8,
    registers: u8,
    offset: i16,
    value: i32,
}

/// The opcodes of RFC 9669. `IMM` takes the instruction's value as its operand, and `REG` its source register.
const JA: u8 = 0x05;
const LD_IMM64: u8 = 0x18;
const JNE32_IMM: u8 = 0x56;
const AND64_IMM: u8 = 0x57;
const LDX_W: u8 = 0x61;
const STX_W: u8 = 0x63;
const LSH64_IMM: u8 = 0x67;
const CALL: u8 = 0x85;
const JMP_EXIT: u8 = 0x95;
const JLT32_IMM: u8 = 0xa6;
const JLT_REG: u8 = 0xad;
const JLE32_IMM: u8 = 0xb6;
const MOV64_IMM: u8 = 0xb7;
const MOV64_REG: u8 = 0xbf;
/// The bits of a jump's opcode that name its comparison, and the class of 32-bit jumps.
const OPERATION: u8 = 0xf0;
const JMP32: u8 = 0x06;

/// The registers. `A` is the accumulator, which also receives the results of loads and calls. Calls and loads clobber
/// `SCRATCH`. `PACKET` holds the packet's context, `X` is the index register, and `SAVED` preserves the accumulator.
const A: u8 = 0;
const SCRATCH: u8 = 1;
const PACKET: u8 = 6;
const X: u8 = 7;
const SAVED: u8 = 8;
/// The registers that pass arguments to the program and to helpers.
const FIRST_ARGUMENT: u8 = 1;
const SECOND_ARGUMENT: u8 = 2;
/// The frame pointer, below which the scratch words of a classic program lie.
const FRAME: u8 = 10;
/// `BPF_MEMWORDS`: a classic program has this many scratch words.
const SCRATCH_WORDS: u32 = 16;

/// `SKF_AD_OFF + SKF_AD_PKTTYPE` (include/uapi/linux/filter.h), and the offset of that field in `struct __sk_buff`.
const PACKET_TYPE: u32 = (-0x1000_i32 + 4) as u32;
const PACKET_TYPE_AT: i16 = 4;
/// The offset of the mark in `struct __sk_buff`.
const MARK_AT: i16 = 8;

/// `bpf_ktime_get_ns`.
const GET_TIME: i32 = 5;
/// `bpf_skb_change_type`.
const CHANGE_TYPE: i32 = 32;
/// `TC_ACT_UNSPEC`: the next program decides.
const NEXT: i32 = -1;

const fn ins(code: u8, to: u8, from: u8, offset: i16, value: i32) -> Instruction {
    // The registers are two bit fields, whose order is reversed on big-endian kernels.
    let registers = if cfg!(target_endian = "little") { from << 4 | to } else { to << 4 | from };
    Instruction { code, registers, offset, value }
}

const fn copy(to: u8, from: u8) -> Instruction {
    ins(MOV64_REG, to, from, 0, 0)
}

const EXIT: Instruction = ins(JMP_EXIT, 0, 0, 0, 0);

/// Translates `program` to eBPF. From the monotonic time `end`, in nanoseconds, the result passes every packet on to
/// the next program. Returns `None` for instructions that this workspace's filters do not use.
pub(super) fn translate(program: &[BpfInstruction], end: Option<u64>) -> Option<Vec<Instruction>> {
    let mut out = vec![copy(PACKET, FIRST_ARGUMENT)];
    if let Some(end) = end {
        out.extend([
            ins(CALL, 0, 0, 0, GET_TIME),
            // A 64-bit constant takes two instructions.
            ins(LD_IMM64, SCRATCH, 0, 0, end as u32 as i32),
            ins(0, 0, 0, 0, (end >> 32) as i32),
            // Before `end`, skip the next two instructions.
            ins(JLT_REG, A, SCRATCH, 2, 0),
            ins(MOV64_IMM, A, 0, 0, NEXT),
            EXIT,
        ]);
    }
    out.push(ins(MOV64_IMM, X, 0, 0, 0));
    let mut starts = Vec::with_capacity(program.len() + 1);
    let mut next = out.len();
    for instruction in program {
        starts.push(next);
        next += length(instruction)?;
    }
    starts.push(next);
    for (at, &BpfInstruction { code, jt, jf, k }) in program.iter().enumerate() {
        let value = k.cast_signed();
        // The offset for a jump that follows `emitted` other eBPF instructions of this classic instruction, and skips
        // `skipped` classic instructions.
        let jump = |emitted: usize, skipped: usize| -> Option<i16> {
            let target = *starts.get(at.checked_add(1)?.checked_add(skipped)?)?;
            i16::try_from(target.checked_sub(starts[at] + emitted + 1)?).ok()
        };
        match code {
            LD_W_ABS if k == PACKET_TYPE => out.push(ins(LDX_W, A, PACKET, PACKET_TYPE_AT, 0)),
            LD_W_ABS if k == MARK => out.push(ins(LDX_W, A, PACKET, MARK_AT, 0)),
            // Absolute loads of 4, 2 and 1 bytes have the same opcodes in both instruction sets.
            LD_W_ABS | LD_H_ABS | LD_B_ABS => out.push(ins(code as u8, 0, 0, 0, value)),
            // Loads relative to the index register also keep their opcodes.
            LD_W_IND | LD_H_IND | LD_B_IND => out.push(ins(code as u8, 0, X, 0, value)),
            // Load the length of an IPv4 header into the index register.
            LDX_MSH => out.extend([
                copy(SAVED, A),
                ins(LD_B_ABS as u8, 0, 0, 0, value),
                ins(AND64_IMM, A, 0, 0, 0x0f),
                ins(LSH64_IMM, A, 0, 0, 2),
                copy(X, A),
                copy(A, SAVED),
            ]),
            JUMP => out.push(ins(JA, 0, 0, jump(0, k as usize)?, 0)),
            LDX_IMM => out.push(ins(MOV64_IMM, X, 0, 0, value)),
            ST_MEM => out.push(ins(STX_W, FRAME, A, scratch_word(k)?, 0)),
            LD_MEM => out.push(ins(LDX_W, A, FRAME, scratch_word(k)?, 0)),
            // 32-bit comparisons have their own instruction class in eBPF, and only one target. A second jump is
            // emitted only where it is needed, because the verifier takes quadratic time to remove jumps with an offset
            // of 0.
            JEQ | JGT | JGE | JSET => match negation(code).filter(|_| jt == 0) {
                Some(negated) => out.push(ins(negated, A, 0, jump(0, usize::from(jf))?, value)),
                None => {
                    out.push(ins(code as u8 & OPERATION | JMP32, A, 0, jump(0, usize::from(jt))?, value));
                    if jf != 0 {
                        out.push(ins(JA, 0, 0, jump(1, usize::from(jf))?, 0));
                    }
                }
            },
            RET => out.extend([ins(MOV64_IMM, A, 0, 0, value), EXIT]),
            _ => return None,
        }
    }
    Some(out)
}

/// A program that sets the type of frames for this destination address to `PACKET_HOST`, which classic BPF cannot do.
/// It passes every frame on to the next program.
pub(super) fn accepting([a, b, c, d, e, f]: [u8; 6]) -> [Instruction; 10] {
    [
        copy(PACKET, FIRST_ARGUMENT),
        // Each comparison jumps to the verdict.
        ins(LD_W_ABS as u8, 0, 0, 0, 0),
        ins(JNE32_IMM, A, 0, 5, i32::from_be_bytes([a, b, c, d])),
        ins(LD_H_ABS as u8, 0, 0, 0, 4),
        ins(JNE32_IMM, A, 0, 3, u16::from_be_bytes([e, f]).into()),
        copy(FIRST_ARGUMENT, PACKET),
        ins(MOV64_IMM, SECOND_ARGUMENT, 0, 0, libc::PACKET_HOST.into()),
        ins(CALL, 0, 0, 0, CHANGE_TYPE),
        ins(MOV64_IMM, A, 0, 0, NEXT),
        EXIT,
    ]
}

/// The 32-bit eBPF jump that is taken when a classic comparison is false.
const fn negation(code: u16) -> Option<u8> {
    match code {
        JEQ => Some(JNE32_IMM),
        JGT => Some(JLE32_IMM),
        JGE => Some(JLT32_IMM),
        _ => None,
    }
}

/// The offset of a scratch word from the frame pointer.
fn scratch_word(index: u32) -> Option<i16> {
    (index < SCRATCH_WORDS).then(|| -4 * (index as i16 + 1))
}

/// The number of eBPF instructions that a classic instruction becomes.
const fn length(instruction: &BpfInstruction) -> Option<usize> {
    match instruction.code {
        LD_W_ABS | LD_H_ABS | LD_B_ABS | LD_W_IND | LD_H_IND | LD_B_IND | JUMP | LDX_IMM | ST_MEM
        | LD_MEM => Some(1),
        JEQ | JGT | JGE | JSET => {
            let is_negated = instruction.jt == 0 && negation(instruction.code).is_some();
            Some(if is_negated || instruction.jf == 0 { 1 } else { 2 })
        }
        RET => Some(2),
        LDX_MSH => Some(6),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn classic(code: u16, jt: u8, jf: u8, k: u32) -> BpfInstruction {
        BpfInstruction { code, jt, jf, k }
    }

    #[test]
    fn jumps_keep_their_targets() {
        let program = [
            classic(LD_H_ABS, 0, 0, 12),
            classic(JEQ, 1, 0, 0x0800),
            classic(RET, 0, 0, u32::MAX),
            classic(RET, 0, 0, 2),
        ];
        let out = translate(&program, None).expect("a program");
        // Two instructions of prologue, the load, the comparison, and two for each verdict.
        assert_eq!(out.len(), 2 + 1 + 1 + 2 + 2);
        assert_eq!((out[3].code, out[3].offset, out[3].value), (0x16, 2, 0x0800));
        assert_eq!((out[4].value, out[6].value), (NEXT, 2));
    }

    #[test]
    fn comparison_needs_a_second_jump_only_if_both_branches_skip() {
        let jumps = |jt, jf| {
            let verdict = classic(RET, 0, 0, 0);
            let out =
                translate(&[classic(JGE, jt, jf, 7), verdict, verdict, verdict], None).expect("a program");
            out[2..out.len() - 6].iter().map(|jump| (jump.code, jump.offset)).collect::<Vec<_>>()
        };
        assert_eq!(jumps(0, 1), [(0xa6, 2)]);
        assert_eq!(jumps(1, 2), [(0x36, 3), (0x05, 4)]);
    }

    #[test]
    fn unknown_opcodes_and_out_of_range_jumps_are_rejected() {
        assert_eq!(translate(&[classic(0x87, 0, 0, 0)], None), None);
        assert_eq!(translate(&[classic(JUMP, 0, 0, 7)], None), None);
    }
}
