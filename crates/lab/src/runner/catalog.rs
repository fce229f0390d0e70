//! Defines the lab's services in the cluster's catalog, and makes random changes to them.

use std::io::{Read as _, Write as _};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};

use super::super::admin_socket::CatalogEdit;
use super::super::chaos::SplitMix64;
use super::super::services::{ServiceUpdate, addable};
use super::Lab;

/// The pause between two random changes, in milliseconds. Some follow each other at once, and others are further apart
/// than a handshake and its replication.
const PAUSE_MS: [u64; 4] = [0, 20, 100, 300];
/// The weights that random changes give to backends.
const WEIGHTS: [u32; 4] = [25, 50, 100, 200];
/// Random changes leave the service at least this many backends that are not drained.
const MIN_BACKENDS: usize = 2;
/// The percentage of random changes that add or remove a service.
const SERVICE_PERCENT: u64 = 25;
/// The time limit for a request to a service that was just added.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

impl Lab {
    /// Makes the catalog match the lab's services and backends.
    pub(super) fn apply_services(&mut self) -> Result<()> {
        self.edit(&self.apply_request()).map(drop)
    }

    /// Makes `count` random changes, and checks that each is in force when its request returns.
    pub(super) fn change_catalog(&mut self, count: u32) -> Result<()> {
        let mut rng = SplitMix64(self.catalog_edits as u64);
        for number in 1..=count {
            if self.is_interrupted() {
                break;
            }
            let (what, edit) = if rng.between(1, 100) <= SERVICE_PERCENT {
                self.change_services(&mut rng)?
            } else {
                self.change_backend(&mut rng)?
            };
            self.last_event = format!("change {number} of {count}: {what}");
            self.edit_and_verify(&edit).with_context(|| self.last_event.clone())?;
            self.run_for(Duration::from_millis(rng.pick(&PAUSE_MS).unwrap_or_default()))?;
        }
        Ok(())
    }

    fn change_services(&mut self, rng: &mut SplitMix64) -> Result<(String, CatalogEdit)> {
        let mut changes = vec![ServiceUpdate::AddVip, ServiceUpdate::AddPort, ServiceUpdate::RemoveServices];
        changes.retain(|change| self.services.after(*change).is_ok());
        let change = rng.pick(&changes).context("no service can be added or removed")?;
        self.services = self.services.after(change)?;
        Ok((change.as_str().to_owned(), self.apply_request()))
    }

    fn change_backend(&mut self, rng: &mut SplitMix64) -> Result<(String, CatalogEdit)> {
        let number = rng.between(1, self.world.backends.len() as u64) as u32;
        let key = self.backend_key(number);
        let (service, name) = (self.services.name(), key.to_string());
        let others = self.backends.iter().filter(|line| line.number != number && !line.drain).count();
        let known = self.backends.iter().position(|line| line.number == number);
        let old = known.map(|index| self.backends.remove(index));
        if old.is_some() && others >= MIN_BACKENDS && rng.between(0, 1) == 0 {
            return Ok((format!("remove backend {number}"), CatalogEdit::remove_backend(&service, &name)));
        }
        let mut line = old.unwrap_or_else(|| self.backend_line(number));
        let weights: Vec<u32> = WEIGHTS.into_iter().filter(|weight| *weight != line.weight).collect();
        line.weight = rng.pick(&weights).context("there is no other weight")?;
        self.backends.push(line);
        let verb = if old.is_some() { "reweight" } else { "add" };
        Ok((
            format!("{verb} backend {number}"),
            CatalogEdit::put_backend(&service, &name, line.to_toml(key.port)),
        ))
    }

    fn apply_request(&self) -> CatalogEdit {
        CatalogEdit::apply(self.cluster_file(0).services_toml() + &self.drawn_services_toml())
    }

    fn edit_and_verify(&mut self, edit: &CatalogEdit) -> Result<()> {
        ensure!(self.edit(edit)?, "the member reports no difference");
        // With a health check, each member starts to use a new backend in its own time.
        if self.services.check().is_some() {
            return Ok(());
        }
        self.cross_check(self.catalog_edits);
        // The router has a route to the added port, but not to the added VIP.
        let [_, added_port] = addable(self.world.target());
        if self.services.added(self.world.target()).iter().any(|(_, address)| *address == added_port) {
            let request = || -> Result<String> {
                let mut stream = self.world.client.connect(added_port, REQUEST_TIMEOUT)?;
                stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
                stream.write_all(b"GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
                let mut response = String::new();
                stream.read_to_string(&mut response)?;
                Ok(response)
            };
            let response = request().context("the added service does not answer")?;
            ensure!(response.starts_with("HTTP/"), "the added service answers {response:?}");
        }
        Ok(())
    }

    /// Sends an edit to the next ready member, and keeps the lab running until the reply. Returns true if the edit
    /// changed something.
    fn edit(&mut self, edit: &CatalogEdit) -> Result<bool> {
        self.catalog_edits += 1;
        let is_usable = |index: &usize| self.members[*index].is_running() && self.scraper.is_ready(*index);
        let index = self.members_from(self.catalog_edits).find(is_usable).context("no member is ready")?;
        let (socket, was_faulty) = (self.members[index].socket(), self.has_active_fault());
        let result = thread::scope(|scope| {
            let request = scope.spawn(|| edit.send(&socket));
            while !request.is_finished() {
                self.step()?;
            }
            request.join().map_err(|_| anyhow!("the request's thread panicked"))?
        })?;
        let is_running = |id: u32| self.members.iter().any(|member| member.id == id && member.is_running());
        match result.lagging.iter().find(|lagging| !was_faulty && is_running(lagging.member)) {
            Some(lagging) => bail!("{}", lagging.reason),
            None => Ok(!result.changes.is_empty()),
        }
    }
}
