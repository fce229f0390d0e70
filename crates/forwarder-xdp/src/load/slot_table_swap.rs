//! Makes the running programs read another slot table.
//!
//! A map cannot grow, and a program is bound to its maps when it is loaded. The stages that read the slot table are
//! therefore reloaded with the new table and all other maps unchanged, and replace their predecessors in the tail call
//! tables. Both slot tables hold the active plan meanwhile, so it does not matter which one a packet reads. The attached
//! programs are not replaced.

use std::borrow::Cow;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use aya::{Ebpf, EbpfLoader, VerifierLogLevel};

use crate::load::load_error::chain;
use crate::load::object::Loaded;
use crate::load::pins;
use crate::load::programs::{Programs, Stage};
use crate::maps::plan::slot_table;
use crate::maps::syscalls;

/// Loads the stages that read the slot table (hash slot to backend). That takes the verifier a while, and needs no lock.
pub(crate) struct StageLoader {
    object: Cow<'static, [u8]>,
    path: String,
    /// Every map by name, except the slot table.
    maps: Vec<(String, OwnedFd)>,
    pins: PathBuf,
}

/// Stages that read a new slot table (hash slot to backend), but do not run yet.
pub(crate) struct NewStages {
    ebpf: Ebpf,
    staging: Staging,
    /// The slot table's pin.
    pin: PathBuf,
}

/// The directory in which the maps are pinned while the stages are loaded. It is removed on drop.
struct Staging(PathBuf);

impl Drop for Staging {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

impl StageLoader {
    /// Call this before any map is taken out of `loaded`.
    pub(crate) fn new(loaded: &Loaded, pins: &Path) -> io::Result<Self> {
        let mut maps = Vec::new();
        for (name, map) in loaded.programs.ebpf.maps() {
            // Sections such as `.rodata` are constants, which each load may have for itself.
            if !name.starts_with('.') && name != slot_table::NAME {
                maps.push((name.to_owned(), syscalls::data(map)?.fd().as_fd().try_clone_to_owned()?));
            }
        }
        Ok(Self {
            object: loaded.bytes.clone(),
            path: loaded.programs.path.clone(),
            maps,
            pins: pins.to_owned(),
        })
    }

    /// Loads `readers` with `table`. Only one result may exist at a time.
    pub(crate) fn load(&self, table: &slot_table::SlotMap, readers: &[Stage]) -> io::Result<NewStages> {
        // The loader can share maps only through pins.
        let staging = Staging(self.pins.join("relink"));
        let _ = std::fs::remove_dir_all(&staging.0);
        std::fs::create_dir(&staging.0)?;
        let mut loader = EbpfLoader::new();
        loader.verifier_log_level(VerifierLogLevel::STATS);
        let maps = self.maps.iter().map(|(name, fd)| (name.as_str(), fd));
        for (name, fd) in maps.chain([(slot_table::NAME, table.fd())]) {
            syscalls::pin_at(fd, &staging.0.join(name))?;
            loader.map_pin_path(name, staging.0.join(name));
        }
        let mut ebpf = loader.load(&self.object).map_err(|error| io::Error::other(chain(&error)))?;
        for stage in readers {
            stage.load(&mut ebpf, &self.path).map_err(io::Error::other)?;
        }
        Ok(NewStages { ebpf, staging, pin: pins::tables(&self.pins).join(slot_table::NAME) })
    }
}

impl NewStages {
    /// Switches to these stages, pins their slot table, and releases the previous one. On an error nothing has changed.
    pub(crate) fn switch(self, programs: &mut Programs) -> io::Result<()> {
        let Self { ebpf, staging, pin } = self;
        programs.switch(ebpf, || std::fs::rename(staging.0.join(slot_table::NAME), pin))
    }
}
