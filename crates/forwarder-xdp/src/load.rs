//! Loads the BPF object into the kernel, and adopts the maps and programs that an earlier process has pinned.

pub(crate) mod checkpoint;
pub(crate) mod fd_limit;
pub(crate) mod kernel_features;
pub(crate) mod load_error;
pub mod object;
pub(crate) mod pins;
pub(crate) mod previous_layout;
pub(crate) mod programs;
pub(crate) mod running;
pub(crate) mod slot_table_swap;
