//! Reads the configuration file again, has the control task apply it, and keeps the result.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use phalanx_admin::{Reload, ReloadTrigger};
use phalanx_config::{Config, first};
use phalanx_forwarder::engine::wall_ms;
use tokio::sync::{Mutex, mpsc, oneshot};

use super::operator_request::Request;

/// Performs the reloads that SIGHUP and the admin API request.
pub struct Reloader {
    /// The configuration at startup without its services, which has the settings that need a restart.
    running: Config,
    requests: mpsc::UnboundedSender<Request>,
    /// Held during a reload, so that an earlier read of the file is never applied after a later one.
    turn: Mutex<()>,
    latest: ArcSwapOption<Reload>,
}

impl Reloader {
    pub(super) fn new(config: &Config, requests: mpsc::UnboundedSender<Request>) -> Arc<Self> {
        let running = Config { services: Vec::new(), ..config.clone() };
        Arc::new(Self { running, requests, turn: Mutex::default(), latest: ArcSwapOption::empty() })
    }

    /// The result of the latest configuration reload.
    pub(super) fn latest(&self) -> Option<Reload> {
        self.latest.load().as_deref().cloned()
    }

    /// Reloads the file. Returns `None` if the daemon is shutting down. The reload completes even if the caller is
    /// cancelled.
    pub(super) async fn reload(self: &Arc<Self>, trigger: ReloadTrigger) -> Option<Reload> {
        tokio::spawn(Arc::clone(self).run(trigger)).await.ok().flatten()
    }

    async fn run(self: Arc<Self>, trigger: ReloadTrigger) -> Option<Reload> {
        let _turn = self.turn.lock().await;
        let reloader = Arc::clone(&self);
        let mut result = Reload {
            applied: false,
            file: self.running.file.to_string_lossy().into_owned(),
            at_ms: wall_ms(),
            trigger,
            errors: Vec::new(),
            warnings: Vec::new(),
            needs_restart: Vec::new(),
        };
        match tokio::task::spawn_blocking(move || reloader.running.reload()).await.ok()? {
            Ok(config) => {
                config.log_warnings();
                result.warnings = first(config.warnings.iter().map(ToString::to_string));
                let needs_restart = self.running.settings_that_need_restart(&config);
                let (reply, outcome) = oneshot::channel();
                self.requests.send(Request::Reload(Box::new(config), reply)).ok()?;
                match outcome.await.ok()? {
                    Ok(()) => (result.applied, result.needs_restart) = (true, needs_restart),
                    Err(error) => result.errors.push(error),
                }
            }
            Err(errors) => {
                for error in errors {
                    tracing::error!(%error, "reload refused; keeping the previous configuration");
                    result.errors.push(error.to_string());
                }
                let first_error = result.errors.first().cloned().unwrap_or_default();
                self.requests.send(Request::ReloadRefused(first_error)).ok()?;
            }
        }
        self.latest.store(Some(Arc::new(result.clone())));
        Some(result)
    }
}
