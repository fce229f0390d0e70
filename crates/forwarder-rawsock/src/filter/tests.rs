use super::*;

mod nat_replies;

/// Runs a program on a frame that is addressed to the interface's own MAC address.
fn run(program: &[BpfInstruction], frame: &[u8]) -> u32 {
    run_on(program, frame, PACKET_HOST)
}

/// Interprets a program as the kernel does (net/core/filter.c). A load beyond the end of the frame returns 0.
fn run_on(program: &[BpfInstruction], frame: &[u8], packet_type: u32) -> u32 {
    let (mut a, mut x, mut at) = (0_u32, 0_u32, 0_usize);
    let mut memory = [None; 16];
    let load = |offset: usize, length: usize| {
        let bytes = frame.get(offset..offset + length)?;
        Some(bytes.iter().fold(0_u32, |value, byte| value << 8 | u32::from(*byte)))
    };
    loop {
        let BpfInstruction { code, jt, jf, k } = program[at];
        at += 1;
        let mut jump = |taken: bool| at += usize::from(if taken { jt } else { jf });
        let loaded = match code {
            LD_W_ABS if k == PACKET_TYPE => Some(Some(packet_type)),
            LD_W_ABS if k == MARK => Some(Some(0)),
            LD_W_ABS => Some(load(k as usize, 4)),
            LD_H_ABS => Some(load(k as usize, 2)),
            LD_B_ABS => Some(load(k as usize, 1)),
            LD_W_IND => Some(load((x + k) as usize, 4)),
            LD_H_IND => Some(load((x + k) as usize, 2)),
            LD_B_IND => Some(load((x + k) as usize, 1)),
            _ => None,
        };
        match (code, loaded) {
            (_, Some(None)) => return 0,
            (_, Some(Some(value))) => a = value,
            (LDX_MSH, _) => match load(k as usize, 1) {
                Some(value) => x = (value & 0xf) * 4,
                None => return 0,
            },
            (LDX_IMM, _) => x = k,
            (ST_MEM, _) => memory[k as usize] = Some(a),
            (LD_MEM, _) => a = memory[k as usize].expect("the scratch word was stored earlier"),
            (JEQ, _) => jump(a == k),
            (JGE, _) => jump(a >= k),
            (JGT, _) => jump(a > k),
            (JSET, _) => jump(a & k != 0),
            (0x05, _) => at += k as usize,
            (RET, _) => return k,
            (other, _) => panic!("opcode {other:#x}"),
        }
    }
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn selection() -> Selection {
    Selection::new(["192.0.2.1", "192.0.2.2", "2001:db8::1", "2001:db8::2"].map(ip), (ip("10.0.0.1"), 6081))
}

fn v4(destination: &str, protocol: u8, port: u16) -> Vec<u8> {
    let IpAddr::V4(destination) = ip(destination) else { unreachable!() };
    let mut frame = vec![0; 12];
    frame.extend([0x08, 0x00, 0x45, 0, 0, 40, 0, 1, 0, 0, 64, protocol, 0, 0, 10, 9, 9, 9]);
    frame.extend(destination.octets());
    frame.extend([0x12, 0x34]);
    frame.extend(port.to_be_bytes());
    frame.extend([0; 16]);
    frame
}

fn v6(destination: &str, protocol: u8, port: u16) -> Vec<u8> {
    let IpAddr::V6(destination) = ip(destination) else { unreachable!() };
    let mut frame = vec![0; 12];
    frame.extend([0x86, 0xdd, 0x60, 0, 0, 0, 0, 20, protocol, 64]);
    frame.extend([0x20; 16]);
    frame.extend(destination.octets());
    frame.extend([0x12, 0x34]);
    frame.extend(port.to_be_bytes());
    frame.extend([0; 16]);
    frame
}

fn tagged(mut frame: Vec<u8>, ethertype: u16) -> Vec<u8> {
    let [a, b] = ethertype.to_be_bytes();
    frame.splice(12..12, [a, b, 0, 5]);
    frame
}

#[track_caller]
fn check(selection: &Selection, frame: &[u8], ours: bool) {
    let (socket, drop) = (selection.socket_program(), selection.drop_program());
    assert_eq!(run(&socket, frame), if ours { ACCEPT } else { IGNORE });
    // tc must never drop a frame that the socket ignores.
    assert_eq!(run(&drop, frame) == TC_DROP, ours);
}

#[test]
fn only_packets_to_vips_are_selected() {
    let selection = selection();
    for service in ["192.0.2.1", "192.0.2.2"] {
        check(&selection, &v4(service, 6, 80), true);
        check(&selection, &v4(service, 1, 0), true);
        check(&selection, &tagged(v4(service, 17, 53), 0x8100), true);
        check(&selection, &tagged(v4(service, 17, 53), 0x88a8), true);
    }
    for service in ["2001:db8::1", "2001:db8::2"] {
        check(&selection, &v6(service, 6, 80), true);
        check(&selection, &tagged(v6(service, 6, 80), 0x8100), true);
    }
    check(&selection, &v4("192.0.2.3", 6, 80), false);
    check(&selection, &v4("10.0.0.1", 6, 80), false);
    check(&selection, &tagged(v4("192.0.2.3", 6, 80), 0x8100), false);
    for other in ["2001:db8::3", "2001:db8:1::1", "2001:db9::1", "3001:db8::2"] {
        check(&selection, &v6(other, 6, 80), false);
    }
    let mut arp = v4("192.0.2.1", 6, 80);
    arp[13] = 0x06;
    check(&selection, &arp, false);
}

#[test]
fn frames_to_other_mac_addresses_are_ignored() {
    /// `PACKET_BROADCAST`, `PACKET_MULTICAST` and `PACKET_OTHERHOST`, include/uapi/linux/if_packet.h.
    const OTHER_TYPES: [u32; 3] = [1, 2, 3];
    let selection = selection();
    for frame in [v4("192.0.2.1", 6, 80), v6("2001:db8::1", 6, 80), v4("10.0.0.1", 17, 6081)] {
        check(&selection, &frame, true);
        for packet_type in OTHER_TYPES {
            assert_eq!(run_on(&selection.socket_program(), &frame, packet_type), IGNORE);
            assert_eq!(run_on(&selection.drop_program(), &frame, packet_type), TC_NEXT);
        }
    }
}

#[test]
fn neighbour_discovery_for_a_service_is_left_to_the_kernel() {
    let selection = selection();
    for kind in [133, 135, 137] {
        let mut frame = v6("2001:db8::1", 58, 0);
        frame[14 + 40] = kind;
        check(&selection, &frame, false);
    }
    for kind in [1, 2, 128, 132, 138] {
        let mut frame = v6("2001:db8::1", 58, 0);
        frame[14 + 40] = kind;
        check(&selection, &frame, true);
    }
}

#[test]
fn only_unfragmented_hand_offs_are_selected() {
    let selection = selection();
    check(&selection, &v4("10.0.0.1", 17, 6081), true);
    check(&selection, &v4("10.0.0.1", 17, 6082), false);
    check(&selection, &v4("10.0.0.1", 6, 6081), false);
    check(&selection, &v4("10.0.0.2", 17, 6081), false);
    for field in [[0x20, 0], [0, 1], [0x20, 0xb9]] {
        let mut frame = v4("10.0.0.1", 17, 6081);
        frame[20..22].copy_from_slice(&field);
        check(&selection, &frame, false);
    }
    let mut options = v4("10.0.0.1", 17, 6081);
    options[14] = 0x46;
    options.splice(34..34, [1, 1, 1, 1]);
    check(&selection, &options, true);

    let selection = Selection::new([ip("192.0.2.1")], (ip("fd00::1"), 6081));
    check(&selection, &v6("fd00::1", 17, 6081), true);
    check(&selection, &v6("fd00::1", 17, 6082), false);
    check(&selection, &v6("fd00::1", 44, 6081), false);
    check(&selection, &v6("fd00::2", 17, 6081), false);
}

#[test]
fn both_programs_agree_on_truncated_frames() {
    let selection = selection();
    for whole in [v4("192.0.2.2", 6, 80), v6("2001:db8::2", 58, 80), v4("10.0.0.1", 17, 6081)] {
        for length in 0..whole.len() {
            let frame = &whole[..length];
            let taken = run(&selection.socket_program(), frame) == ACCEPT;
            assert_eq!(run(&selection.drop_program(), frame) == TC_DROP, taken, "truncated to {length}");
        }
    }
}

#[test]
fn hundred_vips_per_family_are_matched_exactly() {
    let addresses = (0..100_u8).flat_map(|n| [ip(&format!("192.0.2.{n}")), ip(&format!("2001:db8::{n:x}"))]);
    let selection = Selection::new(addresses, (ip("10.0.0.1"), 6081));
    check(&selection, &v4("192.0.2.0", 6, 80), true);
    check(&selection, &v4("192.0.2.99", 6, 80), true);
    check(&selection, &v4("192.0.2.100", 6, 80), false);
    check(&selection, &v6("2001:db8::63", 6, 80), true);
    check(&selection, &v6("2001:db8::64", 6, 80), false);
}

/// The maximum number of VIPs, differing only in the bits of `mask`. A mask of 32 bits or fewer makes IPv4 addresses.
fn scattered(mask: u128) -> Vec<IpAddr> {
    let step =
        |state: &u128| Some(state.wrapping_mul(0x2360_ed05_1fc6_5da4_4385_df64_9fcc_f645).wrapping_add(1));
    let random = std::iter::successors(Some(1_u128), step).map(|state| state.rotate_left(64) & mask);
    let address = |bits: u128| match u32::try_from(mask) {
        Ok(_) => IpAddr::from(std::net::Ipv4Addr::from_bits(bits as u32)),
        Err(_) => Ipv6Addr::from_bits(bits).into(),
    };
    random.take(phalanx_forwarder::MAX_VIPS).map(address).collect()
}

#[test]
fn many_vips_are_dropped_exactly_and_the_socket_accepts_them_all() {
    let mixed = [&scattered(0xffff_ffff)[..1024], &scattered(u128::MAX)[..1024]].concat();
    let masks = [0xfff, 0xffff_ffff, u128::MAX, 0xffff << 64, 3 << 96 | 1 << 64 | 1 << 32 | 0xfff];
    for vips in masks.map(scattered).into_iter().chain([mixed]) {
        let selection = Selection::new(vips.iter().copied(), (ip("10.0.0.1"), 6081));
        let (socket, drop, filters) =
            (selection.socket_program(), selection.drop_program(), selection.drop_filters());
        assert!(socket.len() < 300, "{} instructions", socket.len());
        assert!(filters.len() <= 64 && filters.iter().all(|filter| filter.len() <= PART_INSTRUCTIONS));
        assert!(filters.iter().all(|filter| Selection::hands_off_to(selection.hand_off, filter)));
        let nearby = |vip: &IpAddr| match *vip {
            IpAddr::V4(vip) => {
                [0, 1, 2, 1 << 8, 1 << 31].map(|flip| IpAddr::V4((vip.to_bits() ^ flip).into()))
            }
            IpAddr::V6(vip) => {
                [0, 1, 1 << 32, 1 << 64, 1 << 96].map(|flip| IpAddr::V6((vip.to_bits() ^ flip).into()))
            }
        };
        for address in vips.iter().flat_map(nearby) {
            let frame = if address.is_ipv4() { v4 } else { v6 }(&address.to_string(), 6, 80);
            let is_vip = selection.services.binary_search(&address).is_ok();
            assert_eq!(run(&drop, &frame) == TC_DROP, is_vip, "{address}");
            assert_eq!(filters.iter().any(|filter| run(filter, &frame) == TC_DROP), is_vip, "{address}");
            assert!(!is_vip || run(&socket, &frame) == ACCEPT, "{address}");
        }
        // The host's own traffic is never copied.
        check(&selection, &v4("10.0.0.1", 6, 22), false);
    }
}

#[test]
fn drop_of_release_0_2_is_recognised() {
    let ipv4 = [
        (JEQ, 0, 7, 0x0a00_0001),
        (LD_B_ABS, 0, 0, 23),
        (JEQ, 0, 5, 17),
        (LD_H_ABS, 0, 0, 20),
        (JSET, 3, 0, 0x3fff),
        (LDX_MSH, 0, 0, 14),
        (LD_H_IND, 0, 0, 16),
        (JEQ, 1, 0, 6081),
        (RET, 0, 0, TC_NEXT),
        (RET, 0, 0, TC_DROP),
    ];
    let ipv6 = [
        (LD_W_ABS, 0, 0, 38),
        (JEQ, 0, 11, 0xfd00_0000),
        (LD_W_ABS, 0, 0, 42),
        (JEQ, 0, 9, 0),
        (LD_W_ABS, 0, 0, 46),
        (JEQ, 0, 7, 0),
        (LD_W_ABS, 0, 0, 50),
        (JEQ, 0, 5, 1),
        (LD_B_ABS, 0, 0, 20),
        (JEQ, 0, 3, 17),
        (LD_H_ABS, 0, 0, 56),
        (JEQ, 0, 1, 6081),
        (RET, 0, 0, TC_DROP),
        (RET, 0, 0, TC_NEXT),
    ];
    for (address, program) in [("10.0.0.1", &ipv4[..]), ("fd00::1", &ipv6[..])] {
        let program: Vec<_> = program.iter().map(|&(code, jt, jf, k)| ins(code, jt, jf, k)).collect();
        assert!(Selection::hands_off_to((ip(address), 6081), &program), "{address}");
    }
}

#[test]
fn frames_from_peers_are_selected_for_the_vips_without_a_backend_on_this_host() {
    let peer = [2, 0, 0, 0, 0, 2];
    let vips = ["192.0.2.1", "2001:db8::2"];
    for remote in vips {
        let selection =
            selection().with_peer_macs(vec![peer]).with_remote_vips(vec![remote.parse().unwrap()]);
        for (program, ours, others) in
            [(selection.socket_program(), ACCEPT, IGNORE), (selection.drop_program(), TC_DROP, TC_NEXT)]
        {
            for (vip, mut frame) in vips.into_iter().zip([v4(vips[0], 6, 80), v6(vips[1], 6, 80)]) {
                assert_eq!(run(&program, &frame), ours, "{vip} from a client");
                frame[6..12].copy_from_slice(&peer);
                assert_eq!(run(&program, &frame), if vip == remote { ours } else { others }, "{vip}");
            }
        }
    }
}

#[test]
fn only_hand_offs_are_selected_from_peer_macs() {
    let from = |source: [u8; 6], mut frame: Vec<u8>| {
        frame[6..12].copy_from_slice(&source);
        frame
    };
    let peer_macs = [[2, 0, 0, 0, 0, 2], [2, 0, 0, 0, 0, 3]];
    let selection = selection().with_peer_macs(peer_macs.to_vec());
    for (program, ours, others) in
        [(selection.socket_program(), ACCEPT, IGNORE), (selection.drop_program(), TC_DROP, TC_NEXT)]
    {
        for peer in peer_macs {
            for service in [v4("192.0.2.1", 6, 80), v6("2001:db8::2", 6, 80)] {
                assert_eq!(run(&program, &from(peer, service.clone())), others);
                assert_eq!(run(&program, &from([2, 0, 0, 0, 0, 4], service.clone())), ours);
                assert_eq!(run(&program, &from([2, 0, 0, 9, 0, 2], service)), ours);
            }
            assert_eq!(run(&program, &from(peer, v4("10.0.0.1", 17, 6081))), ours);
            assert_eq!(run(&program, &from(peer, v4("10.0.0.9", 6, 80))), others);
        }
    }
}

#[test]
fn drop_program_for_senders_spares_other_senders_and_destinations() {
    let mac = |last| [2, 0, 0, 0, 0, last];
    let program = selection().drop_program_for(&[mac(1), mac(2)]);
    for (sender, verdict) in [(1, TC_DROP), (2, TC_DROP), (3, TC_NEXT)] {
        let from_sender = |mut frame: Vec<u8>| {
            frame[6..12].copy_from_slice(&mac(sender));
            run(&program, &frame)
        };
        assert_eq!(from_sender(v4("192.0.2.1", 6, 80)), verdict);
        assert_eq!(from_sender(v6("2001:db8::2", 6, 80)), verdict);
        assert_eq!(from_sender(v4("10.0.0.9", 6, 80)), TC_NEXT);
    }
}

#[test]
fn drop_filter_is_identified_by_hand_off_address() {
    for address in ["10.0.0.1", "fd00::1"].map(ip) {
        let program = Selection { hand_off: (address, 6081), ..selection() }.drop_program();
        assert!(Selection::hands_off_to((address, 6081), &program));
        for other in [(ip("10.0.0.2"), 6081), (ip("fd00::2"), 6081), (address, 6082)] {
            assert!(!Selection::hands_off_to(other, &program), "{other:?}");
        }
    }
}
