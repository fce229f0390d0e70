//! Restarts a member with a mistake that keeps it from its cluster, and checks that it takes no traffic meanwhile.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::super::action::{LabAction, Mistake};
use super::super::fault_injection::LinkFault;
use super::super::member::write_key;
use super::super::metrics;
use super::Lab;

/// The file of the key that no other member has.
const WRONG_KEY: &str = "wrong.key";

/// A member that runs with a mistake, and when that is corrected.
#[derive(Debug)]
pub(super) struct ActiveMistake {
    pub(super) member: u32,
    mistake: Mistake,
    until: Instant,
}

impl Lab {
    pub(super) fn restart_with(&mut self, mistake: Mistake, id: u32, length: Duration) -> Result<()> {
        let (index, member) = self.member(id)?;
        member.kill()?;
        self.mistakes.push(ActiveMistake { member: id, mistake, until: Instant::now() + length });
        match mistake {
            Mistake::WrongKey => {
                let key = self.directory.path.join(WRONG_KEY);
                if !key.exists() {
                    write_key(&key)?;
                }
                self.configure(index)?;
            }
            Mistake::Firewall => self.begin_link_fault(LinkFault::NoUdp, Some(id), length)?,
        }
        self.carry_out(LabAction::Restart(id))
    }

    /// Returns the name of the key file that a member is configured with.
    pub(super) fn key_file_of(&self, id: u32) -> &'static str {
        let is_wrong = |active: &ActiveMistake| active.member == id && active.mistake == Mistake::WrongKey;
        if self.mistakes.iter().any(is_wrong) { WRONG_KEY } else { "cluster.key" }
    }

    /// Corrects the mistakes that have expired. Call it before the link faults end, so that the member cannot have joined.
    pub(super) fn end_mistakes(&mut self, now: Instant) -> Result<()> {
        for over in self.mistakes.extract_if(.., |active| active.until <= now).collect::<Vec<_>>() {
            let (index, _) = self.member(over.member)?;
            if matches!(metrics::get(&self.world.members[index].netns, "/healthz"), Ok((200, _))) {
                let (id, mistake) = (over.member, over.mistake.as_str());
                self.problems.push(format!("member {id} was ready despite the {mistake}"));
            }
            if over.mistake == Mistake::WrongKey {
                self.configure(index)?;
                self.members[index].reload()?;
            }
        }
        Ok(())
    }
}
