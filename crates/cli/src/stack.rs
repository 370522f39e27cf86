//! Applies and deletes the objects of a Compose project, for `apply`, `delete`, `up` and `dev`.
//!
//! As with `docker compose up`, it is the command that follows `depends_on`: it applies a workload
//! once its dependencies meet their conditions. Later restarts have no order. It deletes the
//! workloads in the reverse order.

mod existing;
mod import;
mod origin;
mod originals;
mod shared_volumes;
mod writers;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use coracle::cli::{Verb, WAIT_MAX};
use coracle::{ApplyOptions, Manifest};
use coracle_api::annotations::compose::ServiceName;
use coracle_api::typed::{self, ControllerRevision, Node, ObjectList, Pod, PodSpec, Workload};
use coracle_api::workload::end::PodEnd;
use coracle_compose::{
    MANAGER, MANAGER_LABEL, NODE_LABEL, PROJECT_LABEL, Plan, REVISION_LABEL, Service, State,
    Target, pod_of,
};
use serde_json::Value;

use self::existing::{CLAIM, Existing, is_workload, kind_of, name_of, service_of};
use crate::compose::images;
use crate::compose::project::Project;
use crate::connection::Connection;
use crate::docker::{self, LocalImage};
use crate::image::ImageScope;
use crate::image_volumes::check_none_is_left_out;
use crate::object::{Object, selection};
use crate::program::images::{Program, remove_unused};
use crate::terminal::{note, print_line};
use crate::{address, claims, manifest, unmounted};

/// How long each service may take, unless `--wait` says otherwise.
pub(crate) const WAIT: Duration = Duration::from_mins(5);

/// The context of a failed wait. The cluster keeps trying.
#[derive(Debug, thiserror::Error)]
#[error("the service {0} is not ready")]
struct NotReady(String);

fn is_load_balancer(object: &Value) -> bool {
    typed::Service(object).spec().r#type() == "LoadBalancer"
}

/// Translates a project without a cluster and without looking at its images.
pub(crate) fn check(project: &Project) -> Result<Plan> {
    Ok(project.translate(&offline_target(project.name()))?)
}

/// Returns the objects for `--output`. It needs no cluster, and builds nothing.
pub(crate) async fn manifests(
    project: &Project,
    namespace: Option<&str>,
    imports: Vec<PathBuf>,
) -> Result<Vec<Value>> {
    let mut target = offline_target(namespace.map_or_else(|| project.name(), str::to_owned));
    target.imports = imports;
    let plan = translate(project, target, false).await?;
    if !plan.sources.is_empty() {
        note("A manifest imports no files, so new claims would start empty.");
    }
    import::offer(project, &plan);
    if plan.builds().next().is_some() {
        note(
            "Nothing was built. These objects use the images of the last apply, or of `docker compose build`.",
        );
    }
    if plan
        .services
        .iter()
        .any(|service| !service.dependencies.is_empty())
    {
        note("A manifest cannot express `depends_on`, so these workloads would all start at once.");
    }
    Ok(plan
        .permanent
        .iter()
        .chain(plan.objects())
        .cloned()
        .collect())
}

fn nonce() -> u128 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos()
}

fn offline_target(namespace: String) -> Target {
    let node = Some(coracle_os::machine::names().host.to_lowercase());
    Target {
        namespace,
        node,
        nonce: nonce(),
        ..Target::default()
    }
}

/// Translates a project with the images that this machine has, and prints the notes.
async fn translate(project: &Project, mut target: Target, may_tag: bool) -> Result<Plan> {
    target.images = images::inspect(&project.translate(&target)?, &target, may_tag).await?;
    let plan = project.translate(&target)?;
    for line in &plan.notes {
        note(line);
    }
    Ok(plan)
}

/// Applies the project of `up -f`, if there is one. A failing service does not stop the member.
pub(crate) async fn start(connection: &Connection, project: Option<&Project>) -> Result<()> {
    let Some(project) = project else {
        return Ok(());
    };
    match Box::pin(Stack::new(connection, project).apply()).await {
        Err(error) if error.is::<NotReady>() => {
            print_line(&format!("Not everything is running: {error:#}"));
            Ok(())
        }
        outcome => outcome,
    }
}

/// Takes the workloads that none of the others depends on, or all of them if there is a cycle.
fn take_unneeded<'w>(workloads: &mut Vec<&'w Value>) -> Vec<&'w Value> {
    let template = |workload: &'w Value| Workload(workload).spec().template();
    let needed: BTreeSet<ServiceName> = workloads
        .iter()
        .flat_map(|workload| ServiceName::dependencies_of(template(workload)))
        .collect();
    let is_unneeded = |workload: &mut &'w Value| {
        ServiceName::of(template(workload)).is_none_or(|service| !needed.contains(&service))
    };
    let unneeded: Vec<_> = workloads.extract_if(.., is_unneeded).collect();
    if unneeded.is_empty() {
        return std::mem::take(workloads);
    }
    unneeded
}

/// A project in a namespace of a cluster.
pub(crate) struct Stack<'a> {
    pub(crate) connection: &'a Connection,
    pub(crate) project: &'a Project,
    pub(crate) namespace: String,
    /// The field manager, and whether to force conflicts.
    pub(crate) options: ApplyOptions,
    pub(crate) is_dry_run: bool,
    /// The real paths of the directories to import.
    pub(crate) imports: Vec<PathBuf>,
    /// With `None`, the command waits only for dependencies.
    pub(crate) wait: Option<Duration>,
}

impl<'a> Stack<'a> {
    pub(crate) fn new(connection: &'a Connection, project: &'a Project) -> Self {
        Self {
            connection,
            project,
            namespace: project.name(),
            options: ApplyOptions::new().force(true),
            is_dry_run: false,
            imports: Vec::new(),
            wait: Some(WAIT),
        }
    }

    /// With the options that `apply` and `delete` share.
    pub(crate) fn for_files(
        connection: &'a Connection,
        project: &'a Project,
        files: &crate::args::Files,
    ) -> Self {
        Self {
            namespace: files.namespace.clone().unwrap_or_else(|| project.name()),
            is_dry_run: files.dry_run,
            wait: files.wait.map(Duration::from_secs),
            ..Self::new(connection, project)
        }
    }

    pub(crate) async fn apply(&self) -> Result<()> {
        let plan = self.prepare().await?;
        self.roll_out(&plan).await?;
        import::offer(self.project, &plan);
        Ok(())
    }

    /// Builds the images, and translates the project.
    pub(crate) async fn prepare(&self) -> Result<Plan> {
        self.connection.check_is_current().await?;
        let existing = Existing::read(self).await?;
        origin::check(self.project, &existing)?;
        // Only administrators may list images. Without the list, a needless pull fails.
        let stored = ImageScope::Cluster
            .list(self.connection)
            .await
            .unwrap_or_default();
        let held = stored
            .iter()
            .filter(|image| image.runtime == "wasm" || !image.nodes.is_empty());
        let mut docker_volumes = BTreeSet::new();
        if !self.project.is_renamed() {
            docker_volumes.extend(docker::files::volumes().await?.into_keys());
        }
        let node = existing::node_on_this_machine(self.connection)
            .await
            .unwrap_or_default();
        let target = Target {
            namespace: self.namespace.clone(),
            node: Node(&node)
                .metadata()
                .labels()
                .get(NODE_LABEL)
                .map(str::to_owned),
            pod_network: existing::pod_network(&node),
            pod_networks: existing::pod_networks(self.connection).await,
            plain_host_names: existing.plain_host_names(),
            host_paths: existing.host_paths(),
            claims: existing.claims(),
            imports: self.imports.clone(),
            docker_volumes,
            deployed: existing.images(),
            secrets: existing.secrets(),
            nonce: nonce(),
            stored: held
                .map(|image| image.name.trim_end_matches(":latest").to_owned())
                .collect(),
            ..Target::default()
        };
        if !self.is_dry_run {
            let plan = self.project.translate(&target)?;
            let wasm = stored.into_iter().filter(|image| image.runtime == "wasm");
            let unseen =
                images::fetch(&plan, &target, &wasm.map(|image| image.name).collect()).await?;
            for service in unseen {
                check_none_is_left_out(&service, existing.claims_outside(&plan))?;
            }
        }
        let mut plan = translate(self.project, target, !self.is_dry_run).await?;
        plan.keep_unchanged_jobs(&Vec::from_iter(existing.own()));
        origin::record(&mut plan, self.project);
        originals::record(&mut plan);
        Ok(plan)
    }

    /// Makes the cluster match a plan.
    pub(crate) async fn roll_out(&self, plan: &Plan) -> Result<()> {
        let existing = Existing::read(self).await?;
        existing.check(plan)?;
        shared_volumes::check(self, &existing, plan).await?;
        originals::check(self, &existing, plan).await?;
        let imports = import::find(self, plan, &existing).await?;
        writers::check(self, plan, &imports).await?;
        existing::check_ports_are_free(self, plan).await?;
        let has_claims = plan.permanent.iter().any(|object| kind_of(object) == CLAIM);
        crate::machine_hints::warn_of_nodes(self.connection, has_claims).await;
        let missing = || plan.permanent.iter().filter(|object| !existing.has(object));
        let obsolete = existing.obsolete(plan);
        self.check_can_stop(&obsolete).await?;
        for workload in plan.objects().filter(|object| existing.is_stopped(object)) {
            self.resume(workload, self.options.clone().dry_run(true))
                .await?;
            note(&format!(
                "{} is stopped, and applying starts it.",
                service_of(workload)
            ));
        }
        // The server would compare these with the objects that they replace.
        let is_comparable =
            |object: &&Value| !existing.must_replace(object) && !existing.is_stopped(object);
        let checked = missing().chain(plan.objects().filter(is_comparable));
        if self.is_dry_run {
            imports.iter().for_each(import::Import::note_dry_run);
            self.remove(&obsolete).await?;
            return self.send(checked).await;
        }
        self.apply_quietly(checked, self.options.clone().dry_run(true))
            .await?;
        self.import_images(plan).await?;

        // A renamed service must release its volumes before its successor starts.
        self.take_down(&obsolete).await?;
        let unfilled =
            missing().filter(|object| !imports.iter().any(|import| import.fills(object)));
        self.send(unfilled).await?;
        Box::pin(import::run(self, &imports)).await?;
        let supporting = plan.services.iter().flat_map(|service| &service.supporting);
        self.send(supporting).await?;
        for service in &plan.services {
            self.await_dependencies(plan, service).await?;
            self.start_service(&existing, service).await?;
        }
        if self.wait.is_some() {
            for service in &plan.services {
                self.await_state(service, service.settled).await?;
            }
            self.until_replaced().await?;
        }
        let manifests = plan.services.iter().map(|service| &service.workload);
        let workloads: Vec<_> = manifests.map(unmounted::Workload::of).collect();
        self.remove_leftovers(&existing, plan).await?;
        unmounted::warn(self.connection, &self.namespace, &workloads).await?;
        if let Some(timeout) = self.wait {
            self.await_ports(plan, timeout).await?;
        }
        self.print_addresses(plan).await
    }

    /// Waits until the published ports are open.
    async fn await_ports(&self, plan: &Plan, timeout: Duration) -> Result<()> {
        for service in plan.objects().filter(|object| is_load_balancer(object)) {
            self.until_ready(service, timeout)
                .await
                .context(NotReady(service_of(service).to_owned()))?;
        }
        Ok(())
    }

    async fn start_service(&self, existing: &Existing<'_>, service: &Service) -> Result<()> {
        let workload = &service.workload;
        if existing.is_stopped(workload) {
            self.resume(workload, self.options.clone()).await?;
        }
        if existing.has_completed(workload) {
            note(&format!(
                "{} has completed, and runs again only after a change or after: coracle delete job/{}{}",
                service.name,
                name_of(workload),
                self.connection.namespace_flag(&self.namespace)
            ));
        }
        self.send([workload]).await
    }

    /// Applies a stopped workload, and takes its number of pods back from whoever has stopped it.
    async fn resume(&self, workload: &Value, options: ApplyOptions) -> Result<()> {
        let mut workload = workload.clone();
        coracle_api::json::default(&mut workload["spec"], "replicas", 1);
        self.apply_quietly([&workload], options.force(true)).await
    }

    /// Deletes the project's objects, except for its claims and its namespace.
    pub(crate) async fn delete(&self) -> Result<()> {
        self.connection.check_is_current().await?;
        let existing = Existing::read(self).await?;
        origin::check(self.project, &existing)?;
        let (claims, objects): (Vec<_>, Vec<_>) =
            existing.own().partition(|object| kind_of(object) == CLAIM);
        if objects.is_empty() {
            print_line(&format!(
                "The project has no services in the namespace {}.",
                self.namespace
            ));
        }
        if self.is_dry_run {
            self.remove(&objects).await?;
        } else {
            self.take_down(&objects).await?;
            self.remove_images(&existing).await;
        }
        for claim in claims {
            claims::note_kept(self.connection, &self.namespace, name_of(claim));
        }
        Ok(())
    }

    /// Returns the path that lists the project's objects of a kind.
    pub(crate) fn list_of(&self, kind: &str) -> Result<String> {
        let selector = format!(
            "{MANAGER_LABEL}={MANAGER},{PROJECT_LABEL}={}",
            self.project.name()
        );
        selection(kind, &self.namespace, &selector)
    }

    async fn send(&self, objects: impl IntoIterator<Item = &Value>) -> Result<()> {
        let objects = Manifest::from_objects(objects)?;
        let options = self.options.clone().dry_run(self.is_dry_run);
        manifest::send(self.connection, Verb::Apply, &objects, &options).await?;
        Ok(())
    }

    /// Prints nothing. An error has the lines of the objects that have caused it.
    async fn apply_quietly(
        &self,
        objects: impl IntoIterator<Item = &Value>,
        options: ApplyOptions,
    ) -> Result<()> {
        Ok(manifest::verdict(self.connection, Verb::Apply, objects, &options, drop).await??)
    }

    fn named(&self, object: &Value) -> Result<Object> {
        Object::new(kind_of(object), &self.namespace, name_of(object))
    }

    async fn remove(&self, objects: &[&Value]) -> Result<()> {
        let options = ApplyOptions::new().dry_run(self.is_dry_run);
        self.remove_with(objects, &options).await
    }

    async fn remove_with(&self, objects: &[&Value], options: &ApplyOptions) -> Result<()> {
        let objects: Result<Vec<_>> = objects.iter().map(|it| self.named(it)).collect();
        manifest::delete(self.connection, &objects?, options).await
    }

    /// Deletes objects in the order of `docker compose down`: a service after those that depend on
    /// it, and the names and networks last, because a pod needs them until it has exited.
    async fn take_down(&self, objects: &[&Value]) -> Result<()> {
        let (mut workloads, others): (Vec<&Value>, Vec<&Value>) =
            objects.iter().partition(|object| is_workload(object));
        while !workloads.is_empty() {
            self.stop(&take_unneeded(&mut workloads)).await?;
        }
        self.remove(&others).await
    }

    /// Deletes workloads, and waits until the cluster says that their pods have ended.
    async fn stop(&self, workloads: &[&Value]) -> Result<()> {
        let grace =
            |workload: &&Value| PodSpec(pod_of(workload)).termination_grace_period_seconds();
        let grace = workloads.iter().filter_map(grace).max();
        let timeout = self.wait.unwrap_or(WAIT) + typed::seconds(grace.unwrap_or_default());
        let options = ApplyOptions::new()
            .foreground(true)
            .wait(timeout.min(WAIT_MAX));
        self.remove_with(workloads, &options).await
    }

    /// Fails if nobody can tell when a pod of the `obsolete` workloads would have stopped. A user
    /// who may not list nodes learns that only from the wait.
    async fn check_can_stop(&self, obsolete: &[&Value]) -> Result<()> {
        let nodes = self
            .connection
            .get("/api/v1/nodes")
            .await
            .unwrap_or_default();
        let pods = self.connection.get(&self.list_of("Pod")?).await?;
        for pod in ObjectList(&pods).items() {
            let service = service_of(pod);
            let name = Pod(pod).spec().node_name();
            let node = ObjectList(&nodes)
                .items()
                .iter()
                .find(|it| name_of(it) == name);
            ensure!(
                node.is_none_or(|node| PodEnd::of(Pod(pod), Node(node)) != PodEnd::Unknown)
                    || !obsolete
                        .iter()
                        .any(|it| is_workload(it) && service_of(it) == service),
                "the service {service} must stop first, but it may still be running on the lost node {name}; nothing was changed\n\
                 Start that machine. If it is permanently lost, run: coracle members remove {name}"
            );
        }
        Ok(())
    }

    /// Waits until no replaced pod serves. It would get the requests if its successor crashed.
    async fn until_replaced(&self) -> Result<()> {
        let still_serves =
            |pod: &Value| Pod(pod).metadata().is_terminating() && Pod(pod).is_ready();
        self.until_pods(self.wait.unwrap_or(WAIT), |pods| {
            !pods.iter().any(still_serves)
        })
        .await
        .context("the replaced pods are still stopping")
    }

    async fn until_pods(
        &self,
        timeout: Duration,
        condition: impl Fn(&[Value]) -> bool,
    ) -> Result<()> {
        let path = self.list_of("Pod")?;
        let is_met = self.connection.until(&path, timeout, condition).await?;
        ensure!(is_met, "timed out after {timeout:?}");
        Ok(())
    }

    async fn await_dependencies(&self, plan: &Plan, service: &Service) -> Result<()> {
        let name = &service.name;
        for dependency in &service.dependencies {
            match self
                .await_state(&plan.services[dependency.service], dependency.state)
                .await
            {
                Ok(()) => {}
                Err(error) if dependency.is_required => {
                    return Err(
                        error.context(format!("{name} and the services after it were not applied"))
                    );
                }
                Err(error) => note(&format!(
                    "{name} starts without an optional dependency: {error:#}"
                )),
            }
        }
        Ok(())
    }

    async fn await_state(&self, service: &Service, state: State) -> Result<()> {
        let start_period = Duration::from_secs(service.start_seconds);
        let timeout = (self.wait.unwrap_or(WAIT) + start_period).min(WAIT_MAX);
        let has_started = |pod: &Value| {
            Pod(pod).metadata().labels().get(REVISION_LABEL) == Some(service.revision.as_str())
                && matches!(
                    Pod(pod).status().phase(),
                    "Running" | "Succeeded" | "Failed"
                )
        };
        let started = |timeout| self.until_pods(timeout, |pods| pods.iter().any(has_started));
        let ready = self.until_ready(&service.workload, timeout);
        let outcome = match state {
            State::Ready => ready.await,
            State::Started => tokio::select! {
                Ok(()) = started(timeout) => Ok(()),
                // A Job that has failed has started too.
                verdict = ready => started(Duration::ZERO).await.or(verdict),
            },
        };
        outcome.context(NotReady(service.name.clone()))
    }

    async fn until_ready(&self, object: &Value, timeout: Duration) -> Result<()> {
        let options = ApplyOptions::new().wait(timeout);
        Ok(manifest::wait(self.connection, &self.named(object)?, &options).await??)
    }

    /// Deletes the files and images that no revision uses any more.
    async fn remove_leftovers(&self, existing: &Existing<'_>, plan: &Plan) -> Result<()> {
        let planned = plan.objects().filter(|object| kind_of(object) == "Secret");
        let mut secrets: BTreeSet<String> = planned.map(name_of).map(str::to_owned).collect();
        let mut claims = BTreeSet::new();
        for kind in [
            "Deployment",
            "ReplicaSet",
            "DaemonSet",
            "ControllerRevision",
            "Job",
            "Pod",
        ] {
            let list = self.connection.get(&self.list_of(kind)?).await?;
            for object in ObjectList(&list).items() {
                let pod = match kind {
                    "Pod" => Pod(object),
                    "ControllerRevision" => Workload(ControllerRevision(object).data())
                        .spec()
                        .template(),
                    _ => Workload(object).spec().template(),
                };
                secrets.extend(pod.spec().secret_names().map(str::to_owned));
                for volume in pod.spec().volumes() {
                    claims.insert(volume.persistent_volume_claim().claim_name().to_owned());
                }
            }
        }
        let unused = |kind: &str, used: &BTreeSet<String>| -> Vec<&Value> {
            existing
                .own()
                .filter(|object| kind_of(object) == kind && !used.contains(name_of(object)))
                .collect()
        };
        self.remove(&unused("Secret", &secrets)).await?;
        for claim in unused(CLAIM, &claims) {
            claims::note_kept(self.connection, &self.namespace, name_of(claim));
        }
        self.remove_images(existing).await;
        Ok(())
    }

    /// Returns a workload's image if that is in no registry.
    fn local_image<'w>(&self, workload: &'w Value) -> Option<&'w str> {
        let repository = coracle_compose::repository(&self.namespace, service_of(workload));
        let image = PodSpec(pod_of(workload)).containers().next()?.image();
        image.starts_with(&repository).then_some(image)
    }

    /// Uploads the local images, unless a member uses this machine's Engine and so has them.
    async fn import_images(&self, plan: &Plan) -> Result<()> {
        for name in plan.objects().filter_map(|object| self.local_image(object)) {
            let image = LocalImage::find(name)
                .await
                .with_context(|| format!("the image {name} is gone"))?;
            Program::of_image(name, image)
                .import(self.connection, &ImageScope::Cluster, name)
                .await?;
        }
        Ok(())
    }

    async fn remove_images(&self, existing: &Existing<'_>) {
        let built = existing
            .own()
            .filter(|object| self.local_image(object).is_some());
        for service in built.map(service_of).collect::<BTreeSet<_>>() {
            let repository = coracle_compose::repository(&self.namespace, service);
            if let Err(error) =
                remove_unused(self.connection, &ImageScope::Cluster, &repository).await
            {
                note(&format!("Earlier images in {repository} stay: {error:#}"));
            }
        }
    }

    async fn print_addresses(&self, plan: &Plan) -> Result<()> {
        let shared = crate::address::of(self.connection).await.address;
        let shared = shared.map_or_else(String::new, |address| format!("{address} and "));
        let scope = self.connection.namespace_flag(&self.namespace);
        for service in plan.objects().filter(|object| is_load_balancer(object)) {
            let name = service_of(service);
            let spec = typed::Service(service).spec();
            let clients = if spec.load_balancer_source_ranges().is_empty() {
                ""
            } else {
                ", for clients on 127.0.0.1"
            };
            for port in spec.ports() {
                let protocol = port.protocol();
                let number = u16::try_from(port.port())?;
                if protocol == "TCP"
                    && matches!(
                        address::once_open(self.connection, number).await,
                        Ok(address::PortState::Closed)
                    )
                {
                    print_line(&format!(
                        "Service {name}: port {number} is not open here; `coracle why service/{}{scope}` says why.",
                        name_of(service)
                    ));
                } else {
                    print_line(&format!(
                        "Service {name}: {protocol} port {number} of {shared}every node{clients}"
                    ));
                    if clients.is_empty() {
                        crate::machine_hints::print_firewall_rule(
                            self.connection,
                            number,
                            protocol,
                        );
                    }
                }
            }
        }
        let services = self.connection.get(&self.list_of("Service")?).await?;
        for service in ObjectList(&services).items() {
            address::print_addresses(self.connection, self.connection.host(), service).await?;
        }
        print_line(&format!("List the services with: coracle list{scope}"));
        Ok(())
    }
}
