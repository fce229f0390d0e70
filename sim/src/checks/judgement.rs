//! The `judges` checker: what each member concludes about itself agrees with the truth, which only the checker knows.

use std::collections::BTreeMap;
use std::time::Duration;

use phalanx_decisions::member::fitness::Isolation;

use super::{Checker, Findings};
use crate::world::World;

/// The time that a member has to notice a change. Its demotion ends 5 s after the cause.
const NOTICED_WITHIN: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Truth {
    ReachesClients,
    /// It reaches its peers, but its replies reach no client.
    LosesReplies,
    Unplugged,
}

/// Compares the members' verdicts with the truth.
#[derive(Debug, Default)]
pub struct Judges {
    /// Each member's state, and since when it has had it.
    truths: BTreeMap<usize, (Truth, Duration)>,
}

impl Checker for Judges {
    fn name(&self) -> &'static str {
        "judges"
    }

    fn on_sample(&mut self, world: &World, findings: &mut Findings) {
        if !world.settings.surroundings {
            return;
        }
        for (at, node) in world.nodes.iter().enumerate() {
            let Some(process) = &node.process else { continue };
            let truth = match (node.is_unplugged, node.gateway_fault) {
                (true, _) => Truth::Unplugged,
                (false, Some(_)) => Truth::LosesReplies,
                (false, None) => Truth::ReachesClients,
            };
            let known = self.truths.entry(at).or_insert((truth, world.now));
            if known.0 != truth {
                *known = (truth, world.now);
            }
            let verdict = &process.decisions.fitness;
            let is_cut_off = verdict.isolation == Isolation::CutOff;
            let has_stepped_aside = verdict.flows.better().is_some();
            let mistake = match truth {
                _ if world.now < known.1 + NOTICED_WITHIN => continue,
                Truth::ReachesClients if is_cut_off => "reaches its clients, but judges itself cut off",
                Truth::ReachesClients if has_stepped_aside => "reaches its clients, but has stepped aside",
                Truth::LosesReplies if !has_stepped_aside && node.weight > 0 => {
                    "reaches no client, but keeps its connections"
                }
                Truth::Unplugged if !is_cut_off => "is unplugged, but does not judge itself cut off",
                _ => continue,
            };
            findings.violate(format!("m{} {mistake}", at + 1));
        }
    }
}
