//! Measures the CPU time and memory that health checks cost a daemon, beside HAProxy with the same checks.
//!
//! Each program gets a member and a backend host of its own, in network namespaces. All run at the same time, so the
//! machine's load affects them equally. The backend's kernel counts the checks. On a veth pair it handles each packet
//! within the daemon's `send`, so the daemon's time includes that work.

use std::fmt::Write as _;
use std::fs;
use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Parser;
use phalanx_integration::{Daemons, KillOnDrop, SiteDirectory};
use phalanx_lab::metrics;
use phalanx_lab::netns::Netns;
use phalanx_linux::{Address, Veth, prepare_xdp_peer};

/// The time limit for a daemon's start.
const START_WITHIN: Duration = Duration::from_secs(120);

/// How often the server polls its sockets. It does not wait on them, because the daemon would pay for waking it.
const SERVER_PERIOD: Duration = Duration::from_millis(2);

/// The kind of the baseline run, which has the same services without checks.
const UNCHECKED: &str = "none";

#[derive(Debug, Parser)]
#[command(name = "cargo xtask bench checks --")]
struct Options {
    /// A binary to measure. Repeat it to compare several. Default: a release build of the workspace.
    #[arg(long, value_name = "FILE")]
    program: Vec<PathBuf>,
    /// The forwarders to measure.
    #[arg(long, value_delimiter = ',', default_value = "rawsock,xdp", value_parser = ["rawsock", "tc", "xdp"])]
    forwarder: Vec<String>,
    /// The kinds of check to measure. https needs the openssl command.
    #[arg(long, value_delimiter = ',', default_value = "tcp,http", value_parser = ["tcp", "http", "https"])]
    kind: Vec<String>,
    /// The number of services.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u8).range(1..=250))]
    services: u8,
    /// The number of backends, which all services have in common.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u8).range(1..=250))]
    backends: u8,
    /// The number of VIPs. Services on one VIP have identical checks. Default: one for each service.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=250))]
    vips: Option<u8>,
    /// The interval of the checks, in seconds.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=600))]
    interval: u64,
    /// The duration of each measurement, in seconds. One interval of warm-up precedes it.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    seconds: u64,
}

/// One program's figures for one kind of check.
struct Figures {
    checks_per_second: f64,
    /// CPU seconds per second.
    cpu: f64,
    rss_kb: f64,
    /// The checks that failed since the start, counted for each service. HAProxy's are not read.
    failed: Option<f64>,
}

fn main() -> Result<()> {
    let mut options = Options::parse();
    if options.program.is_empty() {
        options.program.push(phalanx_integration::program());
    }
    let Options { services, backends, interval, .. } = options;
    println!("{services} services × {backends} backends, checked every {interval} s.");
    println!("\"net\" and \"kB/backend\" exclude what the daemon needs without checks.\n");
    println!(
        "forwarder  kind   checks/s  CPU %  µs/check    net  RSS MB  kB/backend  failed  ÷ HAProxy  program"
    );
    for forwarder in &options.forwarder {
        let baseline = measure(&options, forwarder, UNCHECKED)?;
        for kind in &options.kind {
            let figures = measure(&options, forwarder, kind)?;
            let per_check = |figures: &Figures| figures.cpu * 1e6 / figures.checks_per_second;
            let reference = per_check(figures.last().context("HAProxy was not measured")?);
            let programs = options.program.iter().map(|program| program.display().to_string());
            for ((figures, base), program) in
                figures.iter().zip(&baseline).zip(programs.chain(["HAProxy".to_owned()]))
            {
                let Figures { checks_per_second, cpu, rss_kb, failed } = figures;
                ensure!(*checks_per_second > 0.0, "no check of {program} reached a backend");
                println!(
                    "{forwarder:9}  {kind:5}  {checks_per_second:8.0}  {:5.1}  {:8.1}  {:5.1}  {:6.0}  {:10.1}  \
                     {:>6}  {:9.2}  {program}",
                    cpu * 100.0,
                    per_check(figures),
                    (cpu - base.cpu) * 1e6 / checks_per_second,
                    rss_kb / 1000.0,
                    (rss_kb - base.rss_kb) / (f64::from(services) * f64::from(backends)),
                    failed.map(|failed| failed.to_string()).unwrap_or_default(),
                    per_check(figures) / reference,
                );
            }
        }
    }
    Ok(())
}

/// Returns the figures of each program, and then those of HAProxy.
fn measure(options: &Options, forwarder: &str, kind: &str) -> Result<Vec<Figures>> {
    let programs = options.program.iter().map(|program| Some(program.as_path())).chain([None]);
    let start = |program| CheckedHosts::start(options, program, forwarder, kind);
    let mut sites = programs.map(start).collect::<Result<Vec<_>>>()?;
    sites.iter_mut().try_for_each(CheckedHosts::wait_until_ready)?;
    // After one interval every backend has had its first check.
    sleep(Duration::from_secs(if kind == UNCHECKED { 0 } else { options.interval } + 1));
    let sample = |site: &CheckedHosts| Ok((Instant::now(), site.cpu_seconds()?, site.connections()?));
    let before = sites.iter().map(sample).collect::<Result<Vec<_>>>()?;
    sleep(Duration::from_secs(options.seconds));
    let after = sites.iter().map(sample).collect::<Result<Vec<_>>>()?;
    let figures = |(site, (before, after)): (&CheckedHosts, (Sample, Sample))| {
        let seconds = (after.0 - before.0).as_secs_f64();
        Ok(Figures {
            checks_per_second: (after.2 - before.2) / seconds,
            cpu: (after.1 - before.1) / seconds,
            // Read before the metrics, whose text takes megabytes.
            rss_kb: site.rss_kb()?,
            failed: site.failed_checks()?,
        })
    };
    sites.iter().zip(before.into_iter().zip(after)).map(figures).collect()
}

/// A time, with the CPU seconds that the daemon has used and the connections that the backends have accepted by then.
type Sample = (Instant, f64, f64);

/// A load balancer, and one host that has the addresses of all backends and all VIPs.
struct CheckedHosts {
    checker: Checker,
    backend_host: Netns,
    _server: Server,
}

/// The program that runs the checks.
enum Checker {
    Member(Box<Daemons>),
    Haproxy { process: KillOnDrop, _host: Arc<Netns>, _directory: Box<SiteDirectory> },
}

impl CheckedHosts {
    /// Starts a member with `program`, or HAProxy without one.
    fn start(options: &Options, program: Option<&Path>, forwarder: &str, kind: &str) -> Result<Self> {
        let (member_host, backend_host) = (Arc::new(Netns::new("member")?), Netns::new("backends")?);
        backend_host.sysctl(&[("net/ipv4/conf/all/arp_announce", "2")])?;
        let peer_netns = Some(backend_host.as_fd());
        let veth = Veth { name: "eth0", peer: "eth0", peer_netns, mtu: None, mac: None, peer_mac: None };
        member_host.netlink()?.create_veth(&veth)?;
        add_addresses(&member_host, "eth0", 16, [[10, 0, 0, 1]])?;
        add_addresses(&backend_host, "eth0", 16, (1..=options.backends).map(|last| [10, 0, 1, last]))?;
        add_addresses(&backend_host, "lo", 32, (1..=250).map(|last| [192, 0, 2, last]))?;
        if forwarder == "xdp" {
            backend_host.enter(|| prepare_xdp_peer("eth0"))??;
        }
        let directory = SiteDirectory::temporary();
        let server = Server::start(&backend_host, kind, directory.path())?;
        let Some(program) = program else {
            let file = directory.path().join("haproxy.cfg");
            fs::write(&file, haproxy_configuration(options, kind)?)?;
            let mut command = Command::new("haproxy");
            command.args(["-db", "-f"]).arg(file).stdin(Stdio::null());
            let process =
                KillOnDrop(member_host.spawn(&mut command).context("this benchmark needs HAProxy")?);
            let checker = Checker::Haproxy { process, _host: member_host, _directory: Box::new(directory) };
            return Ok(Self { checker, backend_host, _server: server });
        };
        let text = configuration(options, forwarder, kind, &directory.key())?;
        let mut daemons = Daemons::new(vec![member_host], program, directory);
        daemons.member(1).configure(&daemons.member(1).with_socket(&text))?;
        daemons.spawn(1);
        Ok(Self { checker: Checker::Member(Box::new(daemons)), backend_host, _server: server })
    }

    fn wait_until_ready(&mut self) -> Result<()> {
        let Checker::Member(daemons) = &mut self.checker else { return Ok(()) };
        let began = Instant::now();
        while !daemons.get(1, "/healthz").is_ok_and(|(status, _)| status == 200) {
            if let Some(exit) = daemons.member_mut(1).poll_exit()? {
                bail!(exit);
            }
            ensure!(
                began.elapsed() < START_WITHIN,
                "the member is not ready{}",
                daemons.member(1).log_tail()
            );
            sleep(Duration::from_millis(100));
        }
        Ok(())
    }

    fn process_directory(&self) -> Result<PathBuf> {
        let pid = match &self.checker {
            Checker::Member(daemons) => daemons.pid(1).context("the member is not running")?,
            Checker::Haproxy { process, .. } => process.0.id(),
        };
        Ok(format!("/proc/{pid}").into())
    }

    fn cpu_seconds(&self) -> Result<f64> {
        let mut nanoseconds = 0.0;
        for thread in fs::read_dir(self.process_directory()?.join("task"))? {
            nanoseconds += first_number(&fs::read_to_string(thread?.path().join("schedstat"))?)?;
        }
        Ok(nanoseconds / 1e9)
    }

    fn rss_kb(&self) -> Result<f64> {
        let status = fs::read_to_string(self.process_directory()?.join("status"))?;
        first_number(status.split_once("VmRSS:").context("the program has exited")?.1)
    }

    /// The number of handshakes that the backends have completed.
    fn connections(&self) -> Result<f64> {
        let text = self.backend_host.enter(|| fs::read_to_string("/proc/thread-self/net/snmp"))??;
        let mut lines = text.lines().filter(|line| line.starts_with("Tcp:")).map(|line| line.split(' '));
        let (names, values) = lines.next().zip(lines.next()).context("the kernel has no TCP counters")?;
        let counter = names.zip(values).find(|(name, _)| *name == "PassiveOpens");
        first_number(counter.context("the kernel does not count PassiveOpens")?.1)
    }

    fn failed_checks(&self) -> Result<Option<f64>> {
        let Checker::Member(daemons) = &self.checker else { return Ok(None) };
        let (_, text) = daemons.get(1, "/metrics")?;
        let is_failure = |name: &str| {
            name.starts_with("phalanx_health_checks") && metrics::label(name, "result") == Some("bad")
        };
        Ok(Some(
            metrics::samples(&text)
                .filter(|(name, _)| is_failure(name))
                .fold(0.0, |sum, (_, value)| sum + value),
        ))
    }
}

fn first_number(text: &str) -> Result<f64> {
    Ok(text.split_whitespace().next().unwrap_or_default().parse()?)
}

fn add_addresses(host: &Netns, link: &str, prefix: u8, all: impl IntoIterator<Item = [u8; 4]>) -> Result<()> {
    let mut netlink = host.netlink()?;
    let index = netlink.link(link)?.index;
    for address in all {
        netlink.add_address(&Address { index, address: IpAddr::from(address), prefix })?;
    }
    Ok(netlink.set_up(index)?)
}

fn configuration(options: &Options, forwarder: &str, kind: &str, key: &Path) -> Result<String> {
    let pin_dir = if forwarder == "rawsock" { "" } else { "pin_dir = \"\"" };
    let mut text = format!(
        "[member]\nid = 1\naddress = \"10.0.0.1\"\n[cluster]\nname = \"bench\"\nkey_file = {key:?}\n\
         hash_seed = \"371d25bb72b81d4686db68c7e93c1128\"\n[forwarder]\nkind = \"{forwarder}\"\n\
         interfaces = [\"eth0\"]\nmax_flows = 65536\n{pin_dir}\n[admin]\nlisten = \"{}\"\n",
        metrics::ADMIN
    );
    for service in 0..options.services {
        let (last, port) = (1 + service % options.vips.unwrap_or(u8::MAX), 1000 + u16::from(service));
        writeln!(
            text,
            "[[service]]\nname = \"s{service}\"\naddress = \"192.0.2.{last}\"\nport = {port}\nmethod = \"l2\""
        )?;
        if kind != UNCHECKED {
            let interval = options.interval;
            writeln!(
                text,
                "[service.health]\nkind = \"{kind}\"\nport = {}\ninterval = \"{interval}s\"",
                Server::PORT
            )?;
        }
        for backend in 1..=options.backends {
            writeln!(text, "[[service.backend]]\naddress = \"10.0.1.{backend}\"")?;
        }
    }
    Ok(text)
}

/// HAProxy checks the backends' own addresses, and shares no checks between services.
fn haproxy_configuration(options: &Options, kind: &str) -> Result<String> {
    let mut text = "global\n maxconn 100\ndefaults\n mode tcp\n timeout connect 5s\n timeout client 1m\n \
                    timeout server 1m\nfrontend unused\n bind 10.0.0.1:1000\n"
        .to_owned();
    let check = match kind {
        UNCHECKED => String::new(),
        "https" => format!("check inter {}s check-ssl verify none", options.interval),
        _ => format!("check inter {}s", options.interval),
    };
    for service in 0..options.services {
        writeln!(text, "backend s{service}")?;
        if kind.starts_with("http") {
            writeln!(text, " option httpchk GET /")?;
        }
        for backend in 1..=options.backends {
            writeln!(text, " server b{backend} 10.0.1.{backend}:{} {check}", Server::PORT)?;
        }
    }
    Ok(text)
}

/// The server that answers the checks. Dropping the value stops it.
enum Server {
    /// A thread that runs while the listener exists.
    Plain {
        _listener: Arc<TcpListener>,
    },
    Tls(Child),
}

impl Server {
    const PORT: u16 = 8000;

    fn start(host: &Netns, kind: &str, directory: &Path) -> Result<Self> {
        if kind == "https" {
            let openssl = |arguments: &str| {
                let mut command = Command::new("openssl");
                command.args(arguments.split(' ')).current_dir(directory);
                host.spawn(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()))
            };
            let request = "req -x509 -nodes -subj /CN=bench -newkey ed25519 -keyout tls.key -out tls.crt";
            ensure!(openssl(request)?.wait()?.success(), "openssl cannot create a certificate");
            let serve = format!("s_server -4 -accept {} -www -key tls.key -cert tls.crt", Self::PORT);
            return Ok(Self::Tls(openssl(&serve)?));
        }
        let listener = Arc::new(host.listen((Ipv4Addr::UNSPECIFIED, Self::PORT).into(), 4096)?);
        let weak = Arc::downgrade(&listener);
        std::thread::spawn(move || {
            let mut waiting = Vec::new();
            while let Some(listener) = weak.upgrade() {
                let accepted = listener.incoming().map_while(Result::ok);
                waiting.extend(accepted.filter(|stream| stream.set_nonblocking(true).is_ok()));
                waiting.retain_mut(|stream| !respond(stream));
                sleep(SERVER_PERIOD);
            }
        });
        Ok(Self::Plain { _listener: listener })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Self::Tls(child) = self {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// Answers the request if it has arrived. Returns true if the connection is finished.
fn respond(stream: &mut TcpStream) -> bool {
    match stream.read(&mut [0; 1024]) {
        Ok(1..) => {
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n");
            true
        }
        result => !result.is_err_and(|error| error.kind() == ErrorKind::WouldBlock),
    }
}
