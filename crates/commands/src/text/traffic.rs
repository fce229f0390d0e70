//! `phalanx services --stats` and `--rate`: a member's traffic counters, laid out like those of `ipvsadm`.

use phalanx_admin::{Services, Traffic};

use super::columns;

/// Formats the traffic totals since the daemon's start.
pub(crate) fn stats(answer: &Services) -> String {
    table(answer, ["connections", "packets", "bytes"], |traffic| {
        [traffic.connections, traffic.packets, traffic.bytes]
    })
}

/// Formats the traffic rates over the last few seconds.
pub(crate) fn rates(answer: &Services) -> String {
    table(answer, ["conns/s", "packets/s", "bytes/s"], |traffic| {
        [traffic.connections_per_second, traffic.packets_per_second, traffic.bytes_per_second]
            .map(|rate| rate.round() as u64)
    })
}

/// A line for each service, and below it one for each of its backends.
fn table(answer: &Services, heads: [&str; 3], numbers: impl Fn(&Traffic) -> [u64; 3]) -> String {
    // A backend of another site has no counters here.
    let cells = |traffic: &Option<Traffic>| {
        traffic.as_ref().map_or(["?"; 3].map(str::to_owned), |t| numbers(t).map(short))
    };
    let mut rows =
        vec![["service", "address"].into_iter().chain(heads).map(str::to_owned).collect::<Vec<_>>()];
    for service in &answer.services {
        let head = [service.name.clone(), service.endpoint()];
        rows.push(head.into_iter().chain(cells(&service.traffic)).collect());
        for backend in &service.backends {
            let head = [String::new(), format!("-> {}", backend.key())];
            rows.push(head.into_iter().chain(cells(&backend.traffic)).collect());
        }
    }
    columns(&rows)
}

/// Abbreviates a number to at most eight digits, as `ipvsadm` does without `--exact`: `123456789` becomes `123456K`.
fn short(mut number: u64) -> String {
    let mut unit = "";
    for next in ["K", "M", "G", "T"] {
        if number < 100_000_000 {
            break;
        }
        number /= 1000;
        unit = next;
    }
    format!("{number}{unit}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer() -> Services {
        let traffic = serde_json::json!({
            "packets": 1_234_567_890, "bytes": 987_654_321_000_u64, "connections": 12,
            "packets_per_second": 1000.4, "bytes_per_second": 123456789.0, "connections_per_second": 0.6,
        });
        let backend = serde_json::json!({
            "address": "10.0.2.21", "weight": 100, "drain": false, "health": "healthy", "flows": 3, "traffic": traffic,
        });
        let old = serde_json::json!({
            "address": "10.0.2.22", "weight": 100, "drain": false, "health": "healthy", "flows": 3,
        });
        let service = serde_json::json!({
            "name": "web", "address": "192.0.2.1", "port": 80, "protocol": "tcp", "method": "ipip", "fail_open": false,
            "traffic": traffic, "backends": [backend, old],
        });
        serde_json::from_value(serde_json::json!({ "services": [service] })).unwrap()
    }

    #[test]
    fn totals_are_abbreviated_per_service_and_backend() {
        let expected = "\
service  address           connections  packets   bytes
web      tcp 192.0.2.1:80  12           1234567K  987654M
         -> 10.0.2.21      12           1234567K  987654M
         -> 10.0.2.22      ?            ?         ?
";
        assert_eq!(stats(&answer()), expected);
    }

    #[test]
    fn rates_are_whole_numbers() {
        let rates = rates(&answer());
        assert!(rates.contains("web      tcp 192.0.2.1:80  1        1000       123456K\n"), "{rates}");
    }
}
