//! Evaluates a proxy's ACLs and `tcp-request` rules for one VIP and port: which clients does HAProxy admit?

use std::cell::Cell;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use ipnet::IpNet;

use super::Obstacle;
use super::address_set::AddressSet;
use super::keywords::{self, PAYLOAD, PROXY_PROTOCOL};
use super::proxy::Proxy;
use super::sections::Line;
use crate::files::{self, Files};
use crate::ipvs;
use crate::limits::MAX_RULE_STEPS;
use crate::notes::Notes;

/// The steps that opening a file counts as.
const STEPS_PER_FILE: usize = 1000;

pub(super) struct Rules<'a> {
    pub(super) proxy: &'a Proxy<'a>,
    pub(super) socket: SocketAddr,
    pub(super) files: &'a dyn Files,
    /// The words and address ranges that the whole import has processed.
    pub(super) steps: &'a Cell<usize>,
}

impl Rules<'_> {
    /// Returns the clients that pass the `tcp-request` rules of a phase, such as `connection`. The first match decides.
    pub(super) fn admitted(&self, phase: &str, notes: &mut Notes) -> Result<AddressSet, Obstacle> {
        let mut undecided = self.constant(true);
        let mut rejected = self.constant(false);
        // An `accept` matters only if a rejection follows.
        let mut accepts = Vec::new();
        for line in &self.proxy.rules {
            let words = line.words();
            self.spend(words.len(), line)?;
            let ["tcp-request", its_phase, action, ..] = words[..] else { continue };
            match action {
                _ if its_phase != phase => {}
                "accept" => accepts.push(*line),
                "reject" | "silent-drop" => {
                    for accept in accepts.drain(..) {
                        undecided = undecided.without(&self.matching(accept, notes)?);
                        self.spend(undecided.size(), accept)?;
                    }
                    rejected = rejected.union(&undecided.intersection(&self.matching(line, notes)?));
                    self.spend(undecided.size() + rejected.size(), line)?;
                    if action == "reject" {
                        notes.changed(
                            &line.location,
                            "members drop a rejected client's packets, so it times out",
                        );
                    }
                }
                "expect-proxy" | "expect-netscaler-cip" => return Err(line.obstacle(PROXY_PROTOCOL)),
                _ if keywords::is_among(action, "capture set-log-level set-var* track-sc*") => {
                    notes.harmless(
                        &line.location,
                        "rules that only record",
                        "no imported rule depends on them",
                    );
                }
                _ => {
                    return Err(line.obstacle(format!(
                        "Phalanx has no counterpart of {} in a rule",
                        keywords::named(action)
                    )));
                }
            }
        }
        for accept in accepts {
            notes.left_out(
                &accept.location,
                "the accept rule",
                "no rejection follows it, so it admits no further client",
            );
        }
        Ok(rejected.complement())
    }

    /// Returns the clients for which the `if` or `unless` of a line holds (configuration.txt §7.2).
    pub(super) fn matching(&self, line: &Line, notes: &mut Notes) -> Result<AddressSet, Obstacle> {
        let words = line.words();
        self.spend(words.len(), line)?;
        let Some(start) = words.iter().position(|word| matches!(*word, "if" | "unless")) else {
            return Ok(self.constant(true));
        };
        let mut any = self.constant(false);
        let mut all = self.constant(true);
        let mut is_negated = false;
        let mut rest = &words[start + 1..];
        while let Some(word) = rest.split_off_first() {
            let name = word.trim_start_matches('!');
            is_negated ^= (word.len() - name.len()) % 2 == 1;
            if name.is_empty() {
                continue;
            }
            if name == "||" || name.eq_ignore_ascii_case("or") {
                any = any.union(&all);
                all = self.constant(true);
            } else {
                let term = if name == "{" {
                    let end = rest.iter().position(|word| *word == "}");
                    let end = end.ok_or_else(|| line.obstacle("a condition lacks its closing brace"))?;
                    let test = &rest[..end];
                    rest = &rest[end + 1..];
                    self.test(test, line, notes)?
                } else {
                    self.named(name, line, notes)?
                };
                all = if is_negated { all.without(&term) } else { all.intersection(&term) };
            }
            is_negated = false;
            self.spend(any.size() + all.size(), line)?;
        }
        let holds = any.union(&all);
        Ok(if words[start] == "if" { holds } else { holds.complement() })
    }

    /// Evaluates an ACL. It holds if any of its lines does.
    fn named(&self, name: &str, line: &Line, notes: &mut Notes) -> Result<AddressSet, Obstacle> {
        let Some(definitions) = self.proxy.acls.get(name) else {
            return match name {
                "TRUE" | "FALSE" => Ok(self.constant(name == "TRUE")),
                "LOCALHOST" => self.test(&["src", "127.0.0.0/8", "::1"], line, notes),
                _ if keywords::is_among(name, "HTTP* METH_* RDP_COOKIE REQ_CONTENT WAIT_END") => {
                    Err(line.obstacle(PAYLOAD))
                }
                _ => Err(line.obstacle("the condition names an ACL that the section lacks")),
            };
        };
        let mut any = self.constant(false);
        for definition in definitions {
            any = any.union(&self.test(&definition.words()[2..], definition, notes)?);
            self.spend(any.size(), definition)?;
        }
        Ok(any)
    }

    /// Evaluates a sample fetch with its flags and patterns.
    fn test(&self, words: &[&str], line: &Line, notes: &mut Notes) -> Result<AddressSet, Obstacle> {
        self.spend(words.len(), line)?;
        match *words {
            ["always_true"] => Ok(self.constant(true)),
            ["always_false"] => Ok(self.constant(false)),
            ["src", ref patterns @ ..] => {
                Ok(AddressSet::of(self.socket.ip(), &self.prefixes(patterns, line, notes)?))
            }
            ["dst", ref patterns @ ..] => {
                let prefixes = self.prefixes(patterns, line, notes)?;
                Ok(self.constant(prefixes.iter().any(|prefix| prefix.contains(&self.socket.ip()))))
            }
            ["dst_port", "-m", "int", ref patterns @ ..] | ["dst_port", ref patterns @ ..] => {
                let holds = matches_port(self.socket.port(), patterns).ok_or_else(|| {
                    line.obstacle(
                        "the import reads dst_port only with numbers, ranges, eq, ge, gt, le and lt",
                    )
                })?;
                Ok(self.constant(holds))
            }
            [fetch, ..]
                if keywords::is_among(fetch, "req* res* ssl* payload* hdr* path* url* rdp* wait_end") =>
            {
                Err(line.obstacle(PAYLOAD))
            }
            _ => Err(line.obstacle("a rule depends on more than src, dst and dst_port")),
        }
    }

    fn prefixes(
        &self,
        mut patterns: &[&str],
        line: &Line,
        notes: &mut Notes,
    ) -> Result<Vec<IpNet>, Obstacle> {
        let parse = |text: &str| {
            prefix(text).ok_or_else(|| line.obstacle("an ACL has a pattern that is no IP address or prefix"))
        };
        let mut prefixes = Vec::new();
        loop {
            patterns = match *patterns {
                [] => return Ok(prefixes),
                ["-i" | "-n" | "--", ref rest @ ..] | ["-m", "ip", ref rest @ ..] => rest,
                ["-f", path, ref rest @ ..] => {
                    for pattern in self.read(path, line)?.lines().map(str::trim) {
                        if !pattern.is_empty() && !pattern.starts_with('#') {
                            prefixes.push(parse(pattern)?);
                        }
                    }
                    notes.changed(
                        &line.location,
                        "the file's addresses are copied, so later changes to it have no effect",
                    );
                    rest
                }
                [pattern, ref rest @ ..] => {
                    prefixes.push(parse(pattern)?);
                    rest
                }
            };
        }
    }

    /// Reads a file of patterns. A relative path starts in the directory of the line's file.
    fn read(&self, path: &str, line: &Line) -> Result<String, Obstacle> {
        self.spend(STEPS_PER_FILE, line)?;
        let path = Path::new(&*line.location.file).parent().unwrap_or(Path::new("")).join(path);
        let bytes = self
            .files
            .read_regular(&path)
            .map_err(|error| line.obstacle(format!("cannot read the ACL's file ({error})")))?;
        self.spend(bytes.len() / size_of::<IpNet>(), line)?;
        files::decode(&bytes, &line.location)
            .map_err(|refusal| line.obstacle(format!("the ACL's file: {}", refusal.message)))
    }

    fn constant(&self, is_full: bool) -> AddressSet {
        AddressSet::constant(self.socket.ip(), is_full)
    }

    /// Counts work towards [`MAX_RULE_STEPS`].
    pub(super) fn spend(&self, steps: usize, line: &Line) -> Result<(), Obstacle> {
        self.steps.set(self.steps.get() + steps);
        if self.steps.get() > MAX_RULE_STEPS { Err(line.obstacle("the rules are too large")) } else { Ok(()) }
    }
}

/// Matches integer patterns. An operator applies to all later numbers (`pat_parse_int` in src/pattern.c).
fn matches_port(port: u16, patterns: &[&str]) -> Option<bool> {
    let port = u64::from(port);
    let bound = |text: &str, open: u64| if text.is_empty() { Some(open) } else { text.parse().ok() };
    let mut operator = "eq";
    let mut holds = false;
    for &pattern in patterns {
        if keywords::is_among(pattern, "eq ge gt le lt") {
            operator = pattern;
        } else if let Some((first, last)) = pattern.split_once([':', '-']).filter(|_| operator == "eq") {
            holds |= (bound(first, 0)?..=bound(last, u64::MAX)?).contains(&port);
        } else {
            let number: u64 = pattern.parse().ok()?;
            holds |= match operator {
                "ge" => port >= number,
                "gt" => port > number,
                "le" => port <= number,
                "lt" => port < number,
                _ => port == number,
            };
        }
    }
    Some(holds)
}

/// Parses an address with an optional prefix length or netmask.
fn prefix(text: &str) -> Option<IpNet> {
    match text.split_once('/') {
        Some((address, length)) => IpNet::new(address.parse().ok()?, ipvs::parse_prefix(length)?).ok(),
        None => text.parse::<IpAddr>().ok().map(IpNet::from),
    }
}
