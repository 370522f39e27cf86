//! The worker for one pod, which executes the pod's commands in order and responds to each.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use bollard::Docker;
use bollard::query_parameters::{
    InspectContainerOptions, KillContainerOptions, ListContainersOptions, ListVolumesOptions,
    RemoveVolumeOptions, StartContainerOptions,
};
use coracle_api::Uid;
use coracle_api::annotations::compose::ContainerOptions;
use coracle_os::task::spawn_on_thread;
use coracle_runtime::budget::Owner;
use coracle_runtime::{
    ContainerError, ContainerId, ContainerSpec, FsGroupChangePolicy, RuntimeCommand, RuntimeError,
    RuntimeEvent, Sandbox, VolumeSource,
};
use futures_util::future::join_all;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::container::{create, listeners, logs, options, process, resize};
use crate::engine::{containers, is_conflict, is_missing, pause};
use crate::error::{DockerError, VolumeError, describe};
use crate::machine::blocking;
use crate::shared::{Shared, State, Tracked, create_error, lost};
use crate::volume::pins::Pins;
use crate::volume::replicated::{self, Replicated};
use crate::volume::{Backing, HostPath, PodDir};
use crate::{cgroup, images, labels, machine, memory, watch};

mod image_volume;

/// The message for an unknown container.
const UNKNOWN: &str = "the container is not there";
/// The stop signal for a container whose image does not specify one.
const SIGTERM: &str = "SIGTERM";
/// How long a node does without OOM protection before it asks the Engine again. The Engine's error
/// does not distinguish a missing privilege from a transient failure.
const PROTECTION_RETRY: Duration = Duration::from_mins(5);

#[derive(Debug)]
pub(crate) struct PodWorker {
    shared: Arc<Shared>,
    uid: Uid,
    /// The runtime itself, until a sandbox names the pod.
    owner: Owner,
    sandbox: Option<Sandbox>,
    /// The subpaths of replicated volumes, for each container that has not started yet.
    pinned: BTreeMap<ContainerId, Vec<coracle_fuse::Pinned>>,
}

impl PodWorker {
    pub(crate) fn new(shared: Arc<Shared>, uid: Uid) -> Self {
        Self {
            owner: shared.owner.clone(),
            shared,
            uid,
            sandbox: None,
            pinned: BTreeMap::new(),
        }
    }

    /// Returns whether the pod has no sandbox, so that the worker can exit.
    pub(crate) fn is_gone(&self) -> bool {
        self.sandbox.is_none()
    }

    /// Works on the pod's files, which may block forever.
    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, DockerError> + Send + 'static,
    ) -> Result<T, DockerError> {
        blocking(self.shared.file_threads.charged(&self.owner, work).await).await
    }

    /// Executes a command other than creating the sandbox.
    pub(crate) async fn execute(&mut self, command: RuntimeCommand) {
        match command {
            RuntimeCommand::RemoveSandbox(_) => self.remove_sandbox().await,
            RuntimeCommand::WriteVolume { volume, source, .. } => {
                let result = self
                    .write_volume(&volume, source)
                    .await
                    .map_err(RuntimeError::new);
                self.shared.emit(RuntimeEvent::VolumeWritten {
                    pod: self.uid.clone(),
                    volume,
                    result,
                });
            }
            RuntimeCommand::CreateContainer(spec) => {
                let id = spec.id.clone();
                let result = Box::pin(self.create_container(*spec)).await;
                self.shared
                    .emit(RuntimeEvent::ContainerCreated { id, result });
            }
            RuntimeCommand::StartContainer(id) => {
                let _pinned = self.pinned.remove(&id);
                self.start_container(id).await;
            }
            RuntimeCommand::ResizeContainer(id, limits) => {
                let result = Box::pin(resize::container(&self.shared, &id, &limits))
                    .await
                    .map_err(RuntimeError::new);
                self.shared
                    .emit(RuntimeEvent::ContainerResized { id, result });
            }
            RuntimeCommand::StopContainer(id) => self.signal(id, None).await,
            RuntimeCommand::KillContainer(id) => self.signal(id, Some("SIGKILL")).await,
            RuntimeCommand::RemoveContainer(id) => {
                self.pinned.remove(&id);
                self.remove_container(id).await;
            }
            // The runtime handles the remaining commands itself.
            _ => {}
        }
    }

    /// Creates the sandbox, and writes any volumes that are requested in the meantime. Returns the
    /// first command of another kind that arrived.
    pub(crate) async fn create_sandbox(
        &mut self,
        sandbox: Sandbox,
        queue: &mut mpsc::UnboundedReceiver<RuntimeCommand>,
    ) -> Option<RuntimeCommand> {
        self.owner = Owner::pod(&sandbox.namespace, &sandbox.name);
        let provisioner = Self {
            owner: self.owner.clone(),
            ..Self::new(Arc::clone(&self.shared), self.uid.clone())
        };
        let owned_sandbox = sandbox.clone();
        let mut provisioning =
            coracle_os::task::spawn(
                async move { provisioner.provision_sandbox(&owned_sandbox).await },
            );
        let owned_sandbox = sandbox.clone();
        let directory = match self.shared.pod_dir(&self.uid) {
            Ok(dir) => self.blocking(move || Ok(dir.create(&owned_sandbox)?)).await,
            Err(error) => Err(error.into()),
        };
        self.sandbox = Some(sandbox);
        let mut next = None;
        let created = loop {
            tokio::select! {
                created = &mut provisioning => break created.unwrap_or_else(|error| Err(DockerError::Task(error))),
                Some(command) = queue.recv(), if next.is_none() => match command {
                    RuntimeCommand::WriteVolume { .. } => Box::pin(self.execute(command)).await,
                    other => next = Some(other),
                },
            }
        };
        let result = directory.and(created).map_err(RuntimeError::new);
        if result.is_err() {
            self.sandbox = None;
            self.shared.forget_volumes(&self.uid);
        }
        self.shared.emit(RuntimeEvent::SandboxCreated {
            pod: self.uid.clone(),
            result,
        });
        next
    }

    async fn provision_sandbox(&self, sandbox: &Sandbox) -> Result<(), DockerError> {
        let docker = self.shared.engine.wait_for_client().await?;
        self.shared.check.begin();
        // Containers that the node has adopted keep running, whatever the check finds.
        let needs_check =
            self.shared.options.check.is_some() && self.shared.of_pod(&self.uid).is_empty();
        if needs_check {
            self.shared.check.ensure_not_failed()?;
        }
        let permit = self.shared.start_permit(&self.uid, &self.owner).await?;
        let id = if self.shared.touch(&self.uid) {
            self.remove_untracked(&docker).await?;
            self.ensure_sandbox(&docker, sandbox).await?
        } else {
            // The Engine has nothing for this pod, so skip the lookups. They get slower as the
            // number of containers grows.
            self.create_sandbox_container(&docker, sandbox, &labels::sandbox_name(sandbox))
                .await?
        };
        drop(permit);
        // The node's first sandbox starts while the check runs, so that it waits less.
        if needs_check && let Err(error) = watch::check::passed(&self.shared, sandbox).await {
            containers::remove(&docker, &id).await;
            return Err(error);
        }
        self.shared.set_sandbox(&self.uid, id, sandbox.address);
        Ok(())
    }

    /// Removes the pod's leftover containers, which the agent does not know about.
    async fn remove_untracked(&self, docker: &Docker) -> Result<(), DockerError> {
        let known: Vec<String> = self
            .shared
            .of_pod(&self.uid)
            .into_iter()
            .map(|(_, tracked)| tracked.docker)
            .collect();
        for (id, container_labels) in self.found(docker).await? {
            if labels::container(&container_labels).is_some() && !known.contains(&id) {
                containers::remove(docker, &id).await;
            }
        }
        Ok(())
    }

    /// Lists the IDs and labels of all the pod's containers in Docker.
    async fn found(
        &self,
        docker: &Docker,
    ) -> Result<Vec<(String, HashMap<String, String>)>, DockerError> {
        let filters = Some(labels::filter(&self.shared.options, Some(&self.uid)));
        let options = ListContainersOptions {
            all: true,
            filters,
            ..ListContainersOptions::default()
        };
        let found = docker.list_containers(Some(options)).await?;
        Ok(found
            .into_iter()
            .filter_map(|found| Some((found.id?, found.labels.unwrap_or_default())))
            .collect())
    }

    /// Returns the Docker ID of the pod's sandbox, making sure that it is running.
    pub(crate) async fn running_sandbox(
        &self,
        docker: &Docker,
        sandbox: &Sandbox,
    ) -> Result<String, DockerError> {
        if let Some(id) = self.shared.running_sandbox(&self.uid) {
            return Ok(id);
        }
        // The pod's guests need the sandbox too, so serialize the callers. The second one finds it
        // running.
        let gate = self.shared.gate(&self.uid);
        let _entered = gate.lock().await;
        if let Some(id) = self.shared.running_sandbox(&self.uid) {
            return Ok(id);
        }
        // The sandbox may have been stopped by an Engine restart or by a user.
        let id = self.ensure_sandbox(docker, sandbox).await?;
        self.shared
            .set_sandbox(&self.uid, id.clone(), sandbox.address);
        Ok(id)
    }

    /// Returns the pod's running sandbox, restarting or recreating it if necessary.
    async fn ensure_sandbox(
        &self,
        docker: &Docker,
        sandbox: &Sandbox,
    ) -> Result<String, DockerError> {
        let name = labels::sandbox_name(sandbox);
        match docker
            .inspect_container(&name, None::<InspectContainerOptions>)
            .await
        {
            Ok(found) => {
                let id = found.id.unwrap_or_default();
                let existing_fingerprint = found
                    .config
                    .and_then(|config| config.labels?.remove(labels::SANDBOX));
                let running = found.state.and_then(|state| state.running) == Some(true);
                if found.host_config.and_then(|config| config.oom_score_adj) == Some(0) {
                    // An existing sandbox is only a hint until a new one has asked the Engine.
                    let known = self.shared.protection_known.lock().await;
                    if !*known {
                        *self.shared.protection_refused.lock() = Some(Instant::now());
                    }
                }
                if existing_fingerprint == Some(create::fingerprint(sandbox)) {
                    if running {
                        return Ok(id);
                    }
                    // Any surviving containers are still in the old sandbox's namespaces.
                    watch::kill_containers(&self.shared, &self.uid);
                    self.shared.ensure_network(docker).await?;
                    if docker
                        .start_container(&id, None::<StartContainerOptions>)
                        .await
                        .is_ok()
                    {
                        return Ok(id);
                    }
                }
                watch::kill_containers(&self.shared, &self.uid);
                containers::remove(docker, &id).await;
            }
            Err(error) if is_missing(&error) => {}
            Err(error) => return Err(error.into()),
        }
        self.create_sandbox_container(docker, sandbox, &name).await
    }

    async fn create_sandbox_container(
        &self,
        docker: &Docker,
        sandbox: &Sandbox,
        name: &str,
    ) -> Result<String, DockerError> {
        if !sandbox.namespaces.host_network {
            self.shared.ensure_network(docker).await?;
        }
        // One sandbox reveals whether the Engine can protect containers from the OOM killer. The
        // others wait for that result instead of each finding out for itself.
        let known = self.shared.protection_known.lock().await;
        let refused = *self.shared.protection_refused.lock();
        let is_retry_due = refused.is_some_and(|at| at.elapsed() >= PROTECTION_RETRY);
        let learning = (!*known || is_retry_due).then_some(known);
        let created = if learning.is_some() || refused.is_none() {
            self.protected_sandbox(docker, sandbox, name).await
        } else {
            self.try_sandbox(docker, sandbox, name, false).await
        };
        if let (Ok(_), Some(mut known)) = (&created, learning) {
            *known = true;
        }
        created
    }

    /// Creates a sandbox that the OOM killer picks last, if the Engine supports that.
    async fn protected_sandbox(
        &self,
        docker: &Docker,
        sandbox: &Sandbox,
        name: &str,
    ) -> Result<String, DockerError> {
        let created = self.try_sandbox(docker, sandbox, name, true).await;
        let Err(reason) = created else {
            *self.shared.protection_refused.lock() = None;
            return created;
        };
        // An unprivileged Engine, whether rootless or itself in a container, cannot lower OOM
        // scores. Retry without protection.
        let Ok(id) = self.try_sandbox(docker, sandbox, name, false).await else {
            return Err(reason);
        };
        tracing::debug!(%reason, "the Engine does not protect containers from the OOM killer");
        *self.shared.protection_refused.lock() = Some(Instant::now());
        Ok(id)
    }

    async fn try_sandbox(
        &self,
        docker: &Docker,
        sandbox: &Sandbox,
        name: &str,
        protected: bool,
    ) -> Result<String, DockerError> {
        let body = create::sandbox(&self.shared.options, sandbox, protected);
        let started = Box::pin(crate::sandbox::start(docker, name, body)).await;
        if started.is_err() {
            // A user may have removed the network, so check it again next time.
            *self.shared.network_ready.lock().await = false;
        }
        started
    }

    async fn remove_sandbox(&mut self) {
        self.shared
            .removed
            .send_if_modified(|pods| pods.remove(&self.uid));
        // Keep retrying, because the agent releases the pod's address once removal is reported.
        let docker = loop {
            let docker = self.shared.engine.connected().await;
            match self.remove_all(&docker).await {
                Ok(()) => break docker,
                Err(error) => {
                    tracing::warn!(pod = %self.uid, %error, "cannot remove a pod's containers, retrying");
                }
            }
            pause().await;
        };
        self.pinned.clear();
        self.shared.forget_pod(&self.uid);
        cgroup::remove([self.uid.clone()]).await;
        let _thread = self.shared.file_threads.lasting_slot(&self.owner).await;
        let dir = self.shared.pod_dir(&self.uid).ok();
        for path in dir.map(|dir| [dir.memory, dir.path]).into_iter().flatten() {
            if let Err(error) = machine::remove(&docker, &self.shared.options.cluster, path).await {
                tracing::warn!(pod = %self.uid, %error, "cannot remove a pod's directory");
            }
        }
        self.sandbox = None;
        self.shared.emit(RuntimeEvent::SandboxRemoved {
            pod: self.uid.clone(),
        });
    }

    /// Removes the containers, then the sandbox that they share, and then the volumes.
    async fn remove_all(&self, docker: &Docker) -> Result<(), DockerError> {
        let found = self.found(docker).await?;
        let is_sandbox = |labels: &HashMap<String, String>| labels::container(labels).is_none();
        for sandboxes in [false, true] {
            let these = found
                .iter()
                .filter(|(_, labels)| is_sandbox(labels) == sandboxes);
            if !join_all(these.map(|(id, _)| containers::remove(docker, id)))
                .await
                .into_iter()
                .all(|removed| removed)
            {
                return Err(DockerError::RemovalRefused);
            }
        }
        let filters = Some(labels::filter(&self.shared.options, Some(&self.uid)));
        let volumes = docker
            .list_volumes(Some(ListVolumesOptions { filters }))
            .await?;
        for volume in volumes.volumes.into_iter().flatten() {
            let options = RemoveVolumeOptions { force: true };
            docker.remove_volume(&volume.name, Some(options)).await?;
        }
        Ok(())
    }

    async fn write_volume(
        &mut self,
        volume: &str,
        source: VolumeSource,
    ) -> Result<(), DockerError> {
        let sandbox = self.sandbox.as_ref().ok_or(DockerError::NoSandbox)?;
        let backing = match source {
            VolumeSource::EmptyDir {
                size_limit,
                in_memory: true,
            } => {
                let docker = self.shared.engine.client()?;
                memory::create(&self.shared, &docker, sandbox, volume, size_limit).await?
            }
            VolumeSource::Image {
                reference,
                policy,
                logins,
            } => {
                Box::pin(image_volume::create(
                    &self.shared,
                    &self.uid,
                    &self.owner,
                    volume,
                    &reference,
                    policy,
                    logins,
                ))
                .await?
            }
            VolumeSource::Replicated {
                volume: handle,
                epoch,
                fs_group: policy,
            } => {
                let volumes = self.shared.options.volumes.clone();
                // As below, a pod that already has containers keeps the modes that they have set.
                let is_new = self.shared.of_pod(&self.uid).is_empty();
                let group = sandbox.fs_group.filter(|_| is_new);
                let budgets = self.shared.host.budgets();
                let namespace = sandbox.namespace.clone();
                let mount = move || -> Result<Replicated, VolumeError> {
                    let volumes = volumes.as_deref();
                    let mounted = Replicated::mount(volumes, &handle, epoch, &budgets, &namespace)?;
                    if let (Some(group), Some(policy)) = (group, policy) {
                        mounted.apply_fs_group(group, policy)?;
                    }
                    Ok(mounted)
                };
                Backing::Replicated(self.blocking(move || Ok(mount()?)).await?)
            }
            source => {
                let dir = self.shared.pod_dir(&self.uid)?;
                let name = volume.to_owned();
                let group = sandbox.fs_group;
                if let Some(group) = group.filter(|_| !machine::is_privileged()) {
                    self.create_for_group(&dir, volume, &source, group).await?;
                }
                let policy = if let VolumeSource::HostPath { fs_group, .. } = source {
                    fs_group
                } else {
                    None
                };
                let backing = self
                    .blocking(move || Ok(dir.write_volume(&name, &source, group)?))
                    .await?;
                // Skip this if the pod already has containers, so that a node restart does not
                // reset the modes that they have set.
                if let (Backing::Host(host), Some(group), Some(policy)) = (&backing, group, policy)
                    && self.shared.of_pod(&self.uid).is_empty()
                {
                    self.apply_fs_group(host.clone(), group, policy).await?;
                }
                backing
            }
        };
        self.shared.set_volume(&self.uid, volume, backing);
        Ok(())
    }

    async fn apply_fs_group(
        &self,
        host: HostPath,
        group: u32,
        policy: FsGroupChangePolicy,
    ) -> Result<(), DockerError> {
        let Some(directory) = self
            .blocking(move || Ok(host.for_group(group, policy)?))
            .await?
        else {
            return Ok(());
        };
        let docker = self.shared.engine.wait_for_client().await?;
        let _permit = self.shared.start_permit(&self.uid, &self.owner).await?;
        // Carry on like the kubelet does, because some file systems have no owners.
        if let Err(error) =
            machine::apply_fs_group(&docker, &self.shared.options.cluster, &directory, group).await
        {
            tracing::warn!(directory = %directory.display(), %error, "some files of a volume lack the pod's fsGroup");
        }
        Ok(())
    }

    /// Gives mounted files the owners that the pod asks for, if necessary in a privileged container.
    async fn change_owners(
        &self,
        docker: &Docker,
        extras: &ContainerOptions,
        spec: &ContainerSpec,
        volumes: &BTreeMap<String, Backing>,
    ) -> Result<(), ContainerError> {
        if extras.file_owners.is_empty() {
            return Ok(());
        }
        let changing = self.blocking({
            let extras = extras.clone();
            let spec = spec.clone();
            let volumes = volumes.clone();
            move || Ok(options::change_owners(&extras, &spec, &volumes))
        });
        let cluster = &self.shared.options.cluster;
        for ((volume, owner), files) in changing.await.map_err(create_error)?? {
            let changed = machine::change_owner(docker, cluster, &volume, &files, owner).await;
            changed.map_err(create_error)?;
        }
        Ok(())
    }

    /// Creates a volume's directory for a group if it does not exist yet. This uses a privileged
    /// container, for a process that may not change file ownership.
    async fn create_for_group(
        &self,
        dir: &PodDir,
        volume: &str,
        source: &VolumeSource,
        group: u32,
    ) -> Result<(), DockerError> {
        let Some((directory, mode)) = dir.directory_for_group(volume, source)? else {
            return Ok(());
        };
        let owned_dir = directory.clone();
        let check_exists = move || match owned_dir.parent() {
            Some(parent) if !owned_dir.exists() => std::fs::create_dir_all(parent).map(|()| false),
            _ => Ok(true),
        };
        if self
            .blocking(move || Ok(check_exists().map_err(VolumeError::Create)?))
            .await?
        {
            return Ok(());
        }
        let docker = self.shared.engine.wait_for_client().await?;
        machine::create_for_group(
            &docker,
            &self.shared.options.cluster,
            &directory,
            group,
            mode,
        )
        .await
    }

    async fn create_container(
        &mut self,
        spec: ContainerSpec,
    ) -> Result<Option<String>, ContainerError> {
        let sandbox = self
            .sandbox
            .clone()
            .ok_or_else(|| create_error(DockerError::NoSandbox))?;
        let docker = self
            .shared
            .engine
            .wait_for_client()
            .await
            .map_err(create_error)?;
        let _permit = self
            .shared
            .start_permit(&self.uid, &self.owner)
            .await
            .map_err(create_error)?;
        let sandbox_id = self
            .running_sandbox(&docker, &sandbox)
            .await
            .map_err(create_error)?;
        if !sandbox.namespaces.host_network {
            watch::check::ensure_reachable(&self.shared, &spec).map_err(create_error)?;
        }
        let parent = resize::parent(self.uid.clone(), sandbox_id.clone(), spec.limits.shared)
            .await
            .map_err(create_error)?;
        let mut volumes = memory::ensure_mounted(&self.shared, &docker, &sandbox)
            .await
            .map_err(create_error)?;
        let owned_spec = spec.clone();
        let host_pid = sandbox.namespaces.host_pid;
        let checked = self.blocking(move || {
            Ok((
                crate::volume::protected::masks(&owned_spec, &mut volumes, host_pid),
                volumes,
            ))
        });
        let (masks, mut volumes) = checked.await.map_err(create_error)?;
        let masks = masks?;
        let pins = Pins::of(&spec.id);
        match &pins {
            Some(pins) => pins.release(),
            None => memory::share(&self.shared, &docker, &sandbox, &spec, &mut volumes)
                .await
                .map_err(create_error)?,
        }
        let dir = self.shared.pod_dir(&self.uid).map_err(create_error)?;
        let extras = options::of(&spec)?;
        self.change_owners(&docker, &extras, &spec, &volumes)
            .await?;
        let mounts_replicated = replicated::is_mounted_by(&spec, &volumes);
        let mut pinned = Vec::new();
        if mounts_replicated {
            let owned_spec = spec.clone();
            let volumes = volumes.clone();
            let pinning =
                self.blocking(move || Ok(replicated::pin_sub_paths(&owned_spec, &volumes)));
            pinned = pinning.await.map_err(create_error)??;
        }
        let owned_spec = spec.clone();
        let mut mounts = self
            .blocking(move || {
                Ok(dir.prepare(
                    &owned_spec,
                    |name| volumes.get(name).cloned(),
                    pins.as_ref(),
                ))
            })
            .await
            .map_err(create_error)??;
        mounts.extend(masks);
        let devices = options::take_devices(&extras, &mut mounts)?;
        let image = images::engine_name(&docker, &self.shared.fetched, &spec.image)
            .await
            .map_err(create_error)?;
        let image_user = match spec.security.group {
            Some(_) => images::user(&docker, &image).await.map_err(create_error)?,
            None => String::new(),
        };
        let options = &self.shared.options;
        let protected = self.shared.protects();
        let body = create::container(
            options,
            &sandbox,
            &sandbox_id,
            &spec,
            &image_user,
            protected,
            mounts,
        );
        let mut body = body.map_err(create_error)?;
        body.image = Some(image);
        body.host_config.get_or_insert_default().cgroup_parent = parent;
        body.host_config.get_or_insert_default().devices = Some(devices);
        options::unset_variables(&extras, &spec, &mut body);
        let log_file_bytes = if self.shared.host.awaits_log_reader(&self.uid) {
            logs::rotation::AWAITED_FILE_BYTES
        } else {
            logs::rotation::FILE_BYTES
        };
        let log = create::log(&self.shared.engine, &spec, log_file_bytes);
        body.host_config.get_or_insert_default().log_config = Some(log);
        if mounts_replicated {
            let container_labels = body.labels.get_or_insert_default();
            container_labels.insert(labels::REPLICATED.into(), "true".into());
        }
        let name = labels::container_name(&sandbox, &spec.id);
        let created = match containers::create(&docker, &name, body.clone()).await {
            // A leftover container has this name.
            Err(error) if is_conflict(&error) => {
                containers::remove(&docker, &name).await;
                containers::create(&docker, &name, body).await
            }
            created => created,
        };
        let created = created.map_err(|error| {
            self.shared.mark_unverified(Some(&self.uid));
            create_error(describe(&error))
        })?;
        // The Engine discards a limit that the kernel cannot enforce, and says so only here.
        for warning in &created.warnings {
            self.shared.emit(RuntimeEvent::SettingIgnored {
                id: spec.id.clone(),
                message: format!("Docker Engine warns: {warning}"),
            });
        }
        let docker_id = created.id;
        let stop_signal = spec.stop_signal.clone().unwrap_or_default();
        let mut tracked = Tracked::new(docker_id.clone(), State::Created, stop_signal);
        // When a claim moves, no old pod serves its clients meanwhile. Other containers take a
        // second to become ready, which keeps one that listens and then crashes out of a rollout.
        if mounts_replicated && !sandbox.namespaces.host_network {
            tracked.awaited_ports.clone_from(&spec.ports);
        }
        self.pinned.insert(spec.id.clone(), pinned);
        self.shared.track(
            spec.id,
            Tracked {
                tty: spec.terminal.tty,
                log_file_bytes: Some(log_file_bytes),
                ..tracked
            },
        );
        Ok(Some(docker_id))
    }

    async fn start_container(&self, id: ContainerId) {
        let started = |result| {
            self.shared.emit(RuntimeEvent::ContainerStarted {
                id: id.clone(),
                result,
            });
        };
        let failed = |reason: String| started(Err(ContainerError::Run(reason)));
        let Some(tracked) = self
            .shared
            .container(&id)
            .filter(|tracked| tracked.state == State::Created)
        else {
            return failed(format!("container {id} is not there to be started"));
        };
        let (_permit, docker) = match (
            self.shared.start_permit(&self.uid, &self.owner).await,
            self.shared.engine.client(),
        ) {
            (Ok(permit), Ok(docker)) => (permit, docker),
            (Err(error), _) => return failed(error.to_string()),
            (_, Err(error)) => return failed(error.to_string()),
        };
        // Set the state first, because the exit event may arrive before the start call returns.
        self.shared.set_state(&id, State::Starting);
        let begun = docker
            .start_container(&tracked.docker, None::<StartContainerOptions>)
            .await;
        // By now the container either has its own mounts or will never need them.
        release(&id).await;
        if let Err(error) = begun {
            self.shared.mark_unverified(Some(&self.uid));
            // This instance is never started again. A restart creates a new one.
            self.shared.set_state(&id, State::Exited(lost(UNKNOWN)));
            return failed(describe(&error));
        }
        logs::follow(&self.shared, id.clone());
        started(Ok(()));
        process::locate(&docker, tracked.clone());
        listeners::watch_start(&self.shared, &docker, id.clone(), tracked);
        // An exit that arrived during the start is reported now, after `ContainerStarted`.
        if let Some(State::ExitedEarly(code)) = self.shared.set_state(&id, State::Running) {
            watch::handle_exit(&self.shared, &docker, id, code);
        }
    }

    /// Sends `signal` to a container, or its stop signal if that is `None`.
    async fn signal(&self, id: ContainerId, signal: Option<&str>) {
        let Some(tracked) = self.shared.container(&id) else {
            let exit = lost(UNKNOWN);
            return self.shared.emit(RuntimeEvent::ContainerExited { id, exit });
        };
        if let State::Exited(exit) = tracked.state {
            return self.shared.emit(RuntimeEvent::ContainerExited { id, exit });
        }
        process::watch_exit(&self.shared, id.clone());
        let docker = self.shared.engine.connected().await;
        let signal = match signal {
            Some(signal) => signal.to_owned(),
            None if tracked.stop_signal.is_empty() => image_signal(&docker, &tracked.docker).await,
            None => tracked.stop_signal.clone(),
        };
        let options = KillContainerOptions { signal };
        match docker.kill_container(&tracked.docker, Some(options)).await {
            Ok(()) => {}
            // The container is not running, and its exit may not have been reported yet.
            Err(error) if is_conflict(&error) || is_missing(&error) => {
                if tracked.state == State::Created {
                    self.shared.set_state(&id, State::Running);
                }
                watch::handle_exit(&self.shared, &docker, id, None);
            }
            Err(error) => {
                tracing::warn!(container = %id, error = describe(&error), "cannot send a signal");
            }
        }
    }

    async fn remove_container(&self, id: ContainerId) {
        if let Some(tracked) = self.shared.container(&id) {
            let docker = self.shared.engine.connected().await;
            let docker_id = tracked.docker.clone();
            if matches!(tracked.state, State::Exited(_)) {
                // Removing the container deletes its log, so finish reading that first.
                watch::drained(tracked).await;
            }
            containers::remove(&docker, &docker_id).await;
            self.shared.forget(&id);
        }
        release(&id).await;
        if let Ok(dir) = self.shared.pod_dir(&id.pod) {
            let container = id.container.clone();
            let instance = id.instance;
            let remove = move || dir.remove_container(&container, instance);
            let remove = self.shared.file_threads.charged(&self.owner, remove).await;
            let _ = spawn_on_thread(remove).await;
        }
        self.shared.emit(RuntimeEvent::ContainerRemoved { id });
    }
}

/// Releases the `subPath` pins of a container that has not started yet.
async fn release(id: &ContainerId) {
    if let Some(pins) = Pins::of(id) {
        let _ = spawn_on_thread(move || pins.release()).await;
    }
}

/// Returns the stop signal of a container's image.
async fn image_signal(docker: &Docker, id: &str) -> String {
    let found = docker
        .inspect_container(id, None::<InspectContainerOptions>)
        .await
        .ok();
    let signal = found.and_then(|found| found.config?.stop_signal);
    signal
        .filter(|signal| !signal.is_empty())
        .unwrap_or_else(|| SIGTERM.into())
}

#[cfg(test)]
mod tests;
