//! `kind = "auto"`, and members that change their forwarder.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use phalanx_integration::{Connection, Site, until};
use phalanx_lab::network::INTERFACE;
use phalanx_linux::{BpfInstruction, LoadedProgram, Tcx};

use super::{configure_kind, untuned_with};

/// The names of the tcx and XDP programs on a member's interface.
fn programs(site: &Site, id: u32) -> Vec<String> {
    let host = &site.host(id).netns;
    let mut netlink = host.netlink().expect("netlink");
    let index = netlink.link(INTERFACE).expect("the interface").index;
    let on_tcx = host.enter(|| Tcx::open()?.programs(index)).expect("enter").expect("tcx");
    let xdp = netlink.xdp_program(index).expect("netlink").map(|_| "xdp".to_owned());
    // A drop filter's name ends in a hash.
    let name = |name: String| if name.starts_with("phx_drop") { "drop filter".to_owned() } else { name };
    on_tcx.into_iter().map(|program| name(program.name)).chain(xdp).collect()
}

/// Whether each thread of member 1 has `CAP_PERFMON`, and `CAP_SYS_MODULE`, without repetitions.
fn capabilities(site: &Site) -> BTreeSet<[bool; 2]> {
    /// The numbers are from include/uapi/linux/capability.h.
    const NUMBERS: [u32; 2] = [38, 16];
    let threads =
        std::fs::read_dir(format!("/proc/{}/task", site.pid(1).expect("a daemon"))).expect("threads");
    let statuses =
        threads.flatten().filter_map(|thread| std::fs::read_to_string(thread.path().join("status")).ok());
    let permitted = statuses.map(|status| {
        let bits = status.lines().find_map(|line| line.strip_prefix("CapPrm:")).expect("capabilities");
        u64::from_str_radix(bits.trim(), 16).expect("a number")
    });
    permitted.map(|bits| NUMBERS.map(|number| bits >> number & 1 == 1)).collect()
}

fn assert_all_work(connections: &mut [Connection]) {
    connections.iter_mut().for_each(Connection::assert_works);
}

#[test]
fn auto_chooses_tc_or_says_why_not() {
    let mut site = untuned_with(1);
    configure_kind(&site, 1, "auto", &site.web());
    site.restart_all();
    site.open().assert_works();
    let status = site.run_ok(1, &["status"]);
    assert!(status.contains("tc forwarder") && status.contains("\"auto\" chose tc"), "{status}");
    assert_eq!(site.ask(1, "/v1/status")["hooks"][0]["hook"], "tc");
    assert_eq!(capabilities(&site), [[true, false]].into());
    site.run_ok(1, &["reload"]);
    assert_eq!(site.ask(1, "/v1/status")["last_reload"]["needs_restart"], serde_json::json!([]));

    // The killed daemon leaves its program attached.
    site.configure_with(1, &site.web(), |text| {
        text.replace("kind = \"tc\"", "kind = \"auto\"\nbpf_object = \"/etc/hostname\"")
    });
    site.restart_all();
    site.open().assert_works();
    let status = site.run_ok(1, &["status"]);
    assert!(
        status.contains("chose rawsock, because tc is unavailable: cannot load the BPF object"),
        "{status}"
    );
    assert_eq!(programs(&site, 1), ["drop filter"]);
    assert_eq!(capabilities(&site), [[false, false]].into());
}

#[test]
fn member_that_was_killed_replaces_its_previous_forwarder() {
    let mut site = untuned_with(1);
    site.world.prepare_for_xdp(1).expect("a link for XDP");
    let mut connections = Vec::new();
    for (kind, program) in
        [("rawsock", "drop filter"), ("tc", "phalanx_tc"), ("xdp", "xdp"), ("tc", "phalanx_tc")]
    {
        configure_kind(&site, 1, kind, &site.web());
        site.restart_all();
        assert_eq!(programs(&site, 1), [program], "{kind}");
        assert_all_work(&mut connections);
        connections = site.open_many();
    }
    assert_eq!(site.log(1).matches("resuming from pinned maps").count(), 2, "{}", site.log(1));
}

#[test]
fn members_change_their_kind_one_by_one() {
    const KINDS: [&str; 3] = ["tc", "rawsock", "xdp"];
    let mut site = untuned_with(3);
    for id in site.ids() {
        site.world.prepare_for_xdp(id).expect("a link for XDP");
    }
    for (id, kind) in (1..).zip(KINDS) {
        configure_kind(&site, id, kind, &site.web());
    }
    site.restart_all();
    let mut connections = site.open_many();
    // Without their records, the connections to the first backend would now break.
    let services = site.service_on(1..2, &site.file.name, 80, "")
        + &format!("[[service.backend]]\naddress = \"{}\"\nweight = 0\n", site.backend_address(1));
    for (id, kind) in (1..).zip(KINDS) {
        configure_kind(&site, id, kind, &services);
        site.run_ok(id, &["reload"]);
    }
    for shift in 1..KINDS.len() {
        for id in site.ids() {
            site.route(&Vec::from_iter(site.ids().filter(|other| *other != id)));
            site.member_mut(id).leave().expect("SIGTERM");
            until("the member has left", || site.has_left(id));
            assert_all_work(&mut connections);
            let kind = KINDS[(id as usize - 1 + shift) % KINDS.len()];
            configure_kind(&site, id, kind, &services);
            site.spawn(id);
            site.until_settled();
            site.route(&[id]);
            assert_eq!(site.ask(id, "/v1/status")["forwarder"], kind);
            assert_all_work(&mut connections);
        }
    }
}

#[test]
fn members_that_are_backends_need_no_second_mac_address() {
    let mut site = untuned_with(2);
    let backends: String =
        site.ids().map(|id| format!("[[service.backend]]\naddress = \"{}\"\n", site.host(id).v4)).collect();
    let listeners: Vec<_> = site
        .ids()
        .map(|id| {
            let host = &site.host(id).netns;
            host.sysctl(&[("net/ipv4/conf/all/arp_ignore", "1")]).expect("sysctl");
            phalanx_integration::ip(host, &format!("address add {} dev lo", site.file.service));
            host.listen(site.vip(80), 128).expect("a listener")
        })
        .collect();
    site.start(&(site.service_on(0..0, "web", 80, "") + &backends));
    site.route(&[1]);
    let _clients = site.connect(80);
    for (id, listener) in (1..).zip(&listeners) {
        until("each server has a connection", || listener.accept().is_ok());
        assert!(!site.log(id).contains("second MAC"), "{}", site.log(id));
    }
}

/// A link with the most tcx programs makes the member use a clsact filter, as a kernel without tcx does.
#[test]
fn deleted_clsact_filter_is_restored_within_a_second() {
    let mut site = untuned_with(1);
    let host = site.host(1).netns.clone();
    let mut netlink = host.netlink().expect("netlink");
    let index = netlink.link(INTERFACE).expect("the interface").index;
    let tcx = host.enter(Tcx::open).expect("enter").expect("tcx");
    // `ret #-1`, which is `TC_ACT_UNSPEC`.
    let pass_on = [BpfInstruction { code: 6, jt: 0, jf: 0, k: u32::MAX }];
    let attach = || tcx.link_first(index, &LoadedProgram::load("agent", &pass_on, None).ok()?).ok();
    let _links: Vec<_> = std::iter::from_fn(attach).collect();
    site.start(&site.web());

    // The check of the interfaces, every 5 s, would need 15 s for all but the first.
    let start = Instant::now();
    for _ in 0..4 {
        netlink.delete_clsact(index).expect("the member has added the qdisc");
        until("the filter is back", || !netlink.filters(index).expect("the filters").is_empty());
    }
    assert!(start.elapsed() < Duration::from_secs(12), "{:?}", start.elapsed());
    site.open().assert_works();
}
