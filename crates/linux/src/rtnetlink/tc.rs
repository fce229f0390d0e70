//! tc filters: BPF programs that see a frame before the network stack does.

use std::os::fd::AsRawFd;

use netlink_packet_core::{DefaultNla, Emitable as _, NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, Nla};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{
    TcAction, TcActionAttribute, TcActionMirror, TcActionMirrorOption, TcActionOption, TcActionType,
    TcAttribute, TcBpfFlags, TcFilterBpfOption, TcHandle, TcMessage, TcMirror, TcMirrorActionType, TcOption,
};

use crate::classic_bpf::BpfInstruction;
use crate::{Netlink, Result};

/// `TCA_BPF_OPS_LEN` and `TCA_BPF_OPS` in include/uapi/linux/pkt_cls.h. `netlink-packet-route` has only the eBPF
/// attributes.
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
/// `TCA_BPF_ACT`: the actions for the packets that the program selects.
const TCA_BPF_ACT: u16 = 1;
/// `TCA_BPF_FD`: the descriptor of an eBPF program.
const TCA_BPF_FD: u16 = 6;
/// `ETH_P_ALL`.
const ETH_P_ALL: u16 = 3;
/// `BPF_MAXINSNS`: the longest classic program that the kernel accepts.
const MAX_INSTRUCTIONS: usize = 4096;

/// A filter to attach to a link's ingress.
///
/// In direct-action mode the program's return value is the verdict: `TC_ACT_UNSPEC` (-1 as `u32::MAX`) lets the packet pass to the next
/// filter, `TC_ACT_SHOT` (2) drops it, `TC_ACT_OK` (0) passes it to the stack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BpfFilter {
    /// The interface, which must have a clsact qdisc.
    pub index: u32,
    /// Lower numbers come first; 1 to 65,535.
    pub priority: u16,
    /// Distinguishes filters of one priority, and must be above 0. It also identifies the filter's creator, because the
    /// kernel stores no name for a classic program.
    pub handle: u32,
    /// At most 4,096 instructions.
    pub program: Vec<BpfInstruction>,
}

/// A filter found on a link's ingress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Filter {
    /// The filter's priority: lower numbers run first. See [`BpfFilter::priority`].
    pub priority: u16,
    /// The filter's id within its priority ([`BpfFilter::handle`]). It is 0 in the entry that represents the priority
    /// as a whole.
    pub handle: u32,
    /// "bpf", "flower" or another kind of tc classifier.
    pub kind: String,
    /// The classic program; `None` for an eBPF one and for other kinds.
    pub program: Option<Vec<BpfInstruction>>,
    /// The kernel's id of the eBPF program; `None` for a classic one and for other kinds.
    pub program_id: Option<u32>,
}

impl Netlink {
    /// Adds the clsact qdisc, which filters attach to, unless the link already has it.
    pub fn ensure_clsact(&mut self, index: u32) -> Result<()> {
        match self.request(
            &|| format!("add the clsact qdisc to link {index}"),
            RouteNetlinkMessage::NewQueueDiscipline(clsact_message(index)),
            NLM_F_CREATE | NLM_F_EXCL,
        ) {
            Err(error) if !error.is_exists() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Deletes a link's clsact qdisc with all its filters, including those of other programs.
    pub fn delete_clsact(&mut self, index: u32) -> Result<()> {
        self.request(
            &|| format!("delete the clsact qdisc of link {index}"),
            RouteNetlinkMessage::DelQueueDiscipline(clsact_message(index)),
            0,
        )
        .map(drop)
    }

    /// Adds a filter to a link's ingress; fails if its priority and handle are taken.
    pub fn add_bpf_filter(&mut self, filter: &BpfFilter) -> Result<()> {
        self.change_filter(filter, NLM_F_CREATE | NLM_F_EXCL)
    }

    /// Adds a filter to a link's ingress, atomically replacing any filter with the same priority and handle.
    pub fn replace_bpf_filter(&mut self, filter: &BpfFilter) -> Result<()> {
        self.change_filter(filter, NLM_F_CREATE | NLM_F_REPLACE)
    }

    /// Adds or replaces an ingress filter like [`Netlink::replace_bpf_filter`], with an eBPF program that is already
    /// loaded.
    pub fn replace_loaded_filter(
        &mut self,
        index: u32,
        priority: u16,
        handle: u32,
        program: &impl AsRawFd,
    ) -> Result<()> {
        self.set_loaded_filter((index, priority, handle), ingress(), program)
    }

    /// Like [`Self::replace_loaded_filter`], for a filter on the link's egress.
    pub fn replace_loaded_filter_on_egress(
        &mut self,
        index: u32,
        priority: u16,
        handle: u32,
        program: &impl AsRawFd,
    ) -> Result<()> {
        self.set_loaded_filter((index, priority, handle), egress(), program)
    }

    fn set_loaded_filter(
        &mut self,
        (index, priority, handle): (u32, u16, u32),
        parent: TcHandle,
        program: &impl AsRawFd,
    ) -> Result<()> {
        let descriptor = program.as_raw_fd().to_ne_bytes().to_vec();
        let message = message_of(
            (index, priority, handle),
            parent,
            vec![bpf_option(TCA_BPF_FD, descriptor), DIRECT_ACTION],
        );
        self.request(
            &|| format!("set filter {priority}:{handle} on link {index}"),
            RouteNetlinkMessage::NewTrafficFilter(message),
            NLM_F_CREATE | NLM_F_REPLACE,
        )
        .map(drop)
    }

    /// Adds or replaces an ingress filter that makes the packets which it selects arrive on the link `to` instead. The
    /// program is no direct-action one: it returns `u32::MAX` to select a packet, and otherwise 0.
    pub fn replace_redirect_filter(&mut self, filter: &BpfFilter, to: u32) -> Result<()> {
        self.set_redirect(filter, ingress(), to, TcMirrorActionType::IngressRedir)
    }

    /// Like [`Self::replace_redirect_filter`], for a filter on the link's egress.
    pub fn replace_redirect_filter_on_egress(&mut self, filter: &BpfFilter, to: u32) -> Result<()> {
        self.set_redirect(filter, egress(), to, TcMirrorActionType::IngressRedir)
    }

    /// Like [`Self::replace_redirect_filter_on_egress`], but the packets leave through the link `to`.
    pub fn replace_diverting_filter(&mut self, filter: &BpfFilter, to: u32) -> Result<()> {
        self.set_redirect(filter, egress(), to, TcMirrorActionType::EgressRedir)
    }

    fn set_redirect(
        &mut self,
        filter: &BpfFilter,
        parent: TcHandle,
        to: u32,
        side: TcMirrorActionType,
    ) -> Result<()> {
        let mut mirror = TcMirror::default();
        mirror.generic.action = TcActionType::Stolen;
        mirror.eaction = side;
        mirror.ifindex = to;
        let mut action = TcAction::default();
        action.attributes = vec![
            TcActionAttribute::Kind(TcActionMirror::KIND.to_owned()),
            TcActionAttribute::Options(vec![TcActionOption::Mirror(TcActionMirrorOption::Parms(mirror))]),
        ];
        let mut actions = vec![0; action.buffer_len()];
        action.emit(&mut actions);
        let mut options = classic_options(&filter.program);
        options.push(bpf_option(TCA_BPF_ACT, actions));
        self.request(
            &|| format!("redirect packets from link {} to link {to}", filter.index),
            RouteNetlinkMessage::NewTrafficFilter(message_of(
                (filter.index, filter.priority, filter.handle),
                parent,
                options,
            )),
            NLM_F_CREATE | NLM_F_REPLACE,
        )
        .map(drop)
    }

    /// Adds a filter to a link's egress, atomically replacing any filter with the same priority and handle.
    pub fn replace_bpf_filter_on_egress(&mut self, filter: &BpfFilter) -> Result<()> {
        self.set_filter(filter, egress(), NLM_F_CREATE | NLM_F_REPLACE)
    }

    fn change_filter(&mut self, filter: &BpfFilter, flags: u16) -> Result<()> {
        self.set_filter(filter, ingress(), flags)
    }

    fn set_filter(&mut self, filter: &BpfFilter, parent: TcHandle, flags: u16) -> Result<()> {
        self.request(
            &|| format!("set filter {}:{} on link {}", filter.priority, filter.handle, filter.index),
            RouteNetlinkMessage::NewTrafficFilter(filter_message(filter, parent)),
            flags,
        )
        .map(drop)
    }

    /// The filters on a link's ingress, first to last.
    pub fn filters(&mut self, index: u32) -> Result<Vec<Filter>> {
        self.list_filters(index, ingress())
    }

    /// The filters on a link's egress, first to last.
    pub fn filters_on_egress(&mut self, index: u32) -> Result<Vec<Filter>> {
        self.list_filters(index, egress())
    }

    fn list_filters(&mut self, index: u32, parent: TcHandle) -> Result<Vec<Filter>> {
        let mut message = TcMessage::with_index(index.cast_signed());
        message.header.parent = parent;
        let replies = self.dump(
            &|| format!("list the filters of link {index}"),
            RouteNetlinkMessage::GetTrafficFilter(message),
        )?;
        Ok(replies.into_iter().filter_map(filter_of).collect())
    }

    /// Deletes the BPF filter with this priority and handle from a link's ingress.
    pub fn delete_bpf_filter(&mut self, index: u32, priority: u16, handle: u32) -> Result<()> {
        self.remove_filter(index, ingress(), priority, handle)
    }

    /// Deletes the BPF filter with this priority and handle from a link's egress.
    pub fn delete_bpf_filter_on_egress(&mut self, index: u32, priority: u16, handle: u32) -> Result<()> {
        self.remove_filter(index, egress(), priority, handle)
    }

    fn remove_filter(&mut self, index: u32, parent: TcHandle, priority: u16, handle: u32) -> Result<()> {
        let mut message = TcMessage::with_index(index.cast_signed());
        message.header.parent = parent;
        message.header.handle = TcHandle::from(handle);
        message.header.info = info(priority);
        message.attributes.push(TcAttribute::Kind("bpf".to_owned()));
        self.request(
            &|| format!("delete filter {priority}:{handle} from link {index}"),
            RouteNetlinkMessage::DelTrafficFilter(message),
            0,
        )
        .map(drop)
    }
}

const fn ingress() -> TcHandle {
    TcHandle { major: u16::MAX, minor: TcHandle::MIN_INGRESS }
}

const fn egress() -> TcHandle {
    TcHandle { major: u16::MAX, minor: TcHandle::MIN_EGRESS }
}

/// `tcm_info`: priority in the upper half, protocol in network byte order in the lower.
const fn info(priority: u16) -> u32 {
    (priority as u32) << 16 | ETH_P_ALL.to_be() as u32
}

fn clsact_message(index: u32) -> TcMessage {
    let mut message = TcMessage::with_index(index.cast_signed());
    message.header.handle = TcHandle { major: u16::MAX, minor: 0 };
    message.header.parent = TcHandle::CLSACT;
    message.attributes.push(TcAttribute::Kind("clsact".to_owned()));
    message
}

/// The option that makes a program's return value the verdict.
const DIRECT_ACTION: TcOption = TcOption::Bpf(TcFilterBpfOption::Flags(TcBpfFlags::DirectAction));

fn bpf_option(kind: u16, value: Vec<u8>) -> TcOption {
    TcOption::Bpf(TcFilterBpfOption::Other(DefaultNla::new(kind, value)))
}

fn classic_options(program: &[BpfInstruction]) -> Vec<TcOption> {
    let count = u16::try_from(program.len().min(MAX_INSTRUCTIONS + 1)).unwrap_or(u16::MAX);
    let bytes: Vec<u8> = program.iter().flat_map(|instruction| to_bytes(*instruction)).collect();
    vec![bpf_option(TCA_BPF_OPS_LEN, count.to_ne_bytes().to_vec()), bpf_option(TCA_BPF_OPS, bytes)]
}

fn filter_message(filter: &BpfFilter, parent: TcHandle) -> TcMessage {
    let mut options = classic_options(&filter.program);
    options.push(DIRECT_ACTION);
    message_of((filter.index, filter.priority, filter.handle), parent, options)
}

/// The message for a BPF filter with these options.
fn message_of(
    (index, priority, handle): (u32, u16, u32),
    parent: TcHandle,
    options: Vec<TcOption>,
) -> TcMessage {
    let mut message = TcMessage::with_index(index.cast_signed());
    message.header.parent = parent;
    message.header.handle = TcHandle::from(handle);
    message.header.info = info(priority);
    message.attributes.push(TcAttribute::Kind("bpf".to_owned()));
    message.attributes.push(TcAttribute::Options(options));
    message
}

fn to_bytes(instruction: BpfInstruction) -> [u8; 8] {
    let [a, b] = instruction.code.to_ne_bytes();
    let [w, x, y, z] = instruction.k.to_ne_bytes();
    [a, b, instruction.jt, instruction.jf, w, x, y, z]
}

const fn from_bytes(bytes: &[u8; 8]) -> BpfInstruction {
    let [a, b, jt, jf, w, x, y, z] = *bytes;
    BpfInstruction { code: u16::from_ne_bytes([a, b]), jt, jf, k: u32::from_ne_bytes([w, x, y, z]) }
}

fn filter_of(message: RouteNetlinkMessage) -> Option<Filter> {
    let RouteNetlinkMessage::NewTrafficFilter(message) = message else { return None };
    let mut filter = Filter {
        // The priority is the upper half of tcm_info.
        priority: (message.header.info >> 16) as u16,
        handle: message.header.handle.into(),
        kind: String::new(),
        program: None,
        program_id: None,
    };
    for attribute in message.attributes {
        match attribute {
            TcAttribute::Kind(kind) => filter.kind = kind,
            TcAttribute::Options(options) => {
                for option in options {
                    match option {
                        TcOption::Bpf(TcFilterBpfOption::Other(nla)) if nla.kind() == TCA_BPF_OPS => {
                            filter.program = Some(program_of(&nla));
                        }
                        TcOption::Bpf(TcFilterBpfOption::ProgId(id)) => filter.program_id = Some(id),
                        _ => {}
                    }
                }
            }
            _ => {}
        }
    }
    Some(filter)
}

fn program_of(nla: &DefaultNla) -> Vec<BpfInstruction> {
    let mut bytes = vec![0; nla.value_len()];
    nla.emit_value(&mut bytes);
    bytes.as_chunks().0.iter().map(from_bytes).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn example() -> BpfFilter {
        BpfFilter {
            index: 3,
            priority: 7,
            handle: 1,
            program: vec![
                BpfInstruction { code: 0x28, jt: 0, jf: 0, k: 12 },
                BpfInstruction { code: 0x15, jt: 0, jf: 1, k: 0x0800 },
                BpfInstruction { code: 0x06, jt: 0, jf: 0, k: 2 },
                BpfInstruction { code: 0x06, jt: 0, jf: 0, k: u32::MAX },
            ],
        }
    }

    #[test]
    fn filter_round_trips_through_a_message() {
        let filter = example();
        let found =
            filter_of(RouteNetlinkMessage::NewTrafficFilter(filter_message(&filter, ingress()))).unwrap();
        assert_eq!(
            found,
            Filter {
                priority: 7,
                handle: 1,
                kind: "bpf".to_owned(),
                program: Some(filter.program.clone()),
                program_id: None
            }
        );
        // Negative control: a different program compares as different.
        let mut other = filter.clone();
        other.program[2].k = 0;
        let found =
            filter_of(RouteNetlinkMessage::NewTrafficFilter(filter_message(&other, ingress()))).unwrap();
        assert_ne!(found.program, Some(filter.program));
    }

    #[test]
    fn encoding_matches_the_kernel_headers() {
        let bytes = crate::rtnetlink::socket::serialize(
            RouteNetlinkMessage::NewTrafficFilter(filter_message(&example(), ingress())),
            0,
            1,
        );
        // struct nlmsghdr (16), struct tcmsg: family, pads, ifindex, handle, parent, info.
        assert_eq!(bytes[20..24], 3u32.to_ne_bytes());
        assert_eq!(bytes[24..28], 1u32.to_ne_bytes());
        assert_eq!(bytes[28..32], 0xffff_fff2u32.to_ne_bytes());
        assert_eq!(bytes[32..36], (7u32 << 16 | 0x0300).to_ne_bytes());
        // TCA_BPF_OPS_LEN is an attribute with one u16: length 6, type 4, 4 instructions.
        let wanted = [6u8, 0, 4, 0, 4, 0];
        assert!(bytes.windows(6).any(|window| window == wanted));
    }
}
