//! Runs BIRD, FRR or GoBGP from Debian in a namespace, and asks it what it has learned.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};

use phalanx_lab::netns::Netns;
use serde_json::Value;
use tempfile::TempDir;

use crate::{KillOnDrop, PrintLogsOnPanic, SOON, open_directory, output, text, until};

/// The router's AS number.
pub const ROUTER_ASN: u32 = 65_000;

/// A BGP implementation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Implementation {
    /// Debian's `bird2`.
    Bird,
    /// Debian's `frr`.
    Frr,
    /// Debian's `gobgpd`, which has no BFD.
    GoBgp,
}

/// The router's settings for one member. An IPv6 neighbour has both address families.
#[derive(Clone, Debug)]
pub struct Neighbour {
    /// The member's address.
    pub address: IpAddr,
    /// The member's AS number.
    pub asn: u32,
    /// The TCP MD5 password.
    pub password: Option<&'static str>,
    /// Runs BFD with the implementation's default timers.
    pub bfd: bool,
    /// The member is not on the router's link.
    pub multihop: bool,
    /// Further lines for BIRD's protocol.
    pub bird_lines: String,
}

impl Neighbour {
    /// An external neighbour in AS 65001.
    pub const fn new(address: IpAddr) -> Self {
        Self { address, asn: 65_001, password: None, bfd: false, multihop: false, bird_lines: String::new() }
    }
}

/// A route as the router reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Learned {
    /// The first next hop.
    pub next_hop: String,
    /// The AS numbers, separated by spaces.
    pub path: String,
    /// The origin is IGP.
    pub is_igp: bool,
    /// The standard communities, followed by the large ones, as numbers with colons.
    pub communities: Vec<String>,
    /// The multi-exit discriminator.
    pub med: Option<u64>,
    /// The local preference, unless it is absent or 100.
    pub local_pref: Option<u64>,
}

/// A running router. It is killed on drop.
#[derive(Debug)]
pub struct BgpRouter {
    implementation: Implementation,
    netns: Netns,
    processes: Vec<(&'static str, KillOnDrop)>,
    _logs: PrintLogsOnPanic,
    directory: TempDir,
}

impl BgpRouter {
    /// Starts a router that waits for these neighbours, and returns once it answers queries.
    pub fn start(implementation: Implementation, netns: &Netns, neighbours: &[Neighbour]) -> Self {
        match implementation {
            Implementation::Bird => Self::bird(netns, neighbours, ""),
            Implementation::Frr => Self::frr(netns, neighbours),
            Implementation::GoBgp => Self::gobgp(netns, neighbours),
        }
    }

    /// Starts BIRD with further top-level lines. Its protocols are named `member1` and so on, and export all routes.
    pub fn bird(netns: &Netns, neighbours: &[Neighbour], lines: &str) -> Self {
        let mut config = format!("log stderr all;\nrouter id 10.0.1.1;\nprotocol device {{ }}\n{lines}\n");
        if neighbours.iter().any(|neighbour| neighbour.bfd) {
            config += "protocol bfd { }\n";
        }
        for (Neighbour { address, asn, password, bfd, multihop, bird_lines }, number) in
            neighbours.iter().zip(1..)
        {
            let policy = "import all; export where source = RTS_STATIC;";
            let channels = if address.is_ipv4() {
                format!("ipv4 {{ {policy} }};")
            } else {
                format!("ipv4 {{ {policy} extended next hop; }}; ipv6 {{ {policy} }};")
            };
            let password = password.map(|password| format!("password \"{password}\";")).unwrap_or_default();
            let (bfd, hops) =
                (if *bfd { "on" } else { "off" }, if *multihop { "multihop" } else { "direct" });
            let _ = writeln!(
                config,
                "protocol bgp member{number} {{ local as {ROUTER_ASN}; neighbor {address} as {asn}; passive; {hops}; \
                 bfd {bfd}; error wait time 1, 2; {password} {bird_lines} {channels} }}"
            );
        }
        let mut router = Self::new(Implementation::Bird, netns);
        router.spawn("/usr/sbin/", "bird", &config, "-f -c {config} -s {directory}/bird.ctl");
        until("BIRD answers", || router.ask("show status").contains("up and running"));
        router
    }

    fn frr(netns: &Netns, neighbours: &[Neighbour]) -> Self {
        let mut config =
            format!("router bgp {ROUTER_ASN}\n bgp router-id 10.0.1.1\n no bgp ebgp-requires-policy\n");
        for Neighbour { address, asn, password, bfd, multihop, .. } in neighbours {
            let lines = [
                Some(format!("remote-as {asn}")),
                Some("passive".to_owned()),
                password.map(|password| format!("password {password}")),
                multihop.then(|| "ebgp-multihop 5".to_owned()),
                bfd.then(|| "bfd".to_owned()),
                address.is_ipv6().then(|| "capability extended-nexthop".to_owned()),
            ];
            for line in lines.into_iter().flatten() {
                let _ = writeln!(config, " neighbor {address} {line}");
            }
            if address.is_ipv6() {
                let _ = writeln!(
                    config,
                    " address-family ipv6 unicast\n  neighbor {address} activate\n exit-address-family"
                );
            }
        }
        Self::frr_with(netns, &config)
    }

    /// Starts FRR with this configuration of `bgpd`.
    pub fn frr_with(netns: &Netns, config: &str) -> Self {
        let mut router = Self::new(Implementation::Frr, netns);
        let common =
            "-f {config} -i {config}.pid -z {directory}/zserv --vty_socket {directory} -P 0 --log stdout";
        for (name, config, more) in
            [("zebra", "", ""), ("bfdd", "", " --bfdctl {directory}/bfd"), ("bgpd", config, "")]
        {
            router.spawn("/usr/lib/frr/", name, config, &format!("{common}{more}"));
            until("the FRR daemon runs", || router.directory.path().join(format!("{name}.vty")).exists());
        }
        router
    }

    fn gobgp(netns: &Netns, neighbours: &[Neighbour]) -> Self {
        let mut config = format!("[global.config]\nas = {ROUTER_ASN}\nrouter-id = \"10.0.1.1\"\n");
        for Neighbour { address, asn, password, multihop, .. } in neighbours {
            let _ = writeln!(
                config,
                "[[neighbors]]\n[neighbors.config]\nneighbor-address = \"{address}\"\npeer-as = {asn}\nauth-password = \"{}\"\n\
                 [neighbors.transport.config]\npassive-mode = true\n\
                 [neighbors.ebgp-multihop.config]\nenabled = {multihop}\nmultihop-ttl = 5",
                password.unwrap_or_default()
            );
            for family in ["ipv4", "ipv6"].into_iter().take(if address.is_ipv4() { 1 } else { 2 }) {
                let _ =
                    writeln!(config, "[[neighbors.afi-safis]]\nconfig.afi-safi-name = \"{family}-unicast\"");
            }
        }
        let mut router = Self::new(Implementation::GoBgp, netns);
        router.spawn(
            "/usr/bin/",
            "gobgpd",
            &config,
            "-t toml -f {config} --api-hosts 127.0.0.1:50051 --pprof-disable",
        );
        until("GoBGP answers", || router.ask("neighbor").contains("Active"));
        router
    }

    fn new(implementation: Implementation, netns: &Netns) -> Self {
        let (directory, netns) = (open_directory(), netns.try_clone().expect("the namespace"));
        Self {
            implementation,
            netns,
            processes: Vec::new(),
            _logs: PrintLogsOnPanic(directory.path().into()),
            directory,
        }
    }

    fn spawn(&mut self, location: &str, name: &'static str, config: &str, arguments: &str) {
        let directory = self.directory.path().display().to_string();
        let (path, log) = (
            format!("{directory}/{name}.conf"),
            File::create(format!("{directory}/{name}.log")).expect("a log"),
        );
        fs::write(&path, config).expect("write");
        let mut command = Command::new(format!("{location}{name}"));
        command.args(arguments.replace("{config}", &path).replace("{directory}", &directory).split(' '));
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("the log")).stderr(log);
        let child = self.netns.spawn(&mut command).expect("Debian's packages bird2, frr and gobgpd");
        self.processes.push((name, KillOnDrop(child)));
    }

    /// Runs a command of the router's client, and returns its output.
    pub fn ask(&self, words: &str) -> String {
        let directory = self.directory.path().display();
        let (program, arguments) = match self.implementation {
            Implementation::Bird => {
                ("/usr/sbin/birdc", vec!["-s".to_owned(), format!("{directory}/bird.ctl"), words.to_owned()])
            }
            Implementation::Frr => return self.ask_frr(words).expect("bgpd answers"),
            Implementation::GoBgp => ("gobgp", words.split(' ').map(str::to_owned).collect()),
        };
        text(&output(&self.netns, Command::new(program).args(arguments)).stdout)
    }

    /// Returns the log of one of the router's processes.
    pub fn log(&self, process: &str) -> String {
        fs::read_to_string(self.directory.path().join(format!("{process}.log"))).expect("the log")
    }

    /// Changes the configuration of FRR's `bgpd`.
    pub fn configure_frr(&self, lines: &[&str]) {
        let mut command = Command::new("vtysh");
        command.arg("--vty_socket").arg(self.directory.path()).args(["-d", "bgpd", "-c", "configure"]);
        crate::stdout_of(&self.netns, command.args(lines.iter().flat_map(|line| ["-c", line])));
    }

    /// Speaks the protocol of vtysh, whose start would take longer than the events that tests wait for.
    fn ask_frr(&self, words: &str) -> io::Result<String> {
        let mut socket = UnixStream::connect(self.directory.path().join("bgpd.vty"))?;
        socket.set_read_timeout(Some(SOON))?;
        socket.write_all(format!("{words}\0").as_bytes())?;
        let mut reply = Vec::new();
        BufReader::new(socket).read_until(0, &mut reply)?;
        reply.pop();
        Ok(text(&reply))
    }

    /// Returns the router's first route to a VIP.
    pub fn route(&self, vip: IpAddr) -> Option<Learned> {
        let (family, prefix) =
            if vip.is_ipv4() { ("ipv4", format!("{vip}/32")) } else { ("ipv6", format!("{vip}/128")) };
        let json = |words: String| serde_json::from_str::<Value>(&self.ask(&words)).ok();
        let mut route = match self.implementation {
            Implementation::Bird => of_bird(&self.ask(&format!("show route all {prefix}"))),
            Implementation::Frr => {
                of_frr(&json(format!("show bgp {family} unicast {prefix} json"))?["paths"][0])
            }
            Implementation::GoBgp => {
                of_gobgp(json(format!("-j global rib -a {family}"))?[&prefix][0]["attrs"].as_array()?)
            }
        }?;
        route.local_pref.take_if(|preference| *preference == 100);
        Some(route)
    }
}

impl Drop for BgpRouter {
    fn drop(&mut self) {
        // FRR's daemons have a directory for crash logs, which only an orderly exit removes.
        for (name, process) in self.processes.iter().filter(|_| self.implementation == Implementation::Frr) {
            let _ = fs::remove_dir_all(format!("/var/tmp/frr/{name}.{}", process.0.id()));
        }
    }
}

fn of_bird(text: &str) -> Option<Learned> {
    let field = |name: &str| {
        text.lines().find_map(|line| line.trim().strip_prefix(&format!("BGP.{name}:"))).map(str::trim)
    };
    let lists = [field("community"), field("large_community")].map(Option::unwrap_or_default).concat();
    let communities = lists.replace([' ', '('], "").replace(',', ":");
    Some(Learned {
        next_hop: field("next_hop")?.split(' ').find(|hop| *hop != "::")?.to_owned(),
        path: field("as_path")?.to_owned(),
        is_igp: field("origin")? == "IGP",
        communities: communities.split_terminator(')').map(str::to_owned).collect(),
        med: field("med").and_then(|value| value.parse().ok()),
        local_pref: field("local_pref").and_then(|value| value.parse().ok()),
    })
}

fn of_frr(path: &Value) -> Option<Learned> {
    let lists = ["community", "largeCommunity"].map(|kind| path[kind]["string"].as_str().unwrap_or_default());
    let communities =
        lists.join(" ").replace("graceful-shutdown", "65535:0").replace("no-export", "65535:65281");
    Some(Learned {
        next_hop: path["nexthops"][0]["ip"].as_str()?.to_owned(),
        path: path["aspath"]["string"].as_str()?.replace("Local", ""),
        is_igp: path["origin"] == "IGP",
        communities: communities.split_whitespace().map(str::to_owned).collect(),
        med: path["metric"].as_u64(),
        local_pref: path["locPrf"].as_u64(),
    })
}

fn of_gobgp(attributes: &[Value]) -> Option<Learned> {
    let field =
        |kind: u8, name: &str| attributes.iter().find(|one| one["type"] == kind).map(|one| &one[name]);
    let list = |kind, name| field(kind, name).and_then(Value::as_array).into_iter().flatten();
    let standard =
        list(8, "communities").filter_map(Value::as_u64).map(|one| format!("{}:{}", one >> 16, one & 0xffff));
    let large =
        list(32, "value").map(|one| format!("{}:{}:{}", one["ASN"], one["LocalData1"], one["LocalData2"]));
    // Segment type 2 is a sequence.
    let sequences = list(2, "as_paths").filter(|segment| segment["segment_type"] == 2);
    let path: Vec<String> =
        sequences.filter_map(|segment| segment["asns"].as_array()).flatten().map(Value::to_string).collect();
    Some(Learned {
        next_hop: field(14, "nexthop").or_else(|| field(3, "nexthop"))?.as_str()?.to_owned(),
        path: path.join(" "),
        is_igp: *field(1, "value")? == 0,
        communities: standard.chain(large).collect(),
        med: field(4, "metric").and_then(Value::as_u64),
        local_pref: field(5, "value").and_then(Value::as_u64),
    })
}
