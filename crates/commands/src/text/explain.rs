//! The output of `phalanx explain`.

use std::fmt::Write as _;
use std::time::Duration;

use phalanx_admin::{BackendKey, Explain, MemberNames};

use super::{backend_label, columns, dash};

/// Formats the output of `phalanx explain`.
pub(crate) fn explain(answer: &Explain, names: &MemberNames) -> String {
    let some = |value: Option<String>| value.unwrap_or_else(|| "none".to_owned());
    let label = |backend: BackendKey| {
        if answer.previous.is_some_and(|previous| backend == previous.into()) {
            return format!("{backend} (previous load balancer)");
        }
        backend_label(backend, answer.spares.contains(&backend))
    };
    let Explain { source, destination, .. } = answer;
    let mut out = String::new();
    let mut line = |name: &str, value: String| {
        let _ = writeln!(out, "{name:<13}{value}");
    };
    line("flow", format!("{} {source} -> {destination}", answer.protocol));
    let ports = answer.ports.as_ref().map(|ports| format!(" (ports {ports})")).unwrap_or_default();
    line("service", some(answer.service.clone()) + &ports);
    if let Some(is_allowed) = answer.source_allowed {
        let why = answer.source_denial.as_deref().unwrap_or("not in allowed_sources");
        line("source", if is_allowed { "allowed".to_owned() } else { format!("refused: {why}") });
    }
    line("row", format!("{} (flow hash {})", answer.row, answer.hash));
    if let Some(site) = &answer.site {
        line("entered at", site.clone());
    }
    line("owner", some(answer.owner.map(|id| names.label(id))));
    line("backup", some(answer.backup.map(|id| names.label(id))));
    if let Some(second) = answer.second_backup {
        line("second backup", names.label(second));
    }
    if answer.acting_owner != answer.owner {
        line("acting owner", some(answer.acting_owner.map(|id| names.label(id))));
    }
    if let Some(prefix) = answer.affinity {
        line("affinity", format!("{prefix} selects the slot"));
    }
    if let Some(slot) = answer.slot {
        let backend = some(answer.consistent_backend.map(label));
        line("hashed", format!("{backend} (slot {slot})"));
    }
    let note = if answer.deviates { " (deviates: this flow breaks if its record is lost)" } else { "" };
    line("recorded", format!("{}{note}", some(answer.recorded_backend.map(label))));
    if let Some(backend) = answer.translated_to {
        let from = answer.translated_from.unwrap_or(*source);
        line("request", format!("{source} -> {destination} becomes {from} -> {backend}"));
        line("reply", format!("{backend} -> {from} becomes {destination} -> {source}"));
    }
    if let Some(previous) = answer.previous {
        line("previous", format!("{previous} receives the segments of connections that have no record"));
    }
    line("verdict", answer.verdict.clone());

    let has_sites = answer.ranking.iter().any(|ranked| ranked.site.is_some());
    let mut rows = vec![["rank", "member", "score", "weight", "liveness"].map(str::to_owned).to_vec()];
    rows[0].extend(has_sites.then(|| "site".to_owned()));
    for (rank, ranked) in (1..).zip(&answer.ranking) {
        let mut row = vec![
            format!("{rank}"),
            names.label(ranked.member),
            ranked.score.clone(),
            ranked.weight.to_string(),
            ranked.liveness.clone(),
        ];
        row.extend(has_sites.then(|| dash(ranked.site.as_deref().unwrap_or_default())));
        rows.push(row);
    }
    let _ = write!(out, "\n{}", columns(&rows));

    if answer.holders.is_empty() {
        out.push_str("\nno member holds the flow\n");
    } else {
        let head = ["holder", "role", "backend", "state", "idle", "protected", "recovered"];
        let mut rows = vec![head.map(str::to_owned).to_vec()];
        let yes = |value: bool| if value { "yes" } else { "no" }.to_owned();
        for holder in &answer.holders {
            rows.push(vec![
                names.label(holder.member),
                holder.role.clone(),
                holder.backend.to_string(),
                holder.state.clone(),
                humantime::format_duration(Duration::from_millis(holder.idle_ms)).to_string(),
                yes(holder.protected),
                yes(holder.recovered),
            ]);
        }
        let _ = write!(out, "\n{}", columns(&rows));
    }
    if !answer.silent.is_empty() {
        let silent: Vec<String> = answer.silent.iter().map(|id| names.label(*id)).collect();
        let _ = writeln!(out, "no response from members: {}", silent.join(", "));
    }
    out
}

#[cfg(test)]
mod tests {
    use phalanx_admin::{Holder, Ranked};

    use super::*;

    fn explained() -> Explain {
        Explain {
            source: "198.51.100.7:1234".parse().unwrap(),
            destination: "192.0.2.1:80".parse().unwrap(),
            protocol: "tcp".into(),
            service: Some("web".into()),
            ports: None,
            source_allowed: None,
            source_denial: None,
            affinity: None,
            translated_to: None,
            translated_from: None,
            previous: None,
            hash: "00000000000000cd".into(),
            row: 0xcd,
            site: None,
            ranking: vec![Ranked {
                member: 3,
                score: "ff".into(),
                weight: 100,
                liveness: "suspect".into(),
                site: None,
            }],
            owner: Some(3),
            backup: Some(1),
            second_backup: None,
            acting_owner: Some(1),
            slot: Some(0xcd),
            consistent_backend: Some("10.0.2.21".parse().unwrap()),
            recorded_backend: Some("10.0.2.22".parse().unwrap()),
            deviates: true,
            spares: Vec::new(),
            holders: vec![Holder {
                dormant: false,
                member: 1,
                role: "backup".into(),
                backend: "10.0.2.22".parse().unwrap(),
                state: "established".into(),
                recovered: false,
                protected: true,
                idle_ms: 1500,
            }],
            silent: vec![3],
            verdict: "forwarded to 10.0.2.22".into(),
        }
    }

    /// The web page's tests compare its output with this fixture. `UPDATE_EXPECT=1` regenerates the file.
    #[test]
    fn page_fixture_matches_explain_output() {
        let unknown = Explain {
            service: None,
            owner: None,
            second_backup: Some(2),
            slot: None,
            recorded_backend: None,
            deviates: false,
            spares: Vec::new(),
            holders: vec![],
            silent: vec![],
            ..explained()
        };
        let mut old = explained();
        old.holders[0].idle_ms = 2 * 86_400_000 + 3_723_004;
        let mut multi_site = Explain { site: Some("oslo".into()), ..explained() };
        multi_site.ranking[0].site = Some("paris".into());
        multi_site.ranking.extend(explained().ranking);
        let cases = [explained(), unknown, old, multi_site, with_features(), taken_over()].map(|answer| {
            let text = explain(&answer, &MemberNames::default());
            serde_json::json!({ "answer": answer, "text": text })
        });
        let made = format!("{}\n", serde_json::to_string_pretty(&cases).unwrap());
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../admin-server/page/test/explain.json");
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            std::fs::write(file, &made).unwrap();
        }
        let kept = std::fs::read_to_string(file).unwrap();
        assert_eq!(kept, made, "{file} is out of date: run this with UPDATE_EXPECT=1, then cargo xtask page");
    }

    #[test]
    fn explain_shows_ranking_holders_and_deviation() {
        let mut answer = explained();
        let text = explain(&answer, &MemberNames::default());
        for words in [
            "tcp 198.51.100.7:1234 -> 192.0.2.1:80",
            "acting owner 1",
            "10.0.2.21 (slot 205)",
            "10.0.2.22 (deviates",
            "suspect",
            "1s 500ms",
            "no response from members: 3",
        ] {
            assert!(text.contains(words), "{words} is missing in\n{text}");
        }
        answer.holders.clear();
        answer.deviates = false;
        answer.acting_owner = answer.owner;
        let text = explain(&answer, &MemberNames::default());
        assert!(text.contains("no member holds the flow"));
        assert!(!text.contains("deviates") && !text.contains("acting"));
    }

    /// A flow of a service that uses every optional setting.
    fn with_features() -> Explain {
        let backend = "10.0.2.21:8080".parse().unwrap();
        Explain {
            ports: Some("80-90".into()),
            source_allowed: Some(true),
            affinity: "198.51.100.0/24".parse().ok(),
            consistent_backend: Some(backend),
            recorded_backend: Some(backend),
            deviates: false,
            spares: vec![backend],
            translated_to: "10.0.2.21:8080".parse().ok(),
            previous: "10.0.1.5".parse().ok(),
            ..explained()
        }
    }

    /// A connection that began on the previous load balancer, from a source that is no longer allowed.
    fn taken_over() -> Explain {
        let recorded_backend = "10.0.1.5".parse().ok();
        Explain { recorded_backend, translated_to: None, source_allowed: Some(false), ..with_features() }
    }

    #[test]
    fn optional_settings_have_a_line_only_where_they_apply() {
        let (plain, text) = (
            explain(&explained(), &MemberNames::default()),
            explain(&with_features(), &MemberNames::default())
                + &explain(&taken_over(), &MemberNames::default()),
        );
        for line in [
            "service      web (ports 80-90)\n",
            "source       allowed\n",
            "source       refused: not in allowed_sources\n",
            "affinity     198.51.100.0/24 selects the slot\n",
            "hashed       10.0.2.21:8080 (spare) (slot 205)\n",
            "request      198.51.100.7:1234 -> 192.0.2.1:80 becomes 198.51.100.7:1234 -> 10.0.2.21:8080\n",
            "reply        10.0.2.21:8080 -> 198.51.100.7:1234 becomes 192.0.2.1:80 -> 198.51.100.7:1234\n",
            "previous     10.0.1.5 receives the segments of connections that have no record\n",
            "recorded     10.0.1.5 (previous load balancer)\n",
        ] {
            assert!(text.contains(line) && !plain.contains(line), "{line}{text}");
        }
    }
}
