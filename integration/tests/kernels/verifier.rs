//! The BPF object loads on this kernel within the verifier's budget, and a refusal names the kernel and the cause.

use std::fs;

use aya::programs::{ProgramType, loaded_programs};
use phalanx_forwarder_xdp::abi::STAGES;
use phalanx_forwarder_xdp::object::OBJECT;

use crate::network_fixture::{GuestSite, MEMBER, NEIGHBOUR4, NEIGHBOUR6, VIP4, VIP6, service, within};

/// The verifier refuses a program after 1,000,000 instructions (`BPF_COMPLEXITY_LIMIT_INSNS`). The margin is for other kernels.
const BUDGET: u32 = 600_000;

/// The programs of one type whose ID is above `after`, each with the number of instructions that the verifier followed. The
/// kernel shortens their names.
fn verified_instructions(kind: ProgramType, after: u32) -> Vec<(String, u32)> {
    loaded_programs()
        .flatten()
        .filter(|program| program.id() > after && program.program_type() == kind.into())
        .filter_map(|program| {
            Some((program.name_as_str()?.to_owned(), program.verified_instruction_count()?))
        })
        .collect()
}

#[test]
fn every_xdp_program_loads_within_the_budget_and_forwards() {
    // The stages, the entry program, and the program that applies the daemon's changes.
    loads_within_the_budget_and_forwards("xdp", ProgramType::Xdp, STAGES.len() + 2);
}

#[test]
fn every_tc_program_loads_within_the_budget_and_forwards() {
    loads_within_the_budget_and_forwards("tc", ProgramType::SchedClassifier, STAGES.len() + 1);
}

fn loads_within_the_budget_and_forwards(forwarder: &str, kind: ProgramType, count: usize) {
    let site = GuestSite::with_veth();
    let services = service(VIP4, "l2", &[NEIGHBOUR4]) + &service(VIP6, "l2", &[NEIGHBOUR6]);
    // A killed member of an earlier test may have left its tcx program on a NIC.
    let earlier = loaded_programs().flatten().map(|program| program.id()).max().unwrap_or_default();
    let _member = site.start(&site.member, &site.config(MEMBER, forwarder, &["eth0"], &services));
    within(10, "exactly these programs are loaded", || verified_instructions(kind, earlier).len() == count);
    let programs = verified_instructions(kind, earlier);
    for (name, instructions) in &programs {
        println!("{name:16} {instructions:>7}");
    }
    assert!(programs.iter().all(|(_, instructions)| (1..=BUDGET).contains(instructions)), "{programs:?}");
    for vip in [VIP4, VIP6] {
        site.client.upload(vip, 100_000, 20).unwrap_or_else(|error| panic!("upload to {vip}: {error}"));
    }
}

#[test]
fn a_refusal_names_the_running_kernel_and_the_verifiers_objection() {
    /// `exit`, and an opcode that does not exist (RFC 9669 §7.4).
    const EXIT: [u8; 8] = [0x95, 0, 0, 0, 0, 0, 0, 0];
    const INVALID_OPCODE: u8 = 0xff;
    /// The magic number, version, flags and length of a BTF header (Documentation/bpf/btf.rst).
    const BTF_HEADER: [u8; 8] = [0x9f, 0xeb, 1, 0, 24, 0, 0, 0];
    let site = GuestSite::with_veth();
    let mut object = OBJECT.to_vec();
    // The type information follows the code, and may contain the same bytes.
    let end =
        object.windows(BTF_HEADER.len()).position(|bytes| bytes == BTF_HEADER).expect("type information");
    for instruction in object[..end].chunks_exact_mut(EXIT.len()).filter(|instruction| **instruction == EXIT)
    {
        instruction[0] = INVALID_OPCODE;
    }
    let path = site.path().join("damaged.o");
    fs::write(&path, object).expect("write the object");
    // These configuration lines are appended to the `[forwarder]` section.
    let rest = format!("bpf_object = {path:?}\n{}", service(VIP4, "l2", &[NEIGHBOUR4]));
    let mut member = site.spawn(&site.member, &site.config(MEMBER, "xdp", &["eth0"], &rest));
    member.wait_ready().expect_err("the member cannot start");

    let (log, release) =
        (member.log(), fs::read_to_string("/proc/sys/kernel/osrelease").expect("the release"));
    let expected = format!(
        "Linux {} refused the XDP program {}: the BPF verifier rejected it (",
        release.trim(),
        STAGES[0]
    );
    assert!(log.contains(&expected), "{log}");
}
