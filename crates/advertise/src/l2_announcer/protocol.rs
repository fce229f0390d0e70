//! The ARP and NDP protocol logic of a member, on all its LANs. It performs no I/O.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use phalanx_flow::MemberId;
use phalanx_linux::DiscoveryPacket;

use super::arp_queue::{ArpQueue, Queued};
use super::conflict_detection::ConflictDetector;
use super::hello_frame::{Hello, append_port_macs, cluster_hash, listed_macs};
use super::member_adjacency::{Adjacencies, Changes};
use super::packets::{self, ClaimKind, Mac, Query};
use super::responder::{Announcement, Election, Responder, Rival};
use super::split::Split;
use super::vip_interfaces::Segment;
use crate::LanLink;
use crate::arp_budget::{ArpBudget, Load, Priority};

/// The results of electing, for each VIP, the member that answers ARP and NDP.
pub(super) trait Elections {
    /// The member that answers ARP or NDP for `vip`.
    fn elected(&self, vip: IpAddr) -> Option<MemberId>;
    /// Whether `member` can serve `vip`, regardless of whether that member's hello frames arrive.
    fn offers(&self, member: MemberId, vip: IpAddr) -> bool;
    /// Whether `vip` is that of a service on the members, which each side of a partition keeps.
    fn is_floating(&self, vip: IpAddr) -> bool;
    /// Whether this member reaches no backend, or not the router of `vip`.
    fn is_impaired(&self, vip: IpAddr) -> bool;
}

/// Combines the [`Responder`], the [`ConflictDetector`], the [`Split`] and each LAN's [`Adjacencies`].
#[derive(Debug)]
pub(super) struct Speaker {
    local: MemberId,
    /// A hash of the cluster's name.
    cluster: u32,
    /// This member is not active yet.
    is_starting: bool,
    segments: BTreeMap<IpAddr, Segment>,
    /// The running interfaces that have VIPs, by index.
    lans: BTreeMap<u32, Lan>,
    /// The peers that send hello frames on the LAN.
    peers: BTreeSet<MemberId>,
    responder: Responder,
    conflicts: ConflictDetector,
    split: Split,
    /// The addresses that this member holds while it [is impaired](Elections::is_impaired).
    impaired: BTreeSet<IpAddr>,
    budget: Arc<ArpBudget>,
    /// The frames that wait for the budget, and those that do not.
    paced: ArpQueue,
    outgoing: VecDeque<(u32, Vec<u8>)>,
    links_changed: bool,
    /// The MAC addresses of a peer's bond, as the last hello listed them.
    listed_bond: Option<Vec<Mac>>,
}

#[derive(Debug)]
struct Lan {
    /// The segment of the interface's first VIP, which is an IPv4 one if there is any.
    segment: Segment,
    adjacencies: Adjacencies,
}

impl Speaker {
    pub(super) fn new(local: MemberId, cluster_name: &str, budget: Arc<ArpBudget>) -> Self {
        Self {
            local,
            cluster: cluster_hash(cluster_name),
            is_starting: true,
            segments: BTreeMap::new(),
            lans: BTreeMap::new(),
            peers: BTreeSet::new(),
            responder: Responder::default(),
            conflicts: ConflictDetector::default(),
            split: Split::default(),
            impaired: BTreeSet::new(),
            budget,
            paced: ArpQueue::default(),
            outgoing: VecDeque::new(),
            links_changed: false,
            listed_bond: None,
        }
    }

    /// Returns the MAC addresses of a peer's bond, if the packet that was just handled lists them.
    pub(super) const fn poll_bond(&mut self) -> Option<Vec<Mac>> {
        self.listed_bond.take()
    }

    pub(super) const fn conflicts(&mut self) -> &mut ConflictDetector {
        &mut self.conflicts
    }

    pub(super) const fn split(&self) -> &Split {
        &self.split
    }

    /// The VIPs for which this member answers ARP or NDP, each with its LAN segment.
    pub(super) fn held(&self) -> impl Iterator<Item = (IpAddr, &Segment)> {
        self.segments
            .iter()
            .map(|(vip, segment)| (*vip, segment))
            .filter(|(vip, _)| self.responder.holds(*vip))
    }

    /// Returns the state of the link on which `vip` would be advertised.
    pub(super) fn link(&self, vip: IpAddr) -> LanLink {
        let Some(segment) = self.segments.get(&vip) else { return LanLink::OffSubnet };
        match self.lans.get(&segment.index) {
            Some(lan) if segment.is_guessed => LanLink::Guessed { unheard: lan.adjacencies.unheard() },
            None if segment.is_guessed => LanLink::OffSubnet,
            Some(lan) => LanLink::Up { unheard: lan.adjacencies.unheard() },
            None => LanLink::Down { interface: segment.name.clone() },
        }
    }

    /// Returns, by interface name, the peers that offer one of its VIPs but are not heard there.
    pub(super) fn unheard(&self, elections: &impl Elections) -> BTreeMap<String, BTreeSet<MemberId>> {
        let of_lan = |(index, lan): (&u32, &Lan)| {
            // Peers that know a VIP's LAN are not expected on a guessed one.
            let is_used =
                |vip: IpAddr, segment: &Segment| !segment.is_guessed || elections.offers(self.local, vip);
            let vips = self
                .segments
                .iter()
                .filter(|(vip, segment)| segment.index == *index && is_used(**vip, segment));
            let mut peers = lan.adjacencies.unheard();
            peers.retain(|peer| vips.clone().any(|(vip, _)| elections.offers(*peer, *vip)));
            (!peers.is_empty()).then(|| (lan.segment.name.clone(), peers))
        };
        self.lans.iter().filter_map(of_lan).collect()
    }

    /// Returns true if a peer answers this host's own requests for `vip`. With `mac`, it must be the peer at that address.
    pub(super) fn has_proxy(&self, vip: IpAddr, mac: Option<Mac>, elections: &impl Elections) -> bool {
        self.segments.get(&vip).and_then(|segment| self.lans.get(&segment.index)).is_some_and(|lan| {
            let is_at_mac = |peer| mac.is_none_or(|mac| lan.adjacencies.member_at(mac) == Some(peer));
            lan.adjacencies.heard().any(|peer| is_at_mac(peer) && elections.offers(peer, vip))
        })
    }

    /// Replaces the segments, and announces the VIPs whose interface, MAC address or carrier has changed.
    pub(super) fn set_segments(&mut self, now: Instant, segments: BTreeMap<IpAddr, Segment>) {
        if segments == self.segments {
            return;
        }
        self.responder.correct(now, |vip| segments.get(&vip) != self.segments.get(&vip));
        let mut before = std::mem::take(&mut self.lans);
        for segment in segments.values().filter(|segment| segment.is_running) {
            self.lans.entry(segment.index).or_insert_with(|| {
                let kept = before.remove(&segment.index).map(|lan| lan.adjacencies);
                let mut adjacencies = kept.unwrap_or_else(|| Adjacencies::new(now, self.local));
                adjacencies.set_peers(now, &self.peers);
                Lan { segment: segment.clone(), adjacencies }
            });
        }
        let added = segments.iter().filter(|(vip, _)| vip.is_ipv4() && !self.segments.contains_key(vip));
        let extended: BTreeSet<u32> = added.map(|(_, segment)| segment.index).collect();
        self.segments = segments;
        self.update_loads();
        for index in extended {
            self.budget.reserve_for_new_service(now, index);
        }
        self.links_changed = true;
    }

    /// Sets whether the hellos say that this member is not active yet.
    pub(super) const fn set_starting(&mut self, is_starting: bool) {
        self.is_starting = is_starting;
    }

    /// Replaces the set of peers from which hello frames are expected on the LAN.
    pub(super) fn set_peers(&mut self, now: Instant, peers: BTreeSet<MemberId>) {
        if peers != self.peers {
            self.lans.values_mut().for_each(|lan| lan.adjacencies.set_peers(now, &peers));
            self.peers = peers;
            self.links_changed = true;
        }
    }

    /// Replaces the set of members on this side of any partition.
    pub(super) fn set_members(&mut self, now: Instant, members: &BTreeSet<MemberId>) {
        // The lost peer may be running, and cedes only the addresses that it hears announced from now on.
        if self.split.set_members(members) {
            self.responder.reannounce(now, |_| true);
        }
    }

    /// Acquires and releases VIPs. Returns each VIP that this member acquired or released, with its new holder.
    pub(super) fn assign(
        &mut self,
        now: Instant,
        vips: &BTreeSet<IpAddr>,
        elections: &impl Elections,
    ) -> Vec<(IpAddr, Option<MemberId>)> {
        self.decide_split(now, vips, elections);
        let removed = self.responder.addresses().into_iter().filter(|vip| !vips.contains(vip));
        let mut changes = Vec::new();
        for vip in removed.chain(vips.iter().copied()) {
            let (election, holder) = match elections.elected(vip).filter(|_| vips.contains(&vip)) {
                // The lost peer has announced the VIP already, so no overlap is needed.
                _ if let Some(peer) = self.split.ceded().get(&vip) => (Election::Vacant, Some(*peer)),
                Some(elected) if elected == self.local => (Election::Local, Some(elected)),
                Some(elected) => (Election::Peer, Some(elected)),
                None => (Election::Vacant, None),
            };
            if let Some(is_held) = self.responder.assign(now, vip, election) {
                self.conflicts.handle_assignment(now, vip, is_held);
                changes.push((vip, holder));
            }
        }
        // A lost peer may have taken the addresses back meanwhile.
        let impaired = self.held().map(|(vip, _)| vip).filter(|vip| elections.is_impaired(*vip)).collect();
        let before = std::mem::replace(&mut self.impaired, impaired);
        if self.split.has_lost_peers() {
            self.responder.correct(now, |vip| before.contains(&vip) && !self.impaired.contains(&vip));
        }
        self.update_loads();
        changes
    }

    /// Probes the addresses that this member has ceded. Call it after the received packets have been handled.
    pub(super) fn probe_ceded(&mut self, now: Instant) {
        for address in self.split.poll_probes(now, self.budget.is_limited()) {
            let Some(segment) = self.segments.get(&address) else { continue };
            if address.is_ipv4() {
                self.budget.count_request(now, segment.index);
            }
            let probe = packets::probe(address, segment.mac, segment.own);
            self.outgoing.extend(probe.map(|frame| (segment.index, frame)));
        }
    }

    /// Announces again the selected VIPs for which this member answers ARP or NDP.
    pub(super) fn reannounce(&mut self, now: Instant, select: impl Fn(IpAddr) -> bool) {
        self.responder.reannounce(now, select);
    }

    /// Handles a received ARP or NDP packet.
    pub(super) fn handle_packet(
        &mut self,
        now: Instant,
        received: &DiscoveryPacket,
        packet: &[u8],
        elections: &impl Elections,
    ) {
        let (index, from) = (received.index, received.from.0);
        // A switch floods the broadcasts of one port of a bond to its other ports.
        if self.lans.get(&index).is_some_and(|lan| lan.segment.port_macs.contains(&from)) {
            return;
        }
        let Some(parsed) = super::parse(received, packet) else { return };
        if let Some(hello) = Hello::parse(packet).filter(|hello| hello.cluster == self.cluster) {
            if let Some(lan) = self.lans.get_mut(&index).filter(|lan| lan.segment.mac != from) {
                let mut changes = Changes::default();
                let bond = listed_macs(packet);
                if !bond.is_empty() {
                    self.listed_bond = Some(bond.to_vec());
                }
                for &mac in std::iter::once(&from).chain(bond) {
                    let found = lan.adjacencies.handle_hello(now, mac, &hello);
                    if found.senders {
                        self.conflicts.handle_new_member(phalanx_linux::Mac(mac), hello.member);
                    }
                    changes.senders |= found.senders;
                    changes.unheard |= found.unheard;
                }
                self.apply(now, index, changes);
            }
            return;
        }
        let member = self.lans.get(&index).and_then(|lan| lan.adjacencies.member_at(from));
        // Two of the VIP's interfaces may be on one LAN, and receive each other's frames.
        let mac_for = |vip| {
            let is_foreign = |segment: &&Segment| segment.interfaces().all(|(_, mac)| mac != from);
            let segment = self.segments.get(&vip).filter(|segment| segment.is_running).filter(is_foreign)?;
            segment.interfaces().find_map(|(own, mac)| (own == index).then_some(mac))
        };
        let lost_sender = member.filter(|member| self.split.is_lost(*member));
        let lost_peer = |vip| {
            let is_on_own_lan = self.segments.get(&vip).is_some_and(|segment| segment.index == index);
            lost_sender.filter(|_| is_on_own_lan && !elections.is_floating(vip))
        };
        let query = parsed.query.and_then(|query| Some((mac_for(query.address)?, query)));
        if let Some((vip, kind)) = parsed.claim.filter(|(vip, _)| mac_for(*vip).is_some()) {
            // A kernel that has the VIP answers an announcement with a unicast reply of the same form.
            let kind = if received.is_unicast { kind.max(ClaimKind::Reply) } else { kind };
            let is_proxy_reply =
                member.is_some() && kind == ClaimKind::Reply && received.is_unicast && !parsed.is_probe_reply;
            let lost = lost_peer(vip);
            match (lost, kind) {
                (Some(peer), ClaimKind::Announcement) => self.split.handle_announcement(now, vip, peer),
                (Some(_), ClaimKind::Reply) => self.split.handle_reply(vip),
                _ => {}
            }
            if !is_proxy_reply {
                match (lost, member) {
                    (Some(_), _) if self.impaired.contains(&vip) => {}
                    (Some(peer), _) if self.split.outranks(peer) => {
                        self.responder.handle_claim(now, vip, Rival::Other);
                    }
                    (_, Some(_)) => self.responder.handle_claim(now, vip, Rival::Member),
                    (_, None) => self.responder.handle_claim(now, vip, Rival::Other),
                }
                self.conflicts.handle_claim(now, vip, received.from, kind, member);
            }
        }
        if let Some((mac, query)) = query
            && self.should_reply(now, &query, member, elections)
        {
            // An IPv6 probe is an ordinary solicitation. A starting member sends those too, and has ceded nothing.
            let is_starting = self.lans.get(&index).is_some_and(|lan| lan.adjacencies.is_starting(from));
            let is_probe = (query.is_probe() || query.address.is_ipv6()) && !is_starting;
            if let Some(peer) = lost_peer(query.address).filter(|_| is_probe) {
                // Without a reply the peer takes the address back, and may serve it better.
                if self.impaired.contains(&query.address) {
                    return;
                }
                self.split.handle_probe(now, peer);
            }
            if query.address.is_ipv4() {
                self.budget.count_reply(now, index);
            }
            let is_router = self.segments.get(&query.address).is_some_and(|segment| segment.is_gateway);
            self.outgoing.push_back((index, packets::reply(&query, mac, is_router)));
            // The rival probably replies too, by unicast, where this member cannot see it.
            if !received.is_unicast && !query.is_probe() && self.conflicts.is_contested(query.address) {
                self.responder.handle_claim(now, query.address, Rival::Other);
            }
        }
    }

    /// Expires the members whose hello frames have stopped. Call this several times per second.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        let changes: Vec<_> =
            self.lans.iter_mut().map(|(index, lan)| (*index, lan.adjacencies.handle_timeout(now))).collect();
        for (index, changes) in changes {
            self.apply(now, index, changes);
        }
    }

    /// Returns true once after the result of [`Self::link`] may have changed.
    pub(super) fn poll_links_changed(&mut self) -> bool {
        std::mem::take(&mut self.links_changed)
    }

    /// Returns the next frame to send, and the index of its interface.
    pub(super) fn poll_transmit(&mut self, now: Instant) -> Option<(u32, Vec<u8>)> {
        if let Some(reply) = self.outgoing.pop_front() {
            return Some(reply);
        }
        for (index, Lan { segment, adjacencies }) in &mut self.lans {
            if let Some(hears) = adjacencies.poll_hello(now) {
                let hello =
                    Hello { cluster: self.cluster, member: self.local, hears, is_starting: self.is_starting };
                let mut frame = hello.frame(segment.mac, segment.own);
                append_port_macs(&mut frame, segment.mac, &segment.port_macs);
                return Some((*index, frame));
            }
        }
        while let Some(due) = self.responder.poll_announcement(now) {
            self.enqueue(due);
        }
        if let Some(frame) = self.outgoing.pop_front() {
            return Some(frame);
        }
        loop {
            let packet = self.paced.pop(now, &self.budget, |address| self.responder.holds(address))?;
            if let Some(frame) = self.frame(packet) {
                return Some((packet.index, frame));
            }
        }
    }

    /// Returns when the next frame is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.lans
            .values()
            .map(|lan| lan.adjacencies.poll_timeout())
            .chain(self.responder.poll_timeout())
            .chain(self.paced.poll_timeout())
            .chain(self.split.poll_timeout())
            .min()
    }

    fn decide_split(&mut self, now: Instant, vips: &BTreeSet<IpAddr>, elections: &impl Elections) {
        let may_cede = |vip: &IpAddr| vips.contains(vip) && !elections.is_floating(*vip);
        let rank = vips.iter().filter(|vip| may_cede(vip)).filter_map(|vip| elections.elected(*vip)).min();
        self.split.decide(now, rank, |vip| {
            let can_probe = self.segments.get(&vip).is_some_and(|lan| vip.is_ipv4() || lan.own.is_some());
            can_probe && may_cede(&vip) && elections.elected(vip) == Some(self.local)
        });
    }

    fn update_loads(&self) {
        let mut loads: BTreeMap<u32, Load> = BTreeMap::new();
        for (vip, segment) in self.segments.iter().filter(|(vip, _)| vip.is_ipv4()) {
            let load = loads.entry(segment.index).or_default();
            load.addresses += 1;
            load.unheld += usize::from(!self.responder.holds(*vip));
        }
        self.budget.set_loads(loads);
    }

    fn enqueue(&mut self, Announcement { address, with_probe, is_urgent }: Announcement) {
        let Some(segment) = self.segments.get(&address) else { return };
        let priority = if is_urgent { Priority::Urgent } else { Priority::Repeat };
        let announcement = |(index, _)| (priority, Queued { index, address, is_probe: false });
        let mut packets: Vec<_> = segment.interfaces().map(announcement).collect();
        if with_probe {
            packets.push((Priority::Repeat, Queued { index: segment.index, address, is_probe: true }));
        }
        for (priority, packet) in packets {
            // Switches limit ARP, but not NDP.
            if address.is_ipv4() {
                self.paced.push(priority, packet);
            } else if let Some(frame) = self.frame(packet) {
                self.outgoing.push_back((packet.index, frame));
            }
        }
    }

    fn frame(&self, Queued { index, address, is_probe }: Queued) -> Option<Vec<u8>> {
        let segment = self.segments.get(&address)?;
        let (_, mac) = segment.interfaces().find(|(own, _)| *own == index)?;
        if is_probe {
            return packets::probe(address, mac, segment.own);
        }
        Some(packets::announcement(address, mac, segment.is_gateway))
    }

    /// The holder replies to every host but its own, whose requests it never receives. The other members reply to that
    /// one, so that its programs reach the VIP through them.
    fn should_reply(
        &self,
        now: Instant,
        query: &Query,
        from: Option<MemberId>,
        elections: &impl Elections,
    ) -> bool {
        let vip = query.address;
        let is_from_holder = from.is_some() && elections.elected(vip) == from;
        self.responder.answers(now, vip)
            || (is_from_holder && !query.is_probe() && elections.offers(self.local, vip))
    }

    fn apply(&mut self, now: Instant, index: u32, changes: Changes) {
        self.links_changed |= changes.unheard;
        if changes.senders {
            let is_here = |vip| self.segments.get(&vip).is_some_and(|segment| segment.index == index);
            self.responder.reannounce(now, is_here);
        }
    }
}

#[cfg(test)]
mod lan_tests;

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::time::Duration;

    use phalanx_linux::Family;

    use super::*;

    const VIP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 100));
    const STEP: Duration = Duration::from_millis(50);

    /// A test election that member 1 always wins. Members up to this ID can advertise the VIP.
    struct Offering(u32);

    impl Elections for Offering {
        fn elected(&self, _: IpAddr) -> Option<MemberId> {
            Some(MemberId(1))
        }

        fn offers(&self, member: MemberId, _: IpAddr) -> bool {
            member.0 <= self.0
        }

        fn is_floating(&self, _: IpAddr) -> bool {
            false
        }

        fn is_impaired(&self, _: IpAddr) -> bool {
            false
        }
    }

    fn segment(id: u8) -> Segment {
        let own = Some([192, 0, 2, id].into());
        Segment {
            index: 1,
            name: "eth0".to_owned(),
            mac: [id; 6],
            own,
            is_running: true,
            ..Segment::default()
        }
    }

    /// Members 1 and 2 on one LAN.
    struct Pair {
        members: [Speaker; 2],
        now: Instant,
    }

    impl Pair {
        /// Returns a pair whose first announcements are over. `cluster` is the name of member 2's cluster.
        fn settled(cluster: &str) -> Self {
            let now = Instant::now();
            let members = [(1_u8, "office"), (2, cluster)].map(|(id, cluster)| {
                let mut speaker = Speaker::new(MemberId(id.into()), cluster, Arc::default());
                speaker.set_peers(now, BTreeSet::from([MemberId((3 - id).into())]));
                speaker.set_segments(now, BTreeMap::from([(VIP, segment(id))]));
                speaker.assign(now, &BTreeSet::from([VIP]), &Offering(2));
                speaker
            });
            let mut pair = Self { members, now };
            pair.run(15, true);
            pair
        }

        /// Runs for `seconds`, and returns the number of announcements.
        fn run(&mut self, seconds: u32, is_connected: bool) -> usize {
            let mut announcements = 0;
            for _ in 0..seconds * 20 {
                self.now += STEP;
                for at in [0, 1] {
                    self.members[at].handle_timeout(self.now);
                    while let Some((_, frame)) = self.members[at].poll_transmit(self.now) {
                        announcements += usize::from(frame == packets::announcement(VIP, [1; 6], false));
                        if is_connected {
                            self.deliver(1 - at, &frame, &Offering(2));
                        }
                    }
                }
            }
            announcements
        }

        fn deliver(&mut self, at: usize, frame: &[u8], elections: &Offering) {
            let from = phalanx_linux::Mac(frame[6..12].try_into().unwrap());
            let (is_unicast, length) = (frame[0] != 0xff, frame.len() - 14);
            let received = DiscoveryPacket { family: Family::V4, index: 1, from, is_unicast, length };
            self.members[at].handle_packet(self.now, &received, &frame[14..], elections);
        }
    }

    /// An ARP request for the VIP from host `id`.
    fn request(id: u8) -> Vec<u8> {
        let mut frame = packets::probe(VIP, [id; 6], None).unwrap();
        frame[28..32].copy_from_slice(&[192, 0, 2, id]);
        frame
    }

    #[test]
    fn silent_peer_is_unheard_and_the_vip_is_announced_when_it_goes_and_returns() {
        let mut pair = Pair::settled("office");
        let heard = LanLink::Up { unheard: BTreeSet::new() };
        assert_eq!((pair.run(3, true), pair.members[0].link(VIP)), (0, heard.clone()));
        pair.members[0].poll_links_changed();
        assert!(pair.run(3, false) > 0 && pair.members[0].poll_links_changed());
        assert_eq!(pair.members[0].link(VIP), LanLink::Up { unheard: BTreeSet::from([MemberId(2)]) });
        assert_eq!(pair.members[0].unheard(&Offering(2)).len(), 1);
        assert!(pair.members[0].unheard(&Offering(1)).is_empty(), "a member of another LAN");
        assert!(!pair.members[0].has_proxy(VIP, None, &Offering(2)));
        pair.run(10, false);
        assert!(pair.run(1, true) > 0);
        assert_eq!(pair.members[0].link(VIP), heard);
    }

    #[test]
    fn hellos_of_another_cluster_are_ignored() {
        assert_eq!(Pair::settled("other").members[0].unheard(&Offering(2)).len(), 1);
    }

    #[test]
    fn link_follows_the_segment_and_a_new_mac_is_announced_at_once() {
        let Pair { members: [mut holder, _], now } = Pair::settled("office");
        holder.set_segments(now, BTreeMap::from([(VIP, Segment { mac: [9; 6], ..segment(1) })]));
        assert_eq!(holder.poll_transmit(now), Some((1, packets::announcement(VIP, [9; 6], false))));
        holder.set_segments(now, BTreeMap::from([(VIP, Segment { is_running: false, ..segment(1) })]));
        assert_eq!(holder.link(VIP), LanLink::Down { interface: "eth0".to_owned() });
        holder.set_segments(now, BTreeMap::new());
        assert_eq!(holder.link(VIP), LanLink::OffSubnet);
    }

    #[test]
    fn standby_replies_only_to_the_holder_which_takes_that_for_no_claim() {
        let mut pair = Pair::settled("office");
        pair.deliver(1, &request(7), &Offering(2));
        pair.deliver(1, &request(1), &Offering(1));
        pair.deliver(1, &packets::probe(VIP, [1; 6], None).unwrap(), &Offering(2));
        assert!(pair.members[1].outgoing.is_empty());
        pair.deliver(1, &request(1), &Offering(2));
        assert_eq!(pair.members[1].outgoing.len(), 1);
        assert_eq!(pair.run(5, true), 0);
        assert!(pair.members[0].conflicts.is_empty());
        let has_proxy = |mac| pair.members[0].has_proxy(VIP, mac, &Offering(2));
        assert!(has_proxy(None) && has_proxy(Some([2; 6])) && !has_proxy(Some([7; 6])));
    }

    /// Returns a pair on bonds. The second port of each has the MAC address of its member's ID plus 10.
    fn on_bonds() -> Pair {
        let mut pair = Pair::settled("office");
        for (speaker, id) in pair.members.iter_mut().zip(1..) {
            let bond = Segment { port_macs: vec![[10 + id; 6]], ..segment(id) };
            speaker.set_segments(pair.now, BTreeMap::from([(VIP, bond)]));
        }
        pair.run(15, true);
        pair
    }

    #[test]
    fn announcement_that_returns_from_the_own_bond_is_no_conflict() {
        let mut pair = on_bonds();
        for (port, is_conflict) in [(11, false), (13, true)] {
            let mut frame = packets::announcement(VIP, [1; 6], false);
            frame[6..12].fill(port);
            pair.deliver(0, &frame, &Offering(2));
            assert_eq!(pair.members[0].conflicts.is_contested(VIP), is_conflict);
        }
    }

    #[test]
    fn members_recognise_every_port_of_a_peers_bond() {
        let mut pair = on_bonds();
        assert_eq!(pair.members[0].poll_bond(), Some(vec![[2; 6], [12; 6]]));
        let mut frame = request(1);
        frame[6..12].fill(11);
        pair.deliver(1, &frame, &Offering(2));
        let (_, mut reply) = pair.members[1].outgoing.pop_front().expect("the standby replies to the holder");
        reply[6..12].fill(12);
        pair.deliver(0, &reply, &Offering(2));
        assert!(pair.members[0].conflicts.is_empty());
        assert!(pair.members[0].has_proxy(VIP, Some([12; 6]), &Offering(2)));
    }

    #[test]
    fn member_whose_kernel_answers_announcements_and_probes_is_a_vip_conflict() {
        let mut pair = Pair::settled("office");
        // The holder probes every 30 s, and the second reply decides.
        for seconds in [30, 1] {
            for requester in [VIP, Ipv4Addr::UNSPECIFIED.into()] {
                let query = Query { address: VIP, requester, mac: [1; 6] };
                let mut reply = packets::reply(&query, [2; 6], false);
                reply[..6].fill(1);
                pair.deliver(0, &reply, &Offering(2));
            }
            pair.run(seconds, true);
        }
        let conflicts = &mut pair.members[0].conflicts;
        conflicts.excuse_members(pair.now, |_| true);
        let found = conflicts.poll_conflicts(pair.now, |_| unreachable!("the member sends hellos"));
        assert_eq!(
            found.iter().map(|one| one.code()).collect::<Vec<_>>(),
            [phalanx_status::Code::VipConflict]
        );
    }

    #[test]
    fn request_for_a_contested_vip_is_followed_by_an_announcement() {
        let mut pair = Pair::settled("office");
        pair.deliver(0, &request(7), &Offering(2));
        assert_eq!(pair.run(3, true), 0);
        pair.deliver(0, &packets::announcement(VIP, [8; 6], false), &Offering(2));
        assert_eq!(pair.run(3, true), 1);
        pair.deliver(0, &request(7), &Offering(2));
        assert_eq!(pair.run(3, true), 1);
    }
}
