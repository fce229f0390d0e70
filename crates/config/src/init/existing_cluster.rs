//! Reads what a new site shares with an existing one. That site's file need not be valid on this host.

use std::path::Path;

use toml::{Table, Value};

use super::KEY_FILE;
use crate::syntax::file;

pub(super) struct ExistingCluster {
    /// The fields of `[cluster]`, with the key file beside the configuration.
    pub(super) section: String,
    /// The text of the key file.
    pub(super) keys: String,
}

impl ExistingCluster {
    pub(super) fn read(path: &Path, new_site: Option<&str>, new_seeds: &[String]) -> Result<Self, String> {
        let text = file::read(path).map_err(|error| error.message)?;
        // The whole error would quote a line, which may have the hash seed.
        let mut document: Table =
            text.parse().map_err(|error: toml::de::Error| error.message().to_owned())?;
        let Some(Value::Table(mut cluster)) = document.remove("cluster") else {
            return Err("it has no section [cluster]".to_owned());
        };
        if cluster.get("owner_site").and_then(Value::as_str) != Some("local") {
            return Err("it lacks cluster.owner_site = \"local\", so first change that site's members to it"
                .to_owned());
        }
        if document.get("member").and_then(|member| member.get("site")?.as_str()) == new_site {
            return Err(
                "it has the same member.site, and the members of one site share their file".to_owned()
            );
        }
        let seeds = document.get("member").and_then(|member| member.get("seeds")?.as_array());
        let mut seeds = seeds.into_iter().flatten().filter_map(Value::as_str);
        if let Some(seed) = seeds.find(|seed| new_seeds.iter().any(|new| new == seed)) {
            return Err(format!(
                "{seed} is a member of that site, so list it in --remote-seeds, and not in --seeds"
            ));
        }
        let read = |written: Value| {
            let path = file::beside(path, Path::new(written.as_str().unwrap_or_default()));
            file::read(&path).map_err(|error| format!("{}: {}", path.display(), error.message))
        };
        if let Some(written) = cluster.remove("hash_seed_file") {
            cluster.insert("hash_seed".to_owned(), read(written)?.trim().into());
        }
        let written =
            cluster.insert("key_file".to_owned(), KEY_FILE.into()).ok_or("it has no cluster.key_file")?;
        Ok(Self { section: cluster.to_string(), keys: read(written)? })
    }
}
