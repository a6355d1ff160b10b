//! The memory limit of a container or a service.

use std::path::{Component, Path};

/// The lowest memory limit of the process's control groups, in bytes.
pub fn memory_limit_bytes() -> Option<u64> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    memory_limit(&groups, Path::new("/sys/fs/cgroup"))
}

/// Returns the lowest memory limit of the process's control groups. `groups` is the content of
/// `/proc/self/cgroup`, and `mounted` is the directory where the groups are mounted.
fn memory_limit(groups: &str, mounted: &Path) -> Option<u64> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        let mut fields = line.splitn(3, ':').skip(1);
        let (Some(controllers), Some(group)) = (fields.next(), fields.next()) else { continue };
        let (hierarchy, file) = match controllers {
            "" => (mounted.to_owned(), "memory.max"),
            _ if controllers.split(',').any(|name| name == "memory") => {
                (mounted.join("memory"), "memory.limit_in_bytes")
            }
            _ => continue,
        };

        let group = Path::new(group.trim_start_matches('/'));
        // Inside a container, a group may lie outside the mounted hierarchy.
        let inside = group.components().all(|part| matches!(part, Component::Normal(_)));
        let innermost = if inside { group } else { Path::new("") };
        for group in innermost.ancestors() {
            let text = std::fs::read_to_string(hierarchy.join(group).join(file));
            // "max" is no limit.
            limits.extend(text.ok().and_then(|text| text.trim().parse::<u64>().ok()));
        }
    }
    limits.into_iter().min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_memory_limit_is_the_lowest_limit_in_the_cgroup_hierarchy() {
        let mounted = tempfile::tempdir().expect("a temporary directory");
        let limit = |group: &str, file: &str, text: &str| {
            let group = mounted.path().join(group);
            std::fs::create_dir_all(&group).expect("made");
            std::fs::write(group.join(file), text).expect("written");
        };
        limit("system.slice", "memory.max", "2000000\n");
        limit("system.slice/nats.service", "memory.max", "max\n");
        limit("memory/docker/1", "memory.limit_in_bytes", "3000000\n");
        for (groups, expected) in [
            ("0::/system.slice/nats.service\n", Some(2_000_000)),
            ("0::/\n", None),
            ("0::/../../elsewhere\n", None),
            ("5:cpu:/docker/1\n4:memory:/docker/1\n", Some(3_000_000)),
            ("", None),
            ("nonsense\n", None),
        ] {
            assert_eq!(memory_limit(groups, mounted.path()), expected, "{groups}");
        }
        limit("", "memory.max", "1000000\n");
        assert_eq!(memory_limit("0::/../../elsewhere\n", mounted.path()), Some(1_000_000));
    }
}
