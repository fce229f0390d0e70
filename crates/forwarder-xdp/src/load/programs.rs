//! The programs of each hook. They are loaded when the first interface needs them, because the verifier takes a while.

use std::collections::{BTreeMap, HashMap};
use std::num::NonZero;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::sync::Mutex;
use std::{io, thread};

use aya::Ebpf;
use aya::programs::Program;
use phalanx_forwarder::ForwarderKind;

use crate::abi::{ADMITTED, APPLY, ENTRY, PASS, STAGES};
use crate::load::load_error::refused;
use crate::maps::plan::slot_table;
use crate::maps::syscalls::{Map, data, maps_of_program};
use crate::{StartError, lock};

/// The most programs that the kernel verifies at once. With more, a start would still wait for the longest one.
const MAX_VERIFIERS: usize = 4;

/// The place in the kernel where the programs get an interface's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// Native XDP, in the NIC's driver.
    Xdp,
    /// tc ingress, which any interface has.
    Tc,
}

impl Hook {
    pub(crate) const ALL: [Self; 2] = [Self::Xdp, Self::Tc];

    /// Returns the name of this hook's version of an XDP program: [`ENTRY`], or one of [`STAGES`].
    pub fn program(self, name: &str) -> String {
        match self {
            Self::Xdp => name.to_owned(),
            Self::Tc => name.replacen(ENTRY, "phalanx_tc", 1),
        }
    }

    /// The name of the tail call table.
    pub(crate) const fn table(self) -> &'static str {
        match self {
            Self::Xdp => "STAGES",
            Self::Tc => "TC_STAGES",
        }
    }

    /// The name of the tail call table that leads to the host's firewall.
    const fn firewall_table(self) -> &'static str {
        match self {
            Self::Xdp => "TO_FIREWALL",
            Self::Tc => "TC_TO_FIREWALL",
        }
    }

    pub(crate) const fn kind(self) -> ForwarderKind {
        match self {
            Self::Xdp => ForwarderKind::Xdp,
            Self::Tc => ForwarderKind::Tc,
        }
    }

    /// The name in messages.
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Xdp => "XDP",
            Self::Tc => "tc",
        }
    }
}

/// A program in a tail call table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Stage {
    hook: Hook,
    index: u32,
}

impl Stage {
    /// Loads the program, unless it is loaded.
    pub(crate) fn load(self, ebpf: &mut Ebpf, path: &str) -> Result<OwnedFd, StartError> {
        load(ebpf, path, self.hook, &self.name())
    }

    fn name(self) -> String {
        self.hook.program(STAGES[self.index as usize])
    }

    /// Puts the program into its tail call table.
    fn enter(self, ebpf: &mut Ebpf, path: &str) -> Result<(), StartError> {
        let program = self.load(ebpf, path)?;
        put_program(ebpf, path, self.hook.table(), self.index, &program)
    }
}

/// An object whose maps exist, and those of its programs that have been loaded.
pub(crate) struct Programs {
    /// It holds the tail call tables, which the kernel clears when their last descriptor or pin goes away.
    pub(crate) ebpf: Ebpf,
    /// The object's path, for messages.
    pub(crate) path: String,
    entries: Vec<(Hook, OwnedFd)>,
    /// The loaded stages that read the slot table.
    pub(crate) slot_readers: Vec<Stage>,
}

impl Programs {
    pub(crate) const fn new(ebpf: Ebpf, path: String) -> Self {
        Self { ebpf, path, entries: Vec::new(), slot_readers: Vec::new() }
    }

    /// Returns a new descriptor for the program that is attached at `hook`. The first call loads it, its stages and
    /// [`APPLY`].
    pub(crate) fn entry(&mut self, hook: Hook) -> Result<OwnedFd, StartError> {
        if let Some((_, entry)) = self.entries.iter().find(|(loaded, _)| *loaded == hook) {
            return entry.try_clone().map_err(|error| StartError::system("open the BPF program", error));
        }
        let name = hook.program(ENTRY);
        let stages = (0..STAGES.len() as u32).map(|index| Stage { hook, index });
        let mut wanted: Vec<_> = stages.clone().map(|stage| (hook, stage.name())).collect();
        // These take longest, so they start early. The first stage stays first, so that a refusal names the configured
        // hook: `APPLY` is never attached, and is an XDP program with either.
        wanted.splice(1..1, [(Hook::Xdp, APPLY.to_owned()), (hook, name.clone())]);
        load_all(&mut self.ebpf, &self.path, &wanted)?;
        let mut slot_readers = Vec::new();
        for stage in stages {
            stage.enter(&mut self.ebpf, &self.path)?;
            if self.reads_slot_table(&stage.name())? {
                slot_readers.push(stage);
            }
        }
        let entry = load(&mut self.ebpf, &self.path, hook, &name)?;
        if self.reads_slot_table(&name)? {
            let message = format!("{name} reads the slot table but is not a tail call stage");
            return Err(StartError::Object { path: self.path.clone(), message });
        }
        self.slot_readers.extend(slot_readers);
        self.entries.push((hook, entry));
        self.entry(hook)
    }

    /// Lets the programs pass packets to the host's firewall, and returns the tc program that takes them back. That one
    /// continues with the stages of tc, so it loads them for XDP too.
    pub(crate) fn open_way_to_firewall(&mut self) -> Result<OwnedFd, StartError> {
        self.entry(Hook::Tc)?;
        for (hook, _) in &self.entries {
            let program = load(&mut self.ebpf, &self.path, *hook, &hook.program(PASS))?;
            put_program(&self.ebpf, &self.path, hook.firewall_table(), 0, &program)?;
        }
        load(&mut self.ebpf, &self.path, Hook::Tc, ADMITTED)
    }

    /// Replaces the stages that read the slot table by those of `ebpf`, which differs only in that table, and calls
    /// `commit`. On an error the previous stages run again.
    pub(crate) fn switch(
        &mut self,
        mut ebpf: Ebpf,
        commit: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let enter = |ebpf: &mut Ebpf| {
            self.slot_readers
                .iter()
                .try_for_each(|stage| stage.enter(ebpf, &self.path))
                .map_err(io::Error::other)
        };
        if let Err(error) = enter(&mut ebpf).and_then(|()| commit()) {
            return enter(&mut self.ebpf).and(Err(error));
        }
        // The tail call tables keep the other stages loaded.
        self.ebpf = ebpf;
        Ok(())
    }

    fn reads_slot_table(&self, name: &str) -> Result<bool, StartError> {
        let query = || -> io::Result<bool> {
            let table = data(self.ebpf.map(slot_table::NAME).ok_or(io::ErrorKind::NotFound)?)?;
            let table = table.info().map_err(io::Error::other)?.id();
            let program = self.ebpf.program(name).ok_or(io::ErrorKind::NotFound)?;
            let program = program.fd().map_err(io::Error::other)?.as_fd().try_clone_to_owned()?;
            Ok(maps_of_program(&program)?.contains(&table))
        };
        query().map_err(|error| StartError::system(format!("list the maps of {name}"), error))
    }
}

/// Loads the programs on several threads, because the verifier takes most of a start. An error is that of the first
/// program in `wanted` that has one.
fn load_all(ebpf: &mut Ebpf, path: &str, wanted: &[(Hook, String)]) -> Result<(), StartError> {
    let mut programs: HashMap<_, _> = ebpf.programs_mut().collect();
    let queue = wanted.iter().map(|(hook, name)| (*hook, name, programs.remove(name.as_str())));
    let queue = Mutex::new(queue.enumerate());
    let errors = Mutex::new(BTreeMap::new());
    let next = || lock(&queue).next();
    let work = || {
        while let Some((position, (hook, name, program))) = next() {
            if let Err(error) = load_program(program, path, hook, name) {
                lock(&errors).insert(position, error);
                return;
            }
        }
    };
    let threads = thread::available_parallelism().map_or(1, NonZero::get).min(MAX_VERIFIERS);
    thread::scope(|scope| {
        for _ in 1..threads {
            // The other threads do the work of one that cannot start.
            let _ = thread::Builder::new().name("phalanx-verify".to_owned()).spawn_scoped(scope, work);
        }
        work();
    });
    lock(&errors).pop_first().map_or(Ok(()), |(_, error)| Err(error))
}

/// Puts a program into the tail call table `name`.
fn put_program(ebpf: &Ebpf, path: &str, name: &str, index: u32, program: &OwnedFd) -> Result<(), StartError> {
    let table = ebpf.map(name).ok_or_else(|| lacks(path, &format!("tail call map {name}")))?;
    data(table)
        .and_then(Map::<u32, u32>::new)
        .and_then(|table| table.put(&index, &program.as_raw_fd().cast_unsigned()))
        .map_err(|error| StartError::system("fill the tail call table", error))
}

/// Loads a program unless it is loaded, and returns a new descriptor for it.
fn load(ebpf: &mut Ebpf, path: &str, hook: Hook, name: &str) -> Result<OwnedFd, StartError> {
    load_program(ebpf.program_mut(name), path, hook, name)
}

fn load_program(
    program: Option<&mut Program>,
    path: &str,
    hook: Hook,
    name: &str,
) -> Result<OwnedFd, StartError> {
    let missing = || lacks(path, &format!("{} program {name}", hook.label()));
    let program = program.ok_or_else(missing)?;
    let is_loaded = program.fd().is_ok();
    let loaded = match (&mut *program, hook) {
        _ if is_loaded => Ok(()),
        (Program::Xdp(program), Hook::Xdp) => program.load(),
        (Program::SchedClassifier(program), Hook::Tc) => program.load(),
        _ => return Err(missing()),
    };
    let fd = loaded.and_then(|()| program.fd()).map_err(|error| refused(hook, name, &error))?;
    fd.as_fd().try_clone_to_owned().map_err(|error| StartError::system("open the BPF program", error))
}

fn lacks(path: &str, what: &str) -> StartError {
    StartError::Object { path: path.to_owned(), message: format!("it has no {what}") }
}
