//! Probes the kernel for what each hook needs. Its version does not tell, because distributions backport features.
//!
//! The verifier refuses a program that needs anything else, such as the atomic operations of Linux 5.12. A missing map
//! operation would fail only once the member forwards.

use std::error::Error;
use std::io;

use aya::programs::ProgramType;
use aya::sys::{BpfHelper, is_helper_supported};
use phalanx_linux::kernel_release;

use crate::load::load_error::{chain, is_permission};
use crate::maps::syscalls::{Map, PER_CPU_ARRAY};
use crate::{Hook, StartError};

/// The kernel's internal `ENOTSUPP`, which `bpf(2)` returns for an operation that a type of map lacks.
const NOT_SUPPORTED: i32 = 524;

/// Fails with the first feature that `hook` needs and the kernel lacks.
pub(crate) fn check(hook: Hook) -> Result<(), StartError> {
    check_with(hook, |feature| feature.probe(hook))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Feature {
    XdpLoadBytes,
    /// The traffic counters are read with it.
    PerCpuBatch,
    CoarseClock,
    RingBuffers,
}

impl Feature {
    /// Each with its name and the first version that has it. The newest is first, so that an error names a version that suffices.
    const ALL: [(Self, &str, &str); 4] = [
        (Self::XdpLoadBytes, "the helper bpf_xdp_load_bytes", "5.18"),
        (Self::PerCpuBatch, "batch reads of per-CPU BPF arrays", "5.13"),
        (Self::CoarseClock, "the helper bpf_ktime_get_coarse_ns", "5.11"),
        (Self::RingBuffers, "BPF ring buffers", "5.8"),
    ];

    fn is_needed_by(self, hook: Hook) -> bool {
        self != Self::XdpLoadBytes || hook == Hook::Xdp
    }

    fn probe(self, hook: Hook) -> Result<bool, StartError> {
        let program = match hook {
            Hook::Xdp => ProgramType::Xdp,
            Hook::Tc => ProgramType::SchedClassifier,
        };
        let has_helper = |helper| is_helper_supported(program, helper).map_err(|error| failure(&error));
        match self {
            Self::XdpLoadBytes => has_helper(BpfHelper::BPF_FUNC_xdp_load_bytes),
            Self::PerCpuBatch => {
                let cpus =
                    aya::util::nr_cpus().map_err(|(_, error)| StartError::system("count CPUs", error))?;
                has_operation(PER_CPU_ARRAY, |map| map.per_cpu_range(0, 1, cpus))
            }
            Self::CoarseClock => has_helper(BpfHelper::BPF_FUNC_ktime_get_coarse_ns),
            Self::RingBuffers => has_helper(BpfHelper::BPF_FUNC_ringbuf_reserve),
        }
    }
}

fn check_with(hook: Hook, probe: impl Fn(Feature) -> Result<bool, StartError>) -> Result<(), StartError> {
    for (feature, name, since) in Feature::ALL {
        if feature.is_needed_by(hook) && !probe(feature)? {
            return Err(StartError::Kernel { hook, kernel: kernel_release(), feature: name, since });
        }
    }
    Ok(())
}

/// Tries an operation on a new map of this type.
fn has_operation<T>(
    kind: u32,
    operation: impl FnOnce(Map<u32, u64>) -> io::Result<T>,
) -> Result<bool, StartError> {
    match Map::create(kind, "probe", 1, 0).and_then(operation) {
        Ok(_) => Ok(true),
        Err(error) if matches!(error.raw_os_error(), Some(NOT_SUPPORTED | libc::EINVAL)) => Ok(false),
        Err(error) => Err(failure(&error)),
    }
}

fn failure(error: &(dyn Error + 'static)) -> StartError {
    if is_permission(error) {
        StartError::Permission(chain(error))
    } else {
        StartError::system("probe the kernel's BPF features", io::Error::other(chain(error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_kernel_error_names_missing_feature_and_version() {
        for (missing, name, since) in Feature::ALL {
            let check = |hook| check_with(hook, |feature| Ok(feature != missing));
            let message = check(Hook::Xdp).unwrap_err().to_string();
            assert!(message.contains(name) && message.contains(since), "{message}");
            assert!(message.contains(&kernel_release()), "{message}");
            assert_eq!(check(Hook::Tc).is_ok(), missing == Feature::XdpLoadBytes, "{name}");
        }
    }
}
