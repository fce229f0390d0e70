//! The maps by which the programs ask the host's firewall. None of them is pinned.

use std::io;
use std::net::IpAddr;
use std::sync::Mutex;

use aya::Ebpf;
use phalanx_flow::decide::Outcome;
use phalanx_flow::key::{address, octets};
use phalanx_forwarder::firewall::{Answers, Marks, Refusals};
use phalanx_forwarder::{Counters, Drop as Reason, ServiceKey};

use crate::abi::{
    AnswersKey, CpuCounters, FIREWALL_ADMITTED, FIREWALL_ASKED, FirewallAnswers, INJECTED_KIND,
    MARK_KIND_AND_MEMBER, MARK_WITHOUT_DF, MAX_HOST_ADDRESSES, answers_word,
};
use crate::maps::mirror::HashMirror;
use crate::maps::syscalls::Map;
use crate::{lock, maps};

const _: () = {
    let marks = Marks::of(1);
    assert!(marks.admitted(u8::MAX) & MARK_KIND_AND_MEMBER == marks.admitted(0));
    assert!(MARK_WITHOUT_DF == Marks::WITHOUT_DF);
    assert!(marks.injected(0) >> 24 == INJECTED_KIND && phalanx_forwarder::counters::DROPS <= FIREWALL_ASKED);
};

pub(crate) struct FirewallMaps {
    admitted_mark: Map<u32, u32>,
    answers: Map<AnswersKey, FirewallAnswers>,
    host_addresses: Map<[u64; 2], u32>,
    written: Mutex<HashMirror<[u64; 2], u32>>,
    refusals: Refusals,
}

impl FirewallMaps {
    pub(crate) fn open(ebpf: &Ebpf) -> io::Result<Self> {
        Ok(Self {
            admitted_mark: maps::open(ebpf, "ADMITTED_MARK")?,
            answers: maps::open(ebpf, "ANSWERS")?,
            host_addresses: maps::open(ebpf, "HOST_ADDRESSES")?,
            written: Mutex::default(),
            refusals: Refusals::default(),
        })
    }

    /// From now on the programs admit no first packet without the firewall's answer.
    pub(crate) fn require_answers(&self, handoff_port: u16) -> io::Result<()> {
        self.admitted_mark.put(&0, &Marks::of(handoff_port).admitted(0))
    }

    pub(crate) fn set_host_addresses(&self, addresses: &[IpAddr]) -> io::Result<()> {
        // While the addresses change, the map has the old and the new ones.
        let wanted = addresses.iter().take(MAX_HOST_ADDRESSES as usize / 2).map(|own| (halves(*own), 1));
        lock(&self.written).write(&self.host_addresses, &wanted.collect())
    }

    pub(crate) fn answers(&self, service: ServiceKey) -> Answers {
        let [high, low] = halves(service.address);
        let key = [high, low, answers_word(service.port.to_be_bytes(), service.protocol)];
        let FirewallAnswers { refused, admitted } = self.answers.get(&key).ok().flatten().unwrap_or_default();
        let client = std::array::from_fn(|at| admitted[at / 8].to_ne_bytes()[at % 8]);
        Answers {
            refused,
            admitted: (admitted != [0; 2]).then(|| address(client, octets(service.address).1)),
        }
    }

    /// Adds the packets that the firewall has refused to `counters`.
    pub(crate) fn count_refusals(&self, cpus: &[CpuCounters], counters: &mut Counters) {
        let sum = |index: usize| cpus.iter().map(|cpu| cpu.drops[index]).sum();
        let refused = self.refusals.update(sum(FIREWALL_ASKED), sum(FIREWALL_ADMITTED));
        counters.drops[Reason::Firewall as usize] += refused;
        counters.outcomes[Outcome::Dropped as usize] += refused;
    }
}

fn halves(address: IpAddr) -> [u64; 2] {
    let (address, _) = octets(address);
    std::array::from_fn(|half| u64::from_ne_bytes(address.as_chunks().0[half]))
}
