//! A site moves from real HAProxy and keepalived to Phalanx and back, by the commands of `docs/set-up/from-haproxy.md`.
//!
//! Clients outside and on each machine open connections all the time, and keep idle ones. The output has the page's figures.

mod clients;
mod machines;
mod manual;

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use phalanx_integration::{SOON, until};

use self::clients::Clients;
use self::machines::Machines;
use self::manual::{Block, Place, blocks};

const VIP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 1, 100)), 5000);
const TRIAL_VIP: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, 1, 101)), 5000);

/// The servers echo, so they pass this check.
const CHECK_WITH_PASSWORD: &str =
    "option tcp-check\n tcp-check send \"AUTH hunter2\\r\\n\"\n tcp-check expect string AUTH";

#[test]
fn with_bind_to_all_addresses() {
    move_and_return(Machines::new(3, 1, "bind *:5000"), Machines::run);
}

/// This test and the next have different masters, so in one of them a standby's member advertises the VIP.
#[test]
fn with_a_bound_vip() {
    move_and_return(Machines::new(2, 1, "bind 10.0.1.100:5000"), Machines::run);
}

#[test]
fn with_a_password_in_the_check() {
    let machines = Machines::new(2, 2, &format!("bind *:5000\n {CHECK_WITH_PASSWORD}"));
    move_and_return(machines, |machines, block| {
        for line in &block.lines {
            match line.split_once("phalanx apply ") {
                None => machines.run(&Block { lines: vec![line.clone()], ..*block }),
                Some((_, file)) => {
                    let [instead] = blocks("### Checks with a password");
                    machines.run(&instead.replacing("FILE", file));
                }
            }
        }
    });
}

#[test]
fn trial_stops_before_it_takes_an_address_of_the_file() {
    let mut machines = Machines::new(1, 1, "bind *:5000\n bind 10.0.1.100:5001");
    machines.start_members();
    let [trial, _] = blocks("### 2. Try the services");
    machines.run(&trial);
    assert!(!machines.daemons.run_ok(1, &["export"]).contains("10.0.1.100"));

    // Negative control.
    machines.run(&trial.replacing("||", "&&"));
    assert!(machines.daemons.run_ok(1, &["export"]).contains("10.0.1.100"));
}

/// The negative control of both directions.
#[test]
fn other_orders_fail_connections_and_leave_clients_waiting() {
    let mut machines = Machines::new(2, 1, "bind *:5000");
    machines.start_haproxy();
    machines.start_members();
    let [import] = blocks("## Import the file");
    machines.run(&import);
    let [apply, stop_others, stop] = blocks("### 3. Switch");

    let clients = Clients::start(&machines);
    let only = |unit| Block { lines: vec![format!("systemctl disable --now {unit}")], ..stop };
    machines.run(&apply);
    machines.run(&stop_others);
    machines.run(&only("haproxy"));
    until("the master's programs are refused", || clients.have_failures());
    machines.run(&only("keepalived"));
    clients.finish();

    let clients = Clients::start(&machines);
    machines.start_haproxy();
    let detach = "phalanx leave --force --wait; phalanx detach --config /etc/phalanx/phalanx.toml";
    let [_, leave] = blocks("## Go back");
    machines.run(&leave.replacing("phalanx leave --reset --wait", detach));
    assert!(clients.some_idle_client_hangs(&machines.servers));
}

/// Follows the page under traffic. `run` runs the blocks that apply services.
fn move_and_return(mut machines: Machines, run: impl Fn(&mut Machines, &Block)) {
    machines.start_haproxy();

    let clients = Clients::start(&machines);
    let [import] = blocks("## Import the file");
    machines.run(&import);
    machines.start_members();
    let [trial, doctor] = blocks("### 2. Try the services");
    run(&mut machines, &trial);
    until("the trial answers", || machines.network.client.connect(TRIAL_VIP, SOON).is_ok());
    let mut leftover = machines.network.client.connect(TRIAL_VIP, SOON).unwrap();
    until("the doctor passes", || machines.succeeds(&doctor));
    assert_eq!(clients.finish_unharmed(&machines.servers, "the trial").ended, 0);

    let clients = Clients::start(&machines);
    for block in blocks::<3>("### 3. Switch") {
        run(&mut machines, &block);
    }
    clients.finish_unharmed(&machines.servers, "the switch");

    leftover.set_read_timeout(Some(SOON)).unwrap();
    leftover.write_all(b"?").and_then(|()| leftover.read_exact(&mut [0])).expect("the trial still serves");
    drop(leftover);
    let [remove] = blocks("### 4. Remove the trial");
    // The page has no command that removes the trial from the configuration files.
    if machines.daemons.run_ok(1, &["export"]).contains("trial-") {
        until("the trial's connection has ended", || machines.succeeds(&remove));
        assert!(!machines.daemons.run_ok(1, &["export"]).contains("trial-"));
    }

    let clients = Clients::start(&machines);
    machines.start_haproxy();
    let [_, leave] = blocks("## Go back");
    let too_early = Block { lines: vec!["phalanx leave --reset --dry-run".to_owned()], place: Place::Master };
    until("the master's member refuses to leave first", || !machines.succeeds(&too_early));
    machines.run(&leave);
    clients.finish_unharmed(&machines.servers, "going back");

    // A filter that a member has left behind would drop the packets.
    machines.fail_over();
    Clients::start(&machines).finish_unharmed(&machines.servers, "a failover of keepalived");
}
