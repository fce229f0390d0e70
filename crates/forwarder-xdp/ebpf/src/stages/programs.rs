//! Makes two programs of each stage, one for each hook.

use aya_ebpf::macros::{classifier, xdp};
use aya_ebpf::programs::{TcContext, XdpContext};

use super::{
    decide, entry_point, firewall, nat_reply, receive_hand_off, reply, send, source_nat,
    source_nat_fast_path, syn_fast_path, write_flow_record,
};

macro_rules! programs {
    ($($xdp:ident, $tc:ident => $stage:path;)*) => {$(
        // Inlined into the wrapper that the attribute generates: without BTF the kernel forbids tail calls in a subprogram.
        #[xdp]
        #[inline(always)]
        pub fn $xdp(ctx: XdpContext) -> u32 {
            $stage(&ctx)
        }

        #[classifier]
        #[inline(always)]
        pub fn $tc(ctx: TcContext) -> i32 {
            firewall::verdict_for_kernel(&ctx, $stage(&ctx))
        }
    )*};
}

programs! {
    phalanx, phalanx_tc => entry_point::entry_stage;
    phalanx_v6, phalanx_tc_v6 => entry_point::v6_stage;
    phalanx_syn4, phalanx_tc_syn4 => syn_fast_path::syn4_stage;
    phalanx_syn6, phalanx_tc_syn6 => syn_fast_path::syn6_stage;
    phalanx_snat4, phalanx_tc_snat4 => source_nat_fast_path::snat4_stage;
    phalanx_snat6, phalanx_tc_snat6 => source_nat_fast_path::snat6_stage;
    phalanx_parse, phalanx_tc_parse => entry_point::parse_stage;
    phalanx_open, phalanx_tc_open => receive_hand_off::open_stage;
    phalanx_gather, phalanx_tc_gather => decide::gather_stage;
    phalanx_resolve, phalanx_tc_resolve => decide::resolve_stage;
    phalanx_record, phalanx_tc_record => write_flow_record::record_stage;
    phalanx_forward, phalanx_tc_forward => send::forward_stage;
    phalanx_hand_off, phalanx_tc_hand_off => send::hand_off_stage;
    phalanx_reply, phalanx_tc_reply => reply::reply_stage;
    phalanx_punt, phalanx_tc_punt => reply::punt_stage;
    phalanx_nat, phalanx_tc_nat => nat_reply::nat_stage;
    phalanx_claim, phalanx_tc_claim => source_nat::claim_stage;
    phalanx_reply_gather, phalanx_tc_reply_gather => source_nat::reply_gather_stage;
    phalanx_reply_resolve, phalanx_tc_reply_resolve => source_nat::reply_resolve_stage;
    phalanx_to_client, phalanx_tc_to_client => source_nat::to_client_stage;
    phalanx_ask, phalanx_tc_ask => firewall::ask_stage;
    phalanx_pass, phalanx_tc_pass => firewall::pass_stage;
}
