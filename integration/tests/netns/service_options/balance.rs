//! Least connections, slow start, `affinity_timeout` and `phalanx rebalance`.

use std::net::TcpStream;
use std::process::Stdio;
use std::time::Duration;

use aya::maps::{Array, HashMap, Map, MapData};
use phalanx_forwarder::{ForwarderKind, MAX_PICKS};
use phalanx_forwarder_xdp::abi::{Picks, picks_key};
use phalanx_integration::{Site, answers, udp_answers, until};

use super::{SILENCE, Source, UDP, Variant, backends_of, kill_third_member};

const PORT: u16 = 80;
pub(super) const PLAIN: Variant = Variant { ipv6: false, source: Source::Applied };
const LEAST: &str = "balance = \"least_connections\"";
const STICKY: &str = "affinity = \"client\"\naffinity_timeout = \"10m\"";

mod least_connections {
    use super::load_is_even_and_survives_a_crash;
    test_variants!(load_is_even_and_survives_a_crash);
}

mod affinity_timeout {
    use super::clients_keep_their_backend;
    test_variants!(clients_keep_their_backend);
}

mod dead_backend {
    use super::dead_backend_costs_about_its_share;
    test_variants!(dead_backend_costs_about_its_share: ipv4_from_files(false, Files), ipv6_applied(true, Applied));
}

fn counts(backends: &[u8]) -> [usize; 4] {
    [0, 1, 2, 3].map(|backend| backends.iter().filter(|reached| **reached == backend).count())
}

/// Waits until the members have filled their lists of picks. The admin API does not show that.
fn until_picking(site: &Site) {
    /// Members hash new connections for this long after the row table changes, as it does when the cluster forms.
    const AFTER_SWITCH: Duration = Duration::from_secs(2);
    site.until_settled();
    std::thread::sleep(AFTER_SWITCH + SILENCE);
}

fn load_is_even_and_survives_a_crash(variant: Variant) {
    let mut site = variant.site(3, 4, &[PORT]);
    let clients = site.add_clients(10, 10);
    let services = |site: &Site, backends| {
        let service = |name, lines| site.service_on(0..backends, name, PORT, lines);
        service("pool", LEAST) + &service("datagrams", UDP)
    };
    variant.deploy(&site, &services(&site, 2));
    until_picking(&site);
    // A scan that meets a burst miscounts some of it. The next scan is right, and the following connections make up for it.
    let mut pool = site.connect_from(&clients[..70], PORT);
    std::thread::sleep(SILENCE);
    for client in clients[70..].chunks(1) {
        pool.extend(site.connect_from(client, PORT));
        std::thread::sleep(SILENCE / 20);
    }
    let senders = site.udp_flows_from(&clients, PORT, SILENCE);
    (0..2).for_each(|_| drop(udp_answers(&senders)));
    let [first, second, ..] = counts(&backends_of(&pool));
    assert!(first.abs_diff(second) <= 4, "{first} and {second}");

    variant.deploy(&site, &services(&site, 4));
    until_picking(&site);
    let planned = site.run_ok(2, &["rebalance", "pool", "--dry-run"]);
    assert!(planned.contains("would reset 50 of 100 connections"), "{planned}");
    assert_eq!(counts(&backends_of(&pool))[2..], [0, 0], "a dry run changes nothing");
    site.run_ok(2, &["rebalance", "pool", "--rate", "100"]);
    // The clients are silent, so only a probe can have told them.
    let mut reset = vec![false; pool.len()];
    until("the surplus is reset", || {
        let has_error = |stream: &TcpStream| stream.take_error().is_ok_and(|error| error.is_some());
        reset.iter_mut().zip(&pool).for_each(|(is_reset, stream)| *is_reset |= has_error(stream));
        reset.iter().filter(|is_reset| **is_reset).count() == 50
    });
    let mut reset = reset.into_iter();
    pool.retain(|_| reset.next() == Some(false));
    pool.extend(site.connect_from(&clients[..50], PORT));
    let before = backends_of(&pool);
    assert!(counts(&before).iter().all(|count| count.abs_diff(25) <= 5), "{:?}", counts(&before));

    assert_eq!(counts(&udp_answers(&senders))[2..], [0, 0]);
    site.run_ok(1, &["rebalance", "datagrams", "--rate", "100"]);
    until("the UDP flows have moved", || counts(&udp_answers(&senders)).iter().all(|count| *count >= 10));
    assert!(site.run_ok(3, &["events"]).contains("resetting 50 of 100 connections of service pool"));

    kill_third_member(&mut site);
    assert_eq!(answers(&pool), before.into_iter().map(Some).collect::<Vec<_>>());
}

fn dead_backend_costs_about_its_share(variant: Variant) {
    let mut site = Site::builder(3).backends(4).ipv6(variant.ipv6).build();
    (0..3).for_each(|backend| site.serve(backend, PORT));
    // With this profile, members rarely suspect each other on a busy machine, which would leave the choice to the hash.
    site.file.profile = "wan";
    site.start("");
    let clients = site.add_clients(15, 10);
    variant.deploy(&site, &site.service_on(0..3, "pool", PORT, LEAST));
    until_picking(&site);
    let mut pool = site.connect_from(&clients, PORT);
    variant.deploy(&site, &site.service_on(0..4, "pool", PORT, LEAST));
    until_picking(&site);
    let mut arrive = |count: usize| -> Vec<Option<u8>> {
        let connect = |client: &std::net::IpAddr| {
            std::thread::sleep(SILENCE / 10);
            let stream = site.try_connect_from(*client, PORT, SILENCE * 10).ok()?;
            let backend = backends_of(std::slice::from_ref(&stream))[0];
            pool.push(stream);
            Some(backend)
        };
        clients[..count].iter().map(connect).collect()
    };
    // Nothing listens on the fourth backend. Without a limit, it would get all of these.
    let refused = arrive(60).iter().filter(|backend| backend.is_none()).count();
    assert!((5..=27).contains(&refused), "{refused} of 60 are refused");
    site.serve(3, PORT);
    let refilled = arrive(60).iter().filter(|backend| **backend == Some(3)).count();
    assert!(refilled >= 30, "the backend gets {refilled} of 60 once it works");
}

fn clients_keep_their_backend(variant: Variant) {
    let mut site = variant.site(3, 4, &[PORT, PORT + 1]);
    let clients = site.add_clients(10, 8);
    let (early, late) = clients.split_at(40);
    let services = |site: &Site, backends| {
        [("control", PORT), ("data", PORT + 1)]
            .map(|(name, port)| site.service_on(0..backends, name, port, STICKY))
            .concat()
    };
    let pinned = |site: &Site, member| {
        let backends = site.ask(member, "/v1/services")["services"][0]["backends"].clone();
        backends
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|one| one["pinned_clients"].as_u64())
            .collect::<Vec<_>>()
    };
    variant.deploy(&site, &services(&site, 2));
    let before = backends_of(&site.connect_from(early, PORT));
    // Two clients may share a hash slot.
    until("all members have the pins", || {
        (1..=3).all(|member| pinned(&site, member).iter().sum::<u64>() >= 38)
    });

    variant.deploy(&site, &services(&site, 4));
    let first =
        site.ask(1, "/v1/services")["services"][0]["backends"][0]["address"].as_str().map(str::to_owned);
    let first = first.expect("an address");
    for command in [&["drain", "--host", &first, "--dry-run"][..], &["drain", "--host", &first]] {
        assert!(site.run_ok(1, command).contains("except those of its clients"));
    }
    kill_third_member(&mut site);
    assert_eq!(backends_of(&site.connect_from(early, PORT + 1)), before);
    let [drained, _, third, fourth] = counts(&backends_of(&site.connect_from(late, PORT)));
    assert!(drained <= 1 && third > 0 && fourth > 0, "new clients follow the change");

    site.run_ok(1, &["drain", "--host", &first, "--deadline", "1s", "--wait"]);
    until("the deadline has ended the pins", || (1..=2).all(|member| pinned(&site, member)[0] == 0));
    assert_eq!(counts(&backends_of(&site.connect_from(early, PORT)))[0], 0);
}

#[test]
fn released_clients_reach_new_backends_and_keep_their_connections() {
    let site = PLAIN.site(2, 2, &[PORT]);
    let clients = site.add_clients(4, 10);
    PLAIN.deploy(&site, &site.service_on(0..1, "web", PORT, STICKY));
    let open = site.connect_from(&clients, PORT);
    backends_of(&open);
    until("both members have the pins", || {
        site.ids().all(|member| site.backend_status(member, 0, 0)["pinned_clients"].as_u64() >= Some(38))
    });
    PLAIN.deploy(&site, &site.service_on(0..2, "web", PORT, STICKY));
    let on_second = || counts(&backends_of(&site.connect_from(&clients, PORT)))[1];
    assert!(site.run_ok(2, &["rebalance", "web", "--release-pins", "--dry-run"]).contains("would release"));
    assert!(on_second() <= 2, "negative control");

    site.run_clean(2, &["rebalance", "web", "--release-pins"]);
    // A scan would have pinned the connected clients again by now.
    std::thread::sleep(3 * SILENCE);
    assert!(site.ids().all(|member| site.backend_status(member, 0, 0)["pinned_clients"] == 0));
    assert!((6..=34).contains(&on_second()));
    assert_eq!(counts(&backends_of(&open))[0], open.len());
}

/// The daemons are paused during the burst, so no scan can miscount it and no suspicion can empty the lists of picks.
#[test]
fn burst_is_even_within_one_connection_per_member() {
    const MEMBERS: u32 = 3;
    const BACKENDS: usize = 8;
    let mut site = Site::builder(MEMBERS).backends(BACKENDS as u32).forwarder(ForwarderKind::Xdp).build();
    (0..BACKENDS).for_each(|backend| site.serve(backend, PORT));
    // With this profile, members rarely suspect each other on a busy machine, which would delay the picks.
    site.file.profile = "wan";
    site.start(&site.service("pool", PORT, LEAST));
    // Hashing would spread these connections as evenly in fewer than one of a thousand runs.
    let clients = site.add_clients(20, 10);
    // A new forwarding plan discards the picks, so only the lists of paused daemons count.
    until("all members are paused with a full list of picks", || {
        site.ids().for_each(|member| pause(&mut site, member));
        let is_ready = site.ids().all(|member| has_picks(&site, member));
        if !is_ready {
            site.ids().for_each(|member| site.member_mut(member).resume().expect("SIGCONT"));
            std::thread::sleep(SILENCE);
        }
        is_ready
    });
    // The XDP program takes picks only with a lease, which a paused daemon does not renew.
    for member in site.ids() {
        let mut lease: Array<_, u64> =
            Map::Array(bpf_map(&site, member, "LEASE")).try_into().expect("an array");
        lease.set(0, u64::MAX, 0).expect("a lease");
    }

    let backends = backends_of(&site.connect_from(&clients, PORT));
    let mut counts = [0_u32; BACKENDS];
    for backend in backends {
        counts[usize::from(backend)] += 1;
    }
    counts.sort_unstable();
    assert!(counts[BACKENDS - 1] - counts[0] <= MEMBERS, "{counts:?}");
}

/// Pauses a member's daemon, and waits until the signal has taken effect.
fn pause(site: &mut Site, member: u32) {
    site.member_mut(member).pause().expect("SIGSTOP");
    let status = format!("/proc/{}/status", site.pid(member).expect("a process"));
    until("the daemon has stopped", || {
        std::fs::read_to_string(&status).is_ok_and(|text| text.contains("(stopped)"))
    });
}

/// Returns true if an XDP member's active forwarding plan has a full list of picks for its first service.
fn has_picks(site: &Site, member: u32) -> bool {
    let active: Array<_, u32> = Map::Array(bpf_map(site, member, "ACTIVE")).try_into().expect("an array");
    let lists: HashMap<_, u32, [u64; size_of::<Picks>() / 8]> =
        Map::HashMap(bpf_map(site, member, "PICKS")).try_into().expect("a hash map");
    let plan = active.get(&0, 0).expect("the number of plans") & 1;
    lists.get(&picks_key(plan, 0), 0).is_ok_and(|[taken, count, ..]| taken == 0 && count == MAX_PICKS as u64)
}

/// Finds a BPF map among the descriptors of a member's daemon. `PICKS` is never pinned.
fn bpf_map(site: &Site, member: u32, name: &str) -> MapData {
    let pid = site.pid(member).expect("a process");
    let descriptors = std::fs::read_dir(format!("/proc/{pid}/fdinfo")).expect("the daemon's descriptors");
    let map_of = |descriptor: std::fs::DirEntry| {
        let text = std::fs::read_to_string(descriptor.path()).ok()?;
        let id = text.lines().find_map(|line| line.strip_prefix("map_id:"))?;
        MapData::from_id(id.trim().parse().ok()?).ok()
    };
    let mut maps = descriptors.flatten().filter_map(map_of);
    maps.find(|map| map.info().is_ok_and(|info| info.name() == name.as_bytes())).expect(name)
}

#[test]
fn rebalance_fails_if_a_member_is_lost_meanwhile() {
    let mut site = PLAIN.site(3, 2, &[PORT]);
    let clients = site.add_clients(4, 10);
    PLAIN.deploy(&site, &site.service_on(0..1, "pool", PORT, LEAST));
    let pool = site.connect_from(&clients, PORT);
    backends_of(&pool);
    PLAIN.deploy(&site, &site.service_on(0..2, "pool", PORT, LEAST));
    let mut command = site.command(1, &["rebalance", "pool", "--rate", "2"]);
    let command = command.stderr(Stdio::piped()).spawn().expect("the program");
    until("the rebalance has begun", || site.run_ok(1, &["events"]).contains("resetting 20 of 40"));
    kill_third_member(&mut site);
    let output = command.wait_with_output().expect("its output");
    assert!(
        !output.status.success() && String::from_utf8_lossy(&output.stderr).contains("run the command again"),
        "{output:?}"
    );
}

#[test]
fn backends_of_a_new_service_ramp_together() {
    let site = PLAIN.site(2, 4, &[PORT]);
    let lines = "slow_start = \"1h\"\nhealth = { kind = \"tcp\", interval = \"500ms\" }";
    PLAIN.deploy(&site, &site.service_on(0..4, "web", PORT, lines));
    until("all backends are in the first step", || {
        (1..=2).all(|member| site.run_ok(member, &["services"]).matches("slow start, at 10 %").count() == 4)
    });
}

#[test]
fn added_backend_gets_its_share_slowly() {
    let site = PLAIN.site(2, 2, &[PORT]);
    let clients = site.add_clients(20, 10);
    let deploy = |backends, time| {
        PLAIN.deploy(&site, &site.service_on(0..backends, "web", PORT, &format!("slow_start = \"{time}\"")))
    };
    let on_second = || counts(&backends_of(&site.connect_from(&clients, PORT)))[1];
    let is_ramping = |member| site.run_ok(member, &["services"]).contains("slow start, at");
    deploy(1, "1h");
    deploy(2, "1h");
    assert!(is_ramping(1) && is_ramping(2));
    // One in eleven, and then half, each within four standard deviations.
    assert!((2..=35).contains(&on_second()));
    deploy(2, "3s");
    until("the ramp has ended", || !is_ramping(1) && !is_ramping(2));
    assert!((70..=130).contains(&on_second()));
}
