//! Tells a site whose members are all down from one beyond a cut WAN: the servers of the first still answer.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long a site's servers must answer without its members. After a cut, members find each other within half of this.
const ANSWERED_FOR: Duration = Duration::from_secs(10);

/// The sites of which this member reaches no member.
#[derive(Debug, Default)]
pub struct DeadSites(BTreeMap<String, Absence>);

#[derive(Debug)]
struct Absence {
    began: Instant,
    /// The first of the replies that have not stopped since.
    first_reply: Option<Instant>,
}

impl DeadSites {
    /// Returns those of the `absent` sites whose servers answer. Each comes with the start of the latest check that one of its
    /// servers has answered, leaving out the servers that have fallen silent since.
    pub fn update<'a>(
        &mut self,
        now: Instant,
        absent: &BTreeMap<&'a str, Option<Instant>>,
    ) -> BTreeSet<&'a str> {
        self.0.retain(|site, _| absent.contains_key(site.as_str()));
        let mut dead = BTreeSet::new();
        for (site, reply) in absent {
            let absence =
                self.0.entry((*site).to_owned()).or_insert(Absence { began: now, first_reply: None });
            // A check with a long timeout still has its last reply from before a cut.
            let Some(reply) = reply.filter(|reply| *reply >= absence.began) else {
                absence.first_reply = None;
                continue;
            };
            if reply >= *absence.first_reply.get_or_insert(reply) + ANSWERED_FOR {
                dead.insert(*site);
            }
        }
        dead
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character is 5 s. The site is absent and its servers answer (`a`), are silent (`s`), or have a check pending (`p`),
    /// or the site is present (`.`). The result has `D` while it counts as dead.
    fn run(steps: &str) -> String {
        let start = crate::test_epoch();
        let mut sites = DeadSites::default();
        let mut reply = None;
        let step = |(number, step): (u32, char)| {
            let now = start + number * Duration::from_secs(5);
            reply = match step {
                's' => None,
                'p' => reply,
                _ => Some(now),
            };
            let absent = if step == '.' { BTreeMap::new() } else { BTreeMap::from([("b", reply)]) };
            if sites.update(now, &absent).is_empty() { '-' } else { 'D' }
        };
        (0..).zip(steps.chars()).map(step).collect()
    }

    #[test]
    fn site_is_dead_only_while_its_servers_keep_answering() {
        for (steps, expected) in [
            (".aaaap.", "---DDD-"),
            (".ppppss", "-------"),
            (".sssaa.", "-------"),
            (".aaasaaa", "---D---D"),
            (".aa.aa", "------"),
        ] {
            assert_eq!(run(steps), expected, "{steps}");
        }
    }
}
