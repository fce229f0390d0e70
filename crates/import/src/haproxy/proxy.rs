//! Collects the settings of a `frontend`, `backend` or `listen` section, with those that it inherits.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use super::bind::{self, Bind};
use super::check_lines::CheckLines;
use super::keywords::{self, HTTP_RULE, TUNING};
use super::sections::{Line, Section};
use super::server::{self, Options, Server, Setting};
use super::{Obstacle, values};
use crate::notes::Notes;

#[derive(Default)]
pub(super) struct Proxy<'a> {
    pub(super) is_disabled: bool,
    /// True in mode http, where further keywords take effect.
    is_http: bool,
    /// True if the section itself has a line for the statistics page or the metrics.
    pub(super) has_statistics: bool,
    pub(super) binds: Vec<Bind<'a>>,
    pub(super) acls: HashMap<&'a str, Vec<&'a Line>>,
    /// The `tcp-request` lines.
    pub(super) rules: Vec<&'a Line>,
    /// The `use_backend` lines, with their backends.
    pub(super) switches: Vec<Setting<'a>>,
    pub(super) default_backend: Option<Setting<'a>>,
    /// The line that chooses the format of the connection log.
    pub(super) log_format: Option<&'a Line>,
    pub(super) has_no_log: bool,
    pub(super) balance: Option<&'a Line>,
    pub(super) sticks: Vec<&'a Line>,
    pub(super) stick_table: Option<&'a Line>,
    /// The last `force-persist` or `ignore-persist` line.
    pub(super) persist_rule: Option<&'a Line>,
    /// The line `option persist`.
    pub(super) persist_option: Option<&'a Line>,
    pub(super) retries: Option<Setting<'a>>,
    pub(super) redispatches: bool,
    pub(super) uses_all_backups: bool,
    pub(super) connect_timeout: Option<Duration>,
    pub(super) check_timeout: Option<Duration>,
    pub(super) check: CheckLines<'a>,
    /// See [`Section::skips_verification`].
    pub(super) skips_verification: bool,
    pub(super) servers: Vec<Server<'a>>,
    default_server: Options<'a>,
    /// The reasons why the section cannot be imported, whatever its addresses are.
    pub(super) obstacles: Vec<Obstacle>,
    /// The obstacles that `no option` would remove, by the option's name.
    option_obstacles: BTreeMap<&'a str, Obstacle>,
    /// The notes that apply if the section is imported.
    pub(super) notes: Notes,
}

impl<'a> Proxy<'a> {
    /// With `http_as_tcp`, mode http is no obstacle by itself.
    pub(super) fn read(section: &'a Section, all: &'a [Section], http_as_tcp: bool) -> Self {
        let chain: Vec<&Section> =
            std::iter::successors(Some(section), |section| Some(&all[section.defaults?])).collect();
        // The last mode also applies to the lines before it.
        let mode =
            chain.iter().flat_map(|section| section.lines.iter().rev()).find(|line| line.keyword() == "mode");
        let mut proxy = Self {
            is_http: mode.is_some_and(|line| line.words() == ["mode", "http"]),
            skips_verification: section.skips_verification,
            ..Self::default()
        };
        for section in chain.into_iter().rev() {
            proxy.has_statistics = false;
            proxy.check.begin_section();
            for line in &section.lines {
                let result = proxy.line(line);
                proxy.obstacles.extend(result.err());
            }
        }
        proxy.obstacles.extend(std::mem::take(&mut proxy.option_obstacles).into_values());
        for server in &proxy.servers {
            server.options.note_absent(&mut proxy.notes, &mut proxy.obstacles);
        }
        match mode.filter(|line| line.words() != ["mode", "tcp"]) {
            None => {}
            Some(line) if proxy.is_http && http_as_tcp => {
                let what = "mode http becomes a TCP service: all requests of a connection go to one server, and members neither \
                            validate, retry nor log requests, nor send error pages";
                proxy.notes.rerouted(&line.location, what);
            }
            Some(line) if proxy.is_http && proxy.obstacles.is_empty() => {
                let why = "its mode is not tcp, so HAProxy reads the payload, which Phalanx does not: to balance its \
                           connections instead of its requests, import with --http-as-tcp";
                proxy.obstacles = vec![line.obstacle(why)];
            }
            Some(line) => {
                let why = "its mode is not tcp, so HAProxy reads the payload, which Phalanx does not";
                proxy.obstacles = vec![line.obstacle(why)];
            }
        }
        proxy
    }

    fn line(&mut self, line: &'a Line) -> Result<(), Obstacle> {
        let words = line.words();
        self.has_statistics |= words[0] == "stats" || words.contains(&"prometheus-exporter");
        if self.is_http && changes_http(&words) {
            return Err(line.obstacle(HTTP_RULE));
        }
        match words[..] {
            ["force-persist" | "ignore-persist", ..] => self.persist_rule = Some(line),
            ["option", "persist", ..] => self.persist_option = Some(line),
            _ => {}
        }
        match words[..] {
            ["mode", _] => {}
            ["disabled"] => self.is_disabled = true,
            ["enabled"] => self.is_disabled = false,
            ["bind", list, ref options @ ..] => {
                self.binds.extend(bind::addresses(list, options, line));
                bind::read_options(options, line, &mut self.notes)?;
            }
            ["acl", name, _, ..] => self.acls.entry(name).or_default().push(line),
            ["tcp-request" | "tcp-response", "inspect-delay", _] => {
                self.notes.harmless(&line.location, "inspect-delay", TUNING)
            }
            ["tcp-request", "connection" | "session" | "content", _, ..] => self.rules.push(line),
            ["use_backend", value, ..] => self.switches.push(Setting { value, line }),
            ["default_backend", value] => self.default_backend = Some(Setting { value, line }),
            ["balance", ..] => self.balance = Some(line),
            ["stick", ..] => self.sticks.push(line),
            ["stick-table", ..] => self.stick_table = Some(line),
            ["retries", value] => self.retries = Some(Setting { value, line }),
            ["timeout", name, time] => self.timeout(name, values::time(time, line)?, line),
            [old @ ("clitimeout" | "srvtimeout" | "contimeout"), time] => {
                self.timeout(
                    if old == "contimeout" { "connect" } else { "client" },
                    values::time(time, line)?,
                    line,
                );
            }
            ["default-server", ref options @ ..] => {
                self.default_server.read(options, line, &mut self.notes)?
            }
            ["server", name, address, ref own @ ..] => {
                let mut options = self.default_server.clone();
                options.read(own, line, &mut self.notes)?;
                self.servers.push(Server { name, address, line, options });
            }
            ["source", ..] if words.contains(&"usesrc") => return Err(line.obstacle(server::TRANSPARENT)),
            ["source", ..] => self.notes.left_out(&line.location, "source", server::OTHER_SOURCE),
            ["http-check" | "tcp-check", _, ..] => self.check.add_rule(line),
            ["log-format", ..] => self.log_format = Some(line),
            ["no", "log"] => self.has_no_log = true,
            ["log", ..] => self.has_no_log = false,
            ["redispatch"] => self.redispatches = true,
            ["option", name, ..] => {
                if let Err(obstacle) = self.option(name, line) {
                    self.option_obstacles.insert(name, obstacle);
                }
            }
            ["no" | "default", "option", name, ..] => match name {
                "redispatch" => self.redispatches = false,
                "allbackups" => self.uses_all_backups = false,
                "tcplog" | "httplog" => self.log_format = None,
                "persist" => self.persist_option = None,
                _ => _ = self.option_obstacles.remove(name),
            },
            _ => {
                let absence = keywords::absence(words[0], self.is_http)
                    .ok_or_else(|| line.obstacle(keywords::unknown(words[0])))?;
                absence.report(keywords::named(words[0]), line, &mut self.notes)?;
            }
        }
        Ok(())
    }

    fn option(&mut self, name: &str, line: &'a Line) -> Result<(), Obstacle> {
        match name {
            "redispatch" => self.redispatches = line.words().get(2) != Some(&"0"),
            "allbackups" => self.uses_all_backups = true,
            // In mode tcp, HAProxy falls back to `tcplog`.
            "tcplog" | "httplog" | "httpslog" => self.log_format = Some(line),
            _ if name.ends_with("-check") || name.ends_with("chk") => {
                self.check.set_option(line, &mut self.notes)
            }
            _ => {
                let absence = keywords::absence(&format!("option-{name}"), self.is_http);
                let absence = absence.ok_or_else(|| line.obstacle(keywords::unknown(name)))?;
                absence.report(&format!("option {}", keywords::named(name)), line, &mut self.notes)?;
            }
        }
        Ok(())
    }

    fn timeout(&mut self, name: &str, time: Duration, line: &Line) {
        // To HAProxy, 0 is no timeout.
        let time = Some(time).filter(|time| !time.is_zero());
        match name {
            "check" => {
                self.check_timeout = time;
                self.notes.usual(&line.location, "timeout check");
            }
            "connect" => {
                self.connect_timeout = time;
                self.notes.usual(&line.location, "timeout connect");
            }
            "client" | "server" | "tunnel" => self.notes.usual(&line.location, format!("timeout {name}")),
            _ => self.notes.harmless(&line.location, format!("timeout {}", keywords::named(name)), TUNING),
        }
    }
}

/// Returns true if a line that mode tcp can have too depends on the requests in mode http, or changes their protocol.
fn changes_http(words: &[&str]) -> bool {
    match words {
        ["balance", algorithm, ..] => keywords::is_among(algorithm, "uri url_param hdr*"),
        ["server", _, _, options @ ..] | ["default-server", options @ ..] => {
            options.iter().any(|option| matches!(*option, "proto" | "redir"))
        }
        _ => false,
    }
}
