//! A configuration file that is mounted from a ConfigMap, and the copy of its last good version.
//!
//! All members get a change of the ConfigMap at once, and each restart reads it. With the copy, a mistake in it keeps no
//! member from starting.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use phalanx_config::{Config, ConfigError, Environment as _, NodeDefaults, System, read_text};

/// The copy's name in `$STATE_DIRECTORY`. It cannot be in `member.state_dir`, which only a valid file names.
const LAST_GOOD: &str = "last-good.toml";

/// The texts between which a starting member chooses.
#[derive(Clone, Debug)]
#[cfg_attr(
    not(feature = "kubernetes"),
    allow(dead_code, reason = "only the controller follows the ConfigMap")
)]
pub struct ConfigMap {
    pub(super) name: String,
    /// The text of the mounted file.
    pub(super) mounted: Arc<str>,
    /// The text that the member runs with.
    pub(super) in_force: Arc<str>,
    copy: Option<PathBuf>,
}

#[cfg_attr(
    not(feature = "kubernetes"),
    allow(dead_code, reason = "only the controller follows the ConfigMap")
)]
impl ConfigMap {
    /// Loads `file`, which is mounted from the ConfigMap `name`, or else the copy. Errors are those of `file`.
    pub fn load(name: String, file: &Path) -> Result<(Config, Self), Vec<ConfigError>> {
        Self::load_with(name, file, System::default().state_directory())
    }

    fn load_with(
        name: String,
        file: &Path,
        directory: Option<PathBuf>,
    ) -> Result<(Config, Self), Vec<ConfigError>> {
        let text = read_text(file);
        let mounted: Arc<str> = text.as_deref().unwrap_or_default().into();
        let copy = directory.map(|directory| directory.join(LAST_GOOD));
        let mut this = Self { name, in_force: Arc::clone(&mounted), mounted, copy };
        let config = this.choose(|text| Config::parse(file, text, &System::default()));
        Ok((config.map_err(|errors| text.map_or_else(|error| vec![error], |_| errors))?, this))
    }

    /// Like [`Config::on_node`]. Only this finds the mistakes that depend on the member's address.
    pub(super) fn on_node(
        &mut self,
        file: &Config,
        defaults: &NodeDefaults,
    ) -> Result<Config, Vec<ConfigError>> {
        self.choose(|text| file.on_node_from(text, defaults))
    }

    /// Records that the member runs with `text`, and replaces the copy.
    pub(super) fn keep(&mut self, text: Arc<str>) -> io::Result<()> {
        self.in_force = text;
        let Some(copy) = &self.copy else { return Ok(()) };
        let new = copy.with_added_extension("new");
        let mut file = fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&new)?;
        file.write_all(self.in_force.as_bytes())?;
        file.sync_all()?;
        fs::rename(new, copy)
    }

    fn choose(
        &mut self,
        read: impl Fn(&str) -> Result<Config, Vec<ConfigError>>,
    ) -> Result<Config, Vec<ConfigError>> {
        read(&self.in_force).or_else(|errors| {
            let copy = self.copy.as_deref().and_then(|copy| read_text(copy).ok());
            let (config, copy) = copy.and_then(|copy| Some((read(&copy).ok()?, copy))).ok_or(errors)?;
            self.in_force = copy.into();
            Ok(config)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_file_is_replaced_by_the_last_good_one() {
        let directory = tempfile::tempdir().unwrap();
        phalanx_config::keys::generate(&directory.path().join("cluster.key")).unwrap();
        let file = directory.path().join("phalanx.toml");
        let load = |text: &str| {
            fs::write(&file, text).unwrap();
            ConfigMap::load_with("phalanx".to_owned(), &file, Some(directory.path().to_owned()))
        };
        let good = phalanx_testkit::config::SMALL.replace("eth0", "lo");
        assert!(load("typo").is_err());
        load(&good).unwrap().1.keep(good.as_str().into()).unwrap();
        let (_, config_map) = load("typo").unwrap();
        assert_eq!((&*config_map.mounted, &*config_map.in_force), ("typo", good.as_str()));
        assert_eq!(load(&format!("{good}\n# new")).unwrap().1.in_force.len(), good.len() + 6);
    }
}
