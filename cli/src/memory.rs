//! Detects how much memory this process may use.

use std::fs;
use std::path::Path;

/// Returns the smallest of the physical memory and the limits of the process's cgroup and its
/// ancestors, in bytes. Returns `None` on a system that reports none of them, such as macOS.
pub fn detect_limit() -> Option<u64> {
    limit_below(Path::new("/"))
}

fn limit_below(root: &Path) -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(root.join(path)).unwrap_or_default();
    let physical = read(Path::new("proc/meminfo")).lines().find_map(|line| {
        let kib = line.strip_prefix("MemTotal:")?.trim().strip_suffix(" kB")?;
        kib.parse::<u64>().ok()?.checked_mul(1024)
    });
    let mut limits = Vec::from_iter(physical);
    for line in read(Path::new("proc/self/cgroup")).lines() {
        let (mount, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("sys/fs/cgroup", "memory.max", group),
            [_, controllers, group] if controllers.split(',').any(|name| name == "memory") => {
                ("sys/fs/cgroup/memory", "memory.limit_in_bytes", group)
            }
            _ => continue,
        };
        // A container may see its own cgroup at the mount point, which is the last ancestor.
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            // A cgroup without a limit reports `max`, or a huge number.
            let limit = read(&Path::new(mount).join(group).join(file));
            limits.extend(limit.trim().parse::<u64>());
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn smallest_limit_of_the_machine_and_all_enclosing_cgroups_applies() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(limit_below(root.path()), None);
        for (path, content, expected) in [
            ("proc/meminfo", "MemTotal:       8 kB\nMemFree: 1 kB\n", 8192),
            ("proc/self/cgroup", "4:memory:/hidden/on/host\n3:cpu:/\n0::/pod/app\n", 8192),
            ("sys/fs/cgroup/pod/app/memory.max", "max\n", 8192),
            ("sys/fs/cgroup/other/memory.max", "1\n", 8192),
            ("sys/fs/cgroup/pod/memory.max", "5000\n", 5000),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "9223372036854771712\n", 5000),
            ("sys/fs/cgroup/memory/memory.limit_in_bytes", "4000\n", 4000),
        ] {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(&path, content).unwrap();
            assert_eq!(limit_below(root.path()), Some(expected), "{path:?}");
        }
    }
}
