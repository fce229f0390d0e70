//! The options that select a daemon, and the choice between its Unix socket and its TCP listener.

use std::path::{Path, PathBuf};

use anyhow::{anyhow, bail, ensure};
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, FromArgMatches};
use hyper::header::HeaderValue;
use phalanx_config::{ADMIN_SOCKET, printable, shown};

use crate::client::{AdminUrl, Client, Transport, tls};

/// The heading of these options in `--help`.
const HEADING: &str = "Connection";

/// The default of `admin.listen`.
const DEFAULT_ADMIN: &str = "127.0.0.1:7980";

/// The environment variable with the token. There is no such flag, because other users can read a command line.
const TOKEN_VARIABLE: &str = "PHALANX_TOKEN";

/// The options that select the daemon and the output format.
#[derive(Clone, Debug, Args)]
pub struct DaemonArgs {
    /// Print the API response as JSON.
    #[arg(long)]
    pub(crate) json: bool,
    #[command(flatten)]
    pub(crate) connection: Connection,
}

/// The options that select the daemon. A flag on the command line takes precedence over the environment.
#[derive(Clone, Debug)]
pub struct Connection {
    options: Options,
    /// The listener that a flag on the command line selects.
    requested: Option<Listener>,
}

#[derive(Clone, Debug, Args)]
struct Options {
    /// The daemon's admin API: an address or host name with its port, or an https:// URL. Commands that change something
    /// use it only if it is an https:// URL or is given on the command line.
    #[arg(long, value_name = "ADDR", default_value = DEFAULT_ADMIN, env = "PHALANX_ADMIN", help_heading = HEADING)]
    admin: String,
    /// The daemon's Unix socket (admin.socket). Commands that only read use it if it is given on the command line, or if
    /// the default address requires TLS.
    #[arg(long, value_name = "PATH", default_value = ADMIN_SOCKET, env = "PHALANX_SOCKET", help_heading = HEADING)]
    socket: PathBuf,
    /// Verify the daemon's certificate against the CA certificates in this PEM file, instead of the system's.
    #[arg(long, value_name = "FILE", env = "PHALANX_CA_FILE", help_heading = HEADING)]
    ca_file: Option<String>,
    /// Read the token from this file, instead of the environment variable PHALANX_TOKEN.
    #[arg(long, value_name = "FILE", env = "PHALANX_TOKEN_FILE", help_heading = HEADING)]
    token_file: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Listener {
    Tcp,
    Unix,
}

impl Connection {
    /// Returns the client for a command that only reads. A listener with TLS refuses plain HTTP, so without `--admin`
    /// the client falls back to the Unix socket.
    pub(crate) fn for_query(&self) -> anyhow::Result<Client> {
        match self.requested {
            Some(listener) => self.client(listener),
            None if self.has_default_admin() => {
                Ok(self.client(Listener::Tcp)?.with_fallback(self.client(Listener::Unix)?))
            }
            None => self.client(Listener::Tcp),
        }
    }

    /// Like [`Self::for_query`], but prefers the Unix socket if this user may use it, because a read-only client gets
    /// no secrets of checks, and may get cached results of `phalanx doctor`.
    pub(crate) fn for_full_query(&self) -> anyhow::Result<Client> {
        let is_default = self.requested.is_none() && self.has_default_admin();
        if is_default && std::os::unix::net::UnixStream::connect(&self.options.socket).is_ok() {
            return self.client(Listener::Unix);
        }
        self.for_query()
    }

    /// Returns the client for a command that changes something. A plain HTTP listener never accepts such a command, so
    /// `PHALANX_ADMIN` alone selects TCP only if it is an HTTPS URL.
    pub(crate) fn for_action(&self) -> anyhow::Result<Client> {
        let default = if AdminUrl::is_https(&self.options.admin) { Listener::Tcp } else { Listener::Unix };
        self.client(self.requested.unwrap_or(default))
    }

    fn has_default_admin(&self) -> bool {
        ["", DEFAULT_ADMIN].contains(&self.options.admin.trim())
    }

    fn client(&self, listener: Listener) -> anyhow::Result<Client> {
        let Options { admin, socket, ca_file, token_file } = &self.options;
        if listener == Listener::Unix {
            return Ok(Client::new(shown(&socket.to_string_lossy()), Transport::Unix(socket.clone()), None));
        }
        let url = AdminUrl::resolve(admin)?;
        let name = if admin.trim().is_empty() { url.addresses[0].to_string() } else { shown(admin) };
        let authorization = authorization(path(token_file.as_deref()))?;
        ensure!(
            authorization.is_none() || url.is_confidential(),
            "refused to send the token to {name} over plain HTTP: use an https:// URL, or unset the token"
        );
        let tls =
            url.https.map(|server| tls::Connector::new(server, path(ca_file.as_deref()))).transpose()?;
        Ok(Client::new(name, Transport::Tcp { addresses: url.addresses, tls }, authorization))
    }
}

/// An empty environment variable counts as unset.
fn path(option: Option<&str>) -> Option<&Path> {
    option.filter(|text| !text.is_empty()).map(Path::new)
}

/// Returns the `Authorization` header (RFC 6750 §2.1) for the token in `file` or in the environment. Errors never show
/// the token.
fn authorization(file: Option<&Path>) -> anyhow::Result<Option<HeaderValue>> {
    let (origin, text) = match file {
        Some(file) => {
            let origin = format!("--token-file {}", printable(&file.to_string_lossy()));
            let text =
                phalanx_config::read_text(file).map_err(|error| anyhow!("{origin}: {}", error.message))?;
            (origin, text)
        }
        None => match std::env::var_os(TOKEN_VARIABLE).filter(|text| !text.is_empty()) {
            Some(text) => (TOKEN_VARIABLE.to_owned(), text.to_string_lossy().into_owned()),
            None => return Ok(None),
        },
    };
    let token = text.trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        bail!(
            "{origin}: expected only the token's secret, which is the last word of its line in admin.token_file"
        );
    }
    let mut header = HeaderValue::try_from(format!("Bearer {token}"))?;
    header.set_sensitive(true);
    Ok(Some(header))
}

// The derive cannot tell a flag from its environment variable, so these two traits wrap those of `Options`.
impl FromArgMatches for Connection {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_given = |flag| matches.value_source(flag) == Some(ValueSource::CommandLine);
        let requested = match (is_given("admin"), is_given("socket")) {
            (true, true) => {
                let message = "--admin and --socket both select the daemon: give only one";
                return Err(clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, message));
            }
            (true, false) => Some(Listener::Tcp),
            (false, true) => Some(Listener::Unix),
            (false, false) => None,
        };
        Ok(Self { options: Options::from_arg_matches(matches)?, requested })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for Connection {
    fn augment_args(command: clap::Command) -> clap::Command {
        Options::augment_args(command)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Options::augment_args_for_update(command)
    }
}
