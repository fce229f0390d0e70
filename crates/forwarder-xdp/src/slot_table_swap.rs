//! Makes the running programs read another slot table.
//!
//! A map cannot grow, and a program is bound to its maps when it is loaded. The stages that read the slot table are
//! therefore reloaded with the new table and all other maps unchanged, and replace their predecessors in the tail call
//! table. Both slot tables hold the active plan meanwhile, so it does not matter which one a packet reads. The attached
//! program is not replaced.

use std::borrow::Cow;
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aya::programs::Xdp;
use aya::{Ebpf, EbpfLoader, VerifierLogLevel};

use crate::abi::STAGES;
use crate::load_error::chain;
use crate::map_syscalls::{self, Map};
use crate::object::Loaded;
use crate::{pins, slot_table};

/// The state needed to replace stages.
pub(crate) struct Relinker {
    loader: Arc<StageLoader>,
    stages: Map<u32, u32>,
    readers: Vec<Stage>,
}

/// Loads the stages that read the slot table (hash slot to backend). That takes the verifier a while, and needs no lock.
pub(crate) struct StageLoader {
    object: Cow<'static, [u8]>,
    /// Every map by name, except the slot table.
    maps: Vec<(String, OwnedFd)>,
    /// The stages' indexes in the tail call table, and their names.
    readers: Vec<(u32, &'static str)>,
    pins: PathBuf,
}

/// Stages that read a new slot table (hash slot to backend), but do not run yet.
pub(crate) struct NewStages {
    readers: Vec<Stage>,
    /// The directory in which their maps are pinned meanwhile.
    staging: PathBuf,
}

impl Drop for NewStages {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.staging);
    }
}

/// A tail-called BPF program that reads the slot table (hash slot to backend).
struct Stage {
    index: u32,
    name: &'static str,
    program: OwnedFd,
}

impl Relinker {
    /// Call this before any map is taken out of `loaded`, and before its tail call table is moved to its final pin.
    pub(crate) fn new(loaded: &Loaded, pins: &Path) -> io::Result<Self> {
        let stages = map_syscalls::open_path(&pins::new_stages(pins))?;
        let mut maps = vec![("STAGES".to_owned(), stages.try_clone()?)];
        let mut table_id = None;
        // Sections such as `.rodata` are constants, which each load may have for itself.
        for (name, map) in loaded.ebpf.maps().filter(|(name, _)| !name.starts_with('.')) {
            let data = map_syscalls::data(map)?;
            if name == slot_table::NAME {
                table_id = Some(data.info().map_err(io::Error::other)?.id());
            } else {
                maps.push((name.to_owned(), data.fd().as_fd().try_clone_to_owned()?));
            }
        }
        let mut readers = Vec::new();
        for (name, program) in loaded.ebpf.programs().filter(|(_, program)| program.fd().is_ok()) {
            let ids = program.info().and_then(|info| info.map_ids()).map_err(io::Error::other)?;
            if ids.unwrap_or_default().into_iter().any(|id| Some(id) == table_id) {
                let stage = (0..).zip(STAGES).find(|(_, stage)| *stage == name);
                let (index, name) = stage.ok_or_else(|| {
                    io::Error::other(format!("{name} reads the slot table but is not a tail call stage"))
                })?;
                let program = program.fd().map_err(io::Error::other)?.as_fd().try_clone_to_owned()?;
                readers.push(Stage { index, name, program });
            }
        }
        let loader = StageLoader {
            object: loaded.bytes.clone(),
            maps,
            readers: readers.iter().map(|stage| (stage.index, stage.name)).collect(),
            pins: pins.to_owned(),
        };
        Ok(Self { loader: Arc::new(loader), stages: Map::from_fd(stages), readers })
    }

    pub(crate) fn loader(&self) -> Arc<StageLoader> {
        Arc::clone(&self.loader)
    }

    /// Switches to the new stages, pins their slot table, and releases the previous table and stages from `original`.
    /// On an error nothing has changed.
    pub(crate) fn switch(&mut self, original: &mut Ebpf, mut new: NewStages) -> io::Result<()> {
        let pin = pins::tables(&self.loader.pins).join(slot_table::NAME);
        match self.enter(&new.readers).and_then(|()| std::fs::rename(new.staging.join(slot_table::NAME), pin))
        {
            Ok(()) => self.readers = std::mem::take(&mut new.readers),
            Err(error) => return self.enter(&self.readers).and(Err(error)),
        }
        original.take_map(slot_table::NAME);
        for stage in &self.readers {
            // After the first switch they are unloaded already.
            let _ = xdp(original, stage.name).map(Xdp::unload);
        }
        Ok(())
    }

    /// Installs programs in the tail call table.
    fn enter(&self, stages: &[Stage]) -> io::Result<()> {
        stages
            .iter()
            .try_for_each(|stage| self.stages.put(&stage.index, &stage.program.as_raw_fd().cast_unsigned()))
    }
}

impl StageLoader {
    /// Loads the stages with `table`. Only one result may exist at a time.
    pub(crate) fn load(&self, table: &slot_table::SlotMap) -> io::Result<NewStages> {
        // The loader can share maps only through pins.
        let mut new = NewStages { readers: Vec::new(), staging: self.pins.join("relink") };
        let staging = &new.staging;
        let _ = std::fs::remove_dir_all(staging);
        std::fs::create_dir(staging)?;
        let mut loader = EbpfLoader::new();
        loader.verifier_log_level(VerifierLogLevel::STATS);
        let maps = self.maps.iter().map(|(name, fd)| (name.as_str(), fd));
        for (name, fd) in maps.chain([(slot_table::NAME, table.fd())]) {
            map_syscalls::pin_at(fd, &staging.join(name))?;
            loader.map_pin_path(name, staging.join(name));
        }
        let mut ebpf = loader.load(&self.object).map_err(|error| io::Error::other(chain(&error)))?;
        let load = |&(index, name): &(u32, &'static str)| {
            let program = xdp(&mut ebpf, name)?;
            program
                .load()
                .map_err(|error| io::Error::other(format!("cannot load {name}: {}", chain(&error))))?;
            let program = program.fd().map_err(io::Error::other)?.as_fd().try_clone_to_owned()?;
            Ok(Stage { index, name, program })
        };
        new.readers = self.readers.iter().map(load).collect::<io::Result<_>>()?;
        Ok(new)
    }
}

fn xdp<'e>(ebpf: &'e mut Ebpf, name: &str) -> io::Result<&'e mut Xdp> {
    ebpf.program_mut(name).ok_or(io::ErrorKind::NotFound)?.try_into().map_err(io::Error::other)
}
