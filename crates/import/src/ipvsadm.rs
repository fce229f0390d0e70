//! Reads the output of `ipvsadm-save`, and scripts that consist of the same rules.

use std::collections::HashMap;
use std::net::IpAddr;
use std::path::Path;

use phalanx_config::{Protocol, shown};

use crate::files::Files;
use crate::ipvs::{self, Director, Frontend, Method, RealServer, VirtualServer};
use crate::limits::{self, MAX_ENTRIES, MAX_LINE_BYTES, MAX_LINES, MAX_WORDS};
use crate::notes::{ImportError, Location, Notes};

/// The long name of each option that has a short one.
const SHORT_OPTIONS: &[(&str, &str)] = &[
    ("-A", "--add-service"),
    ("-a", "--add-server"),
    ("-t", "--tcp-service"),
    ("-u", "--udp-service"),
    ("-f", "--fwmark-service"),
    ("-s", "--scheduler"),
    ("-p", "--persistent"),
    ("-M", "--netmask"),
    ("-b", "--sched-flags"),
    ("-o", "--ops"),
    ("-6", "--ipv6"),
    ("-r", "--real-server"),
    ("-g", "--gatewaying"),
    ("-i", "--ipip"),
    ("-m", "--masquerading"),
    ("-w", "--weight"),
    ("-x", "--u-threshold"),
    ("-y", "--l-threshold"),
];

/// Port names for hosts without /etc/services, in that file's format.
const COMMON_PORTS: &str = "ftp 21\nssh 22\ntelnet 23\nsmtp 25\ndomain 53\nhttp 80 www\npop3 110\nntp 123\n\
    imap 143 imap2\nldap 389\nhttps 443\nsubmission 587\nldaps 636\nimaps 993\npop3s 995\nmysql 3306\nsip 5060\n\
    postgresql 5432 postgres\nhttp-alt 8080 webcache";

/// Returns true if the text adds a virtual service as `ipvsadm` does.
pub(crate) fn is_rules(text: &str) -> bool {
    text.lines().any(|line| matches!(words(line).next(), Some("-A" | "--add-service")))
        && !text.lines().any(|line| line.trim_start().starts_with("virtual_server"))
}

pub(crate) fn read(
    text: &str,
    file: &Location,
    files: &dyn Files,
    notes: &mut Notes,
) -> Result<Director, ImportError> {
    let services = files.read(Path::new("/etc/services")).unwrap_or_default();
    let services = format!("{COMMON_PORTS}\n{}", String::from_utf8_lossy(&services));
    let mut reader =
        Reader { port_names: port_names(&services), servers: Vec::new(), indexes: HashMap::new() };
    let (mut unusable, mut word_count) = (0, 0);
    for (index, line) in text.lines().enumerate() {
        if words(line).next().is_none() {
            continue;
        }
        let location = file.at_line(index + 1);
        word_count += words(line).count();
        limits::check(line.len(), MAX_LINE_BYTES, "bytes in a line", &location)?;
        limits::check(location.line, MAX_LINES, "lines", &location)?;
        limits::check(word_count, MAX_WORDS, "words", &location)?;
        limits::check(reader.servers.len(), MAX_ENTRIES, "services and backends", &location)?;
        let mut rule = Rule::parse(line);
        let is_service = rule.flag("--add-service");
        if !is_service && !rule.flag("--add-server") {
            notes.left_out(&location, "this line", "it adds neither a service (-A) nor a real server (-a)");
            continue;
        }
        if words(line).any(ipvs::has_variable) {
            return Err(location.refuse_template());
        }
        let result = if is_service {
            reader.add_service(&mut rule, &location)
        } else {
            reader.add_server(&mut rule, &location)
        };
        match result {
            Ok(()) => rule.note_rest(&location, notes),
            Err(why) if is_service => {
                notes.lost(&location, "the service", why);
                unusable += 1;
            }
            Err(why) => notes.lost_server(&location, "the real server", why),
        }
    }
    notes.review(file, "IPVS rules have no health checks, so add [service.health] to each service");
    Ok(Director { virtual_servers: reader.servers, unusable, ..Director::default() })
}

/// Returns the words of a line, without the comment and the program's name.
fn words(line: &str) -> impl Iterator<Item = &str> {
    let code = line.split('#').next().unwrap_or_default();
    code.split_whitespace().skip_while(|word| *word == "sudo" || word.rsplit('/').next() == Some("ipvsadm"))
}

fn port_names(services: &str) -> HashMap<&str, u16> {
    let mut names = HashMap::new();
    for line in services.lines() {
        let mut words = words(line);
        if let (Some(name), Some(port)) = (words.next(), words.next())
            && let Some(Ok(port)) = port.split('/').next().map(str::parse)
        {
            for name in words.chain([name]) {
                names.entry(name).or_insert(port);
            }
        }
    }
    names
}

/// The options of a line that have not been read yet, each with its value.
struct Rule<'a>(Vec<(&'a str, Option<&'a str>)>);

impl<'a> Rule<'a> {
    fn parse(line: &'a str) -> Self {
        let (mut words, mut options) = (words(line).peekable(), Vec::new());
        while let Some(word) = words.next() {
            let (name, value) = match word.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (word, words.next_if(|next| !next.starts_with('-'))),
            };
            let long = SHORT_OPTIONS.iter().find(|(short, _)| *short == name);
            options.push((long.map_or(name, |(_, long)| long), value));
        }
        Self(options)
    }

    /// Removes an option that takes no value, and returns true if it was there.
    fn flag(&mut self, name: &str) -> bool {
        self.0.iter().position(|option| *option == (name, None)).map(|index| self.0.remove(index)).is_some()
    }

    /// Removes an option that has a value, and returns the value.
    fn value(&mut self, name: &str) -> Option<&'a str> {
        let index = self.0.iter().position(|(other, value)| *other == name && value.is_some())?;
        self.0.remove(index).1
    }

    fn parsed<T>(&mut self, name: &str, parse: impl Fn(&str) -> Option<T>) -> Result<Option<T>, String> {
        self.value(name)
            .map(|text| parse(text).ok_or_else(|| format!("the value of {name} is invalid")))
            .transpose()
    }

    fn note_rest(&self, location: &Location, notes: &mut Notes) {
        for (name, _) in &self.0 {
            let what = if name.starts_with('-') { shown(name) } else { "a stray word".to_owned() };
            notes.left_out(location, what, "it has no counterpart");
        }
    }
}

struct Reader<'a> {
    port_names: HashMap<&'a str, u16>,
    servers: Vec<VirtualServer>,
    /// The positions in `servers`.
    indexes: HashMap<(Frontend, Protocol), usize>,
}

impl Reader<'_> {
    fn add_service(&mut self, rule: &mut Rule<'_>, location: &Location) -> Result<(), String> {
        let (frontend, protocol) = self.service(rule)?;
        let mut server = VirtualServer::new(location.clone(), vec![location.with(frontend)], protocol);
        if let Some(name) = rule.value("--scheduler") {
            name.clone_into(&mut server.scheduler.value);
        }
        let flags = rule.value("--sched-flags").unwrap_or_default();
        server.hashes_port = flags.split(',').any(|flag| ["sh-port", "mh-port", "flag-2"].contains(&flag));
        let default = rule.flag("--persistent").then_some(VirtualServer::DEFAULT_PERSISTENCE);
        let persistence = rule.parsed("--persistent", ipvs::parse_number)?.or(default);
        server.persistence = persistence.map(|seconds| location.with(seconds));
        server.granularity =
            rule.parsed("--netmask", ipvs::parse_prefix)?.map(|prefix| location.with(prefix));
        server.one_packet = rule.flag("--ops").then(|| location.clone());
        // A mark has no protocol, and one-packet scheduling shows which one is meant.
        if matches!(frontend, Frontend::Mark(_)) && server.one_packet.is_some() {
            server.protocol = Protocol::Udp;
        }
        self.indexes.entry((frontend, protocol)).or_insert(self.servers.len());
        self.servers.push(server);
        Ok(())
    }

    fn add_server(&mut self, rule: &mut Rule<'_>, location: &Location) -> Result<(), String> {
        let index = *self.indexes.get(&self.service(rule)?).ok_or("no earlier line adds its service")?;
        let real = self.real_server(rule, location);
        let server = &mut self.servers[index];
        server.lost_real_servers += usize::from(real.is_err());
        server.real_servers.push(real?);
        Ok(())
    }

    fn real_server(&self, rule: &mut Rule<'_>, location: &Location) -> Result<RealServer, String> {
        let (address, port) = self.socket(rule.value("--real-server").ok_or("it has no address (-r)")?)?;
        let method = if rule.flag("--masquerading") {
            Method::Nat
        } else if rule.flag("--ipip") {
            rule.flag("--tun-nocsum");
            let port = rule.parsed("--tun-port", |text| text.parse().ok())?;
            Method::tunnel(rule.value("--tun-type").unwrap_or("ipip"), port)?
        } else {
            rule.flag("--gatewaying");
            Method::DirectRouting
        };
        let weight = rule.parsed("--weight", ipvs::parse_number)?.unwrap_or(1);
        let location = location.clone();
        Ok(RealServer { location, address, port, weight, method, is_sorry_server: false, check: None })
    }

    fn service(&self, rule: &mut Rule<'_>) -> Result<(Frontend, Protocol), String> {
        for (option, protocol) in [("--tcp-service", Protocol::Tcp), ("--udp-service", Protocol::Udp)] {
            if let Some(socket) = rule.value(option) {
                return self
                    .socket(socket)
                    .map(|(address, port)| (Frontend::Socket(address, port), protocol));
            }
        }
        let mark = rule.parsed("--fwmark-service", ipvs::parse_number)?;
        // The VIP of --fwmark has the family.
        rule.flag("--ipv6");
        Ok((Frontend::Mark(mark.ok_or("Phalanx balances only TCP and UDP")?), Protocol::Tcp))
    }

    fn socket(&self, text: &str) -> Result<(IpAddr, u16), String> {
        let (host, port) = ipvs::split_socket(text);
        let named = |port: &str| port.parse().ok().or_else(|| self.port_names.get(port).copied());
        let socket = ipvs::parse_address(host).zip(port.map_or(Some(0), named));
        socket.ok_or_else(|| {
            "its address or port is not numeric, so use the output of `ipvsadm-save -n`".to_owned()
        })
    }
}
