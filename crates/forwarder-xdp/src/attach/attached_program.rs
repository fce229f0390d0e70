//! Finds out which XDP program is attached to an interface.

use std::io;
use std::time::{Duration, Instant};

use aya::programs::loaded_programs;
use phalanx_linux::Netlink;

use crate::abi::ENTRY;

/// The time to wait for a link that was just closed. The kernel detaches it asynchronously.
const GRACE: Duration = Duration::from_millis(500);

/// Describes the program that is attached to an interface of the calling thread's namespace, if there is one.
pub(crate) fn of(index: u32) -> Option<String> {
    let start = Instant::now();
    loop {
        let id = program_id(index).ok().flatten()?;
        let name = name(id);
        if name.as_deref() != Some(ENTRY) || start.elapsed() > GRACE {
            let name = name.unwrap_or_else(|| "(unnamed)".to_owned());
            return Some(format!("program {name}, id {id}"));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn name(id: u32) -> Option<String> {
    let program = loaded_programs().filter_map(Result::ok).find(|program| program.id() == id)?;
    program.name_as_str().filter(|name| !name.is_empty()).map(str::to_owned)
}

/// Returns the id of the XDP program that is attached to an interface of the calling thread's namespace, if there is
/// one. The program need not belong to Phalanx. An interface that no longer exists has no program.
pub fn program_id(index: u32) -> io::Result<Option<u32>> {
    match Netlink::open().and_then(|mut netlink| netlink.xdp_program(index)) {
        Err(error) if error.is_not_found() => Ok(None),
        result => result.map_err(io::Error::other),
    }
}
