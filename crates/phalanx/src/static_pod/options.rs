//! The options of `phalanx static-pod` that a later run keeps unless it has them too.

use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};

/// Only the options that were given are stored, so that an upgrade gets its own default image.
#[derive(Clone, Debug, Default, clap::Args, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Options {
    /// The API servers' VIP: an unused address on the nodes' LAN. For dual stack, one of each family, separated by a
    /// comma. The first run needs it.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    pub(super) vip: Vec<IpAddr>,
    /// The addresses of the control plane nodes, also of those that will join later, separated by commas. The first run
    /// needs them.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',')]
    pub(super) seeds: Vec<IpAddr>,
    /// The image of Phalanx [default: localhost/phalanx with this program's version]
    #[arg(long, value_name = "NAME")]
    image: Option<String>,
    /// The API servers' port [default: 6443]
    #[arg(long)]
    port: Option<u16>,
    /// The interfaces that receive packets for the VIP [default: the one with the node's address]
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub(super) interfaces: Vec<String>,
    /// The packet forwarder [default: rawsock]
    #[arg(long, value_name = "KIND", value_parser = ["rawsock", "xdp"])]
    forwarder: Option<String>,
}

impl Options {
    /// Adds the options that an earlier run has stored in `file`, and checks that the result suffices.
    pub(super) fn completed_from(&self, file: &Path) -> Result<Self, String> {
        fn list_or<T>(given: Vec<T>, stored: Vec<T>) -> Vec<T> {
            if given.is_empty() { stored } else { given }
        }
        let stored: Self = match std::fs::read_to_string(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(format!("cannot read {} ({error}): run this command as root", file.display())),
            Ok(text) => toml::from_str(&text).map_err(|error| {
                format!(
                    "{} is damaged ({}): delete it, and give all options",
                    file.display(),
                    error.message()
                )
            }),
        }?;
        let given = self.clone();
        let all = Self {
            vip: list_or(given.vip, stored.vip),
            seeds: list_or(given.seeds, stored.seeds),
            image: given.image.or(stored.image),
            port: given.port.or(stored.port),
            interfaces: list_or(given.interfaces, stored.interfaces),
            forwarder: given.forwarder.or(stored.forwarder),
        };
        if all.vip.is_empty() || all.seeds.is_empty() {
            return Err(format!(
                "--vip and --seeds are needed, unless an earlier run has written {}",
                file.display()
            ));
        }
        if all.image().is_empty() || all.image().contains(char::is_whitespace) {
            return Err("--image must name an image, such as REGISTRY/phalanx:VERSION".to_owned());
        }
        Ok(all)
    }

    pub(super) fn to_toml(&self) -> String {
        let fields = toml::to_string(self).expect("TOML can express lists, strings and numbers");
        format!(
            "# The options that `phalanx static-pod` keeps. Delete a line to return to its default.\n{fields}"
        )
    }

    pub(super) fn image(&self) -> &str {
        self.image.as_deref().unwrap_or(concat!("localhost/phalanx:", env!("CARGO_PKG_VERSION")))
    }

    pub(super) fn port(&self) -> u16 {
        self.port.unwrap_or(6443)
    }

    pub(super) fn forwarder(&self) -> &str {
        self.forwarder.as_deref().unwrap_or("rawsock")
    }
}

/// Returns the option that sets a field of the configuration, or else the field.
pub(super) fn option_of(field: &str) -> String {
    let option = match field {
        "service.address" | "service.name" | "service" => "--vip",
        "service.port" => "--port",
        "member.seeds" | "member.address" => "--seeds",
        "forwarder.interfaces" => "--interfaces",
        "forwarder.kind" => "--forwarder",
        other => other,
    };
    option.to_owned()
}
