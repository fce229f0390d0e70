//! The table of sites in `phalanx members` and `phalanx status`.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use phalanx_admin::SiteStatus;

use super::columns;

/// Formats the sites as a table, followed by the links that are down.
pub(super) fn sites(sites: &[SiteStatus]) -> String {
    let head = ["site", "members", "flows at risk", "alive", "lost", "round trip", "state"];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    let mut down = BTreeSet::new();
    for site in sites {
        let state = match site.reachable {
            Some(true) => "reachable",
            Some(false) => "UNREACHABLE",
            None => "no known members",
        };
        rows.push(vec![
            site.name.clone(),
            site.members.to_string(),
            site.loss_breaks.to_string(),
            site.alive.to_string(),
            site.lost.to_string(),
            site.round_trip_ms.map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1}ms")),
            state.to_owned(),
        ]);
        for link in site.links.iter().filter(|link| !link.reachable) {
            down.insert((Ord::min(&site.name, &link.to), Ord::max(&site.name, &link.to)));
        }
    }
    let mut out = columns(&rows);
    for (one, other) in down {
        let _ = writeln!(out, "link between {one} and {other}: DOWN");
    }
    out
}

#[cfg(test)]
mod tests {
    use phalanx_admin::SiteLink;

    use super::*;

    #[test]
    fn link_that_both_ends_report_is_listed_once() {
        let site = |name: &str, lost: &str| SiteStatus {
            name: name.into(),
            members: 2,
            alive: 1,
            reachable: Some(true),
            round_trip_ms: Some(80.26),
            links: vec![SiteLink { to: lost.into(), reachable: false, round_trip_ms: None }],
            ..SiteStatus::default()
        };
        let empty = |name: &str, reachable, lost| SiteStatus {
            name: name.into(),
            reachable,
            lost,
            ..SiteStatus::default()
        };
        let expected = "\
site  members  flows at risk  alive  lost  round trip  state
a     2        0              1      0     80.3ms      reachable
b     2        0              1      0     80.3ms      reachable
c     0        0              0      2     -           UNREACHABLE
d     0        0              0      0     -           no known members
link between a and b: DOWN
";
        assert_eq!(
            sites(&[site("a", "b"), site("b", "a"), empty("c", Some(false), 2), empty("d", None, 0)]),
            expected
        );
    }
}
