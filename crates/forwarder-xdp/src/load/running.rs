//! The programs of a running forwarder, with their attachments and pins.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;

use aya::maps::MapData;
use phalanx_forwarder::InterfaceFault;

use crate::attach::Attachments;
use crate::load::object::Loaded;
use crate::load::pins::{Lock, info, pinned_links, tables};
use crate::load::programs::{Programs, Stage};
use crate::load::slot_table_swap::{NewStages, StageLoader};
use crate::load::{checkpoint, pins};
use crate::maps::plan::slot_table;
use crate::maps::{PINNED_MAPS, syscalls};
use crate::{Config, Hook, StartError};

/// The attached programs.
pub(crate) struct Attached {
    // Fields are dropped in this order: the attachments before the tail call tables.
    pub(crate) interfaces: Attachments,
    programs: Programs,
    /// The entry program of the configured hook.
    pub(crate) entry: OwnedFd,
    pins: Option<Pins>,
    _lock: Option<Lock>,
}

/// The pin directory and the maps in it.
struct Pins {
    directory: PathBuf,
    /// The path and id of each pinned map.
    maps: Vec<(PathBuf, u32)>,
    loader: Arc<StageLoader>,
}

impl Attached {
    /// Reattaches the programs wherever they were detached, and returns the interfaces that cannot receive packets.
    pub(crate) fn follow_interfaces(&mut self) -> Vec<InterfaceFault> {
        self.interfaces.follow(&mut self.programs)
    }

    /// See [`Attachments::stay_in_front`].
    pub(crate) fn stay_in_front(&mut self, is_bypassed: bool) -> Vec<String> {
        self.interfaces.stay_in_front(&mut self.programs, is_bypassed)
    }

    /// See [`Programs::open_way_to_firewall`].
    pub(crate) fn open_way_to_firewall(&mut self) -> Result<OwnedFd, StartError> {
        self.programs.open_way_to_firewall()
    }

    /// Returns the loader for [`Self::switch_slot_table`], and the stages that it must load.
    pub(crate) fn stage_loader(&self) -> io::Result<(Arc<StageLoader>, Vec<Stage>)> {
        let pins = self.pins.as_ref().ok_or_else(|| io::Error::other("the BPF maps are not pinned"))?;
        Ok((Arc::clone(&pins.loader), self.programs.slot_readers.clone()))
    }

    /// Makes the programs read another slot table (hash slot to backend). On an error they keep the previous one.
    pub(crate) fn switch_slot_table(&mut self, stages: NewStages) -> io::Result<()> {
        let pins = self.pins.as_mut().ok_or_else(|| io::Error::other("the BPF maps are not pinned"))?;
        stages.switch(&mut self.programs)?;
        let path = tables(&pins.directory).join(slot_table::NAME);
        pins.maps.retain(|(known, _)| *known != path);
        pins.maps.extend(info(&path).map(|info| (path, info.id())));
        Ok(())
    }

    /// Whether maps and links are pinned, without which the slot table cannot be switched.
    pub(crate) const fn is_pinned(&self) -> bool {
        self.pins.is_some()
    }

    /// Restores pins that were removed. Without them, the flows would be lost if the daemon died.
    pub(crate) fn renew_pins(&self) {
        let Some(pins) = &self.pins else { return };
        let missing: Vec<_> = pins.maps.iter().filter(|(path, _)| !path.exists()).collect();
        if missing.is_empty() {
            return;
        }
        let renewed = std::fs::create_dir_all(tables(&pins.directory))
            .and_then(|()| missing.iter().try_for_each(|(path, id)| syscalls::pin_by_id(*id, path)));
        match renewed {
            Ok(()) => tracing::warn!(
                directory = %pins.directory.display(),
                count = missing.len(), "BPF map pins were removed; pinned them again"
            ),
            Err(error) => tracing::debug!(%error, "cannot restore BPF map pins"),
        }
    }

    /// Closes the descriptors and leaves the pins in place.
    pub(crate) fn keep(self) {}

    /// Detaches the programs, and leaves the maps pinned.
    pub(crate) fn keep_maps(mut self) {
        let links = self.interfaces.pins();
        self.interfaces.detach();
        for link in links {
            // The next start replaces a pin that stays.
            let _ = std::fs::remove_file(link);
        }
    }

    /// Detaches the programs and removes the pins.
    pub(crate) fn remove(mut self) {
        self.interfaces.detach();
        if let Some(pins) = &self.pins
            && let Err(error) = pins::remove(&pins.directory)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, directory = %pins.directory.display(), "cannot remove BPF pins");
        }
    }
}

/// Attaches the entry programs to the interfaces, in place of any that an earlier process left.
pub(crate) fn attach(
    config: &Config,
    handoff_port: u16,
    loaded: Loaded,
    loader: Option<StageLoader>,
) -> Result<Attached, StartError> {
    let Loaded { mut programs, lock, .. } = loaded;
    let entry = programs.entry(config.hook)?;
    let interfaces = Attachments::open(config, handoff_port, &mut programs)?;
    let mut pins = None;
    if let Some((directory, loader)) = config.pins.as_ref().zip(loader) {
        let failed = |path: PathBuf| move |source| StartError::Pin { path, source };
        let mut maps: Vec<PathBuf> = PINNED_MAPS
            .into_iter()
            .chain([checkpoint::NAME])
            .map(|name| tables(directory).join(name))
            .collect();
        // The old tail call tables can be replaced only now, because the previous programs were still using them.
        for hook in Hook::ALL {
            let path = pins::stages(directory, hook);
            std::fs::rename(pins::new_stages(directory, hook), &path).map_err(failed(path.clone()))?;
            maps.push(path);
        }
        // Remove the maps of other layout versions, and the links of interfaces that are no longer configured.
        for entry in std::fs::read_dir(directory).map_err(failed(directory.clone()))?.flatten() {
            let path = entry.path();
            if path.is_dir() && path != tables(directory) {
                std::fs::remove_dir_all(&path).map_err(failed(path))?;
            }
        }
        let wanted = interfaces.pins();
        let linked = pinned_links(directory).map_err(failed(directory.clone()))?;
        for old in linked.into_iter().filter(|link| !wanted.contains(link)) {
            std::fs::remove_file(&old).map_err(failed(old))?;
        }
        let maps = maps.into_iter().map(|path| {
            let id = MapData::from_pin(&path).ok().and_then(|map| map.info().ok()).map(|info| info.id());
            id.map(|id| (path.clone(), id)).ok_or_else(|| failed(path)(io::ErrorKind::NotFound.into()))
        });
        pins = Some(Pins {
            directory: directory.clone(),
            maps: maps.collect::<Result<_, _>>()?,
            loader: Arc::new(loader),
        });
    }
    Ok(Attached { interfaces, programs, entry, pins, _lock: lock })
}
