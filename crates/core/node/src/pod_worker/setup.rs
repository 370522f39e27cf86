//! Acquires and releases a pod's address, sandbox and volumes.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_api::storage::data::PodData;
use coracle_api::typed::{Pod, PodStatus, PortProtocol};
use coracle_base::{Backoff, Collect as _, Instant};
use coracle_runtime::{
    HostPort, Namespaces, RuntimeCommand, RuntimeError, RuntimeKind, Sandbox as SandboxSpec,
    VolumeSource,
};
use coracle_volume::placement::Pause;

use super::{Container, Context, EventType, PodWorker, Step, reasons};
use crate::container::runtime_of_container;
use crate::spec::budget::SizeLimit;
use crate::spec::downward::Downward;
use crate::spec::pod_spec::{FqdnTooLong, PodView};
use crate::spec::resolver;
use crate::volume::{VolumeError, contents};
use crate::{NodeConfig, Output, RuntimeFeature, RuntimeInfo};

/// The delay before retrying to set up a sandbox, a volume or an address.
const RETRY: Duration = Duration::from_secs(10);
/// The delay before retrying to mount a replicated volume. It is short because a failover waits
/// for it.
const REPLICATED_RETRY: Duration = Duration::from_secs(1);
/// The maximum backoff between pulls of an image volume, the same as for a container's image.
const PULL_RETRY_MAX: Duration = Duration::from_mins(5);

/// Why a pod's sandbox cannot be created.
#[derive(Debug, thiserror::Error)]
enum SandboxError {
    #[error("RuntimeClass {0:?} not found")]
    ClassNotFound(String),
    #[error("failed to get sandbox runtime: no runtime for {0:?} is configured")]
    UnknownHandler(String),
    #[error("failed to get sandbox runtime: its class and its annotation ({0:?}) disagree")]
    ConflictingHandler(String),
    #[error("the node has no free pod address")]
    NoFreeAddress,
    #[error(transparent)]
    Hostname(FqdnTooLong),
    #[error(transparent)]
    Runtime(RuntimeError),
}

/// The pod's sandbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Sandbox {
    None,
    Creating,
    Ready,
    /// Creation failed, or no address was available.
    BackOff {
        until: Instant,
    },
    Removing,
    Removed,
}

#[derive(Debug)]
pub(super) struct VolumeState {
    /// The contents last given to the runtime, or the error that prevented it.
    desired: Result<VolumeSource, VolumeError>,
    /// Whether the runtime has written the volume.
    written: bool,
    /// When to retry after a failed write.
    retry: Option<Instant>,
    /// The backoff between failed pulls of an image volume.
    backoff: Backoff,
    /// The epoch in which the runtime was last asked to mount a replicated volume.
    epoch: Option<u64>,
}

impl VolumeState {
    /// Whether the runtime's mount of a replicated volume is no longer valid, because the volume
    /// has a new epoch, has another writer or is paused. No container may start with such a mount.
    fn is_superseded_by(&self, desired: &Result<VolumeSource, VolumeError>) -> bool {
        self.epoch.is_some_and(|mounted| match desired {
            Ok(VolumeSource::Replicated { epoch, .. }) => *epoch != mounted,
            Err(VolumeError::NotWriter | VolumeError::Paused(_)) => true,
            _ => false,
        })
    }
}

impl PodWorker {
    pub(super) fn setup_wakeup(&self) -> Option<Instant> {
        let sandbox = match self.sandbox {
            Sandbox::BackOff { until } => Some(until),
            _ => None,
        };
        let volumes = self
            .volumes
            .values()
            .filter_map(|volume| volume.retry)
            .min();
        // A pod that is waiting for its sandbox does not request tokens, so a due token must not
        // wake it.
        let requests_tokens = self.step != Step::Preparing
            || matches!(self.sandbox, Sandbox::Creating | Sandbox::Ready);
        [
            sandbox,
            volumes,
            self.tokens.next_wakeup().filter(|_| requests_tokens),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Creates the sandbox and the volumes concurrently, and then lets the containers start.
    pub(super) fn prepare(&mut self, context: &mut Context<'_>) {
        if self.sandbox_is_due(context) {
            match self.decide_runtime(context) {
                Ok(Some(runtime)) => self.create_sandbox(runtime, context),
                Ok(None) => return self.request_image(context),
                Err(error) => self.sandbox_failed(&error, context),
            }
        }
        if !matches!(self.sandbox, Sandbox::Creating | Sandbox::Ready)
            || !self.request_tokens(context)
        {
            return;
        }
        let has_failed = self
            .volumes
            .values()
            .any(|volume| volume.desired.is_err() || volume.retry.is_some());
        if std::mem::take(&mut self.objects_changed) || has_failed || self.volumes.is_empty() {
            self.refresh_volumes(context);
        }
        let has_volumes = self.volumes.values().all(|volume| volume.written);
        if self.sandbox == Sandbox::Ready && has_volumes && !self.has_predecessor {
            self.step = Step::Running;
        }
    }

    pub(super) fn take_address(&mut self, address: IpAddr, context: &mut Context<'_>) {
        self.address = Some(address);
        self.holds_address = true;
        context.out.push(Output::RouteChanged {
            address,
            pod: Some(self.pod.uid.clone()),
        });
    }

    fn sandbox_is_due(&self, context: &Context<'_>) -> bool {
        match self.sandbox {
            Sandbox::None => true,
            Sandbox::BackOff { until } => until <= context.now.mono,
            _ => false,
        }
    }

    fn create_sandbox(&mut self, runtime: RuntimeKind, context: &mut Context<'_>) {
        let config = &context.shared.config;
        let hostname = match self.pod.hostname(&config.cluster_domain) {
            Ok(hostname) => hostname,
            Err(error) => return self.sandbox_failed(&SandboxError::Hostname(error), context),
        };
        let features = config.runtimes.get(&runtime).map(|info| &info.features);
        let shares_host =
            features.is_some_and(|features| features.contains(&RuntimeFeature::HostNamespaces));
        let namespaces = if shares_host {
            namespaces(&self.pod)
        } else {
            Namespaces::default()
        };
        if namespaces.host_network {
            self.address = Some(config.address);
        } else if !self.holds_address {
            let Some(address) = context.shared.addresses.take(runtime) else {
                return self.sandbox_failed(&SandboxError::NoFreeAddress, context);
            };
            self.take_address(address, context);
        }
        let Some(address) = self.address else { return };
        let security = self.pod.spec().security_context();
        let pod = Pod(self.pod.value());
        let data = PodData::of(pod, |key| context.shared.objects.value(key));

        self.sandbox = Sandbox::Creating;
        let sandbox = SandboxSpec {
            pod: self.pod.uid.clone(),
            runtime,
            namespace: self.pod.namespace().into(),
            name: self.pod.name().into(),
            hostname,
            host_names: self.pod.host_names(&context.shared.config.cluster_domain),
            address,
            service_account: self.pod.service_account().into(),
            namespaces,
            resolver: resolver::of(&self.pod, &context.shared.config),
            hosts: resolver::host_aliases(&self.pod),
            host_ports: host_ports(&self.pod),
            sysctls: security
                .sysctls()
                .map(|sysctl| (sysctl.name().into(), sysctl.value().into()))
                .collect_map(),
            fs_group: security
                .fs_group()
                .and_then(|group| u32::try_from(group).ok()),
            stop_timeout: Some(self.pod.grace_at_stop(&data)),
        };
        context.command(RuntimeCommand::CreateSandbox(sandbox));
    }

    /// Chooses the sandbox's runtime. In order of precedence: the RuntimeClass or annotation, the
    /// node's only runtime, an earlier choice, and the images. Returns `None` while the images are
    /// unknown.
    fn decide_runtime(
        &mut self,
        context: &Context<'_>,
    ) -> Result<Option<RuntimeKind>, SandboxError> {
        let requested = self
            .requested_runtime(context)?
            .or_else(|| context.shared.config.only_runtime());
        if let Some(runtime) = requested {
            self.set_runtime(runtime, true);
        } else if self.runtime.is_none()
            && let Some(runtime) = self.runtime_of_images(context)
        {
            self.set_runtime(runtime, false);
        }
        Ok(self.runtime)
    }

    /// Records the sandbox's runtime. A runtime that the pod requested runs all its containers. So
    /// does an in-process runtime, because no other container can join its network.
    pub(super) fn set_runtime(&mut self, runtime: RuntimeKind, is_requested: bool) {
        self.runtime = Some(runtime);
        self.only = (is_requested || runtime != RuntimeKind::Container).then_some(runtime);
        for container in &mut self.containers {
            container.only = self.only;
        }
    }

    /// Returns the runtime whose sandbox suits all containers. A single Linux container image
    /// settles it, whereas WebAssembly requires all images to be known. If no image can decide
    /// anymore, the node's first runtime is used.
    fn runtime_of_images(&self, context: &Context<'_>) -> Option<RuntimeKind> {
        let mut deciding = self
            .containers
            .iter()
            .filter(|container| container.may_determine_runtime())
            .peekable();
        if deciding.peek().is_none() {
            return context.shared.config.runtimes.keys().next().copied();
        }
        let known: Vec<_> = deciding.map(Container::runtime_of_image).collect();
        if known.contains(&Some(RuntimeKind::Container)) {
            return Some(RuntimeKind::Container);
        }
        known
            .into_iter()
            .collect::<Option<Vec<_>>>()?
            .into_iter()
            .max()
    }

    /// Requests the first unknown image, because the images determine the sandbox's runtime.
    fn request_image(&mut self, context: &mut Context<'_>) {
        let pod = Arc::clone(&self.pod);
        let unknown = |container: &&mut Container| {
            container.may_determine_runtime() && container.runtime_of_image().is_none()
        };
        if let Some(container) = self.containers.iter_mut().find(unknown) {
            container.advance_pull(&pod, context);
        }
    }

    /// Returns the runtime that the pod requests through its RuntimeClass or annotation, if any.
    fn requested_runtime(
        &self,
        context: &Context<'_>,
    ) -> Result<Option<RuntimeKind>, SandboxError> {
        let (class, annotation) = self.pod.runtime();
        let of_class = match class {
            Some(class) => {
                let handler = context.shared.objects.runtime_handler(class);
                Some(handler.ok_or_else(|| SandboxError::ClassNotFound(class.into()))?)
            }
            None => None,
        };
        let mut requested = None;
        for handler in of_class.as_deref().into_iter().chain(annotation) {
            let takes = |info: &RuntimeInfo| {
                info.handlers
                    .as_ref()
                    .is_none_or(|handlers| handlers.contains(handler))
            };
            let found = context
                .shared
                .config
                .runtimes
                .iter()
                .find(|(_, info)| takes(info))
                .map(|(runtime, _)| *runtime);
            let found = found.ok_or_else(|| SandboxError::UnknownHandler(handler.into()))?;
            if requested
                .replace(found)
                .is_some_and(|before| before != found)
            {
                return Err(SandboxError::ConflictingHandler(handler.into()));
            }
        }
        Ok(requested)
    }

    /// Handles the result of creating the sandbox.
    pub(crate) fn sandbox_created(
        &mut self,
        result: Result<(), RuntimeError>,
        context: &mut Context<'_>,
    ) {
        if self.sandbox != Sandbox::Creating {
            return;
        }
        match result {
            Ok(()) => self.sandbox = Sandbox::Ready,
            Err(error) => self.sandbox_failed(&SandboxError::Runtime(error), context),
        }
    }

    fn sandbox_failed(&mut self, error: &SandboxError, context: &mut Context<'_>) {
        let message = format!("Failed to create pod sandbox: {error}");
        context.event(
            &self.pod,
            None,
            EventType::Warning,
            reasons::FAILED_CREATE_POD_SANDBOX,
            message,
        );
        // Volumes cannot exist without a sandbox, so they must be written again.
        self.volumes.clear();
        self.sandbox = Sandbox::BackOff {
            until: context.now.mono + RETRY,
        };
    }

    /// Requests the tokens for the pod's volumes. Returns whether each has been issued or denied.
    pub(super) fn request_tokens(&mut self, context: &mut Context<'_>) -> bool {
        !context.shared.config.service_account_tokens || self.tokens.request(&self.pod, context)
    }

    /// Writes every volume whose contents have changed. Each distinct failure is reported once.
    pub(super) fn refresh_volumes(&mut self, context: &mut Context<'_>) {
        let pod = Arc::clone(&self.pod);
        let now = context.now.mono;
        let budget = SizeLimit::of_volumes();
        let no_features = BTreeSet::new();
        for volume in pod.spec().volumes() {
            let downward = Downward {
                pod: &pod,
                config: &context.shared.config,
                address: self.address,
            };
            let tokens = context
                .shared
                .config
                .service_account_tokens
                .then_some(&self.tokens);
            let runtime = self
                .runtime
                .and_then(|runtime| context.shared.config.runtimes.get(&runtime));
            let features = runtime.map_or(&no_features, |info| &info.features);
            let desired = contents(
                volume,
                &context.shared.objects,
                tokens,
                features,
                downward,
                &budget,
            );
            let known = self.volumes.get(volume.name());
            let again = known
                .and_then(|known| known.retry)
                .is_some_and(|retry| retry <= now);
            if known.is_some_and(|known| known.desired == desired) && !again {
                continue;
            }
            let is_superseded = known.is_some_and(|known| known.is_superseded_by(&desired));
            if is_superseded && self.step == Step::Running {
                match desired {
                    Err(VolumeError::Paused(Pause::Imminent)) => {
                        self.begin_pause(volume.name(), context);
                    }
                    Err(VolumeError::Paused(Pause::InEffect)) => {}
                    _ => self.begin_remount(volume.name(), context),
                }
                continue;
            }
            let known = known.filter(|_| !is_superseded);
            let written = known.is_some_and(|known| known.written);
            let epoch = match &desired {
                Ok(VolumeSource::Replicated { epoch, .. }) => Some(*epoch),
                _ => known.and_then(|known| known.epoch),
            };
            let backoff = known.map_or_else(
                || Backoff::new(RETRY, PULL_RETRY_MAX),
                |known| known.backoff,
            );
            match &desired {
                Ok(source) => context.command(RuntimeCommand::WriteVolume {
                    pod: pod.uid.clone(),
                    volume: volume.name().into(),
                    source: source.clone(),
                }),
                // These errors usually clear up within a moment, so they are not worth a warning.
                Err(VolumeError::DirectoryPending | VolumeError::NotWriter) => {}
                Err(error) => self.mount_failed(volume.name(), error, context),
            }
            self.volumes.insert(
                volume.name().into(),
                Box::new(VolumeState {
                    desired,
                    written,
                    retry: None,
                    backoff,
                    epoch,
                }),
            );
        }
    }

    fn mount_failed(&self, volume: &str, error: &dyn Display, context: &mut Context<'_>) {
        let message = format!("MountVolume.SetUp failed for volume {volume:?} : {error}");
        context.event(
            &self.pod,
            None,
            EventType::Warning,
            reasons::FAILED_MOUNT,
            message,
        );
    }

    /// Handles the result of writing a volume.
    pub(crate) fn volume_written(
        &mut self,
        name: &str,
        result: Result<(), RuntimeError>,
        context: &mut Context<'_>,
    ) {
        let Some(volume) = self.volumes.get_mut(name) else {
            return;
        };
        let is_image = matches!(volume.desired, Ok(VolumeSource::Image { .. }));
        // Show a failed pull in the status of each container that is waiting for the volume.
        if is_image {
            let failure = result
                .as_ref()
                .err()
                .map(|cause| (reasons::ERR_IMAGE_PULL, format!("volume {name:?}: {cause}")));
            for container in self
                .containers
                .iter_mut()
                .filter(|container| container.instance.is_none())
            {
                if container
                    .spec
                    .fields()
                    .volume_mounts()
                    .any(|mount| mount.name() == name)
                {
                    container.waiting.clone_from(&failure);
                }
            }
        }
        match result {
            // The volume was paused while the runtime was mounting it, so containers must not use
            // the mount.
            Ok(()) if matches!(volume.desired, Err(VolumeError::Paused(_))) => {}
            Ok(()) => volume.written = true,
            Err(error) => {
                let is_replicated = volume.epoch.is_some();
                let wait = if is_image {
                    volume.backoff.next_wait()
                } else if is_replicated {
                    REPLICATED_RETRY
                } else {
                    RETRY
                };
                volume.retry = Some(context.now.mono + wait);
                // A replicated volume has to be mounted again in each epoch, so an earlier success
                // does not count.
                volume.written &= !is_replicated;
                self.mount_failed(name, &error, context);
                if is_replicated && self.step == Step::Running {
                    self.begin_remount(name, context);
                }
            }
        }
    }

    /// Releases the pod's resources once nothing is running.
    pub(super) fn clean_up(&mut self, context: &mut Context<'_>) {
        match self.sandbox {
            Sandbox::Removing | Sandbox::Removed => {}
            _ => {
                self.sandbox = Sandbox::Removing;
                self.volumes.clear();
                context.command(RuntimeCommand::RemoveSandbox(self.pod.uid.clone()));
            }
        }
        debug_assert!(!self.containers.iter().any(Container::is_alive));
    }

    /// Handles the removal of the sandbox.
    pub(crate) fn sandbox_removed(&mut self, context: &mut Context<'_>) {
        if self.sandbox != Sandbox::Removing {
            return;
        }
        self.sandbox = Sandbox::Removed;
        // Release the address only now, so that no other pod gets it while the sandbox exists.
        if let Some(address) = self.address.filter(|_| self.holds_address) {
            self.holds_address = false;
            context.shared.addresses.free(address);
            context
                .out
                .push(Output::RouteChanged { address, pod: None });
        }
    }
}

/// Determines the sandbox's runtime from the container IDs in a pod's status. A pod may mix both
/// runtimes.
pub(super) fn runtime_of(status: PodStatus<'_>, config: &NodeConfig) -> Option<RuntimeKind> {
    status
        .init_and_main_statuses()
        .filter_map(|found| runtime_of_container(found, config))
        .max()
}

fn namespaces(pod: &PodView) -> Namespaces {
    let spec = pod.spec();
    Namespaces {
        host_network: spec.host_network(),
        host_pid: spec.host_pid(),
        host_ipc: spec.host_ipc(),
        shared_processes: spec.share_process_namespace() == Some(true),
    }
}

/// Returns the host ports that the runtime opens for the pod.
fn host_ports(pod: &PodView) -> Vec<HostPort> {
    let forwarded = pod
        .spec()
        .host_ports()
        .filter(|port| port.protocol != PortProtocol::Sctp);
    let opened = forwarded.map(|port| HostPort {
        address: port.address,
        host_port: port.number,
        port: port.container_port,
        udp: port.protocol == PortProtocol::Udp,
    });
    opened.collect()
}
