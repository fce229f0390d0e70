//! Reads the configuration file and the admin API's credentials again, puts them in force, and keeps the result.

use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use phalanx_admin::{Reload, ReloadTrigger};
use phalanx_admin_server::Credentials;
use phalanx_config::{Config, ConfigError, ConfigErrorKind, first, read_text_from};
use phalanx_forwarder::engine::wall_ms;
use tokio::sync::{Mutex, mpsc, oneshot};

use super::address_check::AddressChecker;
use super::operator_request::Request;

/// Performs the reloads that SIGHUP and the admin API request.
pub(crate) struct Reloader {
    /// The file at startup, which has the settings that need a restart.
    running: Arc<Config>,
    /// The admin API's certificate and tokens, if it has TLS.
    credentials: Option<Credentials>,
    requests: mpsc::Sender<Request>,
    /// `None` without a running member.
    addresses: Option<AddressChecker>,
    /// Held during a reload, so that an earlier read of the file is never applied after a later one.
    turn: Mutex<()>,
    latest: ArcSwapOption<Reload>,
    /// The file, as far as reloads have put it in force.
    in_force: ArcSwap<Config>,
    /// The text that replaces the file's, which lags behind its ConfigMap.
    text: ArcSwapOption<Arc<str>>,
}

impl Reloader {
    pub(super) fn new(
        running: Arc<Config>,
        requests: mpsc::Sender<Request>,
        addresses: Option<AddressChecker>,
    ) -> anyhow::Result<Arc<Self>> {
        let credentials = Credentials::of(&running.admin).map_err(|errors| {
            anyhow::anyhow!(errors.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
        })?;
        let ((turn, latest, text), in_force) = (Default::default(), ArcSwap::new(Arc::clone(&running)));
        Ok(Arc::new(Self { running, credentials, requests, addresses, turn, latest, in_force, text }))
    }

    /// The configuration file, as far as reloads have put it in force.
    pub(super) fn in_force(&self) -> Arc<Config> {
        self.in_force.load_full()
    }

    /// Has later reloads read `text` in place of the file.
    #[cfg(feature = "kubernetes")]
    pub(super) fn set_text(&self, text: Arc<str>) {
        self.text.store(Some(Arc::new(text)));
    }

    /// The admin API's credentials, which each reload updates.
    pub(super) fn credentials(&self) -> Option<Credentials> {
        self.credentials.clone()
    }

    /// The result of the latest configuration reload.
    pub(super) fn latest(&self) -> Option<Reload> {
        self.latest.load().as_deref().cloned()
    }

    /// The changed settings that the latest reload could not apply. Those of a ConfigMap are left to its follower.
    pub(super) fn needs_restart(&self) -> Vec<String> {
        if self.text.load().is_some() {
            return Vec::new();
        }
        self.latest().map(|reload| reload.needs_restart).unwrap_or_default()
    }

    /// Reloads the file. Returns `None` if the daemon is shutting down. The reload completes even if the caller is
    /// cancelled.
    pub(super) async fn reload(self: &Arc<Self>, trigger: ReloadTrigger) -> Option<Reload> {
        tokio::spawn(Arc::clone(self).run(trigger)).await.ok().flatten()
    }

    async fn run(self: Arc<Self>, trigger: ReloadTrigger) -> Option<Reload> {
        let _turn = self.turn.lock().await;
        let mut result = Reload {
            applied: false,
            changed: Some(false),
            file: self.running.file.to_string_lossy().into_owned(),
            at_ms: wall_ms(),
            trigger,
            errors: Vec::new(),
            warnings: Vec::new(),
            needs_restart: Vec::new(),
        };
        let reloader = Arc::clone(&self);
        match tokio::task::spawn_blocking(move || reloader.read_files()).await.ok()? {
            Ok((config, credentials)) => {
                config.log_warnings();
                let needs_restart = self.running.settings_that_need_restart(&config);
                let reloaded = Arc::new(self.in_force.load().reloaded(config.clone()));
                let in_use = self.check_addresses(&reloaded).await;
                result.warnings =
                    first(in_use.into_iter().chain(config.warnings.iter().map(ToString::to_string)));
                let (reply, outcome) = oneshot::channel();
                self.requests.send(Request::Reload(Box::new(config), reply)).await.ok()?;
                match outcome.await.ok()? {
                    Ok(()) => {
                        if let Some((current, new)) = self.credentials.as_ref().zip(credentials) {
                            current.replace(&new);
                        }
                        let before = self.in_force.swap(Arc::clone(&reloaded));
                        // The warnings have line numbers, which a new comment changes.
                        result.changed = Some(
                            Config { warnings: before.warnings.clone(), ..Config::clone(&reloaded) }
                                != *before,
                        );
                        (result.applied, result.needs_restart) = (true, needs_restart);
                    }
                    Err(error) => result.errors.push(error),
                }
            }
            Err(errors) => {
                for error in errors {
                    tracing::error!(%error, "reload refused; keeping the previous configuration");
                    result.errors.push(error.to_string());
                }
                let first_error = result.errors.first().cloned().unwrap_or_default();
                self.requests.send(Request::ReloadRefused(first_error)).await.ok()?;
            }
        }
        self.latest.store(Some(Arc::new(result.clone())));
        Some(result)
    }

    /// Returns warnings about the new addresses that other hosts use. They refuse no file, which must work at a restart too.
    async fn check_addresses(&self, file: &Arc<Config>) -> Vec<String> {
        let Some(addresses) = &self.addresses else { return Vec::new() };
        let suspended = addresses.shared.status.load().configured.suspended_vips.clone();
        let (left_out, services): (Vec<_>, Vec<_>) =
            file.services.iter().cloned().partition(|service| suspended.contains(&service.address));
        let report = addresses.check(Arc::clone(file), services).await;
        let conflicts = report.conflicts.into_iter().map(|conflict| format!("{conflict}, which loses it"));
        let mut warnings: Vec<String> = first(conflicts.chain(report.warnings));
        for detail in &warnings {
            tracing::warn!(detail, "new address may be in use");
        }
        warnings.extend(left_out.iter().map(|service| {
            format!(
                "service {} is still not in force, so keep the program that has its VIP running; `phalanx problems` says why",
                service.name
            )
        }));
        warnings
    }

    /// Reads the credentials from the paths that the daemon started with, because `[admin]` needs a restart.
    fn read_files(&self) -> Result<(Config, Option<Credentials>), Vec<ConfigError>> {
        let config = match self.text.load().as_deref() {
            Some(text) => {
                let text =
                    read_text_from(&self.running.file, text.as_bytes()).map_err(|error| vec![error])?;
                self.running.reload_from(&text)?
            }
            None => self.running.reload()?,
        };
        self.check_memory(&config).map_err(|message| {
            vec![ConfigError {
                file: config.file.clone(),
                line: 0,
                field: "service".to_owned(),
                kind: ConfigErrorKind::Value,
                message,
            }]
        })?;
        Ok((config, Credentials::of(&self.running.admin)?))
    }

    fn check_memory(&self, new: &Config) -> Result<(), String> {
        let Some(addresses) = &self.addresses else { return Ok(()) };
        let configured = Arc::clone(&addresses.shared.status.load().configured);
        let before = [&configured.services[..], &self.in_force.load().services].concat();
        phalanx_services::check_memory(
            self.running.forwarder.kind,
            &before,
            &[&configured.services[..], &new.services].concat(),
        )
    }
}
