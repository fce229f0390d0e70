//! Tests that input of any shape meets a limit, and that repairs need little work.

use std::cell::Cell;
use std::net::Ipv4Addr;

use phalanx_config::ClusterKey;
use phalanx_config::keys::KeyFileError;

use super::*;

#[test]
fn each_way_to_grow_meets_a_limit() {
    let group = "virtual_server_group g {\n~SEQ(A, 16) 11.$A.0.0/20 80\n}\n";
    let in_group =
        |lines: &str| format!("{group}virtual_server group g {{\nprotocol TCP\nlb_kind DR\n{lines}\n}}\n");
    let checked =
        format!("real_server 10.0.1.21 80 {{ HTTP_GET {{ url {{ path /{} }} }} }}", "x".repeat(8000));
    for (text, reason) in [
        ("{}".repeat(5000), "8192 bytes in a line"),
        (format!("$A=$A {}\n$A", "x".repeat(1000)), "8192 bytes in a line"),
        (format!("~SEQ(A, 1000) {}", "{}".repeat(2000)), "2000000 words"),
        ("~SEQ(A, 100001) unknown$A".to_owned(), "100000 notes"),
        (format!("{group}~SEQ(A, 9) virtual_server group g {{ protocol SCTP }}"), "32768 services"),
        (
            in_group("~SEQ(A, 9) real_server 10.0.1.$A 80").replace("A, 16", "A, 4"),
            "150000 services and backends",
        ),
        (in_group(&checked).replace("A, 16", "A, 2"), "bytes of health checks"),
        (server("~SEQ(A, 300) delay_loop x"), "200 settings"),
        (format!("-A -t 192.0.2.1:80 {}", "x ".repeat(5000)), "8192 bytes in a line"),
        (format!("-A -t 192.0.2.1:80\n{}", format!("{}\n", "x ".repeat(4000)).repeat(501)), "2000000 words"),
    ] {
        let ImportResult { notes, result } = outcome(text.as_bytes(), &options());
        let refusal = result.expect_err(reason).to_string();
        assert!(refusal.contains(reason) && notes.len() <= 20, "{reason}: {refusal}, {} notes", notes.len());
    }
}

/// Counts the requests for the routes, of which each run of the configuration reader makes a few.
#[derive(Default)]
struct CountingHost(Cell<usize>);

impl Environment for CountingHost {
    fn interface_exists(&self, name: &str) -> bool {
        FakeHost.interface_exists(name)
    }

    fn read_keys(&self, path: &Path) -> Result<Vec<ClusterKey>, KeyFileError> {
        FakeHost.read_keys(path)
    }

    fn network(&self) -> Option<&dyn phalanx_config::Network> {
        self.0.set(self.0.get() + 1);
        FakeHost.network()
    }
}

#[test]
fn one_invalid_backend_does_not_have_each_validated_by_itself() {
    let real_server = |number: u32| format!("real_server {} 80\n", Ipv4Addr::from_bits(0x0b00_0000 + number));
    let text = server(&((0..500).map(real_server).collect::<String>() + "real_server 192.0.2.1 80"));
    let host = CountingHost::default();
    let input = ImportSource { path: Path::new("k.conf"), bytes: text.as_bytes() };
    let imported = Accepted::on(import(input, &options(), &NoFiles, &host), &FakeHost);
    assert_eq!(imported.backends().len(), 500);
    assert!((1..200).contains(&host.0.get()), "{}", host.0.get());
}
