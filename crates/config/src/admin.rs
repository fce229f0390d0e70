//! Reads the `[admin]` section of the configuration file.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use super::error::ConfigErrorKind as Kind;
use super::lookalike_characters::{describe_non_ascii, shown};
use super::toml_reader::{At, Section};
use super::{ADMIN_PORT, ADMIN_SOCKET, AdminConfig, url, values};

pub(super) fn admin(section: &mut Section<'_, '_>) -> AdminConfig {
    let default = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), ADMIN_PORT);
    let listen = section.take("listen", values::socket).unwrap_or(At { value: default, line: 1 });
    let allow_remote = section.boolean("allow_remote", false);
    if !listen.value.ip().is_loopback() && !allow_remote {
        let message = format!(
            "{} is not a loopback address, and the admin API has no authentication: listen on 127.0.0.1, or set \
             allow_remote = true behind a firewall",
            listen.value.ip()
        );
        section.fail(listen.line, "listen", Kind::Conflict, message);
    }
    if listen.value.port() == 0 {
        let message =
            "port 0 selects an arbitrary free port, which is not reported: set a fixed port, such as 7980";
        section.warn(listen.line, "listen", message);
    }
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
    let allowed_hosts = section.list("allowed_hosts", host_name).unwrap_or_default();
    let allowed_hosts = allowed_hosts.into_iter().map(|at| at.value).collect();
    let socket = socket.map_or_else(|| Some(ADMIN_SOCKET.into()), |at| at.value);
    AdminConfig { listen: listen.value, allow_remote, allowed_hosts, socket }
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
