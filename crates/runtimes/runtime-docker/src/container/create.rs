//! Translates sandboxes and containers into Docker's create requests.

use std::collections::HashMap;
use std::net::IpAddr;

use bollard::models::{
    ContainerCreateBody, HostConfig, HostConfigCgroupnsModeEnum, HostConfigLogConfig, Mount,
    MountBindOptions, MountBindOptionsPropagationEnum, MountType, MountVolumeOptions, PortBinding,
};
use coracle_runtime::{ContainerSpec, Limits, Profile, Propagation, Sandbox, Security};
use sha2::{Digest as _, Sha256};

use crate::cgroup::{CPU_PERIOD, cpu_quota};
use crate::container::logs::rotation;
use crate::engine::Engine;
use crate::engine::containers::at_address;
use crate::error::DockerError;
use crate::options::DockerOptions;
use crate::volume::Mounted;
use crate::{labels, sandbox_image};

/// The kubelet's OOM score for sandboxes, so that the pod's other containers are killed first.
const SANDBOX_OOM_SCORE: i64 = -998;
/// The minimum CPU shares that Docker accepts.
const CPU_SHARES_MIN: u64 = 2;
/// The CPU shares for one core.
const CPU_SHARES_PER_CORE: u64 = 1024;
/// The maximum CPU shares that the kernel accepts.
const CPU_SHARES_MAX: u64 = 1 << 18;
/// The minimum memory limit that Docker accepts.
const MEMORY_MIN: u64 = 6 << 20;
/// The directory of the node's seccomp profiles, the same as the kubelet's.
const SECCOMP_PROFILES: &str = "/var/lib/kubelet/seccomp";

/// Hashes a sandbox's settings. If the hash changes, the runtime must recreate the sandbox. Host
/// names and the resolver are excluded, because they are stored in files.
pub(crate) fn fingerprint(sandbox: &Sandbox) -> String {
    let Sandbox {
        hostname,
        address,
        namespaces,
        host_ports,
        sysctls,
        ..
    } = sandbox;
    let text = serde_json::to_vec(&(hostname, address, namespaces, host_ports, sysctls))
        .unwrap_or_default();
    hex::encode(Sha256::digest(text))[..32].to_owned()
}

/// Builds the request for the container that holds a pod's namespaces. If `protected` is set, the
/// OOM killer picks it last. It keeps the default CPU shares, because it only sleeps and would
/// start slowly with fewer.
pub(crate) fn sandbox(
    options: &DockerOptions,
    sandbox: &Sandbox,
    protected: bool,
) -> ContainerCreateBody {
    let spaces = sandbox.namespaces;
    let ports = || sandbox.host_ports.iter().filter(|_| !spaces.host_network);
    let key = |port: &coracle_runtime::HostPort| {
        format!("{}/{}", port.port, if port.udp { "udp" } else { "tcp" })
    };
    let mut bindings: HashMap<String, Option<Vec<PortBinding>>> = HashMap::new();
    for port in ports() {
        let binding = PortBinding {
            host_ip: port.address.map(|address| address.to_string()),
            host_port: Some(port.host_port.to_string()),
        };
        bindings
            .entry(key(port))
            .or_default()
            .get_or_insert_default()
            .push(binding);
    }
    // The sandbox runs a few instructions of ours that only sleep. Building a seccomp filter takes
    // a tenth of a pod's startup, and only helps if the pod's containers can see and hijack the
    // process.
    let mut security = vec!["no-new-privileges".to_owned()];
    if !spaces.shared_processes && !spaces.host_pid {
        security.push("seccomp=unconfined".into());
    }
    let network = options.network();
    ContainerCreateBody {
        image: Some(sandbox_image::NAME.into()),
        hostname: (!spaces.host_network).then(|| sandbox.hostname.clone()),
        labels: Some(labels::of_sandbox(options, sandbox, fingerprint(sandbox))),
        exposed_ports: Some(ports().map(key).collect()),
        // The exit of a PID namespace's first process kills the others. So if the Engine stops, such
        // a sandbox gets a signal that it survives, and as much time as the containers.
        stop_signal: spaces.shared_processes.then(|| "SIGCHLD".into()),
        stop_timeout: stop_timeout(sandbox).filter(|_| spaces.shared_processes),
        networking_config: (!spaces.host_network).then(|| at_address(&network, sandbox.address)),
        host_config: Some(HostConfig {
            network_mode: Some(if spaces.host_network {
                "host".into()
            } else {
                network
            }),
            port_bindings: Some(bindings),
            dns: (!spaces.host_network).then(|| upstream_servers(sandbox)),
            // This replaces the machine's options. With `ndots`, Docker forwards no bare names.
            dns_options: (!spaces.host_network).then(|| vec!["edns0".into()]),
            ipc_mode: Some(if spaces.host_ipc {
                "host".into()
            } else {
                "shareable".into()
            }),
            pid_mode: spaces.host_pid.then(|| "host".into()),
            sysctls: Some(sandbox.sysctls.clone().into_iter().collect()),
            oom_score_adj: Some(if protected { SANDBOX_OOM_SCORE } else { 0 }),
            readonly_rootfs: Some(true),
            cap_drop: Some(vec!["ALL".into()]),
            security_opt: Some(security),
            log_config: Some(HostConfigLogConfig {
                typ: Some("none".into()),
                config: None,
            }),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    }
}

/// Returns the seconds that the Engine gives a container when the Engine itself stops.
fn stop_timeout(sandbox: &Sandbox) -> Option<i64> {
    sandbox.stop_timeout?.as_secs().try_into().ok()
}

/// Returns the servers behind Docker's resolver at 127.0.0.11, which many nginx configurations ask.
/// Docker queries them from the pod's address.
fn upstream_servers(sandbox: &Sandbox) -> Vec<String> {
    // A loopback address could lead the resolver to itself.
    let is_usable = |server: &&String| {
        server
            .parse::<IpAddr>()
            .is_ok_and(|address| !address.is_loopback())
    };
    sandbox
        .resolver
        .nameservers
        .iter()
        .filter(is_usable)
        .cloned()
        .collect()
}

/// Builds the request for the container that keeps a pod's in-memory volumes mounted. `volumes`
/// holds their names in Docker.
pub(crate) fn keeper(
    options: &DockerOptions,
    sandbox: &Sandbox,
    volumes: &[String],
    protected: bool,
) -> ContainerCreateBody {
    let mounted = |(index, name): (usize, &String)| {
        let path = format!("/{index}");
        mount(Mounted::Volume {
            name: name.clone(),
            part: None,
            path,
            read_only: true,
        })
    };
    ContainerCreateBody {
        image: Some(sandbox_image::NAME.into()),
        labels: Some(labels::of_sandbox(options, sandbox, volumes.join(" "))),
        host_config: Some(HostConfig {
            network_mode: Some("none".into()),
            mounts: Some(volumes.iter().enumerate().map(mounted).collect()),
            oom_score_adj: Some(if protected { SANDBOX_OOM_SCORE } else { 0 }),
            log_config: Some(HostConfigLogConfig {
                typ: Some("none".into()),
                config: None,
            }),
            ..HostConfig::default()
        }),
        ..ContainerCreateBody::default()
    }
}

/// Builds the request for one of a pod's containers. `image_user` is the image's user, where empty
/// means root, and `protected` is as in [`sandbox`].
///
/// # Errors
///
/// Fails if the container names a profile that cannot be read.
pub(crate) fn container(
    options: &DockerOptions,
    sandbox: &Sandbox,
    sandbox_id: &str,
    spec: &ContainerSpec,
    image_user: &str,
    protected: bool,
    mounts: Vec<Mounted>,
) -> Result<ContainerCreateBody, DockerError> {
    let score = i64::from(spec.limits.oom_score_adjust);
    let score = if protected { score } else { score.max(0) };
    let list = |texts: &[String]| Some(texts.to_vec()).filter(|texts| !texts.is_empty());
    Ok(ContainerCreateBody {
        image: Some(spec.image.clone()),
        entrypoint: list(&spec.command),
        // Like Kubernetes, Docker drops the image's arguments when an entry point is given.
        cmd: list(&spec.args),
        env: Some(
            spec.env
                .iter()
                .map(|(name, value)| format!("{name}={value}"))
                .collect(),
        ),
        working_dir: spec.working_dir.clone(),
        user: user(&spec.security, image_user),
        tty: Some(spec.terminal.tty),
        open_stdin: Some(spec.terminal.stdin),
        stdin_once: Some(spec.terminal.stdin_once),
        stop_signal: spec.stop_signal.clone(),
        stop_timeout: stop_timeout(sandbox),
        // Kubernetes has its own probes, so the image's health check would only waste resources.
        healthcheck: Some(bollard::models::HealthConfig {
            test: Some(vec!["NONE".into()]),
            ..bollard::models::HealthConfig::default()
        }),
        labels: Some(labels::of_container(options, sandbox, &spec.id)),
        host_config: Some(HostConfig {
            oom_score_adj: Some(score),
            ..host_config(sandbox, sandbox_id, spec, mounts)?
        }),
        ..ContainerCreateBody::default()
    })
}

fn host_config(
    sandbox: &Sandbox,
    sandbox_id: &str,
    spec: &ContainerSpec,
    mounts: Vec<Mounted>,
) -> Result<HostConfig, DockerError> {
    let of_sandbox = || format!("container:{sandbox_id}");
    let spaces = sandbox.namespaces;
    let security = &spec.security;
    let pid_mode = match (spaces.host_pid, spaces.shared_processes) {
        (true, _) => Some("host".into()),
        (false, true) => Some(of_sandbox()),
        (false, false) => None,
    };
    let capability = |name: &String| name.trim_start_matches("CAP_").to_owned();
    let mut config = HostConfig {
        network_mode: Some(of_sandbox()),
        ipc_mode: Some(if spaces.host_ipc {
            "host".into()
        } else {
            of_sandbox()
        }),
        pid_mode,
        uts_mode: spaces.host_network.then(|| "host".into()),
        cgroupns_mode: (!security.privileged).then_some(HostConfigCgroupnsModeEnum::PRIVATE),
        mounts: Some(mounts.into_iter().map(mount).collect()),
        group_add: Some(security.groups.iter().map(u32::to_string).collect()),
        privileged: Some(security.privileged),
        cap_add: Some(security.added_capabilities.iter().map(capability).collect()),
        cap_drop: Some(
            security
                .dropped_capabilities
                .iter()
                .map(capability)
                .collect(),
        ),
        readonly_rootfs: Some(security.read_only_root),
        security_opt: Some(security_options(security)?),
        ..HostConfig::default()
    };
    if security.unmasked {
        // Lift Docker's masks and read-only paths in /proc.
        config.masked_paths = Some(Vec::new());
        config.readonly_paths = Some(Vec::new());
    }
    limit(&mut config, &spec.limits);
    Ok(config)
}

/// Configures the Engine's own log of a container, which buffers output until it is read.
pub(crate) fn log(engine: &Engine, spec: &ContainerSpec, file_bytes: u64) -> HostConfigLogConfig {
    let mut config = HashMap::from([("max-size".to_owned(), file_bytes.to_string())]);
    let driver = if engine.is_podman() {
        "k8s-file"
    } else {
        config.insert("max-file".into(), rotation::FILES.to_string());
        config.insert("compress".into(), "false".into());
        // `json-file` corrupts a character that straddles its 16 KiB split, so prefer `local`. A
        // terminal's log has no frames, however, and needs the newlines that `local` loses.
        if spec.terminal.tty {
            "json-file"
        } else {
            "local"
        }
    };
    HostConfigLogConfig {
        typ: Some(driver.into()),
        config: Some(config),
    }
}

/// Translates `resources` into the container's cgroup settings.
pub(crate) fn limit(config: &mut HostConfig, limits: &Limits) {
    if let Some(memory) = limits.memory.filter(|memory| *memory > 0) {
        let memory = i64::try_from(memory.max(MEMORY_MIN)).unwrap_or(i64::MAX);
        config.memory = Some(memory);
        // Docker's swap limit includes memory, so an equal value disables swap.
        config.memory_swap = Some(memory);
    }
    // Avoid `NanoCpus`. The Engine rejects it above the machine's core count, but Kubernetes allows
    // such a limit.
    config.cpu_quota = limits.cpu_millis.map(|millis| cpu_quota(millis) as i64);
    config.cpu_period = config.cpu_quota.and(Some(CPU_PERIOD));
    let shares = (limits.cpu_weight.saturating_mul(CPU_SHARES_PER_CORE) / 1000)
        .clamp(CPU_SHARES_MIN, CPU_SHARES_MAX);
    config.cpu_shares = i64::try_from(shares).ok();
    config.pids_limit = limits.processes.map(i64::from);
}

/// Formats `user:group` for Docker, or returns `None` to use the image's default.
fn user(security: &Security, image_user: &str) -> Option<String> {
    let of_image = image_user
        .split(':')
        .next()
        .filter(|user| !user.is_empty())
        .unwrap_or("0");
    match (security.user, security.group) {
        (Some(user), Some(group)) => Some(format!("{user}:{group}")),
        (Some(user), None) => Some(user.to_string()),
        (None, Some(group)) => Some(format!("{of_image}:{group}")),
        (None, None) => None,
    }
}

fn security_options(security: &Security) -> Result<Vec<String>, DockerError> {
    let mut options = Vec::new();
    if security.no_new_privileges {
        options.push("no-new-privileges".to_owned());
    }
    match &security.seccomp {
        Profile::RuntimeDefault => {}
        Profile::Unconfined => options.push("seccomp=unconfined".into()),
        Profile::Localhost(name) => {
            let path = std::path::Path::new(SECCOMP_PROFILES).join(name);
            let profile = std::fs::read_to_string(&path)
                .map_err(|cause| DockerError::SeccompProfile { path, cause })?;
            options.push(format!("seccomp={profile}"));
        }
    }
    match &security.app_armor {
        Profile::RuntimeDefault => {}
        Profile::Unconfined => options.push("apparmor=unconfined".into()),
        Profile::Localhost(name) => options.push(format!("apparmor={name}")),
    }
    options.extend(
        security
            .se_linux
            .iter()
            .map(|label| format!("label={label}")),
    );
    Ok(options)
}

fn mount(mounted: Mounted) -> Mount {
    match mounted {
        Mounted::Path {
            host,
            path,
            read_only,
            propagation,
        } => Mount {
            typ: Some(MountType::BIND),
            source: Some(host.to_string_lossy().into_owned()),
            target: Some(absolute(path)),
            read_only: Some(read_only),
            bind_options: Some(MountBindOptions {
                propagation: match propagation {
                    // The Engine's default is private, but it rejects that value when given
                    // explicitly for a path that contains its own directory, such as `/`.
                    Propagation::None => None,
                    Propagation::HostToContainer => Some(MountBindOptionsPropagationEnum::RSLAVE),
                    Propagation::Bidirectional => Some(MountBindOptionsPropagationEnum::RSHARED),
                },
                ..MountBindOptions::default()
            }),
            ..Mount::default()
        },
        Mounted::Empty { path } => Mount {
            typ: Some(MountType::TMPFS),
            target: Some(absolute(path)),
            read_only: Some(true),
            ..Mount::default()
        },
        Mounted::Volume {
            name,
            part,
            path,
            read_only,
        } => Mount {
            typ: Some(MountType::VOLUME),
            source: Some(name),
            target: Some(absolute(path)),
            read_only: Some(read_only),
            // Without `no_copy` the Engine fills an empty volume with the image's files at that
            // path.
            volume_options: Some(MountVolumeOptions {
                no_copy: Some(true),
                subpath: part,
                ..MountVolumeOptions::default()
            }),
            ..Mount::default()
        },
    }
}

/// Like the kubelet, takes a relative `mountPath` from the root. The Engine would refuse it.
fn absolute(path: String) -> String {
    if path.starts_with('/') {
        path
    } else {
        format!("/{path}")
    }
}

#[cfg(test)]
mod tests {
    use coracle_runtime::{ContainerId, RuntimeKind};

    use super::*;

    fn made(spec: ContainerSpec) -> HostConfig {
        let options = DockerOptions::new("c1", "n1", ([10, 42, 0, 0].into(), 24));
        let sandbox = Sandbox::new(RuntimeKind::Container, "uid".into(), [10, 42, 0, 2].into());
        container(&options, &sandbox, "abc", &spec, "", true, Vec::new())
            .unwrap()
            .host_config
            .unwrap()
    }

    fn spec() -> ContainerSpec {
        ContainerSpec::new(
            ContainerId {
                pod: "uid".into(),
                container: "web".into(),
                instance: 0,
            },
            "web",
        )
    }

    #[test]
    fn resources_become_settings_of_the_cgroup() {
        let limits = Limits {
            memory: Some(64 << 20),
            cpu_millis: Some(500),
            cpu_weight: 250,
            processes: Some(100),
            oom_score_adjust: 900,
            ..Limits::default()
        };
        let config = made(ContainerSpec { limits, ..spec() });
        assert_eq!(
            (config.memory, config.memory_swap),
            (Some(64 << 20), Some(64 << 20))
        );
        assert_eq!(
            (config.cpu_quota, config.cpu_shares),
            (Some(50_000), Some(256))
        );
        assert_eq!(
            (config.pids_limit, config.oom_score_adj),
            (Some(100), Some(900))
        );
    }

    #[test]
    fn privileges_follow_the_security_context() {
        let security = Security {
            user: Some(7),
            group: Some(8),
            groups: vec![9],
            added_capabilities: vec!["CAP_NET_ADMIN".into()],
            dropped_capabilities: vec!["ALL".into()],
            no_new_privileges: true,
            read_only_root: true,
            seccomp: Profile::Unconfined,
            se_linux: vec!["level:s0:c1".into()],
            ..Security::default()
        };
        assert_eq!(user(&security, "").as_deref(), Some("7:8"));
        assert_eq!(
            user(
                &Security {
                    user: None,
                    ..security.clone()
                },
                "web:web"
            )
            .as_deref(),
            Some("web:8")
        );
        let config = made(ContainerSpec { security, ..spec() });
        assert_eq!(config.cap_add.unwrap(), ["NET_ADMIN"]);
        assert_eq!(config.cap_drop.unwrap(), ["ALL"]);
        assert_eq!(config.group_add.unwrap(), ["9"]);
        assert_eq!(config.readonly_rootfs, Some(true));
        assert_eq!(
            config.security_opt.unwrap(),
            [
                "no-new-privileges",
                "seccomp=unconfined",
                "label=level:s0:c1"
            ]
        );
    }

    #[test]
    fn a_sandbox_visible_to_containers_keeps_the_seccomp_filter() {
        let options = DockerOptions::new("c1", "n1", ([10, 42, 0, 0].into(), 24));
        let mut pod = Sandbox::new(RuntimeKind::Container, "uid".into(), [10, 42, 0, 2].into());
        let security = |pod: &Sandbox| {
            sandbox(&options, pod, true)
                .host_config
                .unwrap()
                .security_opt
                .unwrap()
        };
        assert_eq!(security(&pod), ["no-new-privileges", "seccomp=unconfined"]);
        pod.namespaces.shared_processes = true;
        assert_eq!(security(&pod), ["no-new-privileges"]);
    }

    #[test]
    fn another_address_or_port_is_another_sandbox() {
        let one = Sandbox::new(RuntimeKind::Container, "uid".into(), [10, 42, 0, 2].into());
        let other = Sandbox {
            address: [10, 42, 0, 3].into(),
            ..one.clone()
        };
        assert_eq!(fingerprint(&one), fingerprint(&one.clone()));
        assert_ne!(fingerprint(&one), fingerprint(&other));
    }
}
