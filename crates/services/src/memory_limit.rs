//! Refuses services for which the member's cgroup has no memory, because the kernel would kill the daemon.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

use phalanx_config::{ForwarderKind, ServiceSpec};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

/// The daemon's memory for a service, and for each backend with its check, at the peak of a change.
const PER_SERVICE: u64 = 48 * KIB;
const PER_BACKEND: u64 = 12 * KIB;
/// The memory in which the daemon reloads the BPF programs for a larger slot table.
const FOR_RELOAD: u64 = 24 * MIB;

/// The files of a cgroup's memory controller, and the keys in `memory.stat` of the page cache, which the kernel can reclaim.
struct Controller {
    limit: &'static str,
    usage: &'static str,
    cache: [&'static str; 2],
}

const V2: Controller =
    Controller { limit: "memory.max", usage: "memory.current", cache: ["active_file", "inactive_file"] };
const V1: Controller = Controller {
    limit: "memory.limit_in_bytes",
    usage: "memory.usage_in_bytes",
    cache: ["total_active_file", "total_inactive_file"],
};

/// Returns why this member has no room for the services `after` a change, in place of those `before` it.
pub fn check_memory(
    forwarder: ForwarderKind,
    before: &[ServiceSpec],
    after: &[ServiceSpec],
) -> Result<(), String> {
    let backends =
        |services: &[ServiceSpec]| services.iter().map(|service| service.backends.len()).collect::<Vec<_>>();
    let needed = needed(forwarder, &backends(before), &backends(after));
    if needed == 0 {
        return Ok(());
    }
    match headroom() {
        Some(free) if free < needed => Err(format!(
            "the change needs about {} MiB of memory, but the member's cgroup has {} MiB left: raise its limit, or use fewer services",
            needed.div_ceil(MIB),
            free / MIB
        )),
        _ => Ok(()),
    }
}

/// Estimates the further memory that a change takes. The lists have each service's number of backends.
fn needed(forwarder: ForwarderKind, before: &[usize], after: &[usize]) -> u64 {
    let in_daemon = |services: &[usize]| -> u64 {
        services.iter().map(|backends| PER_SERVICE + *backends as u64 * PER_BACKEND).sum()
    };
    let in_kernel =
        |services: &[usize]| -> u64 { services.iter().map(|backends| forwarder.slot_bytes(*backends)).sum() };
    let mut needed = in_daemon(after).saturating_sub(in_daemon(before));
    // The larger slot table is filled while the present one exists.
    if in_kernel(after) > in_kernel(before) {
        needed += in_kernel(after) + FOR_RELOAD;
    }
    needed
}

/// Returns the bytes that this process may still take, or `None` if no limit is known.
fn headroom() -> Option<u64> {
    let cgroups = read_to_string("/proc/self/cgroup").ok()?;
    let (own, controller) = locate(&cgroups, &read_to_string("/proc/self/mountinfo").ok()?)?;
    own.ancestors().filter_map(|cgroup| headroom_of(cgroup, controller)).min()
}

/// Finds the directory of the process's cgroup. The formats are in cgroups(7) and proc_pid_mountinfo(5).
fn locate(cgroups: &str, mounts: &str) -> Option<(PathBuf, &'static Controller)> {
    let path_in = |hierarchy: &str| cgroups.lines().find_map(|line| Some(line.split_once(hierarchy)?.1));
    let (path, controller, file_system, option) = match path_in(":memory:") {
        Some(path) => (path, &V1, " - cgroup ", "memory"),
        None => (path_in("0::")?, &V2, " - cgroup2 ", ""),
    };
    mounts.lines().find_map(|line| {
        let (mount, _) = line.split_once(file_system).filter(|(_, options)| options.contains(option))?;
        let mut fields = mount.split(' ').skip(3);
        let below_root = Path::new(path).strip_prefix(fields.next()?).ok()?;
        let directory = Path::new(fields.next()?).join(below_root);
        Some((directory, controller)).filter(|(directory, _)| directory.exists())
    })
}

fn headroom_of(cgroup: &Path, controller: &Controller) -> Option<u64> {
    let number = |file| read_to_string(cgroup.join(file)).ok()?.trim().parse::<u64>().ok();
    let limit = number(controller.limit)?;
    let statistics = read_to_string(cgroup.join("memory.stat")).ok()?;
    let entries = statistics.lines().filter_map(|line| line.split_once(' '));
    let cache = entries
        .filter(|(key, _)| controller.cache.contains(key))
        .filter_map(|(_, bytes)| bytes.parse::<u64>().ok());
    Some(limit.saturating_sub(number(controller.usage)?.saturating_sub(cache.sum())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_that_adds_needs_memory() {
        use ForwarderKind::{Rawsock, Tc};
        for (case, forwarder, before, after, mebibytes) in [
            ("nothing changes", Tc, &[2; 1_000][..], &[2; 1_000][..], 0),
            ("a service is removed", Tc, &[2; 1_000], &[2; 999], 0),
            ("a backend fits into the slot table", Tc, &[3], &[4], 1),
            ("raw sockets have none", Rawsock, &[], &[2; 1_000], 71),
            ("many services", Tc, &[], &[2; 1_000], 143),
            ("one more copies the slot table", Tc, &[2; 999], &[2; 1_000], 73),
        ] {
            assert_eq!(needed(forwarder, before, after).div_ceil(MIB), mebibytes, "{case}");
        }
    }

    #[test]
    fn headroom_is_read_from_the_mounted_cgroup_without_its_page_cache() {
        let root = tempfile::tempdir().unwrap();
        let own = root.path().join("phalanx.service");
        std::fs::create_dir(&own).unwrap();
        let mounts = format!(
            "25 1 0:22 / /nowhere rw - cgroup2 none rw\n30 1 0:26 /system.slice {} ro shared:4 - cgroup2 cgroup2 rw\n",
            root.path().display()
        );
        let (found, controller) = locate("0::/system.slice/phalanx.service\n", &mounts).unwrap();
        assert_eq!(found, own);
        assert!(locate("4:memory:/docker/1\n0::/system.slice/phalanx.service\n", &mounts).is_none());

        let write = |file, text| std::fs::write(own.join(file), text).unwrap();
        write("memory.current", "700\n");
        write("memory.stat", "anon 500\nfile 150\ninactive_file 100\nactive_file 20\n");
        for (limit, expected) in [("1000\n", Some(420)), ("500\n", Some(0)), ("max\n", None)] {
            write("memory.max", limit);
            assert_eq!(headroom_of(&own, controller), expected);
        }
    }
}
