//! The cgroup of a pod whose containers share limits. Docker Engine can place containers under a
//! parent cgroup, but sets no limits on that parent.
//!
//! Setting them here requires root, and the Engine on the same machine. Pods without shared limits
//! get no cgroup.
//!
//! This module also reads the usage of a container from its own cgroup. Every function may block.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use coracle_api::Uid;
use coracle_os::task::spawn_on_thread;
use coracle_runtime::{SharedLimits, Usage, check_memory_limit};

use crate::error::DockerError;

const ROOT: &str = "/sys/fs/cgroup";
/// The CPU quota period in microseconds, which is the default of the kubelet and the kernel.
pub(crate) const CPU_PERIOD: i64 = 100_000;

/// The directory in which the cgroups are mounted.
#[derive(Clone, Debug)]
pub(crate) struct Root(PathBuf);

impl Root {
    pub(crate) fn of_machine() -> Self {
        Self(ROOT.into())
    }

    fn is_version_2(&self) -> bool {
        self.0.join("cgroup.controllers").exists()
    }

    fn hierarchy(&self, controller: &str) -> PathBuf {
        if self.is_version_2() {
            self.0.clone()
        } else {
            self.0.join(controller)
        }
    }

    /// Returns the bytes in use, excluding the file cache that the kernel can drop.
    fn working_set(&self, directory: &Path) -> Option<u64> {
        let (used, idle) = if self.is_version_2() {
            ("memory.current", "inactive_file ")
        } else {
            ("memory.usage_in_bytes", "total_inactive_file ")
        };
        let idle = field(&directory.join("memory.stat"), idle)?;
        Some(number(&directory.join(used))?.saturating_sub(idle))
    }

    /// Measures the container with this Docker ID. `cgroups` is `/proc/PID/cgroup` of one of its
    /// processes.
    pub(crate) fn usage(&self, cgroups: &str, container: &str) -> Option<Usage> {
        let is_version_2 = self.is_version_2();
        let directory = |controller: &str| {
            let listed_as = if is_version_2 { "" } else { controller };
            let path = cgroups.lines().find_map(|line| {
                let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
                let mut controllers = controllers.split(',');
                controllers.any(|it| it == listed_as).then_some(path)
            })?;
            // The process may have moved to a cgroup below the container's, as systemd does.
            let ancestors = Path::new(path).ancestors();
            let own = ancestors.filter(|it| it.to_string_lossy().contains(container));
            Some(self.hierarchy(controller).join(own.last()?))
        };
        let cpu = directory("cpuacct")?;
        let cpu_nanos = if is_version_2 {
            field(&cpu.join("cpu.stat"), "usage_usec ")?.saturating_mul(1_000)
        } else {
            number(&cpu.join("cpuacct.usage"))?
        };
        Some(Usage {
            cpu_nanos,
            memory_bytes: self.working_set(&directory("memory")?)?,
            processes: number(&directory("pids")?.join("pids.current"))?,
            ..Usage::default()
        })
    }
}

/// The cgroup of one pod.
#[derive(Clone, Debug)]
pub(crate) struct PodCgroup {
    root: Root,
    name: String,
    /// Whether the Engine's cgroup driver is systemd, which would undo direct writes to the files.
    by_systemd: bool,
}

impl PodCgroup {
    /// Detects the Engine's cgroup driver from the location of the sandbox's cgroup. That also
    /// proves that this process can see the Engine's cgroups.
    pub(crate) fn beside(pod: &Uid, sandbox_id: &str) -> Result<Self, DockerError> {
        let cgroup = Self {
            root: Root::of_machine(),
            name: name(pod),
            by_systemd: false,
        };
        let top = cgroup.root.hierarchy("memory");
        let by_systemd = top
            .join(format!("system.slice/docker-{sandbox_id}.scope"))
            .is_dir();
        if crate::machine::is_privileged()
            && (by_systemd || top.join("docker").join(sandbox_id).is_dir())
        {
            return Ok(Self {
                by_systemd,
                ..cgroup
            });
        }
        Err(DockerError::CgroupUnavailable)
    }

    /// Returns the `CgroupParent` for the pod's containers.
    pub(crate) fn parent(&self) -> String {
        if self.by_systemd {
            self.name.clone()
        } else {
            format!("/{}", self.name)
        }
    }

    /// Creates the cgroup if necessary and sets its limits. A memory limit below the current usage
    /// is rejected.
    pub(crate) fn limit(&self, limits: SharedLimits) -> Result<(), DockerError> {
        self.check(limits)?;
        let set = if self.by_systemd {
            self.set_by_systemd(limits)
        } else {
            self.write(limits)
        };
        set.map_err(|cause| DockerError::CgroupLimit {
            name: self.name.clone(),
            cause,
        })
    }

    /// Rejects a memory limit below the current usage.
    pub(crate) fn check(&self, limits: SharedLimits) -> Result<(), DockerError> {
        let used = self.root.working_set(&self.directory("memory"));
        check_memory_limit("pod", limits.memory, used.unwrap_or(0))
            .map_err(DockerError::MemoryLimit)
    }

    fn directory(&self, controller: &str) -> PathBuf {
        self.root.hierarchy(controller).join(&self.name)
    }

    fn write(&self, limits: SharedLimits) -> io::Result<()> {
        let memory = self.directory("memory");
        let cpu = self.directory("cpu");
        fs::create_dir_all(&memory)?;
        fs::create_dir_all(&cpu)?;
        let quota = limits.cpu_millis.map(cpu_quota);
        let text = |limit: Option<u64>, none: &str| {
            limit.map_or_else(|| none.to_owned(), |limit| limit.to_string())
        };
        if self.root.is_version_2() {
            fs::write(memory.join("memory.max"), text(limits.memory, "max"))?;
            return fs::write(cpu.join("cpu.max"), text(quota, "max"));
        }
        fs::write(
            memory.join("memory.limit_in_bytes"),
            text(limits.memory, "-1"),
        )?;
        // cgroup v1 rejects a quota below that of any child. Resizing the last such container
        // lowers it the rest of the way.
        let children = fs::read_dir(&cpu)?
            .flatten()
            .filter_map(|child| number(&child.path().join("cpu.cfs_quota_us")));
        fs::write(
            cpu.join("cpu.cfs_quota_us"),
            text(quota.map(|quota| children.fold(quota, u64::max)), "-1"),
        )
    }

    fn set_by_systemd(&self, limits: SharedLimits) -> io::Result<()> {
        let memory = limits
            .memory
            .map_or_else(|| "infinity".to_owned(), |bytes| bytes.to_string());
        let cpu = limits
            .cpu_millis
            .map_or_default(|millis| format!("{}%", millis.div_ceil(10)));
        systemctl(&[
            "set-property",
            "--runtime",
            &self.name,
            &format!("MemoryMax={memory}"),
            &format!("CPUQuota={cpu}"),
        ])
    }
}

/// Converts a CPU limit to microseconds per period, clamped to the range that the kernel accepts.
pub(crate) fn cpu_quota(millis: u64) -> u64 {
    millis
        .saturating_mul(CPU_PERIOD as u64 / 1000)
        .clamp(1_000, 1 << 40)
}

/// Removes the cgroups, if any, of pods whose containers have been removed.
pub(crate) async fn remove(pods: impl IntoIterator<Item = Uid>) {
    let names: Vec<String> = pods.into_iter().map(|pod| name(&pod)).collect();
    let removing = move || {
        for name in names {
            let settings = PathBuf::from(format!("/run/systemd/system.control/{name}.d"));
            if settings.is_dir()
                && let Err(error) =
                    systemctl(&["stop", &name]).and_then(|()| fs::remove_dir_all(settings))
            {
                tracing::warn!(name, %error, "cannot remove a pod's slice");
            }
            let hierarchies = fs::read_dir(ROOT)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path());
            // Try every v1 hierarchy and the v2 root. Most do not have the cgroup, so errors are
            // expected.
            for hierarchy in hierarchies.chain([ROOT.into()]) {
                let _ = fs::remove_dir(hierarchy.join(&name));
            }
        }
    };
    let _ = spawn_on_thread(removing).await;
}

/// Returns the name of a pod's slice. Dashes are replaced, because systemd treats each one as a
/// level of nesting.
fn name(pod: &Uid) -> String {
    format!(
        "coracle_pod_{}.slice",
        pod.as_str()
            .replace(|c: char| !c.is_ascii_alphanumeric(), "_")
    )
}

fn number(file: &Path) -> Option<u64> {
    fs::read_to_string(file).ok()?.trim().parse().ok()
}

/// Reads the number from the line that begins with `prefix`.
fn field(file: &Path, prefix: &str) -> Option<u64> {
    let text = fs::read_to_string(file).ok()?;
    text.lines()
        .find_map(|line| line.strip_prefix(prefix)?.parse().ok())
}

fn systemctl(arguments: &[&str]) -> io::Result<()> {
    let output = Command::new("systemctl").args(arguments).output()?;
    if output.status.success() {
        Ok(())
    } else {
        Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the CPU time, memory and processes of the container `abc`.
    fn usage(cgroups: &str, files: &[(&str, &str)]) -> Option<[u64; 3]> {
        let root = tempfile::tempdir().unwrap();
        for (path, text) in files {
            let path = root.path().join(path);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        let usage = Root(root.path().into()).usage(cgroups, "abc")?;
        Some([usage.cpu_nanos, usage.memory_bytes, usage.processes])
    }

    #[test]
    fn usage_is_read_from_the_cgroup_of_the_whole_container_in_both_versions() {
        let cgroups = "3:pids:/docker/abc\n2:memory:/docker/abc\n1:cpu,cpuacct:/docker/abc\n0::/\n";
        let files = [
            ("cpuacct/docker/abc/cpuacct.usage", "7000\n"),
            ("memory/docker/abc/memory.usage_in_bytes", "900\n"),
            (
                "memory/docker/abc/memory.stat",
                "inactive_file 1\ntotal_inactive_file 400\n",
            ),
            ("pids/docker/abc/pids.current", "3\n"),
        ];
        assert_eq!(usage(cgroups, &files), Some([7_000, 500, 3]));
        assert_eq!(usage(cgroups, &files[..3]), None);
        let files = [
            ("cgroup.controllers", "cpu memory pids"),
            (
                "system/docker-abc.scope/cpu.stat",
                "usage_usec 7\nuser_usec 5\n",
            ),
            ("system/docker-abc.scope/memory.current", "900\n"),
            ("system/docker-abc.scope/memory.stat", "inactive_file 400\n"),
            ("system/docker-abc.scope/pids.current", "3\n"),
        ];
        let cgroups = "0::/system/docker-abc.scope/init.scope\n";
        assert_eq!(usage(cgroups, &files), Some([7_000, 500, 3]));
    }

    #[test]
    fn version_2_takes_limits_down_to_the_working_set() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("cgroup.controllers"), "cpu memory").unwrap();
        let cgroup = PodCgroup {
            root: Root(root.path().into()),
            name: name(&"a-b".into()),
            by_systemd: false,
        };
        let file = |name: &str| root.path().join("coracle_pod_a_b.slice").join(name);
        let read = || ["memory.max", "cpu.max"].map(|name| fs::read_to_string(file(name)).unwrap());
        cgroup
            .limit(SharedLimits {
                memory: None,
                cpu_millis: Some(250),
            })
            .unwrap();
        assert_eq!(read(), ["max", "25000"]);
        fs::write(file("memory.current"), "900\n").unwrap();
        fs::write(file("memory.stat"), "anon 500\ninactive_file 400\n").unwrap();
        assert!(
            cgroup
                .limit(SharedLimits {
                    memory: Some(499),
                    cpu_millis: None
                })
                .is_err()
        );
        cgroup
            .limit(SharedLimits {
                memory: Some(500),
                cpu_millis: None,
            })
            .unwrap();
        assert_eq!(read(), ["500", "max"]);
    }
}
