//! The programs of a running forwarder, with their attachments and pins.

use std::io;
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::Arc;

use aya::Ebpf;
use aya::maps::{MapData, ProgramArray};
use aya::programs::Xdp;

use crate::abi::ENTRY;
use crate::attach::Attachments;
use crate::maps::pinned_maps;
use crate::migration::WIDE_SLOT_TABLE;
use crate::object::Loaded;
use crate::pins::{self, Lock, info, link_pin, new_stages, pinned_links, tables};
use crate::slot_table_swap::{NewStages, Relinker, StageLoader};
use crate::{Config, StartError, checkpoint, map_syscalls, slot_table};

/// The attached programs.
pub(crate) struct Attached {
    ebpf: Ebpf,
    #[expect(dead_code, reason = "the kernel clears the table when its last descriptor is closed")]
    stages: ProgramArray<MapData>,
    pub(crate) interfaces: Attachments,
    pins: Option<Pins>,
    _lock: Option<Lock>,
}

/// The pin directory and the maps in it.
struct Pins {
    directory: PathBuf,
    /// The path and id of each pinned map.
    maps: Vec<(PathBuf, u32)>,
    /// The error is why this object cannot be relinked.
    relinker: io::Result<Relinker>,
}

impl Attached {
    pub(crate) fn program(&self, name: &str) -> io::Result<&Xdp> {
        program(&self.ebpf, name)
    }

    /// Returns the loader of the stages for [`Self::switch_slot_table`].
    pub(crate) fn stage_loader(&self) -> io::Result<Arc<StageLoader>> {
        let pins = self.pins.as_ref().ok_or_else(|| io::Error::other("the BPF maps are not pinned"))?;
        pins.relinker.as_ref().map(Relinker::loader).map_err(|error| io::Error::other(error.to_string()))
    }

    /// Makes the programs read another slot table (hash slot to backend). On an error they keep the previous one.
    pub(crate) fn switch_slot_table(&mut self, stages: NewStages) -> io::Result<()> {
        let pins = self.pins.as_mut().ok_or_else(|| io::Error::other("the BPF maps are not pinned"))?;
        let relinker = pins.relinker.as_mut().map_err(|error| io::Error::other(error.to_string()))?;
        relinker.switch(&mut self.ebpf, stages)?;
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
            .and_then(|()| missing.iter().try_for_each(|(path, id)| map_syscalls::pin_by_id(*id, path)));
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

    /// Detaches the programs and removes the pins.
    pub(crate) fn remove(self) {
        if let Some(pins) = &self.pins
            && let Err(error) = pins::remove(&pins.directory)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, directory = %pins.directory.display(), "cannot remove BPF pins");
        }
    }
}

fn program<'e>(ebpf: &'e Ebpf, name: &str) -> io::Result<&'e Xdp> {
    ebpf.program(name).ok_or(io::ErrorKind::NotFound)?.try_into().map_err(io::Error::other)
}

/// Attaches the entry program to the interfaces. If an earlier process left a link, its program is replaced atomically.
pub(crate) fn attach(
    config: &Config,
    loaded: Loaded,
    relinker: Option<io::Result<Relinker>>,
) -> Result<Attached, StartError> {
    let Loaded { ebpf, stages, lock, .. } = loaded;
    let open = || program(&ebpf, ENTRY)?.fd().map_err(io::Error::other)?.as_fd().try_clone_to_owned();
    let entry = open().map_err(|error| StartError::system("find the XDP program", error))?;
    let pin = |name: &str| config.pins.as_ref().map(|pins| link_pin(pins, name));
    let interfaces = Attachments::open(entry, &config.interfaces, pin)?;
    let mut pins = None;
    if let Some((directory, relinker)) = config.pins.as_ref().zip(relinker) {
        // The old tail call table can be replaced only now, because the previous programs were still using it.
        let failed = |path: PathBuf| move |source| StartError::Pin { path, source };
        let path = directory.join("stages");
        std::fs::rename(new_stages(directory), &path).map_err(failed(path.clone()))?;
        let wide = tables(directory).join(WIDE_SLOT_TABLE);
        if wide.exists() {
            std::fs::remove_file(&wide).map_err(failed(wide))?;
        }
        // Remove the maps of other layout versions, and the links of interfaces that are no longer configured.
        for entry in std::fs::read_dir(directory).map_err(failed(directory.clone()))?.flatten() {
            let path = entry.path();
            if path.is_dir() && path != tables(directory) {
                std::fs::remove_dir_all(&path).map_err(failed(path))?;
            }
        }
        let wanted: Vec<PathBuf> = config.interfaces.iter().map(|name| link_pin(directory, name)).collect();
        let linked = pinned_links(directory).map_err(failed(directory.clone()))?;
        for old in linked.into_iter().filter(|link| !wanted.contains(link)) {
            std::fs::remove_file(&old).map_err(failed(old))?;
        }
        let tables = pinned_maps().chain([checkpoint::NAME]).map(|name| tables(directory).join(name));
        let maps = tables.chain([path]).map(|path| {
            let id = MapData::from_pin(&path).ok().and_then(|map| map.info().ok()).map(|info| info.id());
            id.map(|id| (path.clone(), id)).ok_or_else(|| failed(path)(io::ErrorKind::NotFound.into()))
        });
        pins = Some(Pins { directory: directory.clone(), maps: maps.collect::<Result<_, _>>()?, relinker });
    }
    Ok(Attached { ebpf, stages, interfaces, pins, _lock: lock })
}
