//! The BPF programs, for XDP and for tc. They connect packets and maps to `phalanx-flow`, which makes the decisions.
//!
//! ```text
//!  wire ─► phalanx: parse ─┬────────────────► gather ─► resolve ─┬──────────┬─► forward  ─► transmit
//!                          └─► open a hand-off ─┘                └─► record ┼─► hand_off ─► transmit
//!                                  └─► reply (echo)                         ├─► reply (ping)
//!                                                                           └─► punt: too big, TTL, a fragment before its first
//!  a NAT backend's reply ─► nat, if its route is not cached ─► transmit, punt
//!  source NAT: phalanx ─► snat4, snat6 ─► transmit, or gather
//!              resolve ─► claim ─► record;  gather ─► gather_reply ─► resolve_reply ─► to_client, hand_off
//! ```
//! Each stage is a separate program, reached by a tail call, because the stack is limited to 512 bytes. Stages pass
//! data in the per-CPU [`Work`], which is safe because a program runs to completion on one CPU.
#![no_std]
#![no_main]
#![feature(asm_experimental_arch, core_intrinsics)]
#![expect(internal_features, reason = "constant offsets need no mask: see `packet_access.rs`")]

#[path = "../../src/abi.rs"]
#[expect(dead_code, reason = "only the loader uses some items")]
mod abi;
mod decision_tables;
mod entry_lookup;
mod flow_keys;
mod flow_tables;
mod flow_updates;
mod half_open_table;
mod hook;
mod lookup_results;
mod maps;
mod packet_access;
mod prefix_tries;
mod route_cache;
mod services;
mod source_index;
mod stages;
mod syn_flood_guard;
mod tuple_filter;

#[cfg(not(test))]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // The verifier rejects an infinite loop, so a program that can panic never loads.
    loop {}
}

/// Some kernels offer the ring buffer and `bpf_ktime_get_coarse_ns` only to GPL programs.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 4] = *b"GPL\0";
