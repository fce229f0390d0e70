//! Derives the names of services and backends from those of sections and servers.

use std::collections::HashMap;
use std::net::SocketAddr;

/// The longest name in a configuration.
const MAX_NAME: usize = 64;

/// Replaces the characters that a name cannot have, and cuts it to the longest length.
pub(super) fn valid(name: &str) -> String {
    let is_valid = |character: char| character.is_ascii_alphanumeric() || "-_.".contains(character);
    name.chars().take(MAX_NAME).map(|character| if is_valid(character) { character } else { '_' }).collect()
}

/// Commands could not tell a name of digits and dots from an address.
pub(super) fn of_backend(server: &str) -> Option<String> {
    Some(valid(server)).filter(|name| !name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.'))
}

/// What tells the services of one section apart.
#[derive(Clone, Copy)]
pub(super) enum Suffix {
    None,
    Port,
    AddressAndPort,
}

impl Suffix {
    pub(super) fn among(sockets: &[SocketAddr]) -> Self {
        match sockets {
            [] | [_] => Self::None,
            [first, others @ ..] if others.iter().all(|other| other.ip() == first.ip()) => Self::Port,
            _ => Self::AddressAndPort,
        }
    }
}

/// The names of the services so far, each with the number of times that it was wanted.
#[derive(Default)]
pub(super) struct ServiceNames(HashMap<String, usize>);

impl ServiceNames {
    /// Returns a name that no other service has.
    pub(super) fn add(&mut self, section: &str, socket: SocketAddr, suffix: Suffix) -> String {
        let with = |name: &str, ending: String| {
            let mut name = valid(name);
            name.truncate(MAX_NAME - ending.len());
            name + &valid(&ending)
        };
        let mut name = match suffix {
            Suffix::None => valid(section),
            Suffix::Port => with(section, format!("-{}", socket.port())),
            Suffix::AddressAndPort => with(section, format!("-{}-{}", socket.ip(), socket.port())),
        };
        loop {
            let count = self.0.entry(name.clone()).or_default();
            *count += 1;
            if *count == 1 {
                return name;
            }
            name = with(&name, format!("-{count}"));
        }
    }
}
