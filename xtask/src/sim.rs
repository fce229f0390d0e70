//! `cargo xtask sim`: runs the simulator with the given arguments.

use std::path::Path;

use anyhow::Result;

use crate::{cargo, execute};

pub(crate) fn run(root: &Path, arguments: &[String]) -> Result<()> {
    execute(cargo(root, &["run", "--quiet", "--bin", "phalanx-sim", "--"]).args(arguments))
}
