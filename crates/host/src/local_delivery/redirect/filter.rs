//! The classic BPF program that selects packets by their destination address, on links with or without Ethernet.

use std::net::IpAddr;

use phalanx_linux::BpfInstruction;
use phalanx_linux::classic_bpf::{JEQ, LD_B_ABS, LD_W_ABS, RET};

/// The most targets in one program. The kernel lists a filter in a netlink message of one page.
pub(super) const MAX_TARGETS: usize = 32;

/// `SKF_AD_OFF` plus `SKF_AD_PROTOCOL`, `SKF_AD_PKTTYPE` and `SKF_AD_VLAN_TAG_PRESENT`, and `SKF_NET_OFF`, in
/// include/uapi/linux/filter.h.
const ETHERTYPE: u32 = (-0x1000_i32).cast_unsigned();
const PACKET_TYPE: u32 = ETHERTYPE + 4;
const HAS_VLAN_TAG: u32 = ETHERTYPE + 48;
const IP_HEADER: u32 = (-0x10_0000_i32).cast_unsigned();

/// `PACKET_HOST`: the frame is for this host.
const FOR_THIS_HOST: u32 = 0;

const SELECT: BpfInstruction = BpfInstruction { code: RET, jt: 0, jf: 0, k: u32::MAX };
const IGNORE: BpfInstruction = BpfInstruction { code: RET, jt: 0, jf: 0, k: 0 };

/// The packets to one address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Target {
    pub(super) address: IpAddr,
    /// Their IP protocol, or `None` for all.
    pub(super) protocol: Option<u8>,
}

/// Selects the packets of these targets. It ignores a tagged frame, which belongs to a VLAN's own interface.
pub(super) fn to_any_of(targets: &[Target]) -> Vec<BpfInstruction> {
    let mut program = Vec::new();
    for (offset, expected) in [(PACKET_TYPE, FOR_THIS_HOST), (HAS_VLAN_TAG, 0)] {
        program.extend([load(offset), BpfInstruction { code: JEQ, jt: 1, jf: 0, k: expected }, IGNORE]);
    }
    for Target { address, protocol } in targets {
        let (ethertype, next_header, destination, octets) = match address {
            IpAddr::V4(address) => (0x0800, 9, 16, address.octets().to_vec()),
            IpAddr::V6(address) => (0x86dd, 6, 24, address.octets().to_vec()),
        };
        let words = octets.as_chunks().0.iter().map(|word| u32::from_be_bytes(*word));
        let fields = (IP_HEADER + destination..).step_by(4).zip(words);
        let mut tests = vec![(load(ETHERTYPE), ethertype)];
        tests.extend(fields.map(|(offset, word)| (load(offset), word)));
        if let Some(protocol) = *protocol {
            tests.push((BpfInstruction { code: LD_B_ABS, ..load(IP_HEADER + next_header) }, protocol.into()));
        }
        for (remaining, &(load, expected)) in (0..tests.len() as u8).rev().zip(&tests) {
            // A mismatch skips the remaining tests and the verdict.
            program.extend([load, BpfInstruction { code: JEQ, jt: 0, jf: 2 * remaining + 1, k: expected }]);
        }
        program.push(SELECT);
    }
    program.push(IGNORE);
    program
}

const fn load(offset: u32) -> BpfInstruction {
    BpfInstruction { code: LD_W_ABS, jt: 0, jf: 0, k: offset }
}
