//! Reads the memory limits of the cgroups (v1 and v2) that enclose this process.

use super::Limit;
use std::fs::read_to_string;
use std::path::{Path, PathBuf};

/// Cgroup v1 writes "no limit" as a number near 2^63.
const UNLIMITED_BYTES: u64 = 1 << 62;

/// The file and field names used by one version of cgroups.
struct CgroupVersion {
    file_system: &'static str,
    /// The controller in `/proc/self/cgroup` and in the mount's options. Version 2 names none.
    controller: &'static str,
    limit_file: &'static str,
    usage_file: &'static str,
    /// Fields of `memory.stat` that count the page cache, which the kernel frees on demand.
    page_cache: [&'static str; 2],
}

const VERSIONS: [CgroupVersion; 2] = [
    CgroupVersion {
        file_system: "cgroup",
        controller: "memory",
        limit_file: "memory.limit_in_bytes",
        usage_file: "memory.usage_in_bytes",
        page_cache: ["total_active_file", "total_inactive_file"],
    },
    CgroupVersion {
        file_system: "cgroup2",
        controller: "",
        limit_file: "memory.max",
        usage_file: "memory.current",
        page_cache: ["active_file", "inactive_file"],
    },
];

/// Returns the limits of this process's cgroup and of all its ancestors. `root` is the root of the
/// file system.
pub(super) fn limits(root: &Path) -> Vec<Limit> {
    let read = |path: &str| read_to_string(root.join(path)).unwrap_or_default();
    let memberships = read("proc/self/cgroup");
    let mounts = read("proc/self/mountinfo");
    let mut found = Vec::new();
    for version in &VERSIONS {
        let Some(cgroup) = version.process_cgroup(&memberships) else {
            continue;
        };
        for folder in mounts
            .lines()
            .flat_map(|mount| version.folders(mount, cgroup))
        {
            found.extend(version.read_limit(&root.join(folder)));
        }
    }
    found
}

impl CgroupVersion {
    /// Finds this process's cgroup in lines such as `4:memory:/docker/abc` and
    /// `0::/system.slice/a.service`.
    fn process_cgroup<'a>(&self, memberships: &'a str) -> Option<&'a Path> {
        memberships.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers
                .split(',')
                .any(|name| name == self.controller)
                .then(|| Path::new(path))
        })
    }

    /// Returns the folders of `cgroup` and its ancestors under one line of `mountinfo`, relative to
    /// the root. Returns nothing for unrelated mounts.
    fn folders(&self, mount: &str, cgroup: &Path) -> Vec<PathBuf> {
        let Some((location, kind)) = mount.split_once(" - ") else {
            return Vec::new();
        };
        let location: Vec<&str> = location.split(' ').collect();
        let kind: Vec<&str> = kind.split(' ').collect();
        let ([_, _, _, subtree, mount_point, ..], [file_system, _, options, ..]) =
            (&location[..], &kind[..])
        else {
            return Vec::new();
        };
        let has_memory =
            self.controller.is_empty() || options.split(',').any(|name| name == self.controller);
        if *file_system != self.file_system || !has_memory {
            return Vec::new();
        }
        // A container often has only its own subtree mounted. A mount of another subtree says
        // nothing about this process.
        let Ok(relative_path) = cgroup.strip_prefix(subtree) else {
            return Vec::new();
        };
        let mount_point = Path::new(mount_point.trim_start_matches('/'));
        relative_path
            .ancestors()
            .map(|ancestor| mount_point.join(ancestor))
            .collect()
    }

    /// Reads the limit of the cgroup in `folder`, if it has one. Its usage excludes the page cache.
    fn read_limit(&self, folder: &Path) -> Option<Limit> {
        let read = |name: &str| read_to_string(folder.join(name)).unwrap_or_default();
        let number = |name: &str| read(name).trim().parse::<u64>().ok();
        let statistics = read("memory.stat");
        let field = |name: &str| {
            statistics
                .lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
        };
        // Version 1 also reports the limit of ancestors that are not mounted here.
        let smallest = [number(self.limit_file), field("hierarchical_memory_limit")]
            .into_iter()
            .flatten()
            .min();
        let bytes = smallest.filter(|bytes| *bytes < UNLIMITED_BYTES)?;
        let page_cache = self
            .page_cache
            .into_iter()
            .filter_map(field)
            .fold(0, u64::saturating_add);
        Some(Limit {
            bytes,
            used: number(self.usage_file)
                .unwrap_or(0)
                .saturating_sub(page_cache),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limits_of(files: &[(&str, &str)]) -> Vec<Limit> {
        let root = tempfile::tempdir().expect("folder");
        for (path, text) in files {
            let path = root.path().join(path);
            std::fs::create_dir_all(path.parent().expect("has a folder")).expect("made");
            std::fs::write(path, text).expect("written");
        }
        limits(root.path())
    }

    #[test]
    fn the_limit_of_a_version_2_ancestor_counts_without_its_page_cache() {
        let found = limits_of(&[
            ("proc/self/cgroup", "0::/outer/inner\n"),
            (
                "proc/self/mountinfo",
                "30 24 0:26 / /sys/fs/cgroup rw shared:4 - cgroup2 cgroup2 rw,nsdelegate\n",
            ),
            ("sys/fs/cgroup/outer/inner/memory.max", "max\n"),
            ("sys/fs/cgroup/outer/memory.max", "1000\n"),
            ("sys/fs/cgroup/outer/memory.current", "900\n"),
            (
                "sys/fs/cgroup/outer/memory.stat",
                "anon 200\ninactive_file 600\nactive_file 100\n",
            ),
            ("sys/fs/cgroup/other/memory.max", "5\n"),
        ]);
        assert_eq!(
            found,
            [Limit {
                bytes: 1000,
                used: 200
            }]
        );
    }

    #[test]
    fn a_version_1_container_sees_the_limit_of_ancestors_that_are_not_mounted() {
        let mounts = "37 36 0:33 /docker/a /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n40 36 \
                      0:36 /docker/a /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n";
        let mut files = vec![
            (
                "proc/self/cgroup",
                "5:cpu:/docker/a\n4:memory:/docker/a/job\n0::/\n",
            ),
            ("proc/self/mountinfo", mounts),
            (
                "sys/fs/cgroup/memory/memory.limit_in_bytes",
                "9223372036854771712\n",
            ),
            ("sys/fs/cgroup/memory/memory.usage_in_bytes", "70\n"),
        ];
        assert_eq!(limits_of(&files), []);
        files.push(("sys/fs/cgroup/memory/job/memory.limit_in_bytes", "500\n"));
        files.push((
            "sys/fs/cgroup/memory/memory.stat",
            "hierarchical_memory_limit 800\ntotal_inactive_file 20\n",
        ));
        assert_eq!(
            limits_of(&files),
            [
                Limit {
                    bytes: 500,
                    used: 0
                },
                Limit {
                    bytes: 800,
                    used: 50
                }
            ]
        );
        assert_eq!(limits_of(&[]), []);
    }
}
