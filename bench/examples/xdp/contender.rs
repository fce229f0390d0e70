//! Feeds packets to a program from a second CPU while the program is being measured.

use std::cell::RefCell;
use std::thread;
use std::time::Duration;

use aya::Ebpf;
use aya::maps::{Array, MapData, ProgramArray};
use aya::programs::{ProgramFd, TestRun as _, Xdp};
use phalanx_testkit::cpu::Pinned;

use crate::abi::Config;
use crate::testbed::{OBJECT, Subject, program_mut, take};
use crate::{Result, TestInput};

const HARNESS: &str = "harness_in";
/// Enough packets to outlast a measurement.
const PACKETS: u32 = 5 * crate::PACKETS;

/// A second harness, so that the two CPUs share nothing but the program under test.
pub(crate) struct Contender {
    ebpf: Ebpf,
    config: RefCell<Array<MapData, Config>>,
    _targets: ProgramArray<MapData>,
}

impl Contender {
    pub(crate) fn load(subject: Subject, program: &ProgramFd) -> Result<Self> {
        let mut ebpf = Ebpf::load(OBJECT)?;
        program_mut(&mut ebpf, HARNESS)?.load()?;
        let mut targets = ProgramArray::try_from(take(&mut ebpf, "TARGETS")?)?;
        targets.set(subject as u32, program, 0)?;
        let config = RefCell::new(Array::try_from(take(&mut ebpf, "CONFIG")?)?);
        Ok(Self { ebpf, config, _targets: targets })
    }

    /// Calls `measure` while CPU 0 feeds these hand-offs to the program.
    pub(crate) fn beside<T>(&self, test_input: &TestInput, measure: impl FnOnce() -> T) -> Result<T> {
        let harness: &Xdp = self.ebpf.program(HARNESS).ok_or("the program is loaded")?.try_into()?;
        let mut config = self.config.borrow_mut();
        config.set(0, Config { state: 1, ..test_input.config }, 0)?;
        thread::scope(|scope| {
            let contender = scope.spawn(|| {
                let _pinned = Pinned::to(0);
                harness.test_run(test_input.options(PACKETS)).map(drop)
            });
            while config.get(&0, 0)?.state == 1 && !contender.is_finished() {
                thread::sleep(Duration::from_millis(1));
            }
            let measured = measure();
            let was_beside = !contender.is_finished();
            contender.join().map_err(|_| "the second CPU's thread panicked")??;
            if was_beside { Ok(measured) } else { Err("the second CPU finished too early".into()) }
        })
    }
}
