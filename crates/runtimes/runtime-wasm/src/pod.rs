//! The worker for one pod. It executes the pod's commands in order, and replies to each.

mod application;
mod error;
pub(crate) mod initializer;
pub(crate) mod probe;
mod read_only;
mod run;
pub(crate) mod running;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use coracle_api::Uid;
use coracle_api::annotations::calls::CallSettings;
use coracle_api::annotations::capabilities::{Capability, DENIED_CAPABILITIES};
use coracle_api::annotations::core_dump::CORE_DUMP;
use coracle_disk::directories;
use coracle_images::Image;
use coracle_os::task::spawn_blocking;
use coracle_runtime::budget::{Owner, TakeError};
use coracle_runtime::{
    ContainerError, ContainerId, ContainerSpec, Login, PullPolicy, RuntimeCommand, RuntimeError,
    RuntimeEvent, Sandbox, VolumeSource, canonical_image_name,
};
use coracle_sandbox::attributes::FileAttributes;
use coracle_sandbox::pod_files::one_component;
use coracle_sandbox::usage::{ImageCopy, PodUsage};
use coracle_sandbox::virtual_disk::NodeDisk;

use self::error::PodError;
use self::initializer::{Initializer, Unsuitable};
use self::running::{Runnable, Running};
use crate::absent::absent_exit;
use crate::calls::library::{Deferred, Library, Startup};
use crate::calls::start_record::StartRecord;
use crate::container::environment::{Environment, Stdio};
use crate::container::{Container, Input, State, exit};
use crate::cpu::account::{Account, PodAccount};
use crate::cpu::slices::Metering;
use crate::guest::States;
use crate::invocation::{arguments, environment, working_dir};
use crate::observe::Observer;
#[cfg(feature = "diagnostics")]
use crate::observe::core_dump::CoreDumper;
use crate::open_files;
use crate::programs::program::Program;
use crate::shared::Shared;
use crate::termination::TerminationRequest;
use crate::volume::{NodeFiles, PodDir, Prepared};
use crate::wasi::environment::WasiEnvironment;
use crate::wasi::missing;
use crate::wasi::platform::{ContainerHandle, Platform};
use crate::wasi::stdio::Outputs;

/// What a container with a single program is going to run.
struct Plan {
    /// `None` if a library loads its program at its first call.
    program: Option<Arc<Program>>,
    imports: Vec<String>,
    /// `None` unless the program is a library.
    startup: Option<Startup>,
}

/// Owns a pod's sandbox and containers.
#[derive(Debug)]
pub(crate) struct PodWorker {
    shared: Arc<Shared>,
    running: Arc<Running>,
    uid: Uid,
    sandbox: Option<Sandbox>,
    account: PodAccount,
    node_files: NodeFiles,
    containers: BTreeMap<ContainerId, Arc<Runnable>>,
}

impl PodWorker {
    pub(crate) fn new(shared: Arc<Shared>, running: Arc<Running>, uid: Uid) -> Self {
        let account = PodAccount::default();
        let node_files = NodeFiles::default();
        Self {
            shared,
            running,
            uid,
            sandbox: None,
            account,
            node_files,
            containers: BTreeMap::new(),
        }
    }

    /// The owner of the current sandbox's work.
    pub(crate) fn owner(&self) -> &Owner {
        self.account.owner()
    }

    /// Whether nothing of the pod is left.
    pub(crate) fn is_gone(&self) -> bool {
        self.sandbox.is_none() && self.containers.is_empty()
    }

    /// Executes one command. Only creating a container, which may compile, and removals wait for
    /// anything.
    pub(crate) async fn execute(&mut self, command: RuntimeCommand) {
        match command {
            RuntimeCommand::CreateSandbox(sandbox) => self.create_sandbox(sandbox).await,
            RuntimeCommand::RemoveSandbox(_) => self.remove_sandbox().await,
            RuntimeCommand::WriteVolume { volume, source, .. } => {
                self.write_volume(volume, source).await;
            }
            RuntimeCommand::CreateContainer(spec) => {
                let id = spec.id.clone();
                let result = self.create_container(*spec).await.map(|()| None);
                self.emit(RuntimeEvent::ContainerCreated { id, result });
            }
            RuntimeCommand::StartContainer(id) => self.start_container(id),
            RuntimeCommand::ResizeContainer(id, limits) => {
                let container = self
                    .containers
                    .get(&id)
                    .ok_or_else(|| RuntimeError::new(PodError::ContainerNotFound(id.clone())));
                let result = container.and_then(|found| {
                    let now = self.shared.slicing.now();
                    found
                        .container
                        .account
                        .resize(&limits, now)
                        .map_err(RuntimeError::new)
                });
                if let (Ok(()), Some(usage)) = (&result, &self.node_files.usage) {
                    usage.limit_memory(&id.container, &limits);
                }
                self.emit(RuntimeEvent::ContainerResized { id, result });
            }
            RuntimeCommand::StopContainer(id) => {
                self.terminate_container(id, TerminationRequest::Stop);
            }
            RuntimeCommand::KillContainer(id) => {
                self.terminate_container(id, TerminationRequest::Kill);
            }
            RuntimeCommand::RemoveContainer(id) => self.remove_container(id).await,
            // These commands are not specific to a pod, so the runtime handles them itself.
            RuntimeCommand::ListExisting
            | RuntimeCommand::PullImage { .. }
            | RuntimeCommand::ListImages
            | RuntimeCommand::MeasureStorage(_)
            | RuntimeCommand::MeasureClaims { .. }
            | RuntimeCommand::RemoveImage(_)
            | RuntimeCommand::RemoveCoreDumps
            | RuntimeCommand::Probe { .. }
            | RuntimeCommand::Stats => {}
        }
    }

    fn emit(&self, event: RuntimeEvent) {
        self.shared.host.event(event);
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, PodError> + Send + 'static,
    ) -> Result<T, PodError> {
        blocking(&self.shared, self.owner(), work).await
    }

    fn dir(&self) -> Result<PodDir, PodError> {
        let parent = self.shared.pods_dir.as_ref().ok_or(PodError::NoDisk)?;
        let name = one_component(self.uid.as_str())?;
        let in_memory = self.shared.pods_dir_in_memory.as_ref();
        Ok(PodDir {
            path: parent.join(name),
            memory: in_memory.map(|parent| parent.join(name)),
        })
    }

    async fn create_sandbox(&mut self, sandbox: Sandbox) {
        let owner = Owner::pod(&sandbox.namespace, &sandbox.name);
        let result = match self.dir() {
            _ if open_files::are_scarce() => Err(PodError::TooManyOpenFiles),
            // A pod that is denied files needs no directory.
            Err(PodError::NoDisk) => Ok(()),
            Ok(dir) => {
                let is_new = self.is_gone();
                blocking(&self.shared, &owner, move || {
                    // Remove any root directories left from before a restart of the node. Their
                    // guests are gone, so nothing would account for their disk usage.
                    let cleared = if is_new { dir.remove_roots() } else { Ok(()) };
                    cleared
                        .and_then(|()| dir.create())
                        .map_err(PodError::CreateDirectory)
                })
                .await
            }
            Err(error) => Err(error),
        };
        if result.is_ok() {
            if self.sandbox.is_none() {
                self.account = PodAccount::new(owner);
                self.node_files.open = open_files::OpenFiles::new(self.owner().clone());
            }
            self.shared
                .network
                .add_pod(&sandbox, self.node_files.open.clone());
            let owner = self.owner().clone();
            let new = || {
                Arc::new(PodUsage::with_memory_from(
                    &self.shared.memory_volumes,
                    &owner,
                ))
            };
            let usage = self.node_files.usage.get_or_insert_with(new);
            self.shared
                .disk_usage
                .lock()
                .insert(self.uid.clone(), Arc::clone(usage));
            if let Some(disk) = &self.shared.virtual_disk {
                let add = || disk.add_pod(&sandbox.namespace, &sandbox.name);
                self.node_files.disk.get_or_insert_with(add);
            }
            if let Some(inline) = &self.shared.inline {
                let disk = self.shared.virtual_disk.as_ref();
                let table = disk.map_or_default(NodeDisk::inode_table);
                let clock = inline.file_clock(&sandbox, &self.shared.host);
                self.node_files.attributes = Some(FileAttributes::new(table, clock));
            }
            self.sandbox = Some(sandbox);
        }
        self.emit(RuntimeEvent::SandboxCreated {
            pod: self.uid.clone(),
            result: result.map_err(RuntimeError::new),
        });
    }

    async fn remove_sandbox(&mut self) {
        self.owner().end();
        // Kill all containers before waiting for any, so that they terminate in parallel.
        for runnable in self.containers.values() {
            runnable.container.end(TerminationRequest::Kill);
        }
        for runnable in std::mem::take(&mut self.containers).into_values() {
            runnable.container.wait().await;
        }
        if let Ok(dir) = self.dir() {
            let path = dir.path.clone();
            if let Some(disk) = &self.shared.virtual_disk {
                disk.forget(&path);
            }
            if let Err(error) = self
                .blocking(move || dir.remove().map_err(PodError::Io))
                .await
            {
                tracing::warn!(path = %path.display(), %error, "cannot remove a pod's directory");
            }
        }
        self.shared.network.forget(&self.uid);
        self.shared.disk_usage.lock().remove(&self.uid);
        self.node_files.usage = None;
        self.node_files.disk = None;
        self.node_files.replicated.clear();
        self.sandbox = None;
        self.emit(RuntimeEvent::SandboxRemoved {
            pod: self.uid.clone(),
        });
    }

    async fn write_volume(&mut self, volume: String, source: VolumeSource) {
        let name = volume.clone();
        self.node_files.note(&volume, &source);
        // `usage` exists for exactly as long as the sandbox does.
        let result = match (self.node_files.usage.clone(), self.dir()) {
            (Some(usage), Ok(dir)) => match source {
                VolumeSource::Image {
                    reference,
                    policy,
                    logins,
                } => {
                    let volume = ImageVolume {
                        name,
                        image: reference,
                        policy,
                        logins,
                    };
                    let shared = Arc::clone(&self.shared);
                    let owner = self.owner().clone();
                    // Pull in a separate task: a registry is untrusted input, and the node must get
                    // a reply even if the pull panics.
                    let pulling =
                        coracle_os::task::spawn(pull_volume(shared, owner, dir, usage, volume));
                    pulling
                        .await
                        .unwrap_or_else(|error| Err(PodError::PullTask(error)))
                }
                VolumeSource::Replicated {
                    volume: handle,
                    epoch,
                    ..
                } => {
                    let volumes = self.shared.volumes.clone();
                    let mounting = self.blocking(move || {
                        dir.mount_replicated(volumes.as_deref(), &handle, epoch)
                            .map_err(PodError::Volume)
                    });
                    mounting.await.map(|skeleton| {
                        self.node_files.replicated.insert(name, skeleton);
                    })
                }
                source => {
                    self.blocking(move || write_counted_volume(&dir, &name, &source, &usage))
                        .await
                }
            },
            (None, _) => Err(PodError::NoSandbox),
            (_, Err(error)) => Err(error),
        };
        self.emit(RuntimeEvent::VolumeWritten {
            pod: self.uid.clone(),
            volume,
            result: result.map_err(RuntimeError::new),
        });
    }

    async fn create_container(&mut self, mut spec: ContainerSpec) -> Result<(), ContainerError> {
        let Some(sandbox) = &self.sandbox else {
            return Err(PodError::NoSandbox.into());
        };
        let shared = &self.shared;
        let image = canonical_image_name(&spec.image)
            .ok()
            .and_then(|name| shared.images.find(&name));
        let image = image.ok_or_else(|| PodError::ImageNotFound(spec.image.clone()))?;
        verify_files(shared, self.owner(), &image).await?;
        self.charge_copy(&spec, &image)?;
        let mut calls = CallSettings::default();
        for (name, value) in &spec.pod.annotations {
            calls.set(name, value).map_err(|reason| {
                ContainerError::Create(format!("the annotation {name} {reason}"))
            })?;
        }
        // A per-call fuel limit needs code that counts instructions, so turn metering on.
        spec.limits.fuel = spec.limits.fuel.or(calls.fuel.map(|_| u64::MAX));
        let mut account =
            Account::new(&spec.limits, &self.account, &shared.memory, &shared.slicing);
        if let Some(inline) = &shared.inline {
            account.run_in(inline.virtual_pod(sandbox, &shared.host));
        }
        let metering = if account.metered {
            Metering::On
        } else {
            shared.slicing.metering()
        };
        let observer = Arc::new(self.observer(sandbox, &spec)?);
        if image.config.application.is_some() {
            check_entry_points(&spec, None)?;
            if spec.initializer.is_some() {
                return Err(PodError::from(Unsuitable::NotAService("an application")).into());
            }
            let prepared = self.prepare(&spec, None).await?;
            // Boxed, so that ordinary containers do not reserve space for this future.
            let container = Box::pin(self.application(
                sandbox, &spec, &image, prepared, account, observer, metering,
            ))
            .await?;
            let runnable = Runnable {
                container: Arc::new(container.with_calls(calls)),
                library: None,
                initializer: None,
            };
            self.containers.insert(spec.id, Arc::new(runnable));
            return Ok(());
        }
        spec.working_dir = working_dir(&spec, &image.config.working_dir);
        let args = image_arguments(&spec, &image)?;
        let env = environment(&spec, sandbox, &image.config.env);
        let working_dir = spec.working_dir.clone().unwrap_or_else(|| "/".to_owned());
        let image =
            resolve_program(shared, self.owner(), image, &args[0], &working_dir, &env).await?;
        let plan = self.plan(&spec, &image, metering, &mut account).await?;
        let initializer = spec.initializer.as_deref().map(|function| {
            Initializer::new(function, plan.program.as_deref(), &image, metering).map(Box::new)
        });
        let initializer = initializer.transpose().map_err(PodError::from)?;
        let prepared = self.prepare(&spec, Some(image)).await?;
        let outputs = Arc::new(Outputs::new(spec.terminal.tty));
        let platform = Arc::new(
            Platform::new(&shared.host, &spec, &outputs, None).map_err(PodError::AllowedHosts)?,
        );
        let wasi_env = WasiEnvironment {
            args,
            env,
            working_dir,
            mounts: prepared.mounts,
        };
        let account = Arc::new(account);
        let services = &self.shared.services;
        let handle =
            ContainerHandle::new(&platform, &account, services, sandbox, &spec, &wasi_env.env);
        let states = self.states(&plan.imports, handle).await?;
        let environment = Environment {
            states: states.as_ref().map(Arc::downgrade),
            id: spec.id.clone(),
            wasi_env: Arc::new(wasi_env),
            stdio: Stdio::default(),
            outputs,
            platform,
            observer,
        };
        let input = Input::of(&spec, &environment.platform);
        let mut container = Container::new(
            environment,
            plan.program,
            account,
            spec.ports,
            prepared.termination_message,
            input,
            states,
        )
        .with_calls(calls);
        container.is_library = plan.startup.is_some();
        let container = Arc::new(container);
        let library =
            |startup| Arc::new(Library::new(Arc::clone(&container), &spec.image, startup));
        let runnable = Runnable {
            library: plan.startup.map(library),
            container,
            initializer,
        };
        self.containers.insert(spec.id, Arc::new(runnable));
        Ok(())
    }

    /// Compiles and checks a container's program, unless that can wait for its first call.
    async fn plan(
        &self,
        spec: &ContainerSpec,
        image: &Image,
        metering: Metering,
        account: &mut Account,
    ) -> Result<Plan, ContainerError> {
        let record = self.start_record_path(spec);
        if let Some(path) = &record
            && let Some(imports) = self.recorded_imports(path.clone(), image).await
        {
            self.admit_imports(&imports, account)?;
            let deferred = Deferred {
                record: path.clone(),
                image: image.clone(),
                metering,
            };
            return Ok(Plan {
                program: None,
                imports,
                startup: Some(Startup::Deferred(Box::new(deferred))),
            });
        }
        let program = self.program(spec, image, metering, account).await?;
        check_entry_points(spec, Some(&program))?;
        if !program.missing.is_empty() && is_denied(spec, Capability::MissingImports) {
            let message = missing::message(&spec.image, &program.missing);
            return Err(ContainerError::Create(message));
        }
        self.report_missing(spec, &program.missing);
        let record = record.filter(|_| program.missing.is_empty());
        Ok(Plan {
            imports: program.imports().to_vec(),
            startup: program.is_library().then_some(Startup::AtOnce { record }),
            program: Some(program),
        })
    }

    /// Returns where a container records its start, if it may defer later ones.
    fn start_record_path(&self, spec: &ContainerSpec) -> Option<PathBuf> {
        if !is_denied(spec, Capability::EntryPoints) || !self.shared.compiler.has_directory() {
            return None;
        }
        let name = format!("{}.started", spec.id.container);
        Some(self.dir().ok()?.path.join(one_component(&name).ok()?))
    }

    /// Returns the imports of a library that has started under the same conditions before.
    async fn recorded_imports(&self, path: PathBuf, image: &Image) -> Option<Vec<String>> {
        let compiler = &self.shared.compiler;
        let record = StartRecord::read(path).await?;
        let host_imports = compiler.host_imports(&record.imports);
        let current = StartRecord::new(&image.digest, &record.imports, host_imports);
        let is_compiled = compiler.size(&image.digest) > 0;
        (record == current && is_compiled).then_some(record.imports)
    }

    /// Charges the copy of an image's files that a container is about to get.
    fn charge_copy(&self, spec: &ContainerSpec, image: &Image) -> Result<(), PodError> {
        let usage = self.node_files.usage.as_ref().ok_or(PodError::NoSandbox)?;
        let files = image
            .files
            .as_ref()
            .filter(|_| !is_denied(spec, Capability::Files));
        let bytes = files.map_or(0, |files| files.size);
        let copy = ImageCopy::Container(spec.id.container.clone());
        Ok(usage.charge_copy(copy, bytes, &self.shared.image_copies, self.owner())?)
    }

    /// Sets up a container's spans and core dumps.
    fn observer(
        &self,
        sandbox: &Sandbox,
        spec: &ContainerSpec,
    ) -> Result<Observer, ContainerError> {
        let mut observer = Observer::default();
        if let Some(tracer) = &self.shared.tracer {
            observer.trace(Arc::clone(tracer), sandbox, spec);
        }
        match spec.pod.annotations.get(CORE_DUMP).map(String::as_str) {
            None | Some("false") => return Ok(observer),
            Some("true") => {}
            Some(_) => {
                let message = format!("the annotation {CORE_DUMP} must be true or false");
                return Err(ContainerError::Create(message));
            }
        }
        #[cfg(feature = "diagnostics")]
        if let Some(dumps) = &self.shared.core_dumps {
            observer.core_dumper = Some(CoreDumper::new(Arc::clone(dumps), self.owner().clone()));
            return Ok(observer);
        }
        self.emit(RuntimeEvent::SettingIgnored {
            id: spec.id.clone(),
            message: format!(
                "The annotation {CORE_DUMP} has no effect: a core dump needs the system clock, a \
                 disk and Coracle's feature `diagnostics`"
            ),
        });
        Ok(observer)
    }

    /// Prepares a container's mounts, and its root with the files of `image`.
    async fn prepare(
        &self,
        spec: &ContainerSpec,
        image: Option<Image>,
    ) -> Result<Prepared, ContainerError> {
        if is_denied(spec, Capability::Files) {
            return match spec.mounts.first() {
                Some(mount) => Err(ContainerError::Create(format!(
                    "the annotation {DENIED_CAPABILITIES} denies files, so it cannot mount {}",
                    mount.path
                ))),
                None => Ok(Prepared::empty()),
            };
        }
        let dir = self.dir()?;
        let spec = spec.clone();
        let mut node_files = self.node_files.clone();
        node_files.refuses_host_links = is_denied(&spec, Capability::HostLinks);
        let images = Arc::clone(&self.shared.images);
        let preparing = self.blocking(move || {
            let files = image.as_ref().and_then(|image| images.files(image));
            let prepared = dir.prepare_from(files.as_deref(), &spec, &node_files);
            if let Ok(prepared) = &prepared {
                read_only::check(&prepared.mounts.preopens)?;
            }
            // If the image was removed during the copy, the root may be incomplete.
            let is_gone =
                image.is_some_and(|image| image.files.is_some() && images.files(&image).is_none());
            if is_gone {
                Err(PodError::ImageRemoved(spec.image))
            } else {
                Ok(prepared)
            }
        });
        preparing.await?
    }

    /// Compiles a program of a container, and checks that the pod may import its interfaces.
    async fn program(
        &self,
        spec: &ContainerSpec,
        image: &Image,
        metering: Metering,
        account: &mut Account,
    ) -> Result<Arc<Program>, PodError> {
        let compiler = &self.shared.compiler;
        let on_delay = |delay| {
            // Do not report delays under virtual time. Compiling takes no virtual time, and a seed
            // must give the same run whether or not the code was cached.
            if self.shared.inline.is_none() {
                let message = compiler.waiting_message(&spec.image, image.size, delay);
                self.emit(RuntimeEvent::Compiling {
                    id: spec.id.clone(),
                    message,
                });
            }
        };
        let program = compiler
            .program(image, metering, self.owner(), on_delay)
            .await;
        let program = program.map_err(|cause| PodError::Compile {
            image: spec.image.clone(),
            cause,
        })?;
        self.admit_imports(program.imports(), account)?;
        Ok(program)
    }

    /// Checks that the pod may import these interfaces, and notes whether they may block.
    fn admit_imports(&self, imports: &[String], account: &mut Account) -> Result<(), PodError> {
        let interfaces = self.shared.compiler.interfaces();
        let restricted = self.shared.compiler.restricted_imports(imports);
        if !restricted.is_empty() {
            self.shared
                .host
                .check_imports(&self.uid, &restricted)
                .map_err(PodError::ImportDenied)?;
        }
        account.may_block |= imports.iter().any(|name| interfaces.may_block(name));
        Ok(())
    }

    fn report_missing(&self, spec: &ContainerSpec, imports: &[String]) {
        if !imports.is_empty() {
            let message = missing::message(&spec.image, imports);
            self.emit(RuntimeEvent::MissingImports {
                id: spec.id.clone(),
                message,
            });
        }
    }

    /// Creates the state for the interfaces that a program imports.
    async fn states(
        &self,
        imports: &[String],
        handle: ContainerHandle,
    ) -> Result<Option<Arc<States>>, PodError> {
        if !self.shared.compiler.interfaces().are_imported(imports) {
            return Ok(None);
        }
        let shared = Arc::clone(&self.shared);
        let imports = imports.to_vec();
        // The host's function may block.
        self.blocking(move || Ok(shared.compiler.interfaces().states(&imports, handle)?))
            .await
            .map(Some)
    }

    fn start_container(&self, id: ContainerId) {
        let started = |result| {
            self.emit(RuntimeEvent::ContainerStarted {
                id: id.clone(),
                result,
            });
        };
        let failed = |message: String| started(Err(ContainerError::Run(message)));
        let Some(runnable) = self.containers.get(&id) else {
            return failed(PodError::ContainerNotFound(id.clone()).to_string());
        };
        let container = &runnable.container;
        if container.state() != State::Created {
            return failed(format!("container {id} was already started"));
        }
        // The programs of an application were checked when it was created, and that of a
        // deferred library is checked at its first call.
        if let Some(program) = container.program.get()
            && let Some(mismatch) = &program.link_error
        {
            return failed(mismatch.to_string());
        }
        // A library has no main instance, and waits for the permits of its other instances.
        let permit = if container.is_library {
            None
        } else {
            let weight = container.weight().into();
            match self.shared.instances.try_take(self.owner(), weight) {
                Ok(permit) => Some(permit),
                Err(exhausted) => return failed(exhausted.to_string()),
            }
        };
        container.set_state(State::Running);
        self.running.insert(Arc::clone(runnable));
        let disk = self.node_files.disk.as_ref();
        let on_disk = disk.map(|disk| disk.start(&id.container));
        started(Ok(()));
        let shared = Arc::clone(&self.shared);
        let running = Arc::clone(&self.running);
        let runnable = Arc::clone(runnable);
        self.shared.io.spawn(async move {
            let container = &runnable.container;
            let exit = run::run(&shared, &runnable, permit).await;
            drop(on_disk);
            running.remove(&id);
            if let Some(recorder) = &shared.fuel_recorder
                && let Some(fuel) = container.account.usage().fuel
            {
                recorder.record_fuel(&id, fuel);
            }
            shared.host.event(RuntimeEvent::ContainerExited {
                id,
                exit: exit.clone(),
            });
            container.finish(exit);
        });
    }

    fn terminate_container(&self, id: ContainerId, termination: TerminationRequest) {
        let Some(container) = self.containers.get(&id).map(|it| &it.container) else {
            return self.emit(absent_exit(id));
        };
        match container.state() {
            // The container's task reports the exit itself.
            State::Running => container.end(termination),
            State::Exited(exit) => self.emit(RuntimeEvent::ContainerExited { id, exit }),
            State::Created => {
                let exit = exit::terminated_by(termination);
                container.finish(exit.clone());
                self.emit(RuntimeEvent::ContainerExited { id, exit });
            }
        }
    }

    async fn remove_container(&mut self, id: ContainerId) {
        if let Some(runnable) = self.containers.remove(&id) {
            runnable.container.end(TerminationRequest::Kill);
            runnable.container.wait().await;
        }
        self.emit(RuntimeEvent::ContainerRemoved { id });
    }
}

fn is_denied(spec: &ContainerSpec, capability: Capability) -> bool {
    capability.is_denied_by(spec.pod.annotations.get(DENIED_CAPABILITIES))
}

/// Returns the arguments for a container's program. If the image has files, the first argument
/// names the program.
fn image_arguments(spec: &ContainerSpec, image: &Image) -> Result<Vec<String>, PodError> {
    let entrypoint = &image.config.entrypoint;
    let cmd = &image.config.cmd;
    if image.files.is_some()
        && [&spec.command, entrypoint, cmd]
            .iter()
            .all(|words| words.is_empty())
    {
        return Err(PodError::NoEntrypoint(spec.image.clone()));
    }
    Ok(arguments(spec, entrypoint, cmd))
}

/// The node does not evict a pod without entry points, because it can recall the memory of calls
/// instead. So such a pod must run nothing but libraries. An application has no program.
fn check_entry_points(spec: &ContainerSpec, program: Option<&Program>) -> Result<(), PodError> {
    if is_denied(spec, Capability::EntryPoints) && !program.is_some_and(Program::is_library) {
        let mismatch = program.and_then(|program| program.link_error.clone());
        return Err(mismatch.map_or(PodError::EntryPointsDenied, PodError::Link));
    }
    Ok(())
}

/// Verifies an image's files, which supply a container's root and programs.
async fn verify_files(shared: &Shared, owner: &Owner, image: &Image) -> Result<(), PodError> {
    if image.files.is_none() {
        return Ok(());
    }
    let images = Arc::clone(&shared.images);
    let image = image.clone();
    blocking(shared, owner, move || {
        images
            .verify_files(&image)
            .map_err(|error| PodError::CorruptImage {
                image: image.name.clone(),
                cause: wasmtime::Error::new(error),
            })
    })
    .await
}

/// Resolves a command to one of the image's programs, and returns the image with that program's
/// digest.
async fn resolve_program(
    shared: &Shared,
    owner: &Owner,
    image: Image,
    command: &str,
    working_dir: &str,
    env: &[(String, String)],
) -> Result<Image, PodError> {
    if image.files.is_none() {
        return Ok(image);
    }
    let images = Arc::clone(&shared.images);
    let command = command.to_owned();
    let working_dir = working_dir.to_owned();
    let env: Vec<String> = env
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    let chosen = move || images.program(&image, &command, &working_dir, &env);
    blocking(shared, owner, move || {
        chosen().map_err(|error| PodError::ResolveProgram(wasmtime::Error::new(error)))
    })
    .await
}

/// A volume with the files of an image.
struct ImageVolume {
    name: String,
    image: String,
    policy: PullPolicy,
    logins: Vec<Login>,
}

/// Unpacks an image into a volume, unless the pod already has it. The node's store keeps only
/// images that contain a program, so each pod pulls from the registry.
async fn pull_volume(
    shared: Arc<Shared>,
    owner: Owner,
    dir: PodDir,
    usage: Arc<PodUsage>,
    mut volume: ImageVolume,
) -> Result<(), PodError> {
    let fetcher = shared.fetcher.as_ref();
    let fetcher = fetcher.filter(|_| volume.policy != PullPolicy::Never);
    let fetcher = fetcher.ok_or(PodError::ImageVolumeNeedsRegistry)?;
    let directory = dir.given().join(one_component(&volume.name)?);
    if tokio::fs::try_exists(&directory).await.unwrap_or(false) {
        return Ok(());
    }
    let _slot = shared.pull_slots.take(&owner, 1).await?;
    volume
        .logins
        .extend(shared.host.logins(&volume.image).await);
    let unpacking = fetcher.unpack(&volume.image, &volume.logins, directory.clone());
    let unpacked = owner.run(unpacking).await.map_err(TakeError::Ended)?;
    let bytes = unpacked.map_err(|cause| PodError::Pull {
        image: volume.image,
        cause,
    })?;
    // Only unpacking shows the size.
    let copy = ImageCopy::Volume(volume.name);
    let charged = usage.charge_copy(copy, bytes, &shared.image_copies, &owner);
    if charged.is_err() {
        blocking(&shared, &owner, move || {
            directories::remove_dir(&directory).map_err(PodError::Io)
        })
        .await?;
    }
    Ok(charged?)
}

fn write_counted_volume(
    dir: &PodDir,
    volume: &str,
    source: &VolumeSource,
    usage: &PodUsage,
) -> Result<(), PodError> {
    dir.write_volume(volume, source).map_err(PodError::Volume)?;
    dir.count_volume(volume, source, usage)
        .map_err(PodError::Io)
}

/// Runs file operations, which may block.
async fn blocking<T: Send + 'static>(
    shared: &Shared,
    owner: &Owner,
    work: impl FnOnce() -> Result<T, PodError> + Send + 'static,
) -> Result<T, PodError> {
    spawn_blocking(shared.file_threads.charged(owner, work).await)
        .await
        .unwrap_or_else(|error| Err(PodError::Task(error)))
}
