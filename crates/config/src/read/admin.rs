//! Reads the `[admin]` section of the configuration file.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use crate::error::ConfigErrorKind as Kind;
use crate::lookalike_characters::{describe_non_ascii, shown};
use crate::read::client_settings::parse_source;
use crate::syntax::toml_reader::{At, Section};
use crate::syntax::{url, values};
use crate::{ADMIN_PORT, ADMIN_SOCKET, AdminConfig, AdminTls};

pub(crate) fn admin(section: &mut Section<'_, '_>, file: &Path) -> AdminConfig {
    let default = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), ADMIN_PORT);
    let listen = section.take("listen", values::socket).unwrap_or(At { value: default, line: 1 });
    let allow_remote = section.boolean("allow_remote", false);
    let tls = tls(section, file);
    if !listen.value.ip().is_loopback() && !allow_remote && section.skip("token_file").is_none() {
        let message = format!(
            "{} is not a loopback address, and the admin API has no authentication: listen on 127.0.0.1, set \
             token_file with tls_cert and tls_key, or set allow_remote = true behind a firewall",
            listen.value.ip()
        );
        section.fail(listen.line, "listen", Kind::Conflict, message);
    }
    if listen.value.port() == 0 {
        let message =
            "port 0 selects an arbitrary free port, which is not reported: set a fixed port, such as 7980";
        section.warn(listen.line, "listen", message);
    }
    let health_listen = health_listen(section, listen.value);
    let socket = section.take("socket", |value| {
        let path = values::string(value)?;
        let problem = if path.is_empty() || path.starts_with('/') && path.len() <= MAX_SOCKET_PATH {
            return Ok(Some(PathBuf::from(path)).filter(|path| !path.as_os_str().is_empty()));
        } else if path.starts_with('/') {
            format!("is {} bytes long, but a socket path can have at most {MAX_SOCKET_PATH}", path.len())
        } else {
            "does not begin with /: use an absolute path, or \"\" to disable the socket".to_owned()
        };
        Err((Kind::Value, format!("{} {problem}", values::show(value))))
    });
    if let Some(At { value: Some(path), line }) = &socket {
        section.warn_of_spaces(*line, "socket", path);
    }
    let allowed_hosts = section.short_list("allowed_hosts", host_name).unwrap_or_default();
    let allowed_hosts = allowed_hosts.into_iter().map(|at| at.value).collect();
    let allowed_vips = section.short_list("allowed_vips", parse_source);
    let allowed_vips = allowed_vips.map(|list| list.into_iter().map(|at| at.value).collect());
    let socket = socket.map_or_else(|| Some(ADMIN_SOCKET.into()), |at| at.value);
    AdminConfig {
        listen: listen.value,
        allow_remote,
        health_listen,
        allowed_hosts,
        allowed_vips,
        socket,
        tls,
    }
}

/// Reads `health_listen`, which needs another port than `listen`.
fn health_listen(section: &mut Section<'_, '_>, listen: SocketAddr) -> Option<SocketAddr> {
    let At { value, line } = section.take("health_listen", values::socket)?;
    let shares_address =
        value.ip() == listen.ip() || value.ip().is_unspecified() || listen.ip().is_unspecified();
    if value.port() == 0 {
        let message =
            "port 0 selects an arbitrary free port, which no poller knows: set a fixed port, such as 7981";
        section.fail(line, "health_listen", Kind::Value, message);
    } else if shares_address && value.port() == listen.port() {
        let message = format!("admin.listen has port {} too: choose another port", value.port());
        section.fail(line, "health_listen", Kind::Conflict, message);
    }
    Some(value)
}

/// Reads `tls_cert`, `tls_key` and `token_file`. The admin API reads the files themselves.
fn tls(section: &mut Section<'_, '_>, file: &Path) -> Option<AdminTls> {
    const FIELDS: [&str; 3] = ["tls_cert", "tls_key", "token_file"];
    match FIELDS.map(|field| section.skip(field)) {
        [Some(line), None, _] => {
            section.fail(line, "tls_cert", Kind::Conflict, "needs its private key: also set tls_key");
        }
        [None, Some(line), _] => {
            section.fail(line, "tls_key", Kind::Conflict, "needs its certificate: also set tls_cert");
        }
        [None, None, Some(line)] => {
            let message = "tokens are never accepted without TLS: also set tls_cert and tls_key";
            section.fail(line, "token_file", Kind::Conflict, message);
        }
        _ => {}
    }
    let [cert, key, token_file] = FIELDS.map(|field| {
        let At { value: path, line } = section.take(field, |value| match values::string(value)? {
            "" => Err((Kind::Value, "the path is empty: set it, or remove the field".to_owned())),
            path => Ok(Path::new(path)),
        })?;
        section.warn_of_spaces(line, field, path);
        Some(crate::syntax::file::beside(file, path))
    });
    Some(AdminTls { cert: cert?, key: key?, token_file })
}

/// The size of `sun_path` without the terminating NUL (unix(7)).
const MAX_SOCKET_PATH: usize = 107;

/// Reads one host name of `admin.allowed_hosts`.
fn host_name(text: &str) -> Result<String, String> {
    let is_valid = |name: &str| name.split_terminator('.').all(values::is_name) && !name.is_empty();
    if is_valid(text) || values::parse_ip(text).is_some() {
        return Ok(text.to_owned());
    }
    let bare = url::split(text.trim()).0.split(':').next().filter(|name| is_valid(name));
    let advice = match (bare, describe_non_ascii(text)) {
        (Some(name), _) => format!("; write \"{}\"", shown(name)),
        (_, Some(character)) => format!("; it contains {character}"),
        _ if text.contains('*') => "; wildcards are not supported, so list each name".to_owned(),
        _ => String::new(),
    };
    Err(format!("expected a host name without scheme, port or spaces, not \"{}\"{advice}", shown(text)))
}
