//! Explains why the kernel did not load a program.

use std::io;

use aya::programs::ProgramError;
use phalanx_linux::kernel_release;

use crate::{Hook, StartError};

/// The lines of the verifier's log to quote. It states its objection last.
const QUOTED_LINES: usize = 3;

/// The lines that the verifier appends to every log (`print_verification_stats` in kernel/bpf/verifier.c).
const STATISTICS: [&str; 3] = ["verification time", "stack depth", "processed "];

/// The error for a program that did not load.
pub(crate) fn refused(hook: Hook, program: &str, error: &ProgramError) -> StartError {
    let cause = match error {
        ProgramError::LoadError { io_error, .. } if io_error.raw_os_error() == Some(libc::EPERM) => {
            return StartError::Permission(io_error.to_string());
        }
        ProgramError::LoadError { io_error, verifier_log } => cause(io_error, &verifier_log.to_string()),
        other => chain(other),
    };
    StartError::Refused { hook, program: program.to_owned(), kernel: kernel_release(), cause }
}

/// Formats an error with all its causes.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

/// Returns true if the kernel's `EPERM` or `EACCES` is among the error's causes.
pub(crate) fn is_permission(error: &(dyn std::error::Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|cause| cause.kind() == io::ErrorKind::PermissionDenied)
}

fn cause(error: &io::Error, verifier_log: &str) -> String {
    let lines: Vec<&str> = verifier_log
        .lines()
        .filter(|line| !line.is_empty() && !STATISTICS.iter().any(|start| line.starts_with(start)))
        .collect();
    let objection = lines[lines.len().saturating_sub(QUOTED_LINES)..].join("; ");
    match error.raw_os_error() {
        Some(libc::ENOMEM) => format!("the kernel ran out of memory ({error})"),
        _ if objection.is_empty() => error.to_string(),
        Some(libc::E2BIG) => {
            format!("the program is too complex for this kernel's BPF verifier ({objection})")
        }
        _ => format!("the BPF verifier rejected it ({objection})"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TAIL: &str = "verification time 53 usec\nstack depth 8\nprocessed 9 insns (limit 1000000)\n";

    fn explained(errno: i32, objection: &str) -> String {
        cause(&io::Error::from_raw_os_error(errno), &format!("{objection}\n{TAIL}"))
    }

    #[test]
    fn each_kind_of_refusal_gets_its_own_cause() {
        assert_eq!(
            explained(libc::E2BIG, "BPF program is too large. Processed 1000001 insn"),
            "the program is too complex for this kernel's BPF verifier (BPF program is too large. Processed 1000001 insn)"
        );
        assert_eq!(explained(libc::EACCES, "R2 !read_ok"), "the BPF verifier rejected it (R2 !read_ok)");
        assert!(explained(libc::ENOMEM, "").starts_with("the kernel ran out of memory"));
        assert_eq!(explained(libc::EINVAL, ""), io::Error::from_raw_os_error(libc::EINVAL).to_string());
    }
}
