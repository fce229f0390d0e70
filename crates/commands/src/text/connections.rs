//! Formats the output of `phalanx connections`.

use std::fmt::Write as _;
use std::net::SocketAddr;

use phalanx_admin::{ConnectionStatus, Connections, MemberNames};
use phalanx_config::counted;

use super::{columns, dash, rough_duration};

/// Formats the connections as a table, followed by their number and by what the list lacks.
pub(crate) fn connections(answer: &Connections, names: &MemberNames) -> String {
    let head = [
        "protocol",
        "client",
        "service",
        "address",
        "backend",
        "state",
        "idle",
        "owner",
        "backup",
        "owner-name",
        "backup-name",
        "age",
    ];
    let mut rows = vec![head.map(str::to_owned).to_vec()];
    rows.extend(answer.connections.iter().map(|connection| row(connection, names)));
    if answer.connections.iter().any(|connection| connection.source.is_some()) {
        let sources = answer.connections.iter().map(|connection| {
            connection
                .source
                .map_or_else(|| "-".to_owned(), |from| SocketAddr::new(from.address, from.port).to_string())
        });
        for (row, source) in rows.iter_mut().zip(["source".to_owned()].into_iter().chain(sources)) {
            row.push(source);
        }
    }
    let listed = answer.connections.len();
    let mut out = if listed == 0 { String::new() } else { columns(&rows) };
    let matched = counted(answer.matched as usize, "connection", "connections");
    let _ = if listed == 0 || listed as u64 == answer.matched {
        writeln!(out, "{matched}")
    } else {
        writeln!(out, "{listed} of {matched}; use filters or --limit to see others")
    };
    for warning in &answer.coverage.warnings {
        let _ = writeln!(out, "warning: {warning}");
    }
    out
}

fn row(connection: &ConnectionStatus, names: &MemberNames) -> Vec<String> {
    let ConnectionStatus { client, service, backup, second_backup, .. } = connection;
    let backups: Vec<String> = backup.iter().chain(second_backup).map(u32::to_string).collect();
    let backup_names: Vec<&str> =
        backup.iter().chain(second_backup).map(|id| names.get(*id).unwrap_or("-")).collect();
    let state = if connection.closed { "closed" } else { connection.state.as_str() };
    vec![
        connection.protocol.clone(),
        SocketAddr::new(client.address, client.port).to_string(),
        dash(service.name.as_deref().unwrap_or_default()),
        SocketAddr::new(service.address, service.port).to_string(),
        connection.backend.key().to_string(),
        state.to_owned(),
        time(connection.idle_ms),
        connection.owner.to_string(),
        dash(&backups.join(",")),
        dash(names.get(connection.owner).unwrap_or_default()),
        dash(&backup_names.join(",")),
        connection.age_ms.map_or_else(|| "-".to_owned(), time),
    ]
}

/// Formats a duration without spaces, so that `awk` and `sort` can split the line.
fn time(ms: u64) -> String {
    rough_duration(ms).replace(' ', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_is_followed_by_the_total_and_warnings() {
        let names = [(1, "lb1"), (2, "lb2")].into_iter().collect();
        let connections = |answer: &Connections| connections(answer, &names);
        let mut answer = phalanx_testkit::admin::connections();
        assert_eq!(
            connections(&answer),
            "protocol  client             service  address       backend    state        idle  owner  backup  owner-name  backup-name  age\n\
             tcp       198.51.100.7:1234  web      192.0.2.1:80  10.0.2.21  established  1m5s  1      2,3     lb1         lb2,-        3m\n\
             1 of 86 connections; use filters or --limit to see others\n"
        );
        answer.matched = 1;
        answer.connections[0].age_ms = None;
        assert!(connections(&answer).ends_with("lb2,-        -\n1 connection\n"));
        answer.connections[0].state = phalanx_admin::ConnectionState::Reset;
        assert!(connections(&answer).contains("  reset  "));
        answer.connections[0].closed = true;
        assert!(connections(&answer).contains("  closed  "));
        (answer.connections, answer.matched) = (Vec::new(), 0);
        answer.coverage.warnings.push("member 2 is absent".into());
        assert_eq!(connections(&answer), "0 connections\nwarning: member 2 is absent\n");
    }
}
