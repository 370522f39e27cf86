//! A fake runtime that runs nothing and responds according to a script for each image.
//!
//! Fake nodes, simulations and tests use this runtime. Without a script, images are present and
//! containers start and become ready immediately. Init containers exit immediately. Other
//! containers that are meant to complete exit after a second, or as their pod's annotations
//! specify. The runtime is pure: each command returns the resulting events, each with a delay.

mod annotations;
mod resume;

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_api::typed::Pod;
use coracle_api::{Object, Uid};
use coracle_base::{Collect as _, Now};
use coracle_runtime::{
    ClaimsUsage, ContainerError, ContainerId, ContainerSpec, DiskUsage, ExistingContainer, Exit,
    ImageError, ImageInfo, Login, ProbeResult, PullId, RuntimeCommand, RuntimeError, RuntimeEvent,
    RuntimeKind, StorageUsage, Usage, VolumeSource, check_memory_limit,
};

use crate::spec::pod_spec::ANNOTATIONS;

use annotations::{InvalidAnnotation, Load};

/// The simulated behavior of an image's containers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Script {
    /// If set, every pull of the image fails with this error.
    #[doc(hidden)]
    pub pull: Option<ImageError>,
    /// If set, only this registry user may pull the image.
    #[doc(hidden)]
    pub pull_as: Option<String>,
    /// How long a pull takes. If `None`, the image is already present.
    #[doc(hidden)]
    pub pull_takes: Option<Duration>,
    /// Whether this is a Linux container image rather than WebAssembly.
    #[doc(hidden)]
    pub is_linux_image: bool,
    /// If set, creating or starting a container always fails with this error.
    #[doc(hidden)]
    pub start: Option<ContainerError>,
    /// How long after starting a container exits, and with which status. If `None`, it runs until
    /// it is stopped.
    #[doc(hidden)]
    pub exit: Option<(Duration, Exit)>,
    /// How long after starting a container begins to listen and pass its probes. A container
    /// without a readiness probe is ready after at most a second.
    #[doc(hidden)]
    pub ready_after: Duration,
    /// How long a container takes to exit after the stop signal. If `None`, it ignores the signal
    /// and must be killed.
    #[doc(hidden)]
    pub stop_after: Option<Duration>,
    /// An environment variable and value that keep a container from exiting on its own.
    #[doc(hidden)]
    pub fixed_by: Option<(String, String)>,
    /// Whether the containers are reported as stateless.
    #[doc(hidden)]
    pub is_stateless: bool,
}

impl Script {
    /// Returns a script whose containers are ready immediately, run until they are stopped, and
    /// then exit immediately.
    pub fn runs() -> Self {
        Self {
            stop_after: Some(Duration::ZERO),
            ..Self::default()
        }
    }

    /// Returns a script whose containers exit with `code` at a fixed time after each start. They
    /// begin to listen after a second if they are still running.
    pub fn exits(after: Duration, code: i32) -> Self {
        let exit = Exit {
            code,
            signal: None,
            reason: None,
            message: None,
            log_tail: None,
        };
        Self {
            exit: Some((after, exit)),
            ..Self::ready_after(Duration::from_secs(1))
        }
    }

    /// Like [`Self::runs`], but for a Linux container image.
    pub fn is_linux_image() -> Self {
        Self {
            is_linux_image: true,
            ..Self::runs()
        }
    }

    /// Returns a script whose image fails to pull with the message `message`.
    pub fn pull_error(message: &str) -> Self {
        Self {
            pull: Some(ImageError::Pull(message.into())),
            ..Self::runs()
        }
    }

    /// Returns a script whose image only `user` may pull. A pull takes one second.
    pub fn private(user: &str) -> Self {
        Self {
            pull_as: Some(user.into()),
            pull_takes: Some(Duration::from_secs(1)),
            ..Self::runs()
        }
    }

    /// Returns a script whose containers fail to start with the message `message`.
    pub fn never_starts(message: &str) -> Self {
        Self {
            start: Some(ContainerError::Run(message.into())),
            ..Self::runs()
        }
    }

    /// Makes containers run indefinitely if their environment sets `name` to `value`.
    #[must_use]
    pub fn unless_env(self, name: &str, value: &str) -> Self {
        Self {
            fixed_by: Some((name.into(), value.into())),
            ..self
        }
    }

    /// Returns a script whose containers pass their probes once they have run for `after`. A
    /// container without a readiness probe is ready after at most a second.
    pub fn ready_after(after: Duration) -> Self {
        Self {
            ready_after: after,
            ..Self::runs()
        }
    }
}

/// A runtime that runs nothing. The driver holds each event until it is due, checks
/// [`Self::is_current`], and passes it to the agent.
#[derive(Clone, Debug, Default)]
pub struct FakeRuntime {
    scripts: BTreeMap<String, Script>,
    containers: BTreeMap<ContainerId, Container>,
    /// The disk usage of every pod.
    stored: StorageUsage,
    has_had_load: bool,
}

#[derive(Clone, Debug)]
struct Container {
    image: String,
    /// The environment, which is kept only until the container starts.
    env: Vec<(String, String)>,
    /// The behavior to use if the image has no script.
    default_script: Box<Script>,
    /// The simulated load and when it began. `used_nanos` is the CPU time used before then.
    load: Option<(Load, Now)>,
    used_nanos: u64,
    started: Option<Now>,
    /// How long the container had already run under an earlier runtime at `started`.
    ran_before: Duration,
    exit: Option<Exit>,
}

impl Container {
    fn new(spec: &ContainerSpec, now: Now) -> Result<Self, InvalidAnnotation> {
        let default_script = Box::new(annotations::script(spec.run_mode, &spec.pod.annotations)?);
        let load = annotations::load(&spec.pod.annotations)?;
        let image = spec.image.clone();
        let env = spec.env.clone();
        let load = load.map(|load| (load, now));
        Ok(Self {
            image,
            env,
            default_script,
            load,
            used_nanos: 0,
            started: None,
            ran_before: Duration::ZERO,
            exit: None,
        })
    }

    fn is_running(&self) -> bool {
        self.started.is_some() && self.exit.is_none()
    }

    /// Returns the CPU time used so far.
    fn cpu_nanos(&self, now: Now) -> u64 {
        let since = self.load.map_or(0, |(load, since)| {
            // One millicore uses one nanosecond per microsecond.
            let micros = u64::try_from(now.mono.saturating_since(since.mono).as_micros())
                .unwrap_or(u64::MAX);
            micros.saturating_mul(load.cpu_millis)
        });
        self.used_nanos.saturating_add(since)
    }

    fn usage(&self, now: Now) -> Option<Usage> {
        let (load, _) = self.load.filter(|_| self.is_running())?;
        Some(Usage {
            cpu_nanos: self.cpu_nanos(now),
            memory_bytes: load.memory,
            ..Usage::default()
        })
    }
}

impl FakeRuntime {
    /// Creates a runtime in which every image runs.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the behavior of an image's containers from now on.
    pub fn script(&mut self, image: &str, script: Script) {
        self.scripts.insert(image.into(), script);
    }

    /// Sets the disk usage of every pod.
    pub fn store(&mut self, used: StorageUsage) {
        self.stored = used;
    }

    /// Drops every container, as happens to Wasm containers when the process exits.
    pub fn lose_containers(&mut self) {
        self.containers.clear();
    }

    /// Returns the number of running containers.
    pub fn running(&self) -> usize {
        self.containers
            .values()
            .filter(|container| container.is_running())
            .count()
    }

    /// Returns whether any pod has ever had a simulated load. Until then, every response to
    /// [`RuntimeCommand::Stats`] is empty.
    pub fn has_had_load(&self) -> bool {
        self.has_had_load
    }

    /// Reads a changed pod's usage annotations, and ignores invalid ones.
    pub fn pod_changed(&mut self, pod: &Object, now: Now) {
        // Most pods have no usage annotations, so search the raw body before decoding it.
        let Some(uid) = &pod.metadata().uid else {
            return;
        };
        let names_usage =
            || std::str::from_utf8(pod.body()).is_ok_and(|text| text.contains(annotations::USAGE));
        if !self
            .has_load(uid)
            .is_some_and(|has_load| has_load || names_usage())
        {
            return;
        }
        let value = pod.fields(ANNOTATIONS);
        let pairs = Pod(&value).metadata().annotations().entries();
        let annotations = pairs
            .map(|(name, value)| (name.into(), value.into()))
            .collect_map();
        let Ok(load) = annotations::load(&annotations) else {
            return;
        };
        self.has_had_load |= load.is_some();
        for (_, container) in self.containers.iter_mut().filter(|(id, _)| id.pod == *uid) {
            if container.load.map(|(load, _)| load) != load {
                // Settle the CPU time used under the old load, so that the counter stays monotonic.
                container.used_nanos = container.cpu_nanos(now);
                container.load = load.map(|load| (load, now));
            }
        }
    }

    /// Returns whether any of a pod's containers has a load, or `None` if it has no containers.
    fn has_load(&self, pod: &Uid) -> Option<bool> {
        let first = ContainerId {
            pod: pod.clone(),
            container: String::new(),
            instance: 0,
        };
        let of_pod = self
            .containers
            .range(first..)
            .take_while(|(id, _)| id.pod == *pod);
        of_pod.map(|(_, container)| container.load.is_some()).max()
    }

    /// Handles a command and returns the resulting events, each with a delay.
    pub fn command(&mut self, command: &RuntimeCommand, now: Now) -> Vec<(Duration, RuntimeEvent)> {
        match command {
            RuntimeCommand::ListExisting => immediately(RuntimeEvent::Existing(self.existing())),
            RuntimeCommand::PullImage {
                pull,
                image,
                logins,
                ..
            } => self.pull(*pull, image, logins),
            RuntimeCommand::ListImages => immediately(RuntimeEvent::Images {
                disk: DiskUsage::default(),
                images: Vec::new(),
            }),
            RuntimeCommand::RemoveCoreDumps => Vec::new(),
            RuntimeCommand::RemoveImage(id) => immediately(RuntimeEvent::ImageRemoved {
                id: id.clone(),
                result: Ok(0),
            }),
            RuntimeCommand::CreateSandbox(sandbox) => immediately(RuntimeEvent::SandboxCreated {
                pod: sandbox.pod.clone(),
                result: Ok(()),
            }),
            RuntimeCommand::RemoveSandbox(pod) => {
                self.containers.retain(|id, _| id.pod != *pod);
                immediately(RuntimeEvent::SandboxRemoved { pod: pod.clone() })
            }
            RuntimeCommand::WriteVolume {
                pod,
                volume,
                source,
            } => {
                let result = self.write_volume(source);
                immediately(RuntimeEvent::VolumeWritten {
                    pod: pod.clone(),
                    volume: volume.clone(),
                    result,
                })
            }
            RuntimeCommand::CreateContainer(spec) => {
                let result = self.create(spec, now).map(|()| None);
                immediately(RuntimeEvent::ContainerCreated {
                    id: spec.id.clone(),
                    result,
                })
            }
            RuntimeCommand::StartContainer(id) => self.start(id, now),
            RuntimeCommand::ResizeContainer(id, limits) => {
                let used = self
                    .containers
                    .get(id)
                    .and_then(|container| container.usage(now))
                    .unwrap_or_default();
                let result = check_memory_limit("container", limits.memory, used.memory_bytes)
                    .map_err(RuntimeError::new);
                immediately(RuntimeEvent::ContainerResized {
                    id: id.clone(),
                    result,
                })
            }
            RuntimeCommand::StopContainer(id) | RuntimeCommand::KillContainer(id)
                if self.exit_of(id).is_some() =>
            {
                let exit = self.exit_of(id).cloned();
                exit.map_or_else(Vec::new, |exit| {
                    immediately(RuntimeEvent::ContainerExited {
                        id: id.clone(),
                        exit,
                    })
                })
            }
            RuntimeCommand::StopContainer(id) => {
                let script = self
                    .containers
                    .get(id)
                    .map(|container| self.script_of(container));
                let stop = script.and_then(|script| script.stop_after);
                stop.map_or_else(Vec::new, |after| vec![(after, exited(id, 0, None))])
            }
            RuntimeCommand::KillContainer(id) => immediately(exited(id, 137, Some(9))),
            RuntimeCommand::RemoveContainer(id) => {
                self.containers.remove(id);
                immediately(RuntimeEvent::ContainerRemoved { id: id.clone() })
            }
            RuntimeCommand::Probe { id, container, .. } => immediately(RuntimeEvent::Probed {
                id: *id,
                result: self.probe(container, now),
            }),
            RuntimeCommand::MeasureClaims { pod, .. } => {
                immediately(RuntimeEvent::ClaimsMeasured {
                    pod: pod.clone(),
                    used: ClaimsUsage::default(),
                })
            }
            RuntimeCommand::MeasureStorage(pod) => {
                let used = self.stored.clone();
                immediately(RuntimeEvent::StorageMeasured {
                    pod: pod.clone(),
                    used,
                })
            }
            RuntimeCommand::Stats => {
                let usage = |(id, container): (&ContainerId, &Container)| {
                    Some((id.to_string(), container.usage(now)?))
                };
                immediately(RuntimeEvent::Stats(
                    self.containers.iter().filter_map(usage).collect_map(),
                ))
            }
        }
    }

    fn write_volume(&self, source: &VolumeSource) -> Result<(), RuntimeError> {
        let VolumeSource::Image { reference, .. } = source else {
            return Ok(());
        };
        let error = self
            .scripts
            .get(reference)
            .and_then(|script| script.pull.clone());
        error.map_or(Ok(()), |error| {
            Err(RuntimeError::new(error.into_message(reference)))
        })
    }

    /// Returns a container's exit status, if it has exited.
    fn exit_of(&self, id: &ContainerId) -> Option<&Exit> {
        self.containers.get(id)?.exit.as_ref()
    }

    /// Returns whether a due event still applies, and records it. A container exits only once, and
    /// not after it has been removed. Stopping an exited container repeats the same exit event.
    pub fn is_current(&mut self, event: &RuntimeEvent) -> bool {
        let RuntimeEvent::ContainerExited { id, exit } = event else {
            return true;
        };
        match self.containers.get_mut(id) {
            Some(container) if container.exit.is_none() => {
                container.exit = Some(exit.clone());
                true
            }
            Some(container) => container.exit.as_ref() == Some(exit),
            None => false,
        }
    }

    fn script_of(&self, container: &Container) -> Script {
        self.scripts
            .get(&container.image)
            .unwrap_or(container.default_script.as_ref())
            .clone()
    }

    fn create(&mut self, spec: &ContainerSpec, now: Now) -> Result<(), ContainerError> {
        let container =
            Container::new(spec, now).map_err(|error| ContainerError::Create(error.to_string()))?;
        // A `Run` error is reported when the container starts, not here.
        let refused = self
            .script_of(&container)
            .start
            .filter(|error| !matches!(error, ContainerError::Run(_)));
        self.has_had_load |= container.load.is_some();
        self.containers.insert(spec.id.clone(), container);
        refused.map_or(Ok(()), Err)
    }

    fn pull(&self, pull: PullId, image: &str, logins: &[Login]) -> Vec<(Duration, RuntimeEvent)> {
        let script = self.scripts.get(image).cloned().unwrap_or_default();
        let ready = |result| RuntimeEvent::ImageReady {
            pull,
            image: image.to_owned(),
            result,
        };
        let refused = script
            .pull_as
            .filter(|user| logins.iter().all(|login| login.username != *user));
        let refused = refused.map(|_| ImageError::Pull(format!("pull access denied for {image}")));
        if let Some(error) = script.pull.or(refused) {
            return immediately(ready(Err(error)));
        }
        let runtime = if script.is_linux_image {
            RuntimeKind::Container
        } else {
            RuntimeKind::Wasm
        };
        let info = ImageInfo {
            runtime,
            ..ImageInfo::present(image, 0)
        };
        let Some(takes) = script.pull_takes else {
            return immediately(ready(Ok(info)));
        };
        let millis = u64::try_from(takes.as_millis()).unwrap_or(u64::MAX);
        let fetched = ImageInfo {
            present: false,
            pull_millis: millis,
            waited_millis: millis,
            ..info
        };
        vec![
            (Duration::ZERO, RuntimeEvent::ImagePulling { pull }),
            (takes, ready(Ok(fetched))),
        ]
    }

    fn existing(&self) -> Vec<ExistingContainer> {
        let existing = |(id, container): (&ContainerId, &Container)| ExistingContainer {
            id: id.clone(),
            started_at: container.started.map(|now| now.wall - container.ran_before),
            exit: container.exit.clone(),
            runtime: RuntimeKind::Wasm,
            runtime_id: None,
        };
        self.containers
            .iter()
            .filter(|(_, container)| container.started.is_some())
            .map(existing)
            .collect()
    }

    fn start(&mut self, id: &ContainerId, now: Now) -> Vec<(Duration, RuntimeEvent)> {
        let started = |result| {
            (
                Duration::ZERO,
                RuntimeEvent::ContainerStarted {
                    id: id.clone(),
                    result,
                },
            )
        };
        let Some(container) = self.containers.get(id) else {
            return vec![started(Err(ContainerError::Run(
                "no such container".into(),
            )))];
        };
        let script = self.script_of(container);
        let is_fixed = script
            .fixed_by
            .as_ref()
            .is_some_and(|variable| container.env.contains(variable));
        if let Some(error) = script.start {
            return vec![started(Err(error))];
        }
        if let Some(container) = self.containers.get_mut(id) {
            container.started = Some(now);
            container.env = Vec::new();
            container.load = container.load.map(|(load, _)| (load, now));
        }
        let mut events = vec![started(Ok(()))];
        if script.is_stateless {
            let event = RuntimeEvent::StateReported {
                id: id.clone(),
                is_stateless: true,
            };
            events.push((Duration::ZERO, event));
        }
        let exit = script.exit.filter(|_| !is_fixed);
        if exit
            .as_ref()
            .is_none_or(|(after, _)| script.ready_after < *after)
        {
            events.push((
                script.ready_after,
                RuntimeEvent::Listening { id: id.clone() },
            ));
        }
        if let Some((after, exit)) = exit {
            events.push((
                after,
                RuntimeEvent::ContainerExited {
                    id: id.clone(),
                    exit,
                },
            ));
        }
        events
    }

    fn probe(&self, id: &ContainerId, now: Now) -> ProbeResult {
        let running = self
            .containers
            .get(id)
            .filter(|container| container.exit.is_none());
        let Some((container, started)) = running.and_then(|c| Some((c, c.started?))) else {
            return ProbeResult::Failure("connection refused".into());
        };
        if container.ran_before + now.mono.saturating_since(started.mono)
            >= self.script_of(container).ready_after
        {
            ProbeResult::Success
        } else {
            ProbeResult::Failure("HTTP probe failed with statuscode: 503".into())
        }
    }
}

fn immediately(event: RuntimeEvent) -> Vec<(Duration, RuntimeEvent)> {
    vec![(Duration::ZERO, event)]
}

fn exited(id: &ContainerId, code: i32, signal: Option<i32>) -> RuntimeEvent {
    RuntimeEvent::ContainerExited {
        id: id.clone(),
        exit: Exit {
            code,
            signal,
            reason: None,
            message: None,
            log_tail: None,
        },
    }
}
