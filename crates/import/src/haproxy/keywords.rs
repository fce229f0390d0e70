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

/// The keywords, with `option-` before those of options. Only a fatal one may have a final `*`, which stands for any ending:
/// each word that is dropped must have been judged by itself.
const KEYWORDS: &[(&str, Absence)] = &[
    (
        "http-request http-response http-after-response redirect block reqallow reqdeny reqiallow reqideny reqtarpit \
         reqitarpit rspdeny rspideny monitor-uri",
        Absence::Noted("HAProxy ignores it in mode tcp too"),
    ),
    ("maxconn rate-limit", Absence::Usual),
    (
        "hash-type hash-balance-factor hash-preserve-affinity",
        Absence::Noted("Phalanx always uses its own consistent hash"),
    ),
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
    (
        "load-server-state-from-file",
        Absence::Dangerous(
            "the import reads no state of a running HAProxy, so add `disabled` to each server that `show stat` lists as \
             MAINT or DRAIN, and import again",
        ),
    ),
    (
        "dispatch transparent option-transparent option-http_proxy",
        Absence::Fatal("it forwards without a list of servers"),
    ),
    ("server-template", Absence::Fatal("its servers come from DNS, which Phalanx does not follow")),
    ("use-server", Absence::Fatal("a rule chooses the server")),
    ("monitor-net", Absence::Fatal("HAProxy itself answers some clients")),
    ("filter persist tcp-response", Absence::Fatal(PAYLOAD)),
    (
        "log log-format-sd log-steps log-tag error-log-format stats description id guid unique-id-format capture declare \
         option-dontlog-normal option-dontlognull option-log-health-checks option-log-separate-errors option-logasap \
         option-contstats option-socket-stats",
        Absence::Usual,
    ),
    ("server-state-file-name", Absence::Harmless("only load-server-state-from-file uses it")),
    (
        "backlog bind-process clitcpka-cnt clitcpka-idle clitcpka-intvl srvtcpka-cnt srvtcpka-idle srvtcpka-intvl fullconn \
         grace retry-on option-abortonclose option-independent-streams option-independant-streams option-nolinger \
         option-splice-auto option-splice-request option-splice-response option-tcp-smart-accept option-tcp-smart-connect",
        Absence::Harmless(TUNING),
    ),
    (HTTP_TUNING, Absence::Harmless(HTTP_ONLY)),
    (HTTP_FILTERS, Absence::Harmless(HTTP_ONLY)),
    (CLIENT_HEADERS, Absence::Harmless(HTTP_ONLY)),
];

/// The keywords of mode http that neither restrict a client nor choose a server.
const HTTP_TUNING: &str = "compression errorfile errorfiles errorloc errorloc302 errorloc303 http-error http-reuse \
    max-keep-alive-queue monitor unique-id-header option-accept-invalid-http-request option-accept-invalid-http-response \
    option-accept-unsafe-violations-in-http-request option-accept-unsafe-violations-in-http-response \
    option-disable-h2-upgrade option-forceclose option-h1-case-adjust-bogus-client option-h1-case-adjust-bogus-server \
    option-http-buffer-request option-http-ignore-probes option-http-keep-alive option-http-no-delay \
    option-http-pretend-keepalive option-http-server-close option-http-tunnel option-http-use-htx \
    option-http-use-proxy-header option-httpclose option-idle-close-on-response option-prefer-last-server";

/// The keywords of mode http that change or block messages, or choose a server by them.
const HTTP_FILTERS: &str = "cookie appsession http-send-name-header use-fcgi-app reqadd reqdel reqidel reqrep reqirep rspadd \
    rspdel rspidel rsprep rspirep option-checkcache option-http-drop-request-trailers option-http-drop-response-trailers \
    option-http-restrict-req-hdr-names";

/// The options of mode http that add a header with the addresses of the client's connection.
const CLIENT_HEADERS: &str = "option-forwardfor option-forwarded option-originalto";

/// The keywords whose absence means something else in mode http. They take precedence over [`KEYWORDS`] there.
const HTTP_KEYWORDS: &[(&str, Absence)] = &[
    (
        "http-request http-response http-after-response redirect block req* rsp* monitor-uri",
        Absence::Fatal(HTTP_RULE),
    ),
    (HTTP_FILTERS, Absence::Fatal(HTTP_RULE)),
    (
        CLIENT_HEADERS,
        Absence::Fatal(
            "it adds a header with an address, which members cannot, so every client would look local and could forge \
             that header: if no server reads it, remove this line from a copy",
        ),
    ),
    ("stats", Absence::Noted("requests for the statistics page go to the servers")),
    ("retry-on", Absence::Noted(UNCHANGED)),
    (HTTP_TUNING, Absence::Noted(UNCHANGED)),
];

const UNCHANGED: &str = "members pass requests and responses on unchanged";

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
