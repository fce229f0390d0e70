//! Keeps the tc program first on its interfaces. A program in front that accepts a packet keeps it from all later ones.

use phalanx_linux::Tcx;

use super::{Attachment, Attachments, Holder};
use crate::load::programs::Programs;
use crate::{Hook, StartError};

impl Attachments {
    /// Moves the program in front of any that have attached there since, and returns a description of each of those.
    ///
    /// Unless `is_bypassed`, it does so only once for the same programs, so that two that both want to be first do not
    /// take turns for ever.
    pub(crate) fn stay_in_front(&mut self, programs: &mut Programs, is_bypassed: bool) -> Vec<String> {
        let mut found = Vec::new();
        for mut attachment in std::mem::take(&mut self.all) {
            self.restore_filter(&attachment);
            let rivals = self.predecessors(&attachment);
            found.extend(rivals.iter().map(|rival| format!("{rival} on {}", attachment.name)));
            let is_new = rivals != attachment.displaced;
            if !rivals.is_empty() && (is_new || is_bypassed) {
                let (interface, others) = (attachment.name.clone(), rivals.join(", "));
                match self.move_to_front(programs, &mut attachment) {
                    Ok(()) if is_new && self.predecessors(&attachment).is_empty() => {
                        tracing::info!(
                            interface,
                            others,
                            "BPF program reattached in front of other tc programs"
                        );
                    }
                    Ok(()) => {}
                    Err(error) => tracing::debug!(interface, %error, "cannot reattach BPF program in front"),
                }
                attachment.displaced = rivals;
            }
            self.all.push(attachment);
        }
        found
    }

    /// Reattaches a clsact filter that was deleted, alone or with its qdisc. No link event reports that.
    fn restore_filter(&mut self, attachment: &Attachment) {
        let Attachment { name: interface, index, holder: Some(Holder::Filter(program)), .. } = attachment
        else {
            return;
        };
        if self.filters.find(&mut self.netlink, *index).is_some() {
            return;
        }
        match self.filters.attach(&mut self.netlink, *index, program) {
            Ok(()) => tracing::info!(interface, index, "BPF program reattached"),
            // `follow` reports an interface that is gone or unusable.
            Err(error) => tracing::debug!(interface, %error, "cannot reattach BPF program"),
        }
    }

    /// Describes the tc programs and filters that run before the attachment's, except those of Phalanx.
    fn predecessors(&mut self, attachment: &Attachment) -> Vec<String> {
        match &attachment.holder {
            Some(Holder::Filter(_)) => self.filters.predecessors(&mut self.netlink, attachment.index),
            Some(Holder::Link(link)) if attachment.hook == Hook::Tc => {
                let all = Tcx::open().and_then(|tcx| tcx.programs(attachment.index)).unwrap_or_default();
                let own = link.program_id();
                let before = &all[..all.iter().position(|program| Some(program.id) == own).unwrap_or(0)];
                let is_ours = |name: &str| name.starts_with("phx_") || name.starts_with("phalanx");
                let foreign = before.iter().filter(|program| !is_ours(&program.name));
                // Only `CAP_SYS_ADMIN` reveals the name.
                let describe = |id, name: &str| match name {
                    "" => format!("the tcx program with id {id}"),
                    _ => format!("the tcx program {name} (id {id})"),
                };
                foreign.map(|program| describe(program.id, &program.name)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Detaches the program and attaches it again, because tcx takes no program twice. A clsact filter forwards meanwhile.
    fn move_to_front(
        &mut self,
        programs: &mut Programs,
        attachment: &mut Attachment,
    ) -> Result<(), StartError> {
        let Ok(interface) = self.netlink.link_by_index(attachment.index) else { return Ok(()) };
        let stand_in = self.filters.stand_in();
        // If this fails, VIP traffic reaches the host's network stack for a few milliseconds.
        let _ = stand_in.attach(&mut self.netlink, interface.index, &programs.entry(Hook::Tc)?);
        self.detach_one(attachment);
        let attached = self.attach(programs, &interface, None);
        stand_in.remove_from(&mut self.netlink, interface.index);
        *attachment = attached?;
        Ok(())
    }
}
