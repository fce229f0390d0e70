//! The upgrade from the previous release, and the way back. `cargo xtask upgrade` builds that release and runs these tests.

mod cluster;
mod commands;
mod databases;
mod firewall;
mod pinned;
mod rolling;
mod under_load;

use std::path::{Path, PathBuf};

/// Returns the previous release's program: `PHALANX_PREVIOUS`, or the one that `cargo xtask upgrade` has built.
fn previous() -> PathBuf {
    let target = std::env::var_os("CARGO_TARGET_DIR")
        .map_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join("../target"), PathBuf::from);
    let program =
        std::env::var_os("PHALANX_PREVIOUS").map_or_else(|| target.join("upgrade/previous"), PathBuf::from);
    program.canonicalize().expect("the previous release: run `cargo xtask upgrade --build-only`")
}
