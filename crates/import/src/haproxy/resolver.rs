//! Resolves each host name once.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;

use phalanx_config::HostName;

use crate::files::Files;

pub(super) struct Resolver<'a> {
    files: &'a dyn Files,
    answers: HashMap<HostName, io::Result<Vec<IpAddr>>>,
}

impl<'a> Resolver<'a> {
    pub(super) fn new(files: &'a dyn Files) -> Self {
        Self { files, answers: HashMap::new() }
    }

    /// Returns the name's only address, preferably of the family of `vip`, or the reason why there is none.
    pub(super) fn address(&mut self, name: &HostName, vip: Option<IpAddr>) -> Result<IpAddr, String> {
        name.choose(
            self.answers.entry(name.clone()).or_insert_with(|| self.files.resolve(name.as_str())),
            vip,
        )
    }
}
