//! Shell: How much memory this process may use: the limit of its cgroup, or the machine's memory.

use std::path::{Path, PathBuf};

/// An amount of memory, and what imposes it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Available {
    /// The lowest limit of the process's cgroup and its ancestors, in bytes.
    Cgroup(u64),
    /// The physical memory, in bytes.
    Machine(u64),
}

/// The memory that this process may use, if the system reports it.
pub fn available() -> Option<Available> {
    if cfg!(target_os = "linux") {
        return on_linux(|path| std::fs::read_to_string(path).ok());
    }
    let name = if cfg!(target_os = "macos") { "hw.memsize" } else { "hw.physmem" };
    let output = std::process::Command::new("sysctl").args(["-n", name]).output().ok()?;
    String::from_utf8_lossy(&output.stdout).trim().parse().ok().map(Available::Machine)
}

/// The limit of this process's cgroup, if it is below the machine's memory.
pub fn cgroup_limit() -> Option<u64> {
    match on_linux(|path| std::fs::read_to_string(path).ok())? {
        Available::Cgroup(bytes) => Some(bytes),
        Available::Machine(_) => None,
    }
}

fn on_linux(read: impl Fn(&Path) -> Option<String>) -> Option<Available> {
    let text = |path: &str| read(Path::new(path)).unwrap_or_default();
    let machine = text("/proc/meminfo").lines().find_map(|line| {
        let kib = line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?;
        kib.parse::<u64>().ok()?.checked_mul(1_024)
    });
    let files = limit_files(&text("/proc/self/cgroup"), &text("/proc/self/mountinfo"));
    // A group without a limit has `max` in version 2, and a huge number in version 1.
    let limits = files.iter().filter_map(|file| {
        // In version 1, the statistics have the limit of the ancestors that are not visible.
        let text = read(file)?;
        let inherited = text.lines().find_map(|it| it.strip_prefix("hierarchical_memory_limit "));
        inherited.unwrap_or(&text).trim().parse::<u64>().ok()
    });
    let limit = limits.min().filter(|limit| *limit < machine.unwrap_or(1 << 60));
    limit.map(Available::Cgroup).or_else(|| machine.map(Available::Machine))
}

/// The files with the limits of the process's cgroup and of its visible ancestors.
fn limit_files(cgroups: &str, mounts: &str) -> Vec<PathBuf> {
    let has_memory = |list: &str| list.split(',').any(|name| name == "memory");
    let of_mount = |line: &str| {
        // `ID PARENT DEVICE ROOT MOUNT_POINT ... - TYPE SOURCE OPTIONS`
        let (place, kind) = line.split_once(" - ")?;
        let mut place = place.split(' ').skip(3);
        let mut kind = kind.split(' ');
        let root = place.next()?;
        let point = Path::new(place.next()?);
        let (is_unified, files) = match kind.next()? {
            "cgroup2" => (true, &["memory.max", "memory.high"][..]),
            "cgroup" if has_memory(kind.nth(1)?) => {
                (false, &["memory.limit_in_bytes", "memory.stat"][..])
            }
            _ => return None,
        };
        let group = cgroups.lines().find_map(|line| {
            // `ID:CONTROLLERS:PATH`
            let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
            let is_ours = if is_unified { controllers.is_empty() } else { has_memory(controllers) };
            is_ours.then_some(Path::new(group))
        })?;
        // A container often sees only its own group, at the mount point.
        let group = group.strip_prefix(root).unwrap_or_else(|_| Path::new(""));
        let groups = group.ancestors().map(|group| point.join(group));
        Some(Vec::from_iter(groups.flat_map(|group| files.iter().map(move |it| group.join(it)))))
    };
    mounts.lines().filter_map(of_mount).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::Available::{Cgroup, Machine};
    use super::*;

    const UNIFIED: &str = "30 25 0:26 / /cg rw shared:4 - cgroup2 cgroup2 rw";

    fn found(cgroups: &str, mounts: &str, files: &[(&str, &str)]) -> Option<Available> {
        let system = [
            ("/proc/meminfo", "MemTotal:        1000 kB\nMemFree: 1 kB\n"),
            ("/proc/self/cgroup", cgroups),
            ("/proc/self/mountinfo", mounts),
        ];
        on_linux(|path| {
            let file = system.iter().chain(files).find(|(name, _)| Path::new(name) == path);
            file.map(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn lowest_limit_of_nested_groups_counts() {
        let files = [
            ("/cg/a/b/c/memory.max", "max"),
            ("/cg/a/b/memory.max", "900"),
            ("/cg/a/memory.max", "500"),
            ("/cg/other/memory.max", "100"),
        ];
        assert_eq!(found("0::/a/b/c", UNIFIED, &files), Some(Cgroup(500)));
        assert_eq!(found("0::/", UNIFIED, &[("/cg/memory.max", "700")]), Some(Cgroup(700)));
    }

    #[test]
    fn version_1_is_found_on_a_host_and_in_a_container() {
        let cgroups = "5:cpu:/x\n4:blkio,memory:/docker/1\n0::/";
        let mounts =
            |root| format!("{UNIFIED}\n40 36 0:36 {root} /m rw - cgroup cgroup rw,blkio,memory");
        let on_host = [("/m/docker/1/memory.limit_in_bytes", "600")];
        assert_eq!(found(cgroups, &mounts("/"), &on_host), Some(Cgroup(600)));
        let inside = [("/m/memory.limit_in_bytes", "600")];
        assert_eq!(found(cgroups, &mounts("/docker/1"), &inside), Some(Cgroup(600)));
    }

    #[test]
    fn throttling_limit_and_limit_of_a_hidden_ancestor_count() {
        let files = [("/cg/memory.max", "700"), ("/cg/memory.high", "600\n")];
        assert_eq!(found("0::/", UNIFIED, &files), Some(Cgroup(600)));
        let mounts = "40 36 0:36 /pod/1 /m rw - cgroup cgroup rw,memory";
        let files = [("/m/memory.stat", "cache 0\nhierarchical_memory_limit 500\nrss 1\n")];
        assert_eq!(found("4:memory:/pod/1", mounts, &files), Some(Cgroup(500)));
    }

    #[test]
    fn machine_counts_without_a_lower_limit() {
        for limit in ["max", "9223372036854771712", "2000000", "garbage"] {
            let files = [("/cg/memory.max", limit)];
            assert_eq!(found("0::/", UNIFIED, &files), Some(Machine(1_024_000)), "{limit}");
        }
        assert_eq!(on_linux(|_| None), None);
    }
}
