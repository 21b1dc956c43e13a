//! The memory limit of the container or service in which this process runs (`man 7 cgroups`).

use std::path::Path;

/// The directory in which container runtimes and systemd mount the cgroup hierarchies.
const ROOT: &str = "/sys/fs/cgroup";
/// A limit at or above this value means "no limit". cgroup v1 expresses "no limit" as a number near
/// 2^63.
const NO_LIMIT_FROM: u64 = 1 << 60;

/// The lowest limit of this process's control group and its ancestors, in bytes.
pub fn memory_limit() -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    lowest_limit(&read(Path::new("/proc/self/cgroup"))?, read)
}

/// Returns the lowest memory limit of the given control groups and their ancestors.
///
/// `groups` has lines of the form `id:controllers:path`. Inside a container, `path` may be the
/// group's path on the host, although the container sees its own group at the root of the
/// hierarchy. The container's limit is found in this case too, because the root is an ancestor of
/// every path.
fn lowest_limit(groups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let limit_of = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;

        // A line without controllers belongs to cgroup v2; the others belong to v1.
        let (hierarchy, file) = match controllers {
            "" => ("", "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("memory", "memory.limit_in_bytes")
            }
            _ => return None,
        };

        let mount = Path::new(ROOT).join(hierarchy);
        Path::new(path.trim_start_matches('/'))
            .ancestors()
            .filter_map(|group| read(&mount.join(group).join(file))?.trim().parse().ok())
            .min()
    };

    let lowest: Option<u64> = groups.lines().filter_map(limit_of).min();
    lowest.filter(|limit| *limit < NO_LIMIT_FROM)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(groups: &str, files: &[(&str, &str)]) -> Option<u64> {
        lowest_limit(groups, |path| {
            let is_it = |(name, _): &&(&str, &str)| Path::new(ROOT).join(name) == path;
            files
                .iter()
                .find(is_it)
                .map(|(_, text)| format!("{text}\n"))
        })
    }

    #[test]
    fn version_2_has_the_lowest_limit_of_all_ancestors() {
        assert_eq!(limit("0::/\n", &[("memory.max", "1000")]), Some(1000));
        assert_eq!(limit("0::/\n", &[("memory.max", "max")]), None);
        let files = [
            ("a/memory.max", "700"),
            ("a/b/memory.max", "900"),
            ("a/b/c/memory.max", "max"),
        ];
        assert_eq!(limit("0::/a/b/c\n", &files), Some(700));
    }

    #[test]
    fn version_1_is_found_under_the_path_of_the_host_or_at_the_root() {
        let groups = "5:cpu,cpuacct:/other\n4:memory:/pods/one\n0::/\n";
        let root = "memory/memory.limit_in_bytes";
        let none = (root, "9223372036854771712");
        let own = ("memory/pods/one/memory.limit_in_bytes", "500");
        assert_eq!(limit(groups, &[none, own]), Some(500));
        assert_eq!(limit(groups, &[(root, "600")]), Some(600));
        assert_eq!(limit(groups, &[none]), None);
    }
}
