//! Maintenance of two real HAProxy machines under traffic: with Phalanx, and with keepalived for comparison.

use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::Instant;

use phalanx_integration::KillOnDrop;

use super::*;

const LONG_CONNECTIONS: u32 = 200;

/// The lifetime of the longest connection. The shortest has half of it, and a new one replaces each that ends.
const LIFETIME: Duration = Duration::from_secs(10);

/// The pauses between the requests on a long connection, and between short connections.
const REQUEST_PAUSE: Duration = Duration::from_millis(250);
const CONNECTION_PAUSE: Duration = Duration::from_millis(25);

#[derive(Clone, Copy, Debug, Default)]
struct Outcome {
    long: u32,
    short: u32,
    /// Connections that had a reply, and then an error or none for [`TIMEOUT`].
    broken: u32,
    /// Connections that never had a reply.
    failed: u32,
    /// Connections by machine.
    served: [u32; 2],
}

struct Clients {
    outcome: Arc<Mutex<Outcome>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<io::Result<()>>>,
}

impl Clients {
    fn start(host: &Netns) -> Self {
        let (outcome, stop) = (Arc::<Mutex<Outcome>>::default(), Arc::<AtomicBool>::default());
        let long = (0..LONG_CONNECTIONS).map(|index| LIFETIME / 2 + LIFETIME / 2 * index / LONG_CONNECTIONS);
        let client = |(lifetime, vip)| {
            let (outcome, stop) = (Arc::clone(&outcome), Arc::clone(&stop));
            let run = move || {
                while !stop.load(Ordering::Relaxed) {
                    use_connection(vip, lifetime, &outcome, &stop);
                    std::thread::sleep(CONNECTION_PAUSE);
                }
            };
            host.spawn_thread(run).unwrap()
        };
        let threads = long.chain([Duration::ZERO; 2]).zip(vips().into_iter().cycle()).map(client).collect();
        until("the long connections are open", || outcome.lock().unwrap().long >= LONG_CONNECTIONS);
        Self { outcome, stop, threads }
    }

    fn finish(mut self) -> Outcome {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| thread.join().unwrap().unwrap());
        let outcome = *self.outcome.lock().unwrap();
        println!("{outcome:?}");
        outcome
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

fn use_connection(vip: SocketAddr, lifetime: Duration, outcome: &Mutex<Outcome>, stop: &AtomicBool) {
    let began = Instant::now();
    let opened = connect(vip, TIMEOUT).and_then(|stream| Ok((served_by(&stream)?, stream)));
    let mut counts = outcome.lock().unwrap();
    *if lifetime.is_zero() { &mut counts.short } else { &mut counts.long } += 1;
    let Ok((machine, stream)) = opened.inspect_err(|error| println!("cannot connect to {vip}: {error}"))
    else {
        return counts.failed += 1;
    };
    counts.served[machine as usize - 1] += 1;
    drop(counts);
    while began.elapsed() < lifetime && !stop.load(Ordering::Relaxed) {
        std::thread::sleep(REQUEST_PAUSE);
        if served_by(&stream).is_err() {
            return outcome.lock().unwrap().broken += 1;
        }
    }
}

/// Starts the server behind both proxies. It replies with the ID of the one that has connected.
fn application(pair: &Pair) -> Server {
    let machine =
        |peer: SocketAddr| if peer.ip().to_canonical() == Family::V4.address(2, 11) { 1 } else { 2 };
    start_server(&pair.network.near, machine)
}

/// Starts HAProxy bound to the VIPs, which its host need not have.
fn haproxy(pair: &Pair, id: u32) -> KillOnDrop {
    let host = pair.host(id);
    host.sysctl(&[("net/ipv4/ip_nonlocal_bind", "1"), ("net/ipv6/ip_nonlocal_bind", "1")]).unwrap();
    let (file, [v4, v6], application) =
        (pair.directory.path().join("haproxy.cfg"), vips(), Family::V4.near());
    let text = format!(
        "global\n nbthread 1\n maxconn 1000\ndefaults\n mode tcp\n timeout connect 10s\n timeout client 1m\n timeout server 1m\n\
         listen proxy\n bind {v4},{v6}\n server application {application}:{PORT}\n"
    );
    std::fs::write(&file, text).unwrap();
    let process =
        KillOnDrop(host.spawn(Command::new("haproxy").arg("-db").arg("-f").arg(file)).expect("HAProxy"));
    let listeners = || host.enter(|| std::fs::read_to_string("/proc/thread-self/net/tcp6")).unwrap().unwrap();
    until("HAProxy listens", || listeners().contains(" 0A "));
    process
}

fn maintain_with_phalanx(lines: &str) {
    let mut pair = Pair::new();
    let _application = application(&pair);
    let mut proxies = MEMBERS.map(|id| Some(haproxy(&pair, id)));
    pair.start(&services(&format!("{lines}\n{TCP_CHECK}")));
    let clients = Clients::start(&pair.network.client);
    for (id, proxy) in MEMBERS.into_iter().zip(&mut proxies) {
        let name = format!("lb{id}");
        let done = pair.run_ok(id, &["drain", "--member", &name, "--wait", "--deadline", "1m"]);
        assert!(done.contains("can be stopped: its VIPs have moved"), "{done}");
        *proxy = None;
        pair.stop(id);
        *proxy = Some(haproxy(&pair, id));
        pair.spawn(id);
        until("the daemon is ready", || pair.ask(id, "/healthz")["ready"] == true);
        pair.run_ok(id, &["undrain", "--member", &name]);
        pair.until_settled();
        std::thread::sleep(LIFETIME / 2);
    }
    let outcome = clients.finish();
    assert_eq!((outcome.broken, outcome.failed), (0, 0), "{outcome:?}");
    assert!(outcome.served.iter().all(|count| *count >= LONG_CONNECTIONS), "{outcome:?}");
    assert_eq!(pair.problems(1), [""; 0]);
}

#[test]
fn maintenance_breaks_no_connection() {
    maintain_with_phalanx("");
}

#[test]
fn maintenance_breaks_no_connection_with_one_active_member() {
    maintain_with_phalanx("active = \"one\"\non_move = \"keep\"\ngroup = \"pair\"\npreempt = false");
}

/// Starts keepalived with `nopreempt`, so that it moves the VIPs as seldom as it can.
fn keepalived(pair: &Pair, id: u32) -> KillOnDrop {
    let instance = |family: Family| {
        let vip = family.vip();
        format!(
            "vrrp_instance {family:?} {{\n state BACKUP\n nopreempt\n interface eth0\n virtual_router_id 51\n priority {}\n \
             virtual_ipaddress {{\n  {vip}\n }}\n}}\n",
            200 - 50 * id
        )
    };
    let group = "vrrp_sync_group pair {\n group {\n  V4\n  V6\n }\n}\n";
    start_keepalived(pair, id, &(FAMILIES.map(instance).concat() + group))
}

pub(super) fn start_keepalived(pair: &Pair, id: u32, configuration: &str) -> KillOnDrop {
    keepalived_on(pair.host(id), pair.directory.path(), id, configuration)
}

pub(crate) fn keepalived_on(
    host: &Netns,
    directory: &std::path::Path,
    id: u32,
    configuration: &str,
) -> KillOnDrop {
    let path = |ending: &str| directory.join(format!("keepalived{id}.{ending}"));
    std::fs::write(path("conf"), configuration).unwrap();
    let mut command = Command::new("keepalived");
    command.args(["--dont-fork", "--vrrp", "--no-syslog", "--log-console", "--use-file"]).arg(path("conf"));
    command.arg("--pid").arg(path("pid")).arg("--vrrp_pid").arg(path("vrrp.pid"));
    command.stdout(Stdio::null()).stderr(std::fs::File::create(path("log")).unwrap());
    KillOnDrop(host.spawn(&mut command).expect("keepalived"))
}

/// The comparison in the README. It also shows that the clients notice broken connections.
#[test]
fn same_maintenance_with_keepalived_breaks_all_open_connections_twice() {
    let pair = Pair::new();
    let _application = application(&pair);
    let mut proxies = MEMBERS.map(|id| Some(haproxy(&pair, id)));
    let first = keepalived(&pair, 1);
    until_served_by(&pair.network.client, &[1]);
    let mut daemons = [first, keepalived(&pair, 2)];
    std::thread::sleep(LIFETIME / 2);
    let clients = Clients::start(&pair.network.client);
    for ((id, proxy), daemon) in MEMBERS.into_iter().zip(&mut proxies).zip(&mut daemons) {
        // On SIGTERM, keepalived hands the VIPs over at once.
        assert!(Command::new("kill").arg(daemon.0.id().to_string()).status().unwrap().success());
        daemon.0.wait().unwrap();
        std::thread::sleep(LIFETIME);
        *proxy = None;
        *proxy = Some(haproxy(&pair, id));
        *daemon = keepalived(&pair, id);
        std::thread::sleep(LIFETIME / 2);
    }
    let outcome = clients.finish();
    // A few clients are between two connections when the VIPs move.
    assert!(outcome.broken > LONG_CONNECTIONS * 3 / 2, "{outcome:?}");
}
