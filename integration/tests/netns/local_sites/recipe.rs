//! The manual's recipe for two sites works as written. `integration/two_sites.py` follows the page.

use std::process::Stdio;

use super::*;

#[test]
fn two_sites_move_from_haproxy_are_restored_and_go_back() {
    let router = Router::new();
    let in_router = KillOnDrop(router.0.spawn(Command::new("cat").stdin(Stdio::piped())).expect("cat"));
    let mut hosts =
        vec![("router".to_owned(), in_router), ("prometheus".to_owned(), router.add_host(3, 0, 30).process)];
    for (site, city) in [(1, "berlin"), (2, "paris")] {
        hosts.push((format!("{city}-client"), router.add_host(site, 9, 2).process));
        for number in 1..=2 {
            hosts.push((format!("{city}{number}"), router.add_host(site, 0, 10 + number).process));
            hosts.push((
                format!("server{}", 2 * (site - 1) + number),
                router.add_host(site, 0, 20 + number).process,
            ));
        }
    }
    let mut command = Command::new("python3");
    command.args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/two_sites.py"), "--program"]).arg(program());
    for (name, process) in &hosts {
        command.args(["--host", name, &format!("/proc/{}/ns/net", process.0.id())]);
    }
    assert!(command.status().expect("python3").success());
}
