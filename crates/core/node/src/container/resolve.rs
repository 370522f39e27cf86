//! Resolves a container's fields into the plain data that a runtime gets.

use std::net::IpAddr;

use coracle_api::annotations::capabilities::DENIED_CAPABILITIES;
use coracle_api::annotations::initialize::INITIALIZE;
use coracle_api::annotations::outgoing::ALLOWED_HOSTS;
use coracle_api::typed::{List, VolumeMount};
use coracle_runtime::{
    ContainerId, ContainerSpec, Mount, Propagation, RuntimeKind, Security, Terminal,
};

use super::error::ConfigError;
use super::{Container, list_of};
use crate::context::Context;
use crate::eviction::storage;
use crate::spec::downward::Downward;
use crate::spec::env::{EnvError, Environment};
use crate::spec::pod_spec::{PodView, non_empty};
use crate::spec::{feature, security};

impl Container {
    pub(super) fn container_spec(
        &self,
        pod: &PodView,
        instance: u32,
        address: IpAddr,
        context: &Context<'_>,
    ) -> Result<ContainerSpec, ConfigError> {
        let shared = &*context.shared;
        let own = self.spec.fields();
        let runtime = self
            .runtime
            .and_then(|runtime| shared.config.runtimes.get(&runtime));
        let features = runtime
            .map(|runtime| &runtime.features)
            .ok_or(ConfigError::NoRuntime)?;
        feature::check(pod.spec().json(), list_of(self.role), self.name(), features)?;
        self.check_volumes_are_kept(pod)?;
        let first = pod.spec().containers().next();
        let is_first = first.is_some_and(|first| first.name() == self.name());
        let initializer = pod.annotations().get(INITIALIZE).filter(|_| is_first);
        let security = match self.runtime {
            // Ignoring the annotation would allow traffic that the user believes is blocked.
            Some(RuntimeKind::Container | RuntimeKind::Function)
                if pod.annotations().get(ALLOWED_HOSTS).is_some() =>
            {
                return Err(ConfigError::AllowedHostsNeedWasm);
            }
            Some(RuntimeKind::Container | RuntimeKind::Function)
                if pod.annotations().get(DENIED_CAPABILITIES).is_some() =>
            {
                return Err(ConfigError::DeniedCapabilitiesNeedWasm);
            }
            Some(RuntimeKind::Container | RuntimeKind::Function) if initializer.is_some() => {
                return Err(ConfigError::InitializerNeedsWasm);
            }
            Some(RuntimeKind::Container) => security::of(pod, own, &self.image_user)?,
            _ => {
                let read_only_root =
                    own.security_context().read_only_root_filesystem() == Some(true);
                Security {
                    read_only_root,
                    ..Security::default()
                }
            }
        };
        let downward = Downward {
            pod,
            config: &shared.config,
            address: Some(address),
        };
        let environment = Environment::resolve(own, &shared.objects, downward)?;
        let expand_all = |texts: List<'_, &str>| -> Result<Vec<String>, EnvError> {
            texts.map(|text| environment.expand(text)).collect()
        };
        let mounts = own
            .volume_mounts()
            .map(|mount| mount_of(mount, &environment));
        let mut mounts = mounts.collect::<Result<Vec<Mount>, _>>()?;
        for volume in crate::volume::claim::read_only(pod) {
            for mount in &mut mounts {
                mount.read_only |= mount.volume == volume;
            }
        }
        let ports = own
            .ports()
            .filter(|port| matches!(port.protocol(), "" | "TCP"));
        Ok(ContainerSpec {
            id: ContainerId {
                pod: pod.uid.clone(),
                container: self.spec.name.clone(),
                instance,
            },
            runtime: self.runtime,
            image: self.image().to_owned(),
            command: expand_all(own.command())?,
            args: expand_all(own.args())?,
            working_dir: non_empty(own.working_dir()).map(str::to_owned),
            mounts,
            ports: ports
                .filter_map(|port| u16::try_from(port.container_port()).ok())
                .collect(),
            limits: self.allocated(pod).limits(pod, &shared.config),
            storage: storage::limits(pod, own),
            security,
            terminal: Terminal {
                stdin: own.stdin(),
                stdin_once: own.stdin_once(),
                tty: own.tty(),
            },
            pod: pod.exposed_metadata(&shared.config.name),
            run_mode: self.role.run_mode(pod.restart_policy()),
            initializer: initializer.map(str::to_owned),
            stop_signal: own.lifecycle().stop_signal().map(str::to_owned),
            termination_message_path: non_empty(own.termination_message_path())
                .unwrap_or("/dev/termination-log")
                .into(),
            env: environment.into_pairs(),
        })
    }
}

/// Resolves a mount's path within its volume.
fn mount_of(mount: VolumeMount<'_>, environment: &Environment) -> Result<Mount, ConfigError> {
    let sub_path = match non_empty(mount.sub_path_expr()) {
        Some(expression) => Some(environment.expand_path(expression)?),
        None => Some(mount.sub_path().into()),
    };
    let sub_path = sub_path.filter(|path| !path.is_empty());
    // Check after expansion, because a variable could otherwise point the path out of the volume.
    if let Some(path) = &sub_path {
        crate::spec::budget::levels(path)?;
        if path.starts_with('/') {
            return Err(ConfigError::AbsoluteSubPath(path.clone()));
        }
        if path.split('/').any(|part| part == "..") {
            return Err(ConfigError::EscapingSubPath(path.clone()));
        }
    }
    Ok(Mount {
        volume: mount.name().into(),
        path: mount.mount_path().into(),
        sub_path,
        read_only: mount.read_only(),
        propagation: match mount.mount_propagation() {
            Some("HostToContainer") => Propagation::HostToContainer,
            Some("Bidirectional") => Propagation::Bidirectional,
            _ => Propagation::None,
        },
    })
}
