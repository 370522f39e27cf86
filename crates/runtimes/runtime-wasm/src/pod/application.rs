//! Creates the container for an application. The format reads the description, and each component
//! gets its own environment.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};

use coracle_api::annotations::capabilities::Capability;
use coracle_disk::directories;
use coracle_images::{Image, content_name};
use coracle_runtime::{ContainerId, ContainerSpec, RuntimeEvent, Sandbox};
use coracle_sandbox::pod_files::one_component;

use super::error::{ApplicationError, PodError, truncate};
use super::{PodWorker, is_denied, resolve_program};
use crate::application::{Application, ApplicationSource, Component, read_document};
use crate::container::environment::{Environment, Stdio};
use crate::container::{ApplicationParts, Container};
use crate::cpu::account::Account;
use crate::cpu::slices::Metering;
use crate::invocation::environment;
use crate::observe::Observer;
use crate::programs::program::Program;
use crate::router::membership::{Membership, Routing};
use crate::shared::Shared;
use crate::volume::{Access, Mounts, PodDir, Preopen, Prepared};
use crate::wasi::environment::WasiEnvironment;
use crate::wasi::platform::{ContainerHandle, Platform};
use crate::wasi::stdio::Outputs;

/// The maximum number of components in an application. The image store tracks the same number of
/// programs per image.
const COMPONENTS_MAX: usize = 64;
/// The maximum number of Events per container about ignored settings, and about replaced programs.
const IGNORED_EVENTS_MAX: usize = 16;

impl PodWorker {
    /// Creates an application's container.
    #[expect(
        clippy::too_many_arguments,
        reason = "they are the parts of one container"
    )]
    pub(super) async fn application(
        &self,
        sandbox: &Sandbox,
        spec: &ContainerSpec,
        image: &Image,
        prepared: Prepared,
        mut account: Account,
        observer: Arc<Observer>,
        metering: Metering,
    ) -> Result<Container, PodError> {
        let shared = &self.shared;
        let env = environment(spec, sandbox, &[]);
        let dir = self.dir()?;
        let mounts = Arc::clone(&prepared.mounts);
        let own = Arc::clone(shared);
        let owned_spec = spec.clone();
        let stored = image.clone();
        let variables = env.clone();
        let application = self
            .blocking(move || {
                let loaded = load(&own, &stored, &owned_spec, &variables, &dir, &mounts);
                loaded.map_err(|cause| PodError::Application {
                    image: owned_spec.image.clone(),
                    cause,
                })
            })
            .await?;
        account.instance_memory_max = application.instance_memory_max;
        // Compile every component first, because that can update the account that they all share.
        let mut programs = Vec::new();
        for component in &application.components {
            let program = self
                .handler(spec, image, component, metering, &mut account)
                .await;
            programs.push(program.map_err(|cause| PodError::Component {
                name: component.name.clone(),
                cause: Box::new(cause),
            })?);
        }
        let missing: BTreeSet<String> = programs
            .iter()
            .flat_map(|program| program.missing.clone())
            .collect();
        self.report_missing(spec, &Vec::from_iter(missing));

        let account = Arc::new(account);
        let outputs = Arc::new(Outputs::new(spec.terminal.tty));
        let platform = Arc::new(Platform::new(&shared.host, spec, &outputs, None)?);
        let report = |messages: &[String], event: fn(ContainerId, String) -> RuntimeEvent| {
            for (number, message) in messages.iter().enumerate() {
                let message = truncate(message);
                platform.log.line(&format!("coracle: {message}"));
                if number < IGNORED_EVENTS_MAX {
                    self.emit(event(spec.id.clone(), message));
                }
            }
        };
        report(&application.ignored, |id, message| {
            RuntimeEvent::SettingIgnored { id, message }
        });
        report(&application.replaced, |id, message| {
            RuntimeEvent::ProgramReplaced { id, message }
        });
        let container = |program, platform, name, env, mounts, ports, states: Option<_>| {
            let wasi_env = Arc::new(WasiEnvironment {
                args: vec![name],
                env,
                working_dir: "/".into(),
                mounts,
            });
            let environment = Environment {
                states: states.as_ref().map(Arc::downgrade),
                id: spec.id.clone(),
                wasi_env,
                stdio: Stdio::default(),
                outputs: Arc::clone(&outputs),
                observer: Arc::clone(&observer),
                platform,
            };
            let message = prepared.termination_message.clone();
            Container::new(
                environment,
                program,
                Arc::clone(&account),
                ports,
                message,
                None,
                states,
            )
        };
        let routing = Arc::new(Routing {
            router: application.router,
            running: OnceLock::new(),
        });
        let mut components = Vec::new();
        let mut all_triggers = Vec::new();
        for (index, (component, program)) in application
            .components
            .into_iter()
            .zip(&programs)
            .enumerate()
        {
            let Component {
                name,
                root,
                env,
                variables,
                buckets,
                databases,
                triggers,
                ..
            } = component;
            all_triggers.push(triggers);
            let membership = Membership {
                routing: Arc::clone(&routing),
                index,
                name: name.clone(),
                buckets,
                databases,
            };
            let own = Arc::new(Platform::new(
                &shared.host,
                spec,
                &outputs,
                Some((membership, platform.termination.clone())),
            )?);
            let states = self
                .states(
                    program.imports(),
                    ContainerHandle::new(
                        &own,
                        &account,
                        &self.shared.services,
                        sandbox,
                        spec,
                        &variables,
                    ),
                )
                .await?;
            let mut mounts = Mounts::default();
            let root = root.filter(|_| !is_denied(spec, Capability::Files));
            mounts.preopens.extend(root.map(|root| Preopen {
                directory: root.into(),
                guest: "/".into(),
                read_only: true,
            }));
            let component = container(
                Some(Arc::clone(program)),
                own,
                name,
                env,
                Arc::new(mounts),
                Vec::new(),
                states,
            );
            components.push(Arc::new(component));
        }
        let name = spec.id.container.clone();
        let mounts = Arc::clone(&prepared.mounts);
        let parent = container(None, platform, name, env, mounts, application.ports, None);
        Ok(parent.with_application(ApplicationParts {
            routing,
            components,
            triggers: all_triggers,
        }))
    }

    /// Compiles a component's program, and checks that something can call it.
    async fn handler(
        &self,
        spec: &ContainerSpec,
        image: &Image,
        component: &Component,
        metering: Metering,
        account: &mut Account,
    ) -> Result<Arc<Program>, PodError> {
        let file = content_name(&component.program).ok_or(PodError::InvalidDigest)?;
        let chosen =
            resolve_program(&self.shared, self.owner(), image.clone(), &file, "/", &[]).await?;
        let program = self.program(spec, &chosen, metering, account).await?;
        if let Some(mismatch) = &program.link_error {
            return Err(PodError::Link(mismatch.clone()));
        }
        let is_callable = if program.is_library() {
            !component.triggers.is_empty()
        } else {
            program.code().handler().is_some()
        };
        if !is_callable {
            return Err(PodError::NoHttpHandler);
        }
        Ok(program)
    }
}

/// Loads an application through the image's format. This blocks on disk I/O.
fn load(
    shared: &Shared,
    image: &Image,
    spec: &ContainerSpec,
    env: &[(String, String)],
    dir: &PodDir,
    files: &Mounts,
) -> Result<Application, ApplicationError> {
    let described = image
        .config
        .application
        .as_ref()
        .ok_or(ApplicationError::NotAnApplication)?;
    let format = shared
        .compiler
        .formats
        .iter()
        .find(|format| format.media_type() == described.media_type);
    let format =
        format.ok_or_else(|| ApplicationError::UnknownFormat(described.media_type.clone()))?;
    let contents = shared
        .images
        .files(image)
        .ok_or(ApplicationError::ImageRemoved)?;
    let content =
        |digest: &str| Some(contents.join(content_name(digest)?)).filter(|path| path.is_file());
    let description = content(&described.digest)
        .ok_or(io::ErrorKind::NotFound.into())
        .and_then(File::open);
    let description = description
        .and_then(read_document)
        .map_err(ApplicationError::ReadDescription)?;
    // Keep this outside the containers' directories, because an image's files do not count toward
    // the pod's disk usage.
    let directory = dir
        .path
        .join("components")
        .join(one_component(&spec.id.container)?);
    let emptied = directories::remove_dir(&directory)
        .and_then(|()| directories::create_private_dir(&directory));
    emptied.map_err(ApplicationError::CreateDirectory)?;
    let mounts: Vec<String> = spec.mounts.iter().map(|mount| mount.path.clone()).collect();
    let application = format
        .load(&ApplicationSource {
            description: &description,
            content: &content,
            directory: &directory,
            env,
            ports: &spec.ports,
            mounts: &mounts,
            read: &|path: &Path| read_document(files.locate(path, Access::Follow)?.open_file()?),
        })
        .map_err(ApplicationError::Format)?;
    let mut components = application.components.iter();
    if let Some(component) = components.find(|component| !component.databases.is_empty())
        && let Err(cause) = shared.host.databases()
    {
        let component = component.name.clone();
        return Err(ApplicationError::NoDatabases { component, cause });
    }
    match application.components.len() {
        0..=COMPONENTS_MAX => Ok(application),
        count => Err(ApplicationError::ComponentCount {
            count,
            limit: COMPONENTS_MAX,
        }),
    }
}
