//! Members with a VIP and eight source addresses on a simulated LAN: the rate of their ARP packets, and partitions.

use std::time::Duration;

use phalanx_linux::Family;

use super::*;

const STEP: Duration = Duration::from_millis(10);

/// The requests per second for the router, which the [`Speaker`] does not send.
const ROUTER_REQUESTS: usize = 2;

/// The view of one member. The addresses are dealt out to its members in turn.
#[derive(Clone, Default)]
struct Side {
    members: Vec<u8>,
    is_floating: bool,
    is_impaired: bool,
}

impl Elections for Side {
    fn elected(&self, vip: IpAddr) -> Option<MemberId> {
        let IpAddr::V4(vip) = vip else { return None };
        Some(MemberId(self.members[usize::from(vip.octets()[3]) % self.members.len()].into()))
    }

    fn offers(&self, member: MemberId, _: IpAddr) -> bool {
        self.members.contains(&(member.0 as u8))
    }

    fn is_floating(&self, _: IpAddr) -> bool {
        self.is_floating
    }

    fn is_impaired(&self, _: IpAddr) -> bool {
        self.is_impaired
    }
}

struct Lan {
    members: BTreeMap<u8, (Speaker, Side)>,
    addresses: BTreeSet<IpAddr>,
    now: Instant,
    /// Each frame's time and sender.
    sent: Vec<(Instant, u8)>,
    /// The member that last announced each address.
    cache: BTreeMap<IpAddr, u8>,
}

impl Lan {
    fn settled(ids: &[u8], setting: Option<u32>) -> Self {
        let now = Instant::now();
        let addresses: BTreeSet<IpAddr> = (100..109).map(|last| [192, 0, 2, last].into()).collect();
        let member = |&id: &u8| {
            let budget = Arc::<ArpBudget>::default();
            budget.set_limit(setting);
            let mut speaker = Speaker::new(MemberId(id.into()), "office", budget);
            speaker.set_starting(false);
            let own = Some([192, 0, 2, id].into());
            let segment = Segment { index: 1, mac: [id; 6], own, is_running: true, ..Segment::default() };
            speaker.set_segments(now, addresses.iter().map(|address| (*address, segment.clone())).collect());
            (id, (speaker, Side::default()))
        };
        let members = ids.iter().map(member).collect();
        let mut lan = Self { members, addresses, now, sent: Vec::new(), cache: BTreeMap::new() };
        lan.set_side(Side { members: ids.to_vec(), ..Side::default() });
        lan.run(20_000);
        lan
    }

    fn set_side(&mut self, side: Side) {
        let ids: BTreeSet<MemberId> = side.members.iter().map(|id| MemberId((*id).into())).collect();
        for id in &side.members {
            let (speaker, view) = self.members.get_mut(id).unwrap();
            speaker.set_peers(self.now, &ids - &[speaker.local].into());
            speaker.set_members(self.now, &ids);
            speaker.assign(self.now, &self.addresses, &side);
            *view = side.clone();
        }
    }

    fn partition(&mut self, sides: &[&[u8]]) {
        for side in sides {
            self.set_side(Side { members: side.to_vec(), ..Side::default() });
        }
    }

    fn run(&mut self, milliseconds: u32) {
        for _ in 0..milliseconds / 10 {
            self.now += STEP;
            for id in Vec::from_iter(self.members.keys().copied()) {
                let (speaker, side) = self.members.get_mut(&id).unwrap();
                speaker.handle_timeout(self.now);
                speaker.probe_ceded(self.now);
                if speaker.split.needs_decision() {
                    speaker.assign(self.now, &self.addresses, side);
                }
                for (_, frame) in Vec::from_iter(std::iter::from_fn(|| speaker.poll_transmit(self.now))) {
                    self.deliver(id, &frame);
                }
            }
        }
    }

    fn deliver(&mut self, from: u8, frame: &[u8]) {
        self.sent.push((self.now, from));
        let (header, packet) = frame.split_at(14);
        if let Some((address, ClaimKind::Announcement)) = packets::parse_arp(packet).unwrap().claim
            && self.addresses.contains(&address)
        {
            self.cache.insert(address, from);
        }
        let is_unicast = header[0] != 0xff;
        let mac = phalanx_linux::Mac([from; 6]);
        let received =
            DiscoveryPacket { family: Family::V4, index: 1, from: mac, is_unicast, length: packet.len() };
        for (id, (speaker, side)) in &mut self.members {
            if *id != from && (!is_unicast || header[0] == *id) {
                speaker.handle_packet(self.now, &received, packet, side);
            }
        }
    }

    /// The most ARP packets that a member has sent in one second.
    fn peak(&self) -> usize {
        let in_second = |(start, id): &(Instant, u8)| {
            let second = *start..*start + Duration::from_secs(1);
            self.sent.iter().filter(|(at, from)| from == id && second.contains(at)).count()
        };
        self.sent.iter().map(in_second).max().unwrap() + ROUTER_REQUESTS
    }

    /// The members that answer for an address, and those to which neighbours send.
    fn holders(&self) -> [Vec<u8>; 2] {
        let answering = self.members.iter().filter(|(_, (speaker, _))| speaker.held().next().is_some());
        let cached: BTreeSet<u8> = self.cache.values().copied().collect();
        [answering.map(|(id, _)| *id).collect(), cached.into_iter().collect()]
    }
}

#[test]
fn failover_announces_each_address_at_once_and_stays_under_the_limit() {
    // The second row is the negative control.
    for (setting, is_under_limit) in [(None, true), (Some(0), false)] {
        // The crash comes before, during and after the survivor's refreshes.
        for delay in (0..45_000).step_by(2500) {
            let mut lan = Lan::settled(&[1, 2], setting);
            lan.run(delay);
            lan.members.remove(&1);
            lan.partition(&[&[2]]);
            lan.run(10);
            assert_eq!(lan.holders(), [[2], [2]], "after {delay} ms");
            lan.run(45_000);
            assert_eq!(lan.peak() < 15, is_under_limit, "{} packets after {delay} ms", lan.peak());
        }
    }
}

#[test]
fn one_side_of_a_partition_gets_all_addresses() {
    type Ids = &'static [u8];
    let table: [(Ids, &[Ids], Ids); 5] = [
        (&[1, 2], &[&[1], &[2]], &[1]),
        (&[1, 2, 3], &[&[1], &[2, 3]], &[1]),
        (&[1, 2, 3], &[&[1, 3], &[2]], &[1, 3]),
        (&[1, 2, 3], &[&[1], &[2], &[3]], &[1]),
        (&[1, 2, 3, 4], &[&[1, 4], &[2, 3]], &[1, 4]),
    ];
    for (ids, sides, winners) in table {
        let mut lan = Lan::settled(ids, None);
        lan.partition(sides);
        for milliseconds in [3000, 100_000] {
            lan.run(milliseconds);
            assert_eq!(lan.holders(), [winners, winners], "{sides:?} after {milliseconds} ms");
        }
        lan.partition(&[ids]);
        lan.run(10);
        assert_eq!(lan.holders(), [ids, ids], "{sides:?} after the partition");
    }
}

#[test]
fn probes_of_a_starting_member_are_no_sign_of_a_partition() {
    for (is_starting, probers) in [(false, 1), (true, 0)] {
        let mut lan = Lan::settled(&[1, 2], None);
        lan.members.get_mut(&2).unwrap().0.set_starting(is_starting);
        lan.partition(&[&[1], &[2]]);
        lan.run(5_000);
        assert_eq!(lan.members[&1].0.split.probers(lan.now).count(), probers);
    }
}

#[test]
fn member_takes_ceded_addresses_back_from_a_peer_that_crashes() {
    let mut lan = Lan::settled(&[1, 2], None);
    lan.partition(&[&[1], &[2]]);
    lan.run(20_000);
    lan.members.remove(&1);
    lan.run(2500);
    assert_eq!(lan.holders(), [[2], [2]]);
    lan.run(20_000);
    assert!(lan.peak() <= 15, "{}", lan.peak());
}

#[test]
fn impaired_member_does_not_keep_the_addresses_from_its_peer() {
    let mut lan = Lan::settled(&[1, 2], None);
    lan.partition(&[&[1], &[2]]);
    lan.run(15_000);
    lan.set_side(Side { members: vec![1], is_impaired: true, ..Side::default() });
    lan.run(5000);
    assert_eq!(lan.holders()[1], [2]);
    lan.partition(&[&[1]]);
    lan.run(3000);
    assert_eq!(lan.holders(), [[1], [1]]);
}

#[test]
fn each_side_keeps_a_floating_ip() {
    let mut lan = Lan::settled(&[1, 2], None);
    for id in [1, 2] {
        lan.set_side(Side { members: vec![id], is_floating: true, ..Side::default() });
    }
    lan.run(60_000);
    assert!(lan.members.values().all(|(speaker, _)| speaker.held().count() == 9));
}
