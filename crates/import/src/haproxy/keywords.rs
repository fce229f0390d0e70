//! The keywords of a proxy that have no counterpart, and what their absence means.

use super::Obstacle;
use super::sections::Line;
use crate::notes::Notes;

pub(super) const TUNING: &str =
    "the client and the server share one TCP connection, so a proxy's tuning does not apply";
pub(super) const PROXY_PROTOCOL: &str = "it uses the PROXY protocol, which Phalanx lacks";
pub(super) const PAYLOAD: &str = "it needs the payload, which Phalanx does not read";
pub(super) const HTTP_RULE: &str = "it has a rule on HTTP messages, which Phalanx does not read";
pub(super) const HTTP_ONLY: &str = "HAProxy does not use these in mode tcp";

/// What it means that a setting is not in the output.
#[derive(Clone, Copy)]
pub(super) enum Absence {
    /// The manual lists it among the usual differences.
    Usual,
    Harmless(&'static str),
    Noted(&'static str),
    /// The operator must verify that the servers can do without it.
    Dangerous(&'static str),
    /// The section cannot be imported.
    Fatal(&'static str),
}

/// The keywords, with `option-` before those of options. A final `*` stands for any ending.
const KEYWORDS: &[(&str, Absence)] = &[
    (
        "http-request http-response http-after-response redirect block reqallow reqdeny reqiallow reqideny reqtarpit \
         reqitarpit rspdeny rspideny monitor-uri",
        Absence::Noted("HAProxy ignores it in mode tcp too"),
    ),
    ("maxconn rate-limit", Absence::Usual),
    ("hash-*", Absence::Noted("Phalanx always uses its own consistent hash")),
    ("external-check", Absence::Harmless("only option external-check uses it")),
    ("email-alert", Absence::Noted("Phalanx sends no mail, so alert on its metrics")),
    (
        "option-persist force-persist ignore-persist",
        Absence::Noted("a client always leaves a backend that fails"),
    ),
    (
        "option-tcpka option-clitcpka option-srvtcpka",
        Absence::Noted("members send no TCP keepalives, so enable them on the client or the server"),
    ),
    ("dispatch transparent option-transparent", Absence::Fatal("it forwards without a list of servers")),
    ("server-template", Absence::Fatal("its servers come from DNS, which Phalanx does not follow")),
    ("use-server", Absence::Fatal("a rule chooses the server")),
    ("monitor-net", Absence::Fatal("HAProxy itself answers some clients")),
    ("filter persist tcp-response", Absence::Fatal(PAYLOAD)),
    (
        "log log-* error-log-format stats description id guid unique-id-* capture declare option-dontlog* option-log* \
         option-contstats option-socket-stats load-server-state-from-file server-state-file-name",
        Absence::Usual,
    ),
    (
        "backlog bind-process clitcpka-* srvtcpka-* fullconn grace retry-on option-abortonclose \
         option-independent-streams option-nolinger option-splice-* option-tcp-smart-*",
        Absence::Harmless(TUNING),
    ),
    (
        "compression cookie appsession errorfile* errorloc* http-error http-reuse http-send-name-header \
         max-keep-alive-queue monitor use-fcgi-app reqadd reqdel reqidel reqrep reqirep rspadd rspdel rspidel rsprep \
         rspirep option-accept-* option-checkcache option-disable-h2-upgrade option-forceclose option-forward* option-h1-* \
         option-http* option-idle-close-on-response option-originalto option-prefer-last-server",
        Absence::Harmless(HTTP_ONLY),
    ),
];

/// The keywords whose absence means something else in mode http. They take precedence over [`KEYWORDS`] there.
const HTTP_KEYWORDS: &[(&str, Absence)] = &[
    (
        "http-request http-response http-after-response redirect block req* rsp* monitor-uri cookie appsession \
         http-send-name-header use-fcgi-app",
        Absence::Fatal(HTTP_RULE),
    ),
    (
        "option-forward* option-originalto",
        Absence::Dangerous(
            "members add no header, so the servers see only the source prefix, and must not trust such a header from a client",
        ),
    ),
    ("stats", Absence::Noted("requests for the statistics page go to the servers")),
    (
        "compression errorfile* errorloc* http-error http-reuse max-keep-alive-queue monitor retry-on option-accept-* \
         option-checkcache option-disable-h2-upgrade option-forceclose option-h1-* option-http* \
         option-idle-close-on-response option-prefer-last-server",
        Absence::Noted("members pass requests and responses on unchanged"),
    ),
];

/// Returns `None` for an unknown keyword.
pub(super) fn absence(keyword: &str, is_http: bool) -> Option<Absence> {
    let of_mode = if is_http { HTTP_KEYWORDS } else { &[] };
    of_mode.iter().chain(KEYWORDS).find(|(list, _)| is_among(keyword, list)).map(|(_, absence)| *absence)
}

/// Returns true if a list of keywords has this one. A final `*` stands for any ending.
pub(super) fn is_among(keyword: &str, list: &str) -> bool {
    list.split(' ')
        .any(|known| known.strip_suffix('*').map_or(known == keyword, |start| keyword.starts_with(start)))
}

/// Returns a word for a note, unless it does not look like a keyword. It may then be a password.
pub(super) fn named(word: &str) -> &str {
    const MAX_KEYWORD: usize = 40;
    let is_keyword = word.bytes().all(|byte| byte.is_ascii_lowercase() || b"-_.".contains(&byte));
    if is_keyword && word.len() <= MAX_KEYWORD { word } else { "a word" }
}

/// Words the obstacle of an unknown keyword, which might restrict the clients.
pub(super) fn unknown(word: &str) -> String {
    format!(
        "the import does not know {} on this line: if that is not needed, remove it from a copy",
        named(word)
    )
}

impl Absence {
    /// Notes that the setting `name` is left out, unless the section must be.
    pub(super) fn report(self, name: &str, line: &Line, notes: &mut Notes) -> Result<(), Obstacle> {
        match self {
            Self::Usual => notes.usual(&line.location, name),
            Self::Harmless(why) => notes.harmless(&line.location, name, why),
            Self::Noted(why) => notes.left_out(&line.location, name, why),
            Self::Dangerous(why) => {
                notes.review_traffic(&line.location, format!("{name} is left out: {why}"))
            }
            Self::Fatal(why) => return Err(line.obstacle(why)),
        }
        Ok(())
    }
}
