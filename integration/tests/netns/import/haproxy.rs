//! HAProxy and the services that are imported from its file choose the same servers, through failures and recoveries.
//!
//! The servers imitate the status endpoints of Patroni, Galera's agent, Redis and an API server. A client's connection to
//! one gets the server's index.

use std::collections::BTreeSet;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use phalanx_integration::server::Server;
use phalanx_integration::{KillOnDrop, Site, program, text, until};

const PASSWORD: &str = "hunter2";

/// Enough to reach each of three servers, except once in 10^8 times.
const CONNECTIONS: usize = 48;

/// Each `SERVERS` line stands for three servers, with its words as the options of each.
const FILE: &str = r#"
defaults
    timeout connect 2s
    timeout client 1m
    timeout server 1m
    timeout check 3s
    default-server check inter 200 fall 2
listen writes
    bind "${VIP}:5000"
    option httpchk /primary
    default-server port 8008 on-marked-down shutdown-sessions
    SERVERS - - -
listen reads
    bind "${VIP}:5001"
    option httpchk
    http-check send uri /replica
    http-check expect status 200
    default-server port 8008
    SERVERS - - -
listen galera
    bind "${VIP}:3306"
    balance leastconn
    option httpchk
    default-server port 9200
    SERVERS - backup backup
listen redis
    bind "${VIP}:6379"
    option tcp-check
    tcp-check send "AUTH ${REDIS_PASSWORD}\r\n"
    tcp-check expect string +OK
    tcp-check send INFO\ replication\r\n
    tcp-check expect string role:master
    tcp-check send QUIT\r\n
    tcp-check expect string +OK
    default-server port 6379
    SERVERS - - -
frontend api
    bind "${VIP}:6443"
    default_backend api
backend api
    option httpchk HEAD /readyz
    default-server port 6443
    SERVERS - - disabled
"#;
const PORTS: [u16; 5] = [5000, 5001, 3306, 6379, 6443];
const DATA_PORT: u16 = 7000;

const DOWN: u8 = 0;
const REPLICA: u8 = 1;
const PRIMARY: u8 = 2;

/// The servers' states, and the servers that each of [`PORTS`] then uses.
const STEPS: [([u8; 3], [&[u8]; 5]); 5] = [
    ([PRIMARY, REPLICA, REPLICA], [&[0], &[1, 2], &[0], &[0], &[0, 1]]),
    ([DOWN, PRIMARY, REPLICA], [&[1], &[2], &[1], &[1], &[1]]),
    ([DOWN, DOWN, PRIMARY], [&[2], &[], &[2], &[2], &[]]),
    ([DOWN, DOWN, DOWN], [&[], &[], &[], &[], &[]]),
    ([REPLICA, REPLICA, PRIMARY], [&[2], &[0, 1], &[0], &[2], &[0, 1]]),
];

fn respond(mut stream: &TcpStream, port: u16, index: u8, state: u8) -> io::Result<()> {
    let mut lines = BufReader::new(stream).lines().map_while(Result::ok);
    let status = match port {
        DATA_PORT => return stream.write_all(&[index]),
        6379 => {
            let mut is_known = false;
            for line in lines {
                is_known |= line == format!("AUTH {PASSWORD}");
                let reply = match line.as_str() {
                    _ if !is_known || state == DOWN => format!("-ERR cannot run {line}\r\n"),
                    "INFO replication" => {
                        format!("role:{}\r\n", if state == PRIMARY { "master" } else { "slave" })
                    }
                    _ => "+OK\r\n".to_owned(),
                };
                stream.write_all(reply.as_bytes())?;
            }
            return Ok(());
        }
        // Galera's agent does not wait for the request.
        9200 if state != DOWN => 200,
        9200 => 503,
        _ => match (lines.next().unwrap_or_default().rsplit_once(' ').unwrap_or_default().0, state) {
            ("OPTIONS /primary", PRIMARY) | ("OPTIONS /replica", REPLICA) => 200,
            ("HEAD /readyz", PRIMARY | REPLICA) => 204,
            _ => 503,
        },
    };
    stream.write_all(format!("HTTP/1.0 {status} X\r\nContent-Length: 0\r\n\r\n").as_bytes())?;
    io::copy(&mut stream, &mut io::sink()).map(drop)
}

fn start_servers(site: &Site) -> [Arc<AtomicU8>; 3] {
    [0, 1, 2].map(|index: u8| {
        let state = Arc::new(AtomicU8::new(DOWN));
        let host = &site.world.backends[usize::from(index)];
        for port in [DATA_PORT, 8008, 9200, 6379, 6443] {
            let state = Arc::clone(&state);
            let serve = move |stream: &TcpStream| respond(stream, port, index, state.load(Ordering::Relaxed));
            Server::start(&host.netns, (host.v4, port).into(), serve).detach();
        }
        state
    })
}

fn haproxy_file(site: &Site) -> String {
    let server = |(number, option): (u32, &str)| {
        format!(
            "server s{number} {}:{DATA_PORT} {}\n",
            site.backend_address(number),
            option.trim_matches('-')
        )
    };
    let expand = |line: &str| match line.trim().strip_prefix("SERVERS ") {
        Some(options) => (1..).zip(options.split(' ')).map(server).collect(),
        None => format!("{line}\n"),
    };
    FILE.lines().map(expand).collect()
}

fn servers_behind(site: &Site, socket: SocketAddr) -> Vec<u8> {
    const TIMEOUT: Duration = Duration::from_secs(2);
    let server = || {
        let mut stream = site.client().connect(socket, TIMEOUT).ok()?;
        let mut index = [0];
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.read_exact(&mut index).ok().map(|()| index[0])
    };
    Vec::from_iter((0..CONNECTIONS).map_while(|_| server()).collect::<BTreeSet<u8>>())
}

#[test]
fn imported_services_choose_the_servers_that_haproxy_does() {
    let mut site = Site::builder(2).backends(3).on_link().build();
    site.file.member_lines = "answer_arp = true".to_owned();
    let states = start_servers(&site);
    let file = site.directory.path().join("haproxy.cfg");
    std::fs::write(&file, haproxy_file(&site)).unwrap();

    let mut haproxy = Command::new("haproxy");
    haproxy.args(["-db", "-q", "-f"]).arg(&file).env("VIP", "127.0.0.1").env("REDIS_PASSWORD", PASSWORD);
    let _haproxy = KillOnDrop(site.client().spawn(&mut haproxy).expect("HAProxy"));
    let mut import = Command::new(program());
    import
        .args(["import", "--services-only", "--source", "10.0.1.224/28", "--key-file"])
        .arg(site.directory.key());
    import.arg(&file).env("VIP", site.vip(0).ip().to_string()).env("REDIS_PASSWORD", PASSWORD);
    let imported = import.output().expect("the program");
    assert!(imported.status.success(), "{imported:?}");
    let services = text(&imported.stdout);
    site.start(&services);

    let until_used = |socket: SocketAddr, expected: &[u8]| {
        until(&format!("{socket} uses {expected:?}"), || servers_behind(&site, socket) == expected);
    };
    for (step, expected) in STEPS {
        states.iter().zip(step).for_each(|(state, next)| state.store(next, Ordering::Relaxed));
        for (port, expected) in PORTS.into_iter().zip(expected) {
            until_used(([127, 0, 0, 1], port).into(), expected);
            until_used(site.vip(port), expected);
        }
        // A server that is down repeats the request in its error.
        let shown = [
            site.run_ok(1, &["services", "--json"]),
            site.run_ok(1, &["export", "--source", "all"]),
            site.log(1),
        ]
        .concat();
        assert!(shown.contains("send_file") && !shown.contains(PASSWORD), "{shown}");
    }

    // Negative control: with Phalanx's defaults, neither the method nor the status fits.
    let is_kept =
        |line: &&str| !line.starts_with("method = \"OPTIONS\"") && !line.starts_with("expect_status");
    let with_defaults = services.lines().filter(is_kept).collect::<Vec<_>>().join("\n");
    site.ids().for_each(|member| site.reload(member, &with_defaults));
    until_used(site.vip(5000), &[]);
    until_used(site.vip(6443), &[]);

    let applied = site.directory.path().join("services.toml");
    std::fs::write(
        &applied,
        services.replace("name = \"", "name = \"other-").replace(&site.vip(0).ip().to_string(), "192.0.2.77"),
    )
    .unwrap();
    let refused = site.phalanx(1, &["apply", applied.to_str().unwrap()]);
    assert!(
        !refused.status.success()
            && text(&refused.stderr).contains("only the configuration file may name one")
    );
}
